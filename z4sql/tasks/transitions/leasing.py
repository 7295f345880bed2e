"""Leases due tasks to a consumer."""

import struct
from collections.abc import Sequence

from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.formats.events import (
    truncate_utf8,
)
from z4sql.tasks.formats.keys import (
    DUE,
    index_key,
    namespace_of_task,
    resolve_new_key,
    time_bytes,
)
from z4sql.tasks.formats.record import (
    FLAG_AWAITS_BATCH,
    FLAG_EXTRAS,
    FLAGS_AT,
    MAX_LEASE_OWNER_BYTES,
    Record,
    State,
    apply_lease,
    decode_scheduling_key,
)
from z4sql.tasks.transitions.retirement import expire_if_overdue
from z4sql.tasks.transitions.state import Tables
from z4sql.tasks.transitions.table import get_index_prefix


def lease_result(tokens: Sequence[int]) -> bytes:
    return struct.pack(f"<{len(tokens)}Q", *tokens)


def lease_outcome(result: bytes) -> list[int]:
    """Decode the result of a lease command into one token per task, which is 0 if it was not leased."""
    return list(struct.unpack(f"<{len(result) // 8}Q", result))


def lease(tables: Tables, command: pb.Lease) -> bytes:
    """Apply a command that leases tasks, and return a result that `lease_outcome` decodes.

    The command may refer to the tasks of the preceding create command by their positions. Such a task is
    not leased if its create was a duplicate, was rejected or is in another entry. If the command uses
    positions, its result ends with the first sequence number of the create command.
    """
    first_token = tables.sequences.take(len(command.task_keys))
    if not command.has_new_tasks:
        tokens = _lease_tasks(tables, command, command.task_keys[:], first_token)
        return lease_result(tokens)

    first_sequence = tables.sequences.first_created
    task_keys = [resolve_new_key(task_key, first_sequence) for task_key in command.task_keys]
    tokens = _lease_tasks(tables, command, task_keys, first_token)
    return lease_result([*tokens, first_sequence])


def _lease_tasks(tables: Tables, command: pb.Lease, task_keys: list[bytes], first_token: int) -> list[int]:
    """Lease the tasks with the given keys, and return their tokens.

    A task is leased only if its due time still matches the one in the command and has been reached. The task
    at position N in the command receives the token ``first_token + N``. The result contains 0 for each task
    that was not leased.
    """
    owner = truncate_utf8(command.owner, MAX_LEASE_OWNER_BYTES)
    until_us = command.lease_until_us
    stamp_us, wall_us = tables.now
    limited_namespaces = tables.lanes.limited

    # The leased records are collected and stored together, without being decoded.
    tokens = [0] * len(task_keys)
    leased: dict[bytes, bytes] = {}
    old_index_entries: list[bytes] = []
    expired: set[bytes] = set()
    counted: set[bytes] = set()

    items = zip(task_keys, tables.tasks.find_many(task_keys), command.next_attempt_at_us, strict=True)
    for position, (task_key, found, due_us) in enumerate(items):
        # If the command repeats a key, `found` is the record from before the earlier item changed it.
        if found is None or task_key in leased or task_key in expired:
            continue

        awaits_batch = found[FLAGS_AT] & FLAG_AWAITS_BATCH
        data = _release_if_due(tables, task_key, due_us) if awaits_batch else found
        flags = data[FLAGS_AT]
        scheduling_key = decode_scheduling_key(data) if flags & FLAG_EXTRAS else b""

        # This only computes the new record. The limits below may still reject the lease.
        token = first_token + position
        leased_data = apply_lease(
            data, due_us, token, owner=owner, until_us=until_us, stamp_us=stamp_us, wall_us=wall_us
        )
        if leased_data is None:
            if not scheduling_key:
                continue
            # An overdue task or an outdated index entry would block the tasks that follow in its lane.
            if expire_if_overdue(tables, task_key, Record(data)):
                expired.add(task_key)
            else:
                tables.lanes.mark_for_reindex(task_key, scheduling_key)
            continue

        is_limited = bool(limited_namespaces) and namespace_of_task(task_key) in limited_namespaces
        if (is_limited or scheduling_key) and not tables.lanes.start(task_key, data, scheduling_key):
            continue
        if is_limited:
            # Update the count now, because the limit check for the next task depends on it.
            tables.tasks.count([task_key], State.SCHEDULED, State.LEASED)
            counted.add(task_key)

        leased[task_key] = leased_data
        tokens[position] = token
        # For a task with a priority or a lane, `LaneTable` removes the old entries.
        if not scheduling_key:
            index = get_index_prefix(State.SCHEDULED, flags)
            old_index_entries.append(index_key(index, task_key, due_us))

    tables.tasks.put_encoded(leased, old_index_entries, DUE, time_bytes(until_us))
    uncounted = leased.keys() - counted if counted else leased
    tables.tasks.count(uncounted, State.SCHEDULED, State.LEASED)

    terms = pb.LeaseTerms(
        granted_us=stamp_us,
        length_us=until_us - stamp_us,
        session=command.session,
        session_stream=command.session_stream,
        is_unary=command.is_unary,
        timeout_ms=command.timeout_ms,
        report_start=command.report_start,
    )
    tables.lease_batches.add(terms, task_keys, tokens)
    return tokens


def _release_if_due(tables: Tables, task_key: bytes, due_us: int) -> bytes:
    """Unblock a task that waits for a batch, if the task is due and the batch has finished.

    Return the task's record, whether or not it was changed.
    """
    data = tables.tasks.find(task_key)  # An earlier item of the same command may have released it.
    assert data is not None
    if not data[FLAGS_AT] & FLAG_AWAITS_BATCH:
        return data

    # A trial lease, whose record is discarded, shows whether the task is due and has not expired.
    stamp_us, wall_us = tables.now
    trial = apply_lease(data, due_us, 0, owner=b"", until_us=0, stamp_us=stamp_us, wall_us=wall_us)
    if trial is None:
        return data
    return tables.tasks.release_callback(task_key, data)
