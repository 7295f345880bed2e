"""Leases due tasks to a consumer."""

from __future__ import annotations

import struct
from collections.abc import Sequence

from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.formats.clock_steps import ClusterMoment
from z4sql.tasks.formats.events import (
    truncate_utf8,
)
from z4sql.tasks.formats.keys import (
    DUE,
    SUFFIX_BYTES,
    index_key,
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
    decode_order,
)
from z4sql.tasks.transitions.retirement import expire_if_overdue
from z4sql.tasks.transitions.table import TaskTable, get_index_prefix


def lease_result(tokens: Sequence[int]) -> bytes:
    return struct.pack(f"<{len(tokens)}Q", *tokens)


def lease_outcome(result: bytes) -> list[int]:
    """Decode the result of a lease command into one token per task, which is 0 if it was not leased."""
    return list(struct.unpack(f"<{len(result) // 8}Q", result))


def lease(table: TaskTable, command: pb.Lease, now: ClusterMoment, token: int) -> bytes:
    """Apply a command that leases tasks, and return the encoded lease tokens.

    A task is leased only if its due time still matches the one in the command and has been reached. The task
    at position N in the command receives the token ``token + N``. The result contains 0 for each task that
    was not leased.
    """
    owner, until_us = truncate_utf8(command.owner, MAX_LEASE_OWNER_BYTES), command.lease_until_us
    task_keys, until = list(command.task_keys), time_bytes(until_us)
    tokens = [0] * len(task_keys)
    taken: dict[bytes, bytes] = {}
    old_index_entries: list[bytes] = []
    expired: set[bytes] = set()
    counted: set[bytes] = set()
    limited, (stamp_us, clock_us) = table.lanes.limited, now
    items = zip(task_keys, table.find_many(task_keys), command.next_attempt_at_us, strict=True)
    for ordinal, (task_key, found, next_attempt_at_us) in enumerate(items):
        if found is None or task_key in taken or task_key in expired:
            continue
        is_callback = found[FLAGS_AT] & FLAG_AWAITS_BATCH
        data = _release_if_due(table, task_key, next_attempt_at_us, now) if is_callback else found
        record = apply_lease(
            data,
            next_attempt_at_us,
            token + ordinal,
            owner=owner,
            until_us=until_us,
            stamp_us=stamp_us,
            clock_us=clock_us,
        )
        flags = data[FLAGS_AT]
        order = decode_order(data) if flags & FLAG_EXTRAS else b""
        if record is None:
            if order and expire_if_overdue(table, task_key, Record(data), now):
                expired.add(task_key)
            elif order:
                table.lanes.mark_for_reindex(task_key, order)
            continue
        is_limited = bool(limited) and task_key[:-SUFFIX_BYTES] in limited
        if (is_limited or order) and not table.lanes.start(task_key, data, order):
            continue
        if is_limited:
            # Update the count now, because the limit check for the next task depends on it.
            table.count([task_key], State.SCHEDULED, State.LEASED)
            counted.add(task_key)
        taken[task_key] = record
        tokens[ordinal] = token + ordinal
        if not order:
            old_index_entries.append(
                index_key(get_index_prefix(State.SCHEDULED, flags), task_key, next_attempt_at_us)
            )
    table.put_encoded(taken, old_index_entries, DUE, until)
    table.count(taken.keys() - counted if counted else taken, State.SCHEDULED, State.LEASED)
    terms = pb.LeaseTerms(
        granted_us=stamp_us,
        length_us=until_us - stamp_us,
        session=command.session,
        session_stream=command.session_stream,
        is_unary=command.is_unary,
        timeout_ms=command.timeout_ms,
        report_start=command.report_start,
    )
    table.grants.add(terms, task_keys, tokens)
    return lease_result(tokens)


def lease_new(table: TaskTable, command: pb.Lease, now: ClusterMoment, token: int, first: int) -> bytes:
    """Apply a lease command that refers to the tasks of the preceding create command by their positions.

    ``first`` is the first sequence number that the create command reserved, or 0 if there is none. No task
    has the resulting key if its create was a duplicate, was rejected or is in another entry.
    """
    command.task_keys[:] = [resolve_new_key(task_key, first) for task_key in command.task_keys]
    return lease(table, command, now, token) + lease_result([first])


def _release_if_due(table: TaskTable, task_key: bytes, next_attempt_at_us: int, now: ClusterMoment) -> bytes:
    """Unblock a task that waits for a batch, if the task is due and the batch has finished.

    Return the task's record, whether or not it was changed.
    """
    data = table.find(task_key)  # An earlier item of the same command may have released it.
    assert data is not None
    leased = apply_lease(
        data, next_attempt_at_us, 0, owner=b"", until_us=0, stamp_us=now.monotonic_us, clock_us=now.clock_us
    )
    return table.release_callback(task_key, data) if leased and data[FLAGS_AT] & FLAG_AWAITS_BATCH else data
