"""The Admin RPCs for quotas.

The API presents one quota for each name. Its limits on tasks and records are stored with the tasks, and its
limits on keys are stored in the default key-value store, so that each state machine enforces its own.
"""

import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from raftcore import RaftError
from raftcore.cluster.bus import Bus
from raftcore.kv._pb import kv_pb2 as kv
from z4sql.patterns import WILDCARD, is_pattern, matches_pattern
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.server.cluster.kv_stores import KvStores
from z4sql.server.cluster.shards import KEYS
from z4sql.server.rpc.authors import read_author
from z4sql.server.rpc.errors import CallError, invalid
from z4sql.server.rpc.forwarding import time_left_s
from z4sql.server.rpc.methods import Context, Methods, can_access, require_open
from z4sql.server.rpc.paging import build_page, page_limit
from z4sql.server.services.context import ServiceContext
from z4sql.tasks.formats.model import validate_namespace, validate_new_namespace
from z4sql.tasks.formats.results import QUOTA_MEASURING
from z4sql.tasks.tables.history import compare
from z4sql.tasks.tables.quotas import NO_LIMIT, Quota

_MEASURING_S: Final = 1.0
"""How long SetQuota spends computing the current usage of a new quota, in seconds.

If the computation takes longer, a background job on the leader completes it.
"""
_TASK_LIMITS: Final = ("max_tasks", "max_bytes", "max_records")
_KEY_LIMITS: Final = ("max_keys", "max_key_bytes")


