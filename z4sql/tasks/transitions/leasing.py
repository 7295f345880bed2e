"""Leases due tasks to a consumer."""

from __future__ import annotations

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
    decode_order,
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
    token = tables.sequences.take(len(command.task_keys))
    if not command.has_new_tasks:
        return lease_result(_lease_tasks(tables, command, command.task_keys[:], token))
    first = tables.sequences.first_created
    task_keys = [resolve_new_key(task_key, first) for task_key in command.task_keys]
    return lease_result([*_lease_tasks(tables, command, task_keys, token), first])


def _lease_tasks(tables: Tables, command: pb.Lease, task_keys: list[bytes], token: int) -> list[int]:
    """Lease the tasks with the given keys, and return their tokens.

    A task is leased only if its due time still matches the one in the command and has been reached. The task
    at position N in the command receives the token ``token + N``. The result contains 0 for each task that
    was not leased.
    """
    owner, until_us = truncate_utf8(command.owner, MAX_LEASE_OWNER_BYTES), command.lease_until_us
    tokens = [0] * len(task_keys)
    taken: dict[bytes, bytes] = {}
    old_index_entries: list[bytes] = []
    expired: set[bytes] = set()
    counted: set[bytes] = set()
    limited, (stamp_us, clock_us) = tables.lanes.limited, tables.now
    items = zip(task_keys, tables.tasks.find_many(task_keys), command.next_attempt_at_us, strict=True)
    for ordinal, (task_key, found, next_attempt_at_us) in enumerate(items):
        if found is None or task_key in taken or task_key in expired:
            continue
        is_callback = found[FLAGS_AT] & FLAG_AWAITS_BATCH
        data = _release_if_due(tables, task_key, next_attempt_at_us) if is_callback else found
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
            if order and expire_if_overdue(tables, task_key, Record(data)):
                expired.add(task_key)
            elif order:
                tables.lanes.mark_for_reindex(task_key, order)
            continue
        is_limited = bool(limited) and namespace_of_task(task_key) in limited
        if (is_limited or order) and not tables.lanes.start(task_key, data, order):
            continue
        if is_limited:
            # Update the count now, because the limit check for the next task depends on it.
            tables.tasks.count([task_key], State.SCHEDULED, State.LEASED)
            counted.add(task_key)
        taken[task_key] = record
        tokens[ordinal] = token + ordinal
        if not order:
            old_index_entries.append(
                index_key(get_index_prefix(State.SCHEDULED, flags), task_key, next_attempt_at_us)
            )
    tables.tasks.put_encoded(taken, old_index_entries, DUE, time_bytes(until_us))
    tables.tasks.count(taken.keys() - counted if counted else taken, State.SCHEDULED, State.LEASED)
    terms = pb.LeaseTerms(
        granted_us=stamp_us,
        length_us=until_us - stamp_us,
        session=command.session,
        session_stream=command.session_stream,
        is_unary=command.is_unary,
        timeout_ms=command.timeout_ms,
        report_start=command.report_start,
    )
    tables.grants.add(terms, task_keys, tokens)
    return tokens


def _release_if_due(tables: Tables, task_key: bytes, next_attempt_at_us: int) -> bytes:
    """Unblock a task that waits for a batch, if the task is due and the batch has finished.

    Return the task's record, whether or not it was changed.
    """
    data = tables.tasks.find(task_key)  # An earlier item of the same command may have released it.
    assert data is not None
    leased = apply_lease(
        data,
        next_attempt_at_us,
        0,
        owner=b"",
        until_us=0,
        stamp_us=tables.now.monotonic_us,
        clock_us=tables.now.clock_us,
    )
    return (
        tables.tasks.release_callback(task_key, data)
        if leased and data[FLAGS_AT] & FLAG_AWAITS_BATCH
        else data
    )
