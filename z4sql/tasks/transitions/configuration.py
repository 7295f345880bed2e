"""Applies the commands that configure a namespace or the cluster."""

import json
from typing import Final

from raftcore import CreatedShard, ShardId, decode_membership
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.errors import InvalidTask, RequestIdReused
from z4sql.tasks.formats.clock_steps import CLOCK_KEY
from z4sql.tasks.formats.keys import MEMBER_PREFIX, SHARD_PREFIX, UNIQUE, namespace_prefix
from z4sql.tasks.formats.results import (
    NAMESPACE_DELETED,
    NAMESPACE_HAS_DATA,
    NAMESPACE_HAS_SCHEDULES,
    raise_rejection,
)
from z4sql.tasks.ordering.lanes import limit_key_lane
from z4sql.tasks.tables.namespaces import (
    FIELD_NAMES,
    STORED_NAMES,
    NamespaceSettings,
    decode_settings,
    encode_settings,
)
from z4sql.tasks.transitions.quotas import check_records
from z4sql.tasks.transitions.state import Tables

_INVALID: Final = b"\0"
"""The start of the result of `set_namespace` that is followed by a validation error."""
_CHANGED: Final = b"\1"
"""The start of the result of `set_namespace` that is followed by the new settings."""
ID_REUSED: Final = b"\2"
"""The result of a change of settings whose request ID was used for a different request."""
_NOT_SETTINGS: Final = ("namespace", "targets")
_MAX_DELETED_KEYS: Final = 1_000
"""The maximum number of unique keys, and of limit keys, that one DeleteNamespace command deletes."""


def set_namespace(tables: Tables, command: pb.SetNamespace) -> bytes:
    """Change the settings of a namespace or a pattern, and return a result that `settings_outcome` decodes.

    Raises:
        QuotaExceeded: If the namespace is new and does not fit into a quota.
    """
    ns_prefix = namespace_prefix(command.namespace.encode())
    check_records(tables, ns_prefix)

    change = {field.name: value for field, value in command.ListFields() if field.name not in _NOT_SETTINGS}
    targets = [namespace_prefix(target.encode()) for target in command.targets]
    try:
        settings = tables.namespaces.change(tables.batch, ns_prefix, change, tables.now, targets)
    except InvalidTask as error:
        field_name = STORED_NAMES.get(error.field, error.field)
        return _INVALID + json.dumps([field_name, error.problem]).encode()
    return _CHANGED + encode_settings(settings)


def settings_outcome(result: bytes) -> NamespaceSettings:
    """Decode the result of a settings change, and return the settings immediately after the change.

    Raises:
        InvalidTask: If the change contradicted the existing settings.
        RequestIdReused: If the request ID was already used for a different request.
        QuotaExceeded: If the namespace is new and does not fit into a quota.
    """
    raise_rejection("set_namespace", result)
    if result == ID_REUSED:
        raise RequestIdReused("request_id: already used for a different request; use a new request ID")
    if result.startswith(_CHANGED):
        return decode_settings(result.removeprefix(_CHANGED))

    # The stored text is replicated state, so it is reworded here instead of in the state machine.
    stored_name, problem = json.loads(result.removeprefix(_INVALID))
    problem = problem.replace("the least", "the minimum").replace("the greatest", "the maximum")
    raise InvalidTask(FIELD_NAMES.get(stored_name, stored_name), problem)