class Quotas:
    """The handlers of the Admin RPCs for quotas."""

    def __init__(self, context: ServiceContext, stores: KvStores, bus: Bus) -> None:
        self._host = context.host
        self._state = context.state
        self._builder = context.builder
        self._forwarding = context.forwarding
        self._stores = stores
        self._bus = bus

    def register(self, methods: Methods) -> None:
        methods.add(Rpc.SET_QUOTA, self.set)
        methods.add(Rpc.LIST_QUOTAS, self.list)

    def read_all(self) -> Mapping[str, pb.Quota]:
        """Return all quotas from the local replicas, in the order of their names.

        Raises:
            CallError: If this peer has no task data yet.
            RaftError: If a snapshot is replacing one of the replicas.
        """
        found: dict[str, pb.Quota] = {}
        for quota in require_open(self._state.reader()).quotas():
            name = quota.name.decode()
            found[name] = pb.Quota(namespace=name, measuring=quota.is_measuring)
            _copy_limits(quota, found[name], _TASK_LIMITS)

        if self._stores.has_replica(KEYS):
            for key_quota in self._stores.of(KEYS).state().quotas:
                # The limits on a prefix of keys belong to the quota of the equivalent pattern.
                name = key_quota.prefix.decode(errors="replace") + WILDCARD
                message = found.setdefault(name, pb.Quota(namespace=name))
                if key_quota.cursor:
                    message.measuring = True
                _copy_limits(key_quota, message, _KEY_LIMITS)

        return dict(sorted(found.items()))

    async def set(self, request: pb.SetQuotaRequest, context: Context) -> pb.Quota:
        """Create, change or delete a quota. The call is idempotent, so it needs no request ID."""
        name = request.namespace
        validate_new_namespace(name, may_be_pattern=True)

        task_limits = _read_limits(request, _TASK_LIMITS)
        key_limits = _read_limits(request, _KEY_LIMITS)
        if not (task_limits or key_limits):
            raise invalid("max_tasks", "is required unless another limit is set")
        for field, limit in key_limits.items():
            if limit != NO_LIMIT and not is_pattern(name):
                raise invalid(
                    field, f"applies to a prefix of keys; use a pattern such as {name + WILDCARD!r}"
                )

        deadline_s = time.monotonic() + min(_MEASURING_S, time_left_s(context) / 2)
        if key_limits and is_pattern(name):
            await self._set_key_limits(name, key_limits, context, deadline_s)
        if task_limits:
            await self._set_task_limits(name, task_limits, context, deadline_s)

        return self.read_all().get(name) or pb.Quota(namespace=name)

    async def _set_task_limits(
        self, name: str, limits: Mapping[str, int], context: Context, deadline_s: float
    ) -> None:
        """Commit limits on tasks, and measure the usage until that is done or `deadline_s` has passed."""
        set_limits = partial(self._builder.set_quota, name, **limits)
        result = await self._forwarding.execute_change(set_limits, context)

        # The limits are in force now, so a failure to measure must not be reported as "not executed".
        continue_measuring = partial(self._builder.set_quota, name)
        with suppress(CallError):
            while result == QUOTA_MEASURING and time.monotonic() < deadline_s:
                result = await self._forwarding.execute(continue_measuring, time_left_s(context))

    async def _set_key_limits(
        self, name: str, limits: Mapping[str, int], context: Context, deadline_s: float
    ) -> None:
        """Commit limits on keys, and measure the usage until that is done or `deadline_s` has passed."""
        prefix = name.removesuffix(WILDCARD).encode()

        async def propose(**new_limits: int) -> bool:
            """Commit a SetQuota command, and return whether the usage is now completely measured."""
            command = kv.Command(set_quota=kv.SetQuota(prefix=prefix, **new_limits))
            result = await self._bus.propose(KEYS, command.SerializeToString(), time_left_s(context))
            return kv.WriteResult.FromString(result).done

        read_author(context)  # An invalid reason must be rejected before anything is changed.
        previous = self.read_all().get(name, pb.Quota())
        before = {field.name: value for field, value in previous.ListFields()}
        is_measured = await propose(**limits)

        after = {field: None if limit == NO_LIMIT else limit for field, limit in limits.items()}
        changed = compare(before, after)
        if changed:
            # These limits are in another shard than the history, so the two writes cannot be atomic.
            rows = [(name, "quota_changed", changed)]
            with suppress(CallError):
                await self._forwarding.execute_change(lambda: self._builder.record_changes(rows), context)

        # A command without limits only continues the measurement.
        with suppress(RaftError):
            while not is_measured and time.monotonic() < deadline_s:
                is_measured = await propose()

        # The response is read from this peer, which need not be the leader of the key-value store.
        await self._host.barrier(time_left_s(context), KEYS)

    async def list(self, request: pb.ListQuotasRequest, context: Context) -> pb.ListQuotasResponse:
        """Handle ListQuotas.

        If the request names a namespace, return the quotas that apply to that namespace, the most general one
        first. Otherwise, return one page of all quotas. Both omit those that the caller may not read, whose
        usage includes other tenants.
        """
        if request.linearizable:
            await self._forwarding.catch_up(context)
            await self._host.barrier(time_left_s(context), KEYS)

        quotas = self.read_all()
        limit = page_limit(request.page_size)

        if namespace := request.namespace:
            validate_namespace(namespace)
            # The name of a quota does not show whether it also covers the namespace of a hook.
            reader = require_open(self._state.reader())
            covering = {quota.name.decode() for quota in reader.quotas_covering(namespace)}
            names = [name for name in quotas if name in covering or matches_pattern(namespace, name)]
            names = [name for name in names if can_access(context, name)]

            # Patterns come before exact names, and a shorter pattern is more general.
            names.sort(key=lambda name: (not is_pattern(name), len(name)))
            return pb.ListQuotasResponse(quotas=[quotas[name] for name in names])

        names = [name for name in quotas if name > request.page_token and can_access(context, name)]
        page, token = await build_page(names, limit, quotas.get, str)
        return pb.ListQuotasResponse(quotas=page, next_page_token=token)


def _read_limits(request: pb.SetQuotaRequest, fields: tuple[str, ...]) -> dict[str, int]:
    """Return the validated limits among `fields` that the request sets."""
    limits: dict[str, int] = {one.name: value for one, value in request.ListFields() if one.name in fields}
    for field, limit in limits.items():
        if limit < NO_LIMIT:
            raise invalid(field, f"must be at least 0, or {NO_LIMIT} to remove the limit, got {limit}")
    return limits


def _copy_limits(quota: Quota | kv.Quota, message: pb.Quota, fields: tuple[str, ...]) -> None:
    """Copy the limits named in `fields`, and the usage of each, to `message`."""
    for field in fields:
        usage_field = field.replace("max_", "used_")
        setattr(message, usage_field, getattr(quota, usage_field))

        limit = getattr(quota, field)
        if limit != NO_LIMIT:
            setattr(message, field, limit)
