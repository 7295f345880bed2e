"""Consistency checks that compare the tasks in a store with all the data that is derived from them.

The checks cover the indexes, the separately stored payloads, the pointers to rescheduled tasks, the unique
keys, the counters, and the lanes. A lane holds the unfinished tasks of one group or limit key.
"""

import struct
from collections import Counter
from collections.abc import Iterator
from itertools import islice
from typing import Final

from raftcore import InvariantViolation, Store
from tests.tasks.search_index import audit_search_index
from z4sql.proto.fields import Extra
from z4sql.tasks._pb.command_pb2 import RevokedLease
from z4sql.tasks.formats.events import decode_events
from z4sql.tasks.formats.keys import (
    AT_TIME,
    COUNTER,
    DUE,
    ENDED_LEASE_BATCH,
    EXPIRY,
    FINISH,
    GATE,
    LANE,
    LEASE_BATCH,
    MOVED,
    NAMESPACE,
    PAYLOAD,
    REVOKED,
    SUFFIX_BYTES,
    TASK,
    TIME_BYTES,
    UNIQUE,
    WAITING,
    decode_suffix,
    index_key,
    level_prefix,
    namespace_of_level,
    split_index_key,
    time_bytes,
)
from z4sql.tasks.formats.record import FINISHED, FLAG_BY_CLOCK, NONE, Record, State, due_value
from z4sql.tasks.ordering.batches import locate_batch
from z4sql.tasks.ordering.gates import MAX_SWITCHED_GATES
from z4sql.tasks.ordering.lanes import EXPIRING, Lane, all_lanes, read_lane
from z4sql.tasks.ordering.twins import encode_twin_name
from z4sql.tasks.tables.archives import archives_in
from z4sql.tasks.tables.counters import decoded_counts
from z4sql.tasks.tables.lease_batches import read_lease_batches
from z4sql.tasks.tables.quotas import quotas_in, task_size
from z4sql.tasks.tables.schedules import scan_histories, scan_occurrences, schedule_key, schedules_in
from z4sql.tasks.transitions.table import get_id_key, get_index_prefix

MAX_DIFFERENCES: Final = 1_000


def audit(store: Store) -> list[str]:
    """Return a message for each inconsistency between the task records and the data derived from them.

    The list is empty for a consistent store and has at most `MAX_DIFFERENCES` items. The whole store is read
    in bounded memory, and it must not be written concurrently.
    """
    return list(islice(_differences(store), MAX_DIFFERENCES))


def _differences(store: Store) -> Iterator[str]:
    counts: Counter[tuple[bytes, int]] = Counter()
    in_lanes: Counter[tuple[bytes, int]] = Counter()
    members: Counter[tuple[bytes, bool]] = Counter()
    leased: dict[int, bytes] = {}
    for key, data in _all(store, TASK):
        task_key = key[1:]
        record = _read(data)
        if record is None:
            yield f"{_describe_task(task_key)}: the record cannot be read"
            continue
        counts[task_key[:-SUFFIX_BYTES], record.state] += 1
        if record.state == State.LEASED:
            leased[record.lease_token] = task_key
        if record.lane and record.state not in FINISHED:
            in_lanes[task_key[:-SUFFIX_BYTES] + record.lane, record.state] += 1
        if Extra.BATCH in record.extras:
            members[b"".join(locate_batch(task_key[:-SUFFIX_BYTES], record)), record.state in FINISHED] += 1
        for difference in _audit_task(store, task_key, data, record):
            yield f"{_describe_task(task_key)}: {difference}"
    for key, value in _all(store, REVOKED):
        revoked = RevokedLease.FromString(value)
        leased[int.from_bytes(key[1:])] = revoked.task_key
        if lane := revoked.order[1:]:
            in_lanes[revoked.task_key[:-SUFFIX_BYTES] + lane, State.LEASED] += 1
    yield from _audit_lease_batches(store, leased)
    yield from _audit_indexes(store)
    yield from _audit_payloads_and_moves(store)
    yield from _audit_unique_keys(store)
    yield from _audit_schedules(store)
    yield from _audit_lanes(store, in_lanes)
    yield from _audit_batches(store, members)
    yield from _audit_scopes(store)
    yield from audit_search_index(store)
    yield from _audit_counters(store, counts)
    yield from _check_quotas(store, counts)


