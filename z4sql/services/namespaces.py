"""The Admin RPCs for namespace settings, quotas and per-key limits."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final

from grpc import StatusCode

from z4sql.delivery.due_counter import MAX_WAIT_S, DueCounter
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.rpc.errors import (
    OUTCOME_UNKNOWN,
    CallError,
    invalid,
    namespace_not_found,
    request_id_reused,
    upgrade_incomplete,
)
from z4sql.rpc.forwarding import TIMEOUT_S, time_left_s
from z4sql.rpc.messages import namespace_message, parse, set_timestamp, timestamp_us
from z4sql.rpc.methods import Context, Methods, can_access, reject_pattern, require_open
from z4sql.services.change_tasks import RANGE_TIMEOUT_S
from z4sql.services.context import ServiceContext
from z4sql.tasks.archives import position_us
from z4sql.tasks.commands import settings_outcome
from z4sql.tasks.errors import InvalidTask, RequestIdReused
from z4sql.tasks.lanes import group_lane, limit_key_lane
from z4sql.tasks.model import validate_name
from z4sql.tasks.namespaces import ANY, VERSION_4_DEFAULTS, NamespaceSettings, SettingsChange
from z4sql.tasks.quotas import NO_LIMIT, Quota
from z4sql.tasks.reader import PAGE_BYTES
from z4sql.times import format_rate, parse_rate

PAGE_SIZE: Final = 100
MAX_PAGE_SIZE: Final = 1_000
_MEASURING_S: Final = 1.0
"""How long SetQuota spends computing the current usage of a new quota, in seconds.

If the computation takes longer, a background job on the leader completes it.
"""
MAX_ATOMIC_MATCHES: Final = 1_000
"""Maximum number of namespaces whose settings one log command changes.

