"""The Admin RPCs for namespace settings and per-key limits."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Final

from grpc import StatusCode

from z4sql.access.users import EVERYTHING
from z4sql.fairness.time_slices import TimeSliced
from z4sql.patterns import is_pattern, matches_pattern
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import SETTINGS
from z4sql.proto.rpcs import Rpc
from z4sql.server.delivery.maintenance.due_counter import MAX_WAIT_S, DueCounter
from z4sql.server.rpc.errors import (
    OUTCOME_UNKNOWN,
    CallError,
    invalid,
    namespace_not_found,
)
from z4sql.server.rpc.messages import namespace_message, set_timestamp, timestamp_us
from z4sql.server.rpc.methods import (
    AuthorizedContext,
    Context,
    Methods,
    can_access,
    reject_pattern,
    require_open,
)
from z4sql.server.rpc.paging import build_page, page_limit
from z4sql.server.services.context import ServiceContext
from z4sql.tasks.commands.costs import BULK_STEP_ITEMS
from z4sql.tasks.errors import InvalidTask
from z4sql.tasks.formats.model import validate_name
from z4sql.tasks.formats.results import raise_rejection
from z4sql.tasks.ordering.lanes import group_lane, limit_key_lane
from z4sql.tasks.ordering.limits import UNLIMITED
from z4sql.tasks.ordering.waits import NEVER
from z4sql.tasks.tables.archives import position_us
from z4sql.tasks.tables.namespaces import NamespaceSettings, SettingsChange
from z4sql.tasks.transitions.configuration import settings_outcome
from z4sql.times import format_rate, parse_rate

MAX_ATOMIC_MATCHES: Final = 1_000
"""Maximum number of namespaces whose settings one log command changes.