def _audit_task(store: Store, task_key: bytes, data: bytes, record: Record) -> Iterator[str]:
    yield from _audit_record(data, record)
    origin = get_id_key(task_key, record)
    if origin != task_key and store.get(MOVED + origin) != task_key[-SUFFIX_BYTES:-TIME_BYTES]:
        yield "the task was rescheduled but has no moved key"
    if record.has_external_payload:
        payload = store.get(PAYLOAD + origin)
        if payload is None or len(payload) != record.payload_length:
            yield f"the payload of {record.payload_length} bytes is missing"
    if record.state == State.SCHEDULED and record.scheduling_key:
        yield from _audit_waiting(store, task_key, record)
        return
    if record.state in FINISHED:
        if store.get(index_key(FINISH, task_key, record.finished_at_us)) is None:
            yield "the task is finished but not in the finish index"
    else:
        value = store.get(
            index_key(get_index_prefix(record.state, record.flags), task_key, record.index_time_us)
        )
        if value is None:
            yield "the task is unfinished but not in the due-time index"
        elif value != due_value(data):
            yield "the due-time index has a different lease or expire_at"


def _audit_lease_batches(store: Store, leased: dict[int, bytes]) -> Iterator[str]:
    """Yield a message for each lease batch that disagrees with ``leased``, the task key of each open lease.

    Leases of cluster version 4 have no lease batch. They are older than every lease that has one.
    """
    granted, keys = {}, set()
    for lease_batch in read_lease_batches(store):
        granted |= {token: lease_batch.get_task_key(token) for token in lease_batch.list_open_tokens()}
        keys.add(LEASE_BATCH + lease_batch.key)
        if not lease_batch.open_mask:
            yield f"lease batch {lease_batch.first_token}: all of its leases have ended"
    for token, task_key in granted.items():
        if leased.get(token) != task_key:
            yield f"{_describe_task(task_key)}: lease {token} is open in its lease batch, but not in the task"
    oldest = min(granted, default=1 << 64)
    for token, task_key in leased.items():
        if token > oldest and token not in granted:
            yield f"{_describe_task(task_key)}: its lease {token} has no lease batch"
    for key, _ in _all(store, LEASE_BATCH):
        if key[:9] not in keys:
            yield f"{key!r}: bit mask without a lease batch"
    for key, value in _all(store, ENDED_LEASE_BATCH):
        if store.get(EXPIRY + time_bytes(int.from_bytes(value[:8], "little", signed=True)) + key) is None:
            yield f"{key!r}: the ended lease batch never expires"


def _audit_waiting(store: Store, task_key: bytes, record: Record) -> Iterator[str]:
    """Yield a message for each queue or index entry that a scheduled task should have but lacks.

    The task has a priority or belongs to a lane, which holds the tasks of one group or limit key.
    """
    ns_prefix, suffix, at_us = task_key[:-SUFFIX_BYTES], task_key[-SUFFIX_BYTES:], record.next_attempt_at_us
    index, by_clock = get_index_prefix(record.state, record.flags), bool(record.flags & FLAG_BY_CLOCK)
    if record.lane:
        lane = Lane(ns_prefix, record.lane, None)
        if (
            store.get(lane.queue(record.priority, by_clock).prefix + lane.sort_key(at_us, suffix) + suffix)
            is None
        ):
            yield "the task is scheduled but not queued in its lane"
    elif store.get(index_key(index, level_prefix(ns_prefix, 2 * record.priority) + suffix, at_us)) is None:
        yield "the task is scheduled but not in the due-time index under its priority"
    expires = index_key(AT_TIME, level_prefix(ns_prefix, EXPIRING) + suffix, record.expire_at_us)
    if record.expire_at_us != NONE and store.get(expires) is None:
        yield "the task has expire_at but no expiry index entry"