def delete_namespace(tables: Tables, command: pb.DeleteNamespace) -> bytes:
    """Delete a namespace that has no tasks. One with much other data needs several commands.

    Return `NAMESPACE_DELETED`, `NAMESPACE_HAS_SCHEDULES` or `NAMESPACE_HAS_DATA`.
    """
    ns_prefix = namespace_prefix(command.namespace.encode())
    batch = tables.batch

    # Schedules are deleted first, so that they create no more tasks.
    if not tables.schedules.clear(ns_prefix):
        return NAMESPACE_HAS_SCHEDULES
    if any(tables.counters.counts(ns_prefix).values()):
        return NAMESPACE_HAS_DATA

    # Each of these steps deletes a limited number of keys, and reports whether it is complete.
    if not tables.requests.clear(batch, UNIQUE + ns_prefix, _MAX_DELETED_KEYS):
        return NAMESPACE_HAS_DATA
    if not tables.lanes.delete_namespace(ns_prefix, _MAX_DELETED_KEYS):
        return NAMESPACE_HAS_DATA

    if ns_prefix in tables.namespaces:
        purged_count = tables.history.count_purged(ns_prefix)
        tables.history.record(ns_prefix, "namespace_deleted", {}, purged_count)

    tables.archives.delete_namespace(ns_prefix)
    tables.holds.delete_namespace(batch, ns_prefix)
    tables.counters.delete_namespace(batch, ns_prefix)
    tables.namespaces.delete_namespace(batch, ns_prefix)
    return NAMESPACE_DELETED


def set_limit(tables: Tables, limit: pb.SetLimit) -> None:
    """Set the limits of a limit key, which does not need to have any tasks yet.

    Raises:
        QuotaExceeded: If the key or its namespace is new and does not fit into a quota.
    """
    ns_prefix = namespace_prefix(limit.namespace.encode())
    lane_name = limit_key_lane(limit.limit_key)

    # None leaves a limit unchanged. A negative concurrency, or a rate or burst of 0, restores the default.
    max_concurrency = limit.max_concurrency if limit.HasField("max_concurrency") else None
    rate_limit = limit.rate_limit if limit.HasField("rate_limit") else None
    burst = limit.burst if limit.HasField("burst") else None

    sets_concurrency = max_concurrency is not None and max_concurrency >= 0
    sets_limit = sets_concurrency or bool(rate_limit or burst)
    adds_record = sets_limit and not tables.lanes.is_counted(ns_prefix, lane_name)
    check_records(tables, ns_prefix, 1 if adds_record else 0)
    tables.namespaces.ensure_exist(tables.batch, {ns_prefix}, tables.now.monotonic_us)

    before = tables.lanes.read_limits(ns_prefix, lane_name)
    tables.lanes.set_limits(ns_prefix, lane_name, max_concurrency, rate_limit, burst)
    after = tables.lanes.read_limits(ns_prefix, lane_name)
    tables.history.record_values(ns_prefix, "limit_changed", before, after, limit_key=limit.limit_key)


def set_archive(tables: Tables, command: pb.SetArchive) -> bytes:
    """Create, advance or delete the archive of a namespace, and return the result of `ArchiveTable.set`."""
    ns_prefix = namespace_prefix(command.namespace.encode())
    before = {"location": tables.archives.get_location(ns_prefix)}
    result = tables.archives.set(ns_prefix, command, tables.index)
    after = {"location": tables.archives.get_location(ns_prefix)}
    tables.history.record_values(ns_prefix, "archive_changed", before, after)
    return result


def register_member(tables: Tables, member: pb.RegisterMember) -> None:
    """Store the addresses of a peer."""
    tables.batch.put(MEMBER_PREFIX + member.name.encode(), member.SerializeToString())


def create_shard(tables: Tables, command: pb.CreateShard) -> None:
    """Record the creation of a child shard, unless it exists."""
    if any(created.shard == command.shard for created in tables.created_shards):
        return

    membership = decode_membership(command.membership)
    created = CreatedShard(ShardId(command.shard), tables.index, tables.term, membership)
    tables.batch.put(SHARD_PREFIX + b"%d" % command.shard, created.encode())
    tables.created_shards = (*tables.created_shards, created)


def set_clock(tables: Tables, command: pb.SetClock) -> None:
    """Set the offset of wall-clock time from monotonic cluster time."""
    # Advance by one microsecond, so that earlier commands are displayed with the old offset.
    monotonic_us = tables.now.monotonic_us + 1
    tables.clock = tables.clock.with_step(monotonic_us, command.offset_us)
    tables.set_time(monotonic_us)
    tables.batch.put(CLOCK_KEY, tables.clock.encode())