If a namespace pattern has more matches, the change is split into several commands and is not atomic.
"""
_NAMES_PER_STEP: Final = 2_000
_MESSAGES_PER_STEP: Final = 50
_SETTINGS: Final = tuple(name for name in SettingsChange.__slots__ if name != "paused_until_us")
"""The settings that have the same name in `SettingsChange` and in UpdateNamespaceRequest."""
_LimitRequest = pb.UpdateNamespaceRequest | pb.SetLimitRequest


class Namespaces:
    """The handlers of the Admin RPCs for namespaces, limits and quotas."""

    def __init__(self, context: ServiceContext) -> None:
        self._state = context.state
        self._clock = context.clock
        self._builder = context.builder
        self._forwarding = context.forwarding
        self._due_counter = DueCounter(context.state)

    def register(self, methods: Methods) -> None:
        methods.unary(Rpc.GET_NAMESPACE, self.get)
        methods.unary(Rpc.UPDATE_NAMESPACE, self.update)
        methods.unary(Rpc.LIST_NAMESPACES, self.list)
        methods.unary(Rpc.SET_LIMIT, self.set_limit)
        methods.unary(Rpc.LIST_LIMITS, self.list_limits)
        methods.unary(Rpc.SET_QUOTA, self.set_quota)
        methods.unary(Rpc.LIST_QUOTAS, self.list_quotas)

    async def get(self, data: bytes, context: Context) -> bytes:
        name = parse(pb.GetNamespaceRequest, data).namespace
        settings = await self._forwarding.find(lambda: self._settings(name), context)
        message = self._message(name, settings)
        message.due_tasks = await self._count_due(name, time.monotonic() + MAX_WAIT_S)
        return message.SerializeToString()

    async def _count_due(self, name: str, deadline_s: float) -> int:
        now_us = self._clock.now_us() - self._state.offset_us()
        return await self._due_counter.count(name, now_us, deadline_s)

    def _settings(self, name: str) -> NamespaceSettings:
        """Return the settings of namespace `name` from the local replica.

        Raises:
            CallError: NOT_FOUND if it does not exist, or INVALID_ARGUMENT if the name is invalid.
        """
        try:
            settings = require_open(self._state.reader()).settings(name)
        except InvalidTask as problem:
            raise invalid(problem.field, problem.problem) from None
        if settings is None:
            raise namespace_not_found(name)
        return settings

    async def update(self, data: bytes, context: Context) -> bytes:
        """Change the settings of a namespace, or of a pattern and all namespaces that it matches."""
        request = parse(pb.UpdateNamespaceRequest, data)
        self._normalize_rate_limits(request, "", "_per_key")
        name, change, data = request.namespace, _change(request), request.SerializeToString()
        # Check before forwarding, because a leader of the previous release would ignore these settings.
        if change.dead_retention_seconds is not None and self._builder.cluster_version() < 4:
            raise upgrade_incomplete("cannot set dead_retention_seconds")
        if self._builder.cluster_version() < 4 and (names := change.to_dict().keys() & VERSION_4_DEFAULTS):
            raise upgrade_incomplete(f"{min(names)} cannot be set")
        is_pattern = name.endswith(ANY)
        timeout_s = RANGE_TIMEOUT_S if is_pattern else TIMEOUT_S
        forwarded_response = await self._forwarding.unary(Rpc.UPDATE_NAMESPACE, data, context, timeout_s)
        if forwarded_response is not None:
            return forwarded_response.data
        needs_steps = (
            is_pattern
            and self._builder.cluster_version() >= 4
            and len(await self._find_matches(name)) > MAX_ATOMIC_MATCHES
        )
        # The pattern goes first, so that namespaces created during the steps inherit the new settings.
        settings = await self._set(name, change, context, request.request_id, [name] if needs_steps else [])
        if needs_steps:
            await self._set_in_steps(name, change, context)
        return self._message(name, settings).SerializeToString()

    def _normalize_rate_limits(self, request: _LimitRequest, *suffixes: str) -> None:
        """Convert the rate limit fields of `request` to a form that a leader on the previous release accepts.

        Each of `suffixes` selects the fields ``rate_limit<suffix>`` and ``burst<suffix>``. The request is
        modified in place.

        Raises:
            CallError: If a rate is invalid, or if a burst is set before cluster version 4.
        """
        for suffix in suffixes:
            _convert_rate_text(request, f"rate_limit{suffix}")
            if self._builder.cluster_version() < 4:
                if getattr(request, f"burst{suffix}"):
                    raise upgrade_incomplete(f"burst{suffix} cannot be set")
                request.ClearField(f"burst{suffix}")

    async def _set(
        self, name: str, change: SettingsChange, context: Context, request_id: str, targets: Sequence[str]
    ) -> NamespaceSettings:
        try:
            command = partial(self._builder.set_namespace, name, change, request_id, targets)
            return settings_outcome(await self._forwarding.execute(command, time_left_s(context)))
        except InvalidTask as problem:
            raise invalid(problem.field, problem.problem) from None
        except RequestIdReused:
            raise request_id_reused() from None

    async def _set_in_steps(self, pattern: str, change: SettingsChange, context: Context) -> None:
        names = await self._find_matches(pattern)
        for at in range(0, len(names), MAX_ATOMIC_MATCHES):
            try:
                await self._set(pattern, change, context, "", names[at : at + MAX_ATOMIC_MATCHES])
            except CallError as error:
                progress = f"the pattern and at least {at} of its {len(names)} namespaces were changed"
                if error.field:
                    raise invalid(error.field, f"{error.message.partition(': ')[2]}; {progress}") from None
                raise CallError(
                    StatusCode.DEADLINE_EXCEEDED,
                    f"update interrupted ({error.reason}): {progress}. It is safe to retry.",
                    reason=OUTCOME_UNKNOWN,
                ) from None

    async def _find_matches(self, pattern: str) -> list[str]:
        prefix = pattern.removesuffix(ANY)
        return [name async for names in self._scan_names() for name in names if name.startswith(prefix)]

    async def _scan_names(self) -> AsyncIterator[list[str]]:
        """Yield the names of all namespaces in batches, letting the event loop run between batches."""
        after = ""
        while names := require_open(self._state.reader()).namespace_names(after, _NAMES_PER_STEP):
            yield names
            after = names[-1]
            await asyncio.sleep(0)

    async def set_limit(self, data: bytes, context: Context) -> bytes:
        request = parse(pb.SetLimitRequest, data)
        self._normalize_rate_limits(request, "")
        data = request.SerializeToString()

        def build_command() -> bytes:
            try:
                return self._builder.set_limit(
                    request.namespace,
                    request.limit_key,
                    max_concurrency=request.max_concurrency if request.HasField("max_concurrency") else None,
                    rate_limit=(request.rate_limit if request.HasField("rate_limit") else None),
                    burst=request.burst if request.HasField("burst") else None,
                )
            except InvalidTask as problem:
                raise invalid(problem.field, problem.problem) from None

        forwarded_response = await self._forwarding.unary(Rpc.SET_LIMIT, data, context)
        if forwarded_response is not None:
            return forwarded_response.data
        await self._forwarding.execute(build_command, time_left_s(context))
        return self._limit(request.namespace, request.limit_key).SerializeToString()

    async def list_limits(self, data: bytes, _context: Context) -> bytes:
        request = parse(pb.ListLimitsRequest, data)
        if request.page_size > MAX_PAGE_SIZE:
            raise invalid("page_size", f"must not exceed {MAX_PAGE_SIZE}")
        limit = request.page_size or PAGE_SIZE
        reject_pattern(require_open(self._state.reader()), request.namespace)
        try:
            if request.limit_key:
                found = [validate_name("limit_key", request.limit_key).decode()]
            else:
                lanes = require_open(self._state.reader()).limit_keys(
                    request.namespace, request.page_token, limit + 1
                )
                found = [lane.text for lane in lanes]
        except InvalidTask as problem:
            raise invalid(problem.field, problem.problem) from None
        return pb.ListLimitsResponse(
            limits=[self._limit(request.namespace, limit_key) for limit_key in found[:limit]],
            next_page_token=found[limit - 1] if len(found) > limit else "",
        ).SerializeToString()

    async def set_quota(self, data: bytes, context: Context) -> bytes:
        """Create, change or delete a quota. The call is idempotent, so it needs no request ID."""
        request = parse(pb.SetQuotaRequest, data)
        name = request.namespace
        limits = {
            item: getattr(request, item) for item in ("max_tasks", "max_bytes") if request.HasField(item)
        }
        if not limits:
            raise invalid("max_tasks", "is required unless max_bytes is set")
        if self._builder.cluster_version() < 4:
            raise upgrade_incomplete("quotas cannot be set")
        forwarded_response = await self._forwarding.unary(Rpc.SET_QUOTA, data, context)
        if forwarded_response is not None:
            return forwarded_response.data
        deadline_s = time.monotonic() + min(_MEASURING_S, time_left_s(context) / 2)
        execute = self._forwarding.execute
        result = await execute(lambda: self._builder.set_quota(name, **limits), time_left_s(context))
        # The limits are in force now, so a failure to measure must not be reported as "not executed".
        with suppress(CallError):
            while result == b"\1" and time.monotonic() < deadline_s:
                result = await execute(lambda: self._builder.set_quota(name), time_left_s(context))
        for quota in require_open(self._state.reader()).quotas_covering(name):
            if quota.name == name.encode():
                return _quota_message(quota).SerializeToString()
        return pb.Quota(namespace=name).SerializeToString()

    async def list_quotas(self, data: bytes, context: Context) -> bytes:
        """Handle ListQuotas.

        If the request names a namespace, return the quotas that apply to that namespace. Otherwise, return
        one page of the quotas that the caller may read.
        """
        request = parse(pb.ListQuotasRequest, data)
        if request.page_size > MAX_PAGE_SIZE:
            raise invalid("page_size", f"must not exceed {MAX_PAGE_SIZE}")
        reader, limit = require_open(self._state.reader()), request.page_size or PAGE_SIZE
        if request.namespace:
            covering = reader.quotas_covering(request.namespace)
            return pb.ListQuotasResponse(quotas=map(_quota_message, covering)).SerializeToString()
        visible = (
            item for item in reader.quotas(request.page_token) if can_access(context, item.name.decode())
        )
        page = list(islice(visible, limit + 1))
        return pb.ListQuotasResponse(
            quotas=map(_quota_message, page[:limit]),
            next_page_token=page[limit - 1].name.decode() if len(page) > limit else "",
        ).SerializeToString()

    def _limit(self, namespace: str, limit_key: str) -> pb.Limit:
        """Return the effective limits and current task counts of a limit key, from the local replica."""
        reader = require_open(self._state.reader())
        lane, group = (reader.lane(namespace, name(limit_key)) for name in (limit_key_lane, group_lane))
        settings = reader.settings(namespace) or NamespaceSettings()
        rate_limit = lane.rate_limit or settings.rate_limit_per_key
        return pb.Limit(
            namespace=namespace,
            limit_key=limit_key,
            max_concurrency=settings.max_concurrency_per_key
            if lane.max_concurrency is None
            else lane.max_concurrency,
            rate_limit=rate_limit,
            rate_limit_text=format_rate(rate_limit),
            burst=lane.burst or settings.burst_per_key,
            running=lane.running,
            waiting=lane.waiting,
            overrides_defaults=lane.has_own_limits,
            group_tasks=group.running + group.waiting,
        )

    async def list(self, data: bytes, context: Context) -> bytes:
        """Return a page of the namespaces that the caller has access to, sorted by name."""
        request = parse(pb.ListNamespacesRequest, data)
        if request.page_size > MAX_PAGE_SIZE:
            raise invalid("page_size", f"must not exceed {MAX_PAGE_SIZE}")
        limit = request.page_size or PAGE_SIZE
        names: Sequence[str] = ()
        async for batch in self._scan_names():
            visible = [name for name in batch if name > request.page_token and can_access(context, name)]
            names = sorted([*names, *visible])[: limit + 1]
        response, size = pb.ListNamespacesResponse(), 0
        deadline_s = time.monotonic() + MAX_WAIT_S
        for count, name in enumerate(names[:limit], 1):
            if (settings := require_open(self._state.reader()).settings(name)) is not None:
                message = self._message(name, settings)
                message.due_tasks = await self._count_due(name, deadline_s)
                response.namespaces.append(message)
                size += message.ByteSize()
            if size >= PAGE_BYTES:
                limit = count
                break
            if count % _MESSAGES_PER_STEP == 0:
                await asyncio.sleep(0)
        if len(names) > limit:
            response.next_page_token = names[limit - 1]
        return response.SerializeToString()

    def _message(self, name: str, settings: NamespaceSettings) -> pb.Namespace:
        """Build the Namespace message from `settings` and the local task counts and archive status."""
        reader = require_open(self._state.reader())
        message = namespace_message(name, settings, reader.clock())
        for state, count in reader.counts(name).items():
            message.tasks[state.name.lower()] = count
        due_since_us = reader.due_since_us(name, self._clock.now_us())
        if due_since_us is not None:
            set_timestamp(message.due_since, due_since_us)
        if (archive := reader.archive(name)) is not None:
            message.archive = archive.location
            if archive.after:
                set_timestamp(
                    message.archived_until, reader.clock().to_wall_clock(position_us(archive.after))
                )
        return message


def _quota_message(quota: Quota) -> pb.Quota:
    return pb.Quota(
        namespace=quota.name.decode(),
        max_tasks=None if quota.max_tasks == NO_LIMIT else quota.max_tasks,
        max_bytes=None if quota.max_bytes == NO_LIMIT else quota.max_bytes,
        used_tasks=quota.used_tasks,
        used_bytes=quota.used_bytes,
        measuring=bool(quota.cursor),
    )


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


def _change(request: pb.UpdateNamespaceRequest) -> SettingsChange:
    """Return the settings that `request` specifies.

    The ``paused_until`` timestamp is converted to microseconds. A value at or before the Unix epoch means
    that the pause has no end time.
    """
    specified = {name: getattr(request, name) for name in _SETTINGS if request.HasField(name)}
    if request.HasField("paused_until"):
        specified["paused_until_us"] = timestamp_us(request.paused_until)
    return SettingsChange(**specified)