def _audit_lanes(store: Store, tasks: Counter[tuple[bytes, int]]) -> Iterator[str]:
    """Yield a message for each lane whose stored state does not match its tasks.

    A lane holds the unfinished tasks of one group or limit key. ``tasks`` gives the actual number of these
    tasks for each lane and task state.
    """
    for key, value in _all(store, LANE):
        ns_prefix, name = key[1 : 2 + key[1]], key[2 + key[1] :]
        lane = Lane(ns_prefix, name, value)
        if lane.is_home:
            continue
        lane.read_latest(store)
        named = f"{ns_prefix[1:].decode(errors='replace')}, lane {name!r}"
        running, waiting = tasks.pop((key[1:], State.LEASED), 0), tasks.pop((key[1:], State.SCHEDULED), 0)
        if (lane.running, lane.waiting) != (running, waiting):
            yield f"{named}: {running} run and {waiting} wait, counted as {lane.running} and {lane.waiting}"
        first: dict[int, bytes] = {}
        behind = WAITING + ns_prefix + name
        for waits in store.keys(behind, behind + b"\xff") if name else ():
            first.setdefault(waits[len(behind)], waits[-SUFFIX_BYTES:])
            waiting -= 1
        if waiting:
            yield f"{named}: {-waiting} queue entries have no task"
        if first != {queue: head.suffix for queue, head in lane.heads.items()}:
            yield f"{named}: the heads are not the first waiting tasks"
        for head in lane.heads.values():
            where = index_key(
                head.index_kind, level_prefix(ns_prefix, head.level) + head.suffix, head.index_time_us
            )
            if head.index_kind and store.get(where) is None:
                yield f"{named}: its head is not in the due-time index"
    for (key, _), count in tasks.items():
        yield f"{key!r}: {count} tasks are in a lane that does not exist"


def _audit_batches(store: Store, members: Counter[tuple[bytes, bool]]) -> Iterator[str]:
    """Yield a message for each batch whose stored state does not match the tasks that belong to it.

    ``members`` gives the actual number of tasks, keyed by the batch's storage key and by whether the tasks
    have finished.
    """
    for lane in all_lanes(store):
        if (progress := lane.progress) is None:
            continue
        unfinished, finished = (members.pop((lane.key[1:], state), 0) for state in (False, True))
        actual, counted = (unfinished, unfinished + finished), (progress.unfinished, progress.stored)
        if actual != counted:
            yield f"batch {lane.text!r}: unfinished and stored members are {actual}, counted as {counted}"
        if any(bool(head.index_kind) == bool(unfinished) for head in lane.heads.values()):
            yield f"batch {lane.text!r}: its callbacks must be indexed exactly if all members have finished"
    for (key, _), count in members.items():
        yield f"{key!r}: {count} tasks are in a batch that does not exist"


def _audit_scopes(store: Store) -> Iterator[str]:
    """Yield a message for each group or batch with a scope whose gates are unlisted or wrongly open."""
    lanes, by_home = list(all_lanes(store)), dict[tuple[bytes, bytes], list[Lane]]()
    for lane in lanes:
        if lane.scope:
            by_home.setdefault((lane.scope, lane.name), []).extend([lane] * lane.is_gate)
        elif lane.is_group and lane.is_closed != _waits_for_twin(store, lane):
            yield f"{lane.key!r}: the group must be closed exactly if its twin comes first"
    if dict(_all(store, GATE)) != {lane.gate_entry: lane.ns_prefix for lane in lanes if lane.gate_entry}:
        yield "the listed gates are not those with waiting tasks"
    for key, gates in by_home.items():
        home, waiting = read_lane(store, *key), [gate for gate in gates if gate.waiting]
        if not all(gate.waiting or gate.running for gate in gates):
            yield f"{home.key!r}: an empty gate is stored"
        if (home.running, home.waiting) != (sum(gate.running for gate in gates), len(waiting)):
            yield f"{home.key!r}: the home miscounts its gates"
        expected = waiting if home.is_finished else []
        if home.is_group and not home.running:
            first = sorted(waiting, key=lambda gate: gate.heads[0].suffix)[:1]
            expected = [gate for gate in first if not _waits_for_twin(store, gate)]
        elif not home.is_group and len(waiting) > MAX_SWITCHED_GATES:
            expected = [gate for gate in waiting if not gate.is_closed]
        if any(bool(head.index_kind) != (gate in expected) for gate in gates for head in gate.heads.values()):
            yield f"{home.key!r}: the indexed heads are not the tasks that may start"