If a namespace pattern has more matches, the change is split into several commands and is not atomic.
"""
_SETTINGS: Final = ("paused", *(setting.name for setting in SETTINGS))
_LimitRequest = pb.UpdateNamespaceRequest | pb.SetLimitRequest


class Namespaces:
    """The handlers of the Admin RPCs for namespaces and limits."""

    def __init__(self, context: ServiceContext) -> None:
        self._state = context.state
        self._clock = context.clock
        self._builder = context.builder
        self._forwarding = context.forwarding
        self._turns = context.bulk_turns
        self._due_counter = DueCounter(context.state)

    def register(self, methods: Methods) -> None:
        methods.add(Rpc.GET_NAMESPACE, self.get)
        methods.add(Rpc.UPDATE_NAMESPACE, self.update)
        methods.add(Rpc.LIST_NAMESPACES, self.list)
        methods.add(Rpc.SET_LIMIT, self.set_limit)
        methods.add(Rpc.LIST_LIMITS, self.list_limits)

    async def get(self, request: pb.GetNamespaceRequest, context: Context) -> pb.Namespace:
        name = request.namespace
        settings = await self._forwarding.find(
            lambda: self._settings(name),
            context,
            linearizable=request.linearizable,
            allow_stale=request.allow_stale,
        )

        message = self._message(name, settings)
        await self._fill_due(message, time.monotonic() + MAX_WAIT_S)
        return message

    async def _fill_due(self, message: pb.Namespace, deadline_s: float) -> None:
        """Set the number of a namespace's due tasks, and the due time of the oldest one."""
        offset_us = self._state.offset_us()
        monotonic_us = self._clock.wall_us() - offset_us
        message.due_tasks, waits = await self._due_counter.count(message.id, monotonic_us, deadline_s)
        if not message.due_tasks:
            return

        due = require_open(self._state.reader()).due_reader()
        waits = waits.including(due.find_first_us(message.id.encode(), monotonic_us))
        if waits.due_us != NEVER:
            set_timestamp(message.due_since, waits.due_us + offset_us)

    def _settings(self, name: str) -> NamespaceSettings:
        """Return the settings of namespace `name` from the local replica.

        Raises:
            CallError: NOT_FOUND if it does not exist.
            InvalidTask: If the name is invalid.
        """
        settings = require_open(self._state.reader()).settings(name)
        if settings is None:
            raise namespace_not_found(name)
        return settings

    async def update(self, request: pb.UpdateNamespaceRequest, context: Context) -> pb.Namespace:
        """Change the settings of a namespace, or of a pattern and all namespaces that it matches."""
        _convert_rate_text(request, "rate_limit")
        _convert_rate_text(request, "rate_limit_per_key")
        name = request.namespace
        change = _parse_change(request)

        needs_steps = False
        if is_pattern(name):
            needs_steps = len(await self._find_matches(name)) > MAX_ATOMIC_MATCHES

        if needs_steps:
            # The pattern goes first, so that namespaces created during the steps inherit the new settings.
            settings = await self._set(name, change, context, request.request_id, targets=[name])
            await self._set_in_steps(name, change, context)
        else:
            settings = await self._set(name, change, context, request.request_id, targets=[])

        message = self._message(name, settings)
        await self._fill_due(message, deadline_s=0.0)
        return message

    async def _set(
        self, name: str, change: SettingsChange, context: Context, request_id: str, targets: Sequence[str]
    ) -> NamespaceSettings:
        """Commit a change for `targets`, or for `name` and all its matches if `targets` is empty."""
        build_command = partial(self._builder.set_namespace, name, change, request_id, targets)
        bulk_turn = self._turns.take(name) if is_pattern(name) else nullcontext()
        async with bulk_turn:
            result = await self._forwarding.execute_change(build_command, context)
            return settings_outcome(result)

    async def _set_in_steps(self, pattern: str, change: SettingsChange, context: Context) -> None:
        """Change the matches of `pattern` with several commands. An error reports the progress."""
        names = await self._find_matches(pattern)
        for done in range(0, len(names), BULK_STEP_ITEMS):
            targets = names[done : done + BULK_STEP_ITEMS]
            try:
                await self._set(pattern, change, context, request_id="", targets=targets)
            except (InvalidTask, CallError) as error:
                progress = f"the pattern and at least {done} of its {len(names)} namespaces were changed"
                if isinstance(error, InvalidTask):
                    raise invalid(error.field, f"{error.problem}; {progress}") from None
                raise CallError(
                    StatusCode.DEADLINE_EXCEEDED,
                    f"update interrupted ({error.reason}): {progress}. It is safe to retry.",
                    reason=OUTCOME_UNKNOWN,
                ) from None

    async def _find_matches(self, pattern: str) -> list[str]:
        return await self._find_names(lambda name: matches_pattern(name, pattern))

    async def _find_names(self, is_wanted: Callable[[str], bool]) -> list[str]:
        """Return the names of the namespaces and patterns for which `is_wanted` returns True."""
        names = [name async for name in TimeSliced(self._state.scan_namespaces()) if is_wanted(name)]
        require_open(self._state.reader())  # The scan stops early if the replica is closed.
        return names

    async def set_limit(self, request: pb.SetLimitRequest, context: Context) -> pb.Limit:
        _convert_rate_text(request, "rate_limit")

        def build_command() -> bytes:
            return self._builder.set_limit(
                request.namespace,
                request.limit_key,
                max_concurrency=request.max_concurrency if request.HasField("max_concurrency") else None,
                rate_limit=request.rate_limit if request.HasField("rate_limit") else None,
                burst=request.burst if request.HasField("burst") else None,
            )

        result = await self._forwarding.execute_change(build_command, context)
        raise_rejection("set_limit", result)
        return self._limit(request.namespace, request.limit_key)

    async def list_limits(self, request: pb.ListLimitsRequest, context: Context) -> pb.ListLimitsResponse:
        if request.linearizable:
            await self._forwarding.catch_up(context)

        reader = require_open(self._state.reader())
        limit = page_limit(request.page_size)
        reject_pattern(request.namespace)

        if request.limit_key:
            keys = [validate_name("limit_key", request.limit_key).decode()]
        else:
            # The extra key shows whether another page follows.
            lanes = reader.limit_keys(request.namespace, request.page_token, limit + 1)
            keys = [lane.text for lane in lanes]

        limits, token = await build_page(keys, limit, partial(self._limit, request.namespace), str)
        return pb.ListLimitsResponse(limits=limits, next_page_token=token)

    def _limit(self, namespace: str, limit_key: str) -> pb.Limit:
        """Return the effective limits and current task counts of a limit key, from the local replica."""
        reader = require_open(self._state.reader())
        lane = reader.lane(namespace, limit_key_lane(limit_key))
        group = reader.lane(namespace, group_lane(limit_key))
        settings = reader.settings(namespace) or NamespaceSettings()

        limits = lane.limits(settings)
        own_limits = {
            "max_concurrency": lane.max_concurrency,
            "rate_limit": lane.rate_limit or None,
            "burst": lane.burst or None,
        }
        return pb.Limit(
            namespace=namespace,
            limit_key=limit_key,
            max_concurrency=None if limits.max_concurrency == UNLIMITED else limits.max_concurrency,
            rate_limit=limits.rate_limit,
            rate_limit_text=format_rate(limits.rate_limit),
            burst=lane.burst or settings.burst_per_key,
            running=lane.running,
            waiting=lane.waiting,
            overrides_defaults=lane.has_own_limits,
            inherited=[name for name, value in own_limits.items() if value is None],
            group_tasks=group.running + group.waiting,
        )

    async def list(self, request: pb.ListNamespacesRequest, context: Context) -> pb.ListNamespacesResponse:
        """Return a page of the namespaces that the caller has access to, sorted by name."""
        limit = page_limit(request.page_size)
        if request.linearizable:
            await self._forwarding.catch_up(context)
        names = await self._find_names(lambda name: name > request.page_token and can_access(context, name))

        def describe(name: str) -> pb.Namespace | None:
            settings = require_open(self._state.reader()).settings(name)
            return None if settings is None else self._message(name, settings)

        namespaces, token = await build_page(sorted(names), limit, describe, str)

        # All namespaces of the page share one deadline for counting.
        deadline_s = time.monotonic() + MAX_WAIT_S
        async for message in TimeSliced(namespaces):
            await self._fill_due(message, deadline_s)

        grant = context.admitted.grant if isinstance(context, AuthorizedContext) else EVERYTHING
        return pb.ListNamespacesResponse(
            namespaces=namespaces, next_page_token=token, granted_patterns=grant.patterns
        )

    def _message(self, name: str, settings: NamespaceSettings) -> pb.Namespace:
        """Build the Namespace message from `settings` and the local task counts and archive status."""
        reader = require_open(self._state.reader())
        message = namespace_message(name, settings, reader.clock())
        for state, count in reader.counts(name).items():
            message.tasks[state.name.lower()] = count

        archive = reader.archive(name)
        if archive is not None:
            message.archive = archive.location
            if archive.after:
                archived_until_us = reader.clock().to_wall_clock(position_us(archive.after))
                set_timestamp(message.archived_until, archived_until_us)

        return message


def _convert_rate_text(request: _LimitRequest, field: str) -> None:
    """Parse the request's ``<field>_text`` string, if present, and store it as a number in `field`.

    The string is a rate limit. An empty string is converted to 0.

    Raises:
        CallError: INVALID_ARGUMENT if the string is not a valid rate, or if the request sets both fields.
    """
    text_field = f"{field}_text"
    if not request.HasField(text_field):
        return
    if request.HasField(field):
        raise invalid(text_field, f"cannot be combined with {field}; set only one of them")

    text = getattr(request, text_field)
    try:
        setattr(request, field, parse_rate(text) if text else 0)
    except ValueError as error:
        raise invalid(text_field, str(error)) from None
    request.ClearField(text_field)


def _parse_change(request: pb.UpdateNamespaceRequest) -> SettingsChange:
    """Return the settings that `request` specifies.

    The ``paused_until`` timestamp is converted to microseconds. A value at or before the Unix epoch means
    that the pause has no end time.
    """
    specified = {name: getattr(request, name) for name in _SETTINGS if request.HasField(name)}
    if request.HasField("paused_until"):
        specified["paused_until_us"] = timestamp_us(request.paused_until, allow_empty=True)
    return SettingsChange(**specified)