def _waits_for_twin(store: Store, group: Lane) -> bool:
    twin_name = encode_twin_name(group.ns_prefix, group.name)
    if not twin_name or not group.waiting:
        return False
    twin = read_lane(store, group.ns_prefix, twin_name)
    return bool(twin.running or (twin.waiting and twin.heads[0].suffix < group.heads[0].suffix))


def _audit_record(data: bytes, record: Record) -> Iterator[str]:
    if record.encode() != data:
        yield "the record changes when it is decoded and encoded again"
    inline = 0 if record.has_external_payload else record.payload_length
    if len(record.payload) != inline:
        yield f"its record ends with {len(record.payload)} bytes of payload, not {inline}"
    leased = record.state == State.LEASED
    tokened = record.lease_token != 0 and record.state != State.DONE
    if leased != tokened or leased != (record.lease_until_us != NONE):
        yield "its state and its lease contradict each other"
    if not leased and record.lease_owner:
        yield "the task has a lease owner but no lease"
    finished = record.state in FINISHED
    if finished != (record.finished_at_us != NONE) or finished == (record.next_attempt_at_us != NONE):
        yield "its state and its times contradict each other"


def _audit_indexes(store: Store) -> Iterator[str]:
    for kind, name in ((DUE, "due"), (AT_TIME, "due"), (FINISH, "finish")):
        for key, _ in _all(store, kind):
            task_key, time_us = split_index_key(key)
            level = 0 if task_key[0] else task_key[-SUFFIX_BYTES - 1]
            task_key = namespace_of_level(task_key[:-SUFFIX_BYTES]) + task_key[-SUFFIX_BYTES:]
            data = store.get(TASK + task_key)
            if data is None:
                yield f"{_describe_task(task_key)}: the {name} index refers to a missing task"
                continue
            record = _read(data)
            if record is None:
                continue
            if record.state == State.SCHEDULED and record.scheduling_key:
                if not _is_indexed(store, task_key, record, (level, kind, time_us)):
                    yield f"{_describe_task(task_key)}: second entry at {time_us} in level {level}"
                continue
            if (
                level
                or get_index_prefix(record.state, record.flags) != kind
                or record.index_time_us != time_us
            ):
                yield f"{_describe_task(task_key)}: second entry at {time_us} in the {name} index"


def _is_indexed(store: Store, task_key: bytes, record: Record, index_entry: tuple[int, bytes, int]) -> bool:
    """Return whether an entry in the index of due times is correct for the task that it refers to.

    The task has a priority or belongs to a lane, which holds the tasks of one group or limit key.
    ``index_entry`` consists of the entry's priority level, the prefix of the index that contains the entry,
    and the entry's time.
    """
    if index_entry[0] == EXPIRING:
        return index_entry[1:] == (AT_TIME, record.expire_at_us)
    if not record.lane:
        index = get_index_prefix(record.state, record.flags)
        return index_entry == (2 * record.priority, index, record.next_attempt_at_us)
    ns_prefix, suffix = task_key[:-SUFFIX_BYTES], task_key[-SUFFIX_BYTES:]
    heads = Lane(ns_prefix, record.lane, store.get(LANE + ns_prefix + record.lane)).heads.values()
    return any(
        (head.suffix, head.level, head.index_kind, head.index_time_us) == (suffix, *index_entry)
        for head in heads
    )


def _audit_payloads_and_moves(store: Store) -> Iterator[str]:
    for key in store.keys(PAYLOAD, _behind(PAYLOAD)):
        origin = key[1:]
        task_key = _moved_to(origin, store.get(MOVED + origin))
        record = _read(store.get(TASK + task_key))
        if record is None or not record.has_external_payload or get_id_key(task_key, record) != origin:
            yield f"{_describe_task(origin)}: payload without a task"
    for key, moved in _all(store, MOVED):
        origin = key[1:]
        task_key = _moved_to(origin, moved)
        record = _read(store.get(TASK + task_key))
        if task_key == origin or record is None or get_id_key(task_key, record) != origin:
            yield f"{_describe_task(origin)}: dangling moved key to {_describe_task(task_key)}"


def _audit_unique_keys(store: Store) -> Iterator[str]:
    """Yield a message for each unique key whose stored entry is inconsistent.

    A unique key must refer to the task that holds it. If that task was deleted, the key must have an index
    entry that makes it expire.
    """
    for key, value in _all(store, UNIQUE):
        ns_prefix, name = key[1 : 2 + key[1]], key[2 + key[1] :]
        named = f"{ns_prefix[1:].decode(errors='replace')}, unique key {name!r}"
        origin = ns_prefix + value[-SUFFIX_BYTES:]
        record = _read(store.get(TASK + _moved_to(origin, store.get(MOVED + origin))))
        if record is not None and record.extras.get(Extra.UNIQUE_KEY) != name:
            yield f"{named}: the holder's record lacks this key"
        stamp_us = int.from_bytes(value[:TIME_BYTES], "little", signed=True)
        if record is None and store.get(EXPIRY + time_bytes(stamp_us) + key) is None:
            yield f"{named}: the holder is deleted and the key never expires"


def _audit_schedules(store: Store) -> Iterator[str]:
    """Yield a message for each schedule that is not indexed at exactly the time of its next occurrence."""
    waiting = Counter((key, at_us) for at_us, key in scan_occurrences(store))
    expected = Counter((item.key, item.next_us) for item in schedules_in(store) if item.next_us is not None)
    for key, _ in (waiting - expected) | (expected - waiting):
        yield f"schedule {key[1:]!r}: the occurrence index does not match its next time"
    for namespace, name, _ in scan_histories(store):
        if store.get(schedule_key(namespace, name)) is None:
            yield f"schedule {name!r} in {namespace!r}: the schedule was deleted, but its history remains"


def _audit_counters(store: Store, counts: Counter[tuple[bytes, int]]) -> Iterator[str]:
    names = {name for name, _ in counts} | {key[1:] for key in store.keys(COUNTER, _behind(COUNTER))}
    for name in sorted(names):
        label = name[1:].decode(errors="replace")
        if store.get(NAMESPACE + name) is None:
            yield f"{label}: the namespace has tasks or counters but no settings"
        counted = decoded_counts(store.get(COUNTER + name))
        for state in State:
            actual_count = counts[name, state]
            if counted[state] != actual_count:
                yield f"{label}: {actual_count} tasks are {state.name.lower()}, counted as {counted[state]}"


def _check_quotas(store: Store, counts: Counter[tuple[bytes, int]]) -> Iterator[str]:
    """Yield a message for each quota whose recorded usage differs from the actual usage of its tasks."""
    for quota in quotas_in(store):
        sizes = (
            task_size(data) if quota.is_measured(key[1:]) else 0
            for ns_prefix in {ns_prefix for ns_prefix, _ in counts if quota.covers(ns_prefix[1:])}
            for key, data in store.scan(TASK + ns_prefix, TASK + ns_prefix + b"\xff" * (SUFFIX_BYTES + 1))
            if _read(data) is not None
        )
        tasks = sum(count for (ns_prefix, _), count in counts.items() if quota.covers(ns_prefix[1:]))
        copies = [
            usage
            for ns_prefix, archive in archives_in(store)
            if quota.covers(ns_prefix[1:])
            for usage in (archive.older_copies, archive.newer_copies)
        ]
        actual = (
            tasks + sum(item.tasks for item in copies),
            sum(sizes) + sum(item.size_bytes for item in copies),
        )
        if actual != (recorded := (quota.used_tasks, quota.used_bytes)):
            yield f"quota {quota.name!r}: its tasks and bytes are {actual}, but it records {recorded}"


def _read(data: bytes | None) -> Record | None:
    """Decode a record, or return None if it is missing or corrupt."""
    if data is None:
        return None
    try:
        record = Record(data)
        decode_events(record.events)
    except InvariantViolation, ValueError, struct.error, IndexError:
        return None
    return record


def _moved_to(origin: bytes, moved: bytes | None) -> bytes:
    return origin if moved is None else origin[:-SUFFIX_BYTES] + moved + origin[-TIME_BYTES:]


def _describe_task(task_key: bytes) -> str:
    deliver_at_us, sequence = decode_suffix(task_key[-SUFFIX_BYTES:])
    return f"{task_key[1:-SUFFIX_BYTES].decode(errors='replace')} {deliver_at_us} {sequence}"


def _all(store: Store, kind: bytes) -> Iterator[tuple[bytes, bytes]]:
    return store.scan(kind, _behind(kind))


def _behind(kind: bytes) -> bytes:
    return bytes([kind[0] + 1])
