"""Defines the state transitions of a task, and applies them identically on every replica.

This covers leases and their settlement, changes that users request for one task or a range, expiry, and
deletion after the retention period. The leader (`z4sql.tasks.commands`) decides everything that depends on
time, randomness or settings, such as when to retry and whether an attempt was the last one.

A command carries the values that it expects: the time of the attempt, the lease token or the etag. If the
record no longer matches them, the task is left unchanged.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from itertools import groupby
from typing import Final, NamedTuple, TypeVar, assert_never

from raftcore import require
from z4sql.proto.failures import NO_REPORT, ErrorKind, FailureReport, ReasonKind
from z4sql.proto.fields import Extra
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.errors import QuotaExceeded, TaskHeld, UnsupportedCommand
from z4sql.tasks.formats.clock_steps import ClusterMoment
from z4sql.tasks.formats.events import (
    EventKind,
    append_replacement,
    encode_author,
    get_creator_entry,
    truncate_utf8,
)
from z4sql.tasks.formats.failures import add_failure, amend_failure
from z4sql.tasks.formats.keys import (
    DUE,
    FINISH,
    SUFFIX_BYTES,
    decode_suffix,
    format_id,
    index_key,
    resolve_new_key,
    time_bytes,
)
from z4sql.tasks.formats.record import (
    FINISHED,
    FLAG_AWAITS_BATCH,
    FLAG_BY_CLOCK,
    FLAG_EXTRAS,
    FLAG_IN_BATCH,
    FLAGS_AT,
    MAX_LAST_ERROR_BYTES,
    MAX_LEASE_OWNER_BYTES,
    NONE,
    STATE_AT,
    Record,
    State,
    apply_ack,
    apply_lease,
    apply_start,
    decode_order,
    decode_token,
    etag,
)
from z4sql.tasks.formats.steps import add_step, find_resume_us, read_steps, remove_steps
from z4sql.tasks.tables.history import DAY_US, format_time_us
from z4sql.tasks.tables.quotas import find_violation
from z4sql.tasks.tables.unique_keys import KeyHolder
from z4sql.tasks.transitions.table import TaskTable, get_id_key, get_index_prefix
from z4sql.times import to_datetime

MAX_RANGE_LIMIT: Final = 1_000
"""The maximum number of tasks that one bulk change command examines, even if more are requested."""
MAX_RETIRED: Final = 1_000
"""The maximum number of task keys in one `Retire` command."""
_MAX_COPIED_BYTES: Final = 4 << 20
"""The maximum number of bytes that one bulk redrive command may copy.

A redrive copies each task that has not been archived yet.

The value affects the replicated state, so it must be the same on all replicas.
"""

K = TypeVar("K", bound=IntEnum)

_CHANGED_RANGE = struct.Struct("<II")
_DEFAULT_EXPIRY_ERROR: Final = b"the lease ended without an answer"
"""The error for an expired lease if the command has none. It is replicated state and must not change."""
_SCHEDULED, _LEASED, _DONE = int(State.SCHEDULED), int(State.LEASED), int(State.DONE)
_PLAIN_END: Final = pb.AttemptEnd()
OVER_QUOTA_RESULT: Final = b"\xff"
"""The first byte of a command result that reports an exceeded quota. The details follow as JSON."""
HELD_RESULT: Final = b"\xfeheld:"
"""The start of the result of a deletion that a hold has prevented. The task's ID follows."""
_RANGE_OVER_QUOTA: Final = OVER_QUOTA_RESULT * 4
"""The bytes that start a result if a bulk change exceeded a quota.

A successful result starts with a task count instead, and no count is encoded as these bytes.
"""
_RETIRED = struct.Struct("<II")


class SettleKind(IntEnum):
    """The ways in which a lease can be ended or extended. Some of them use the time `Settlement.at_us`."""

    ACK = 0
    """The attempt succeeded, and the task is done."""
    NACK = 1
    """The attempt failed, and the task is retried at ``at_us``."""
    DEAD = 2
    """The attempt failed, and the task is not retried."""
    EXTEND = 3
    """The lease deadline moves to ``at_us``."""
    RELEASE = 4
    """The task is returned unprocessed and retains its due time. The attempt does not count."""
    LEASE_EXPIRED = 5
    """The lease expired, and the task is retried at ``at_us``. This has no effect before the lease
    deadline.
    """
    LEASE_EXPIRED_DEAD = 6
    """Like `LEASE_EXPIRED`, but no attempts remain and the task becomes dead."""
    SNOOZE = 7
    """The task is postponed until ``at_us``. The attempt does not count."""
    START = 8
    """The lease continues, and only `Settlement.started_us` is recorded."""


FAILING_KINDS: Final = frozenset(
    {SettleKind.NACK, SettleKind.DEAD, SettleKind.LEASE_EXPIRED, SettleKind.LEASE_EXPIRED_DEAD}
)


class Settlement(NamedTuple):
    """A request to ack, nack, extend or otherwise end the lease ``token`` on the task ``task_key``."""

    task_key: bytes
    token: int
    kind: SettleKind
    at_us: int = 0
    error: str = ""
    result: bytes = b""
    """The result to store in the task when it is acknowledged."""
    progress: bytes | None = None
    """The progress to store in the task when its lease is extended, or None to leave it unchanged."""
    end: pb.AttemptEnd | None = None
    """Additional changes to record for an unsuccessful attempt, such as a traceback."""
    started_us: int = 0
    """The time at which the attempt started, or 0 to leave it unchanged."""
    report: FailureReport = NO_REPORT
    """The details of a failed attempt."""
    step: pb.Step | None = None
    """The step to store with an extension or a snooze."""


class SettleOutcome(IntEnum):
    DONE = 0
    STALE = 1
    """The task no longer exists or no longer has this lease. Nothing was changed."""
    REPEATED = 2
    """The acknowledgment was already applied. Nothing was changed, and the request counts as a success."""
    REJECTED = 3
    """The item's step cannot be stored. Nothing was changed, and the lease continues."""


_OUTCOMES: Final = tuple(SettleOutcome)
_ACK: Final = int(SettleKind.ACK)
_OUTCOME_DONE: Final = int(SettleOutcome.DONE)


class ChangeKind(IntEnum):
    CANCEL = 0
    """Cancel a scheduled or leased task."""
    RESCHEDULE = 1
    """Set a new deliver_at for a scheduled task. Its ID and expire_at do not change."""
    RUN_NOW = 2
    """Make a scheduled task due immediately. Its attempt count does not change."""
    UPDATE = 3
    """Replace the metadata, the payload or both of a scheduled task."""
    REDRIVE = 4
    """Schedule a dead, expired or canceled task for immediate delivery.

    The attempt count is reset, and an expire_at in the past is cleared. The change is rejected if another
    unfinished task holds the task's unique key.

    A task that was stopped during a sleep is due at the end of that sleep, unless its steps are discarded.
    """
    REMOVE = 5
    """Delete the task, regardless of its state."""


class RangeKind(IntEnum):
    PURGE = 0
    """Delete the tasks."""
    CANCEL = 1
    RUN_NOW = 2
    REDRIVE = 3


ALLOWED_STATES: Final[Mapping[ChangeKind, frozenset[State]]] = {
    ChangeKind.CANCEL: frozenset({State.SCHEDULED, State.LEASED}),
    ChangeKind.RESCHEDULE: frozenset({State.SCHEDULED}),
    ChangeKind.RUN_NOW: frozenset({State.SCHEDULED}),
    ChangeKind.UPDATE: frozenset({State.SCHEDULED}),
    ChangeKind.REDRIVE: frozenset({State.DEAD, State.EXPIRED, State.CANCELED}),
    ChangeKind.REMOVE: frozenset(State),
}
"""The task states in which each change is allowed.

A leased task cannot be updated, because its consumer would not see the update.
"""

CHANGE_OF_RANGE: Final[Mapping[RangeKind, ChangeKind]] = {
    RangeKind.PURGE: ChangeKind.REMOVE,
    RangeKind.CANCEL: ChangeKind.CANCEL,
    RangeKind.RUN_NOW: ChangeKind.RUN_NOW,
    RangeKind.REDRIVE: ChangeKind.REDRIVE,
}
"""A mapping from each kind of bulk change to the equivalent change of a single task."""


_HISTORY_KINDS: Final[Mapping[ChangeKind, str]] = {
    ChangeKind.CANCEL: "canceled",
    ChangeKind.RESCHEDULE: "rescheduled",
    ChangeKind.RUN_NOW: "run_now",
    ChangeKind.UPDATE: "updated",
    ChangeKind.REDRIVE: "redriven",
    ChangeKind.REMOVE: "deleted",
}


class ChangeProblem(IntEnum):
    """The reason why a change to a task was rejected."""

    NOT_FOUND = 1
    WRONG_STATE = 2
    WRONG_ETAG = 3
    CONFLICT = 4
    """The request ID was already used for a different request."""
    UNIQUE_KEY_HELD = 5


@dataclass(slots=True, frozen=True)
class TaskChange:
    """A request to change one task.

    Attributes:
        id_key: The storage key that corresponds to the task's ID, as returned by `id_key`.
        kind: The change to apply.
        etag: If given, the change is applied only if the task has this etag.
        deliver_at_us: The new delivery time for RESCHEDULE.
        metadata: The new metadata for UPDATE, or None to leave it unchanged.
        payload: The new payload for UPDATE, or None to leave it unchanged.
        unique_key: If given, the change applies to the task that most recently acquired this unique key, and
            ``id_key`` supplies only the namespace.
        discard_steps: Whether REDRIVE deletes the task's steps.
        force: Whether REMOVE deletes a held task.
    """

    id_key: bytes
    kind: ChangeKind
    etag: str = ""
    deliver_at_us: int = 0
    metadata: Mapping[str, str] | None = None
    payload: bytes | None = None
    unique_key: bytes = b""
    discard_steps: bool = False
    force: bool = False


@dataclass(slots=True, frozen=True)
class RangeChange:
    """A request to change the tasks with keys in ``[from_key, to_key)`` (see `task_key_range`).

    At most ``limit`` tasks are examined, and only those in one of ``states`` are changed. If ``states`` is
    empty, all states that allow the change are included.
    """

    from_key: bytes
    to_key: bytes
    kind: RangeKind
    states: frozenset[State] = frozenset()
    limit: int = MAX_RANGE_LIMIT
    suffixes: Sequence[bytes] = ()
    """If not empty, only the tasks whose keys end in one of these are changed."""
    discard_steps: bool = False
    force: bool = False


@dataclass(slots=True, frozen=True)
class ChangeResult:
    """The result of a change to one task.

    Attributes:
        task_key: The task's key after the change, or its last key if it was removed. For a unique key
            conflict, it is the key encoded in the ID of the conflicting task. For other problems, it is None.
        problem: The reason why the change was rejected, or None on success.
    """

    task_key: bytes | None
    problem: ChangeProblem | None


@dataclass(slots=True, frozen=True)
class RangeChangeResult:
    """The result of one step of a bulk change. Each step processes a limited number of tasks.

    To continue, pass ``next_key`` as `RangeChange.from_key`. It is None when the whole range has been
    processed.
    """

    changed: int
    examined: int
    next_key: bytes | None


@dataclass(slots=True, frozen=True)
class RetireResult:
    """The numbers of tasks that a `Retire` command deleted and expired."""

    deleted: int
    expired: int


def known_kind(kinds: type[K], number: int) -> K:
    """Convert a number from the log to a member of the enumeration ``kinds``.

    Raises:
        UnsupportedCommand: If the number is unknown, which means that a newer version wrote it.
    """
    try:
        return kinds(number)
    except ValueError:
        raise UnsupportedCommand(f"unknown {kinds.__name__} value {number}") from None


def lease_result(tokens: Sequence[int]) -> bytes:
    return struct.pack(f"<{len(tokens)}Q", *tokens)


def lease_outcome(result: bytes) -> list[int]:
    """Decode the result of a lease command into one token per task, which is 0 if it was not leased."""
    return list(struct.unpack(f"<{len(result) // 8}Q", result))


def settle_outcome(result: bytes) -> list[SettleOutcome]:
    """Decode the result of a settle command into one outcome per ack, nack or extension, in order."""
    return [_OUTCOMES[outcome] for outcome in result]


def change_result(changed: ChangeResult) -> bytes:
    """Encode the result of a task change as an error code (0 on success) followed by the task key."""
    return bytes((changed.problem or 0,)) + (changed.task_key or b"")


def change_outcome(result: bytes) -> ChangeResult:
    """Decode the result of a command that changes one task.

    Raises:
        QuotaExceeded: If an update or a redrive was rejected because it would exceed a quota.
        TaskHeld: If the task to delete is held.
    """
    _raise_if_held(result)
    if result.startswith(OVER_QUOTA_RESULT):
        raise QuotaExceeded(*json.loads(result[1:]))
    if result[0]:
        return ChangeResult(result[1:] or None, ChangeProblem(result[0]))
    return ChangeResult(result[1:], None)


def _held_result(id_key: bytes) -> bytes:
    return HELD_RESULT + id_key[-SUFFIX_BYTES:]


def _raise_if_held(result: bytes) -> None:
    if result.startswith(HELD_RESULT):
        raise TaskHeld(format_id(*decode_suffix(result[-SUFFIX_BYTES:])))


def range_result(changed: RangeChangeResult) -> bytes:
    return _CHANGED_RANGE.pack(changed.changed, changed.examined) + (changed.next_key or b"")


def range_outcome(result: bytes) -> RangeChangeResult:
    """Decode the result of a bulk change command.

    Raises:
        QuotaExceeded: If a bulk redrive changed nothing because its first task would exceed a quota.
        TaskHeld: If a purge changed nothing because its first task is held.
    """
    _raise_if_held(result)
    if result.startswith(_RANGE_OVER_QUOTA):
        raise QuotaExceeded(*json.loads(result.removeprefix(_RANGE_OVER_QUOTA)))
    changed, examined = _CHANGED_RANGE.unpack_from(result)
    return RangeChangeResult(changed, examined, result[_CHANGED_RANGE.size :] or None)


def retire_result(retired: RetireResult) -> bytes:
    return _RETIRED.pack(retired.deleted, retired.expired)


def retire_outcome(result: bytes) -> RetireResult:
    return RetireResult(*_RETIRED.unpack(result))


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
            if order and _expire(table, task_key, Record(data), now):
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
                index_key(get_index_prefix(_SCHEDULED, flags), task_key, next_attempt_at_us)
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


def settle(table: TaskTable, command: pb.Settle, stamp_us: int) -> bytes:
    """Apply a command that acks, nacks or extends leases, and return one `SettleOutcome` byte per item.

    An item whose token does not match the task's current lease leaves the task unchanged and is reported as
    stale. If the token belongs to a revoked lease, the item can still end that lease.
    """
    task_keys, finished = list(command.task_keys), time_bytes(stamp_us)
    outcomes = bytearray([SettleOutcome.STALE]) * len(task_keys)
    seen: set[bytes] = set()
    done: dict[bytes, bytes] = {}
    old_index_entries: list[bytes] = []
    errors, results, failures = command.errors, command.results, command.failures
    detailed = {*errors, *results}
    revoked, starts = table.revoked.leases, list(command.started_us)
    ended: dict[int, bytes] = {}
    items = zip(
        task_keys, table.find_many(task_keys), command.tokens, command.kinds, command.at_us, strict=True
    )
    for position, (task_key, found, token, number, at_us) in enumerate(items):
        data = (done.get(task_key) or table.find(task_key)) if task_key in seen else found
        seen.add(task_key)
        if token in revoked:
            # A retry of the task may have been acknowledged earlier in this command, and is not stored yet.
            _amend_timeout(table, command, position, None if task_key in done else data)
            _settle_revoked(
                table, token, known_kind(SettleKind, number), command.ends.get(position), stamp_us
            )
            continue
        if data is None or (number == _ACK and data[STATE_AT] == _DONE and decode_token(data) == token):
            outcomes[position] = SettleOutcome.STALE if data is None else SettleOutcome.REPEATED
            continue
        data = apply_start(data, starts[position]) if starts and starts[position] else data
        is_plain = position not in detailed and not data[FLAGS_AT] & FLAG_IN_BATCH
        if number == _ACK and is_plain:
            acked = apply_ack(data, token, stamp_us)
            if acked is not None:
                done[task_key] = acked[0]
                ended[token] = task_key
                old_index_entries.append(index_key(DUE, task_key, acked[1]))
                if data[FLAGS_AT] & FLAG_EXTRAS and (order := decode_order(data)):
                    table.lanes.ended(task_key, order)
                outcomes[position] = _OUTCOME_DONE
            continue
        record = Record(data)
        if record.state != _LEASED or record.lease_token != token:
            continue
        error = truncate_utf8(errors.get(position, b""), MAX_LAST_ERROR_BYTES)
        size_bytes = record.size_bytes
        step, is_extension = command.steps.get(position), number == SettleKind.EXTEND
        wake_at_us = None if is_extension else at_us
        if step is not None and not add_step(record, step, stamp_us, wake_at_us):
            outcomes[position] = SettleOutcome.REJECTED
            continue
        if position in results:
            record.result = results[position]
        end = command.ends.get(position, _PLAIN_END)
        if end.is_revoked:
            table.revoked.add(task_key, record, ErrorKind.TIMED_OUT, error.decode(), stamp_us)
        cause = command.causes.get(position, "")
        if position in failures:
            cause, details = failures[position].kind, _fit_quota(table, task_key, failures[position])
            add_failure(record, error, end.traceback, details, stamp_us)
        if position in command.progress or (step is not None and is_extension):
            _report_progress(record, command.progress.get(position), at_us)
        elif not _settle(record, known_kind(SettleKind, number), stamp_us, at_us, error, cause=cause):
            continue
        _record_end(record, end)
        table.quotas.count(task_key, 0, record.size_bytes - size_bytes)
        table.put(task_key, record)
        if record.state != _LEASED and token not in revoked:
            ended[token] = task_key
        outcomes[position] = _OUTCOME_DONE
    table.grants.end(ended, stamp_us)
    table.put_encoded(done, old_index_entries, FINISH, finished)
    table.count(done, State.LEASED, State.DONE)
    return bytes(outcomes)


def _amend_timeout(table: TaskTable, command: pb.Settle, position: int, data: bytes | None) -> None:
    """Store the details in an item whose lease was revoked, if the revocation was for a timeout."""
    lease = table.revoked.leases[command.tokens[position]]
    if lease.kind != ErrorKind.TIMED_OUT or position not in command.failures or data is None:
        return
    record, task_key = Record(data), command.task_keys[position]
    if Extra.FAILURES in record.extras:
        size_bytes, log = record.size_bytes, _fit_quota(table, task_key, command.failures[position]).log
        amend_failure(record, lease.at_us, command.ends.get(position, _PLAIN_END).traceback, log)
        table.quotas.count(task_key, 0, record.size_bytes - size_bytes)
        table.put(task_key, record)


def _fit_quota(table: TaskTable, task_key: bytes, details: pb.Failure) -> pb.Failure:
    """Return ``details`` without the log if that exceeds a quota. A quota never rejects a failure."""
    if find_violation(table.quotas.covering(task_key[:-SUFFIX_BYTES]), 0, len(details.log.encode())):
        return pb.Failure(fingerprint=details.fingerprint, error_type=details.error_type, kind=details.kind)
    return details


def _report_progress(record: Record, progress: bytes | None, lease_until_us: int) -> None:
    """Extend the lease for a step or a progress report, and store the report if there is one.

    No event is added to the task's history, because frequent reports would displace the other events.
    """
    record.lease_until_us = lease_until_us
    if progress:
        record.extras[Extra.PROGRESS] = progress
    elif progress is not None:
        record.extras.pop(Extra.PROGRESS, None)


def _settle_revoked(
    table: TaskTable, token: int, kind: SettleKind, end: pb.AttemptEnd | None, stamp_us: int
) -> None:
    """Handle an ack, nack or expiry for a lease that was revoked while its task was running.

    The lease is removed if it has expired, or if the consumer reports that the task has stopped.
    """
    if kind in (SettleKind.LEASE_EXPIRED, SettleKind.LEASE_EXPIRED_DEAD):
        has_ended = table.revoked.leases[token].until_us <= stamp_us
    else:
        is_running = kind in (SettleKind.EXTEND, SettleKind.START)
        has_ended = not is_running and not (end is not None and end.is_revoked)
    if has_ended:
        table.revoked.end(token)


def _record_end(record: Record, end: pb.AttemptEnd) -> None:
    if end.traceback:
        record.extras[Extra.TRACEBACK] = end.traceback
    if end.interruptions:
        record.extras[Extra.INTERRUPTIONS] = end.interruptions
    if end.is_refunded:
        record.attempts = max(record.attempts - 1, 0)


def end_lease(record: Record) -> None:
    """Clear the lease token, deadline and owner of a record."""
    record.lease_token = 0
    record.lease_until_us = NONE
    record.lease_owner = b""


def finish(record: Record, state: State, stamp_us: int) -> None:
    """Move a record to the finished state ``state``, and clear its lease if it has one."""
    end_lease(record)
    record.state = state
    record.next_attempt_at_us = NONE
    record.finished_at_us = stamp_us


def _settle(record: Record, kind: SettleKind, stamp_us: int, at_us: int, error: bytes, *, cause: str) -> bool:
    """Apply an ack, nack, extension or expiry to the record of a leased task.

    Return False, without changing the record, if an expiry is requested before the lease deadline.
    """
    match kind:
        case SettleKind.ACK:
            record.add_event(EventKind.ACKED, stamp_us, error, cause)
            token = record.lease_token
            finish(record, State.DONE, stamp_us)
            # Retain the token to distinguish a retried acknowledgment from one that arrived too late.
            record.lease_token = token
        case SettleKind.EXTEND:
            record.add_event(EventKind.EXTENDED, stamp_us, record.lease_owner)
            record.lease_until_us = at_us
        case SettleKind.RELEASE:
            record.add_event(EventKind.RELEASED, stamp_us, error)
            end_lease(record)
            record.state = _SCHEDULED
            record.attempts = max(record.attempts - 1, 0)
        case SettleKind.SNOOZE:
            record.add_event(EventKind.SNOOZED, stamp_us, error, cause)
            end_lease(record)
            record.state = _SCHEDULED
            record.attempts = max(record.attempts - 1, 0)
            record.wait_until(at_us)
        case SettleKind.NACK:
            record.add_event(EventKind.NACKED, stamp_us, error, cause)
            _schedule_retry(record, at_us, error)
        case SettleKind.DEAD:
            record.add_event(EventKind.DEAD, stamp_us, error, cause)
            _mark_dead(record, stamp_us, error)
        case SettleKind.START:
            pass
        case _ if record.lease_until_us > stamp_us:
            # The lease was extended first, and the consumer may rely on that extension.
            return False
        case SettleKind.LEASE_EXPIRED:
            record.add_event(EventKind.LEASE_EXPIRED, stamp_us, error or _DEFAULT_EXPIRY_ERROR, cause)
            _schedule_retry(record, at_us, error or _DEFAULT_EXPIRY_ERROR)
        case SettleKind.LEASE_EXPIRED_DEAD:
            record.add_event(EventKind.LEASE_EXPIRED, stamp_us, error or _DEFAULT_EXPIRY_ERROR, cause)
            _mark_dead(record, stamp_us, error or _DEFAULT_EXPIRY_ERROR)
            record.add_event(EventKind.DEAD, stamp_us)
    return True


def _schedule_retry(record: Record, at_us: int, error: bytes) -> None:
    end_lease(record)
    record.state = _SCHEDULED
    record.wait_until(at_us)
    record.last_error = error
    record.extras.pop(Extra.TRACEBACK, None)


def _mark_dead(record: Record, stamp_us: int, error: bytes) -> None:
    finish(record, State.DEAD, stamp_us)
    record.last_error = error
    record.extras.pop(Extra.TRACEBACK, None)


def change_task(table: TaskTable, command: pb.ChangeTask, now: ClusterMoment) -> bytes:
    """Apply a change to one task, and return a result that `change_outcome` decodes."""
    id_key = command.id_key
    if command.unique_key:
        id_key = table.unique_keys.find_latest(id_key[:-SUFFIX_BYTES], command.unique_key) or id_key
    task_key = table.resolve_key(id_key)
    data = table.find(task_key)
    record = None if data is None else Record(data)
    # The key that a task was moved to is not a valid ID for it.
    if data is None or record is None or get_id_key(task_key, record) != id_key:
        return _rejection_result(ChangeProblem.NOT_FOUND)
    if command.etag and command.etag != etag(data):
        return _rejection_result(ChangeProblem.WRONG_ETAG)
    kind = known_kind(ChangeKind, command.kind)
    if record.state not in ALLOWED_STATES[kind]:
        return _rejection_result(ChangeProblem.WRONG_STATE)
    if kind is ChangeKind.REMOVE and not command.force and table.holds.protects(task_key, record):
        return _held_result(id_key)
    if (
        kind is ChangeKind.REDRIVE
        and (holder := _find_conflicting_holder(table, task_key, record, now)) is not None
    ):
        return change_result(ChangeResult(holder, ChangeProblem.UNIQUE_KEY_HELD))
    if _makes_counted_copy(table, task_key, record, kind) and (
        violation := _check_copy(table, task_key, record)
    ):
        return OVER_QUOTA_RESULT + json.dumps(violation.args).encode()
    if kind is ChangeKind.UPDATE:
        added_bytes = _added_bytes(record, command)
        if violation := find_violation(table.quotas.covering(task_key[:-SUFFIX_BYTES]), 0, added_bytes):
            return OVER_QUOTA_RESULT + json.dumps(violation.args).encode()
        table.quotas.count(task_key, 0, added_bytes)
    changed = _change(table, task_key, record, kind, now, requested=command)
    detail: dict[str, object] = {}
    if kind is ChangeKind.RESCHEDULE:
        old_us = decode_suffix(task_key[-SUFFIX_BYTES:])[0]
        detail["deliver_at"] = {"old": format_time_us(old_us), "new": format_time_us(command.deliver_at_us)}
    elif kind is ChangeKind.UPDATE:
        detail["fields"] = _list_updated_fields(command)
    name = "purged" if kind is ChangeKind.REMOVE and table.history.author.call else _HISTORY_KINDS[kind]
    table.history.record_tasks(name, [task_key], [id_key], [record.was_state], detail=detail)
    return change_result(ChangeResult(changed, None))


def _list_updated_fields(update: pb.ChangeTask) -> list[str]:
    return [name for name in ("metadata", "payload") if update.HasField(name)]


def _makes_counted_copy(table: TaskTable, task_key: bytes, record: Record, kind: ChangeKind) -> bool:
    """Return True if the change will copy the task for archiving, and that copy counts toward quotas."""
    return kind is ChangeKind.REDRIVE and table.archives.needs_copy(task_key, record)


def _check_copy(table: TaskTable, task_key: bytes, record: Record) -> QuotaExceeded | None:
    """Return the quota error that copying the task would cause, or None if the quotas allow the copy."""
    return find_violation(table.quotas.covering(task_key[:-SUFFIX_BYTES]), 1, record.size_bytes)


def _added_bytes(record: Record, update: pb.ChangeTask) -> int:
    """Return the number of bytes by which an update makes a task grow. It is negative if the task shrinks."""
    metadata = update.metadata if update.HasField("metadata") else record.metadata
    payload_bytes = len(update.payload) if update.HasField("payload") else record.payload_length
    return len(metadata) + payload_bytes - len(record.metadata) - record.payload_length


def change_tasks(table: TaskTable, command: pb.ChangeTasks, now: ClusterMoment) -> bytes:
    """Apply a bulk change to the next batch of tasks, and return a result that `range_outcome` decodes."""
    kind = CHANGE_OF_RANGE[known_kind(RangeKind, command.kind)]
    states = {state for state in ALLOWED_STATES[kind] if not command.states or command.states >> state & 1}
    limit = max(1, min(command.limit, MAX_RANGE_LIMIT))
    found = list(table.walk(command.from_key, command.to_key, limit + 1))
    changed: dict[bytes, Record] = {}
    copied_bytes, end = 0, min(len(found), limit)
    selected, requested = set(command.suffixes), pb.ChangeTask(discard_steps=command.discard_steps)
    for examined, (task_key, data) in enumerate(found[:limit]):
        if selected and task_key[-SUFFIX_BYTES:] not in selected:
            continue
        record = Record(data)
        if record.state not in states:
            continue
        if kind is ChangeKind.REDRIVE and _find_conflicting_holder(table, task_key, record, now) is not None:
            continue
        if kind is ChangeKind.REMOVE and not command.force and table.holds.protects(task_key, record):
            if not changed:
                return _held_result(get_id_key(task_key, record))
            end = examined
            break
        if _makes_counted_copy(table, task_key, record, kind):
            violation = _check_copy(table, task_key, record)
            if violation and not changed:
                return _RANGE_OVER_QUOTA + json.dumps(violation.args).encode()
            if violation or copied_bytes >= _MAX_COPIED_BYTES:
                # The next command starts with this task, and reports a violation that remains.
                end = examined
                break
            copied_bytes += record.size_bytes
        _change(table, task_key, record, kind, now, requested=requested)
        changed[task_key] = record
    table.history.record_tasks(
        "purged" if kind is ChangeKind.REMOVE else _HISTORY_KINDS[kind],
        list(changed),
        [get_id_key(*task) for task in changed.items()],
        [record.was_state for record in changed.values()],
    )
    return range_result(RangeChangeResult(len(changed), end, found[end][0] if len(found) > end else None))


def _change(
    table: TaskTable,
    task_key: bytes,
    record: Record,
    kind: ChangeKind,
    now: ClusterMoment,
    *,
    requested: pb.ChangeTask,
) -> bytes:
    """Apply a change to a task whose state has already been checked.

    Return the task's key after the change, or its former key if the task was deleted.
    """
    stamp_us = now.monotonic_us
    author = encode_author(table.history.author.user, table.history.author.reason)
    cause = table.history.author.kind
    match kind:
        case ChangeKind.REMOVE:
            table.remove(task_key, record)
            return task_key
        case ChangeKind.CANCEL:
            table.revoked.add(task_key, record, "canceled", "the task was canceled")
            record.add_event(EventKind.CANCELED, stamp_us, author, cause)
            finish(record, State.CANCELED, stamp_us)
        case ChangeKind.RESCHEDULE:
            record.add_event(
                EventKind.RESCHEDULED, stamp_us, _format_timestamp(requested.deliver_at_us) + author, cause
            )
            record.wait_until(requested.deliver_at_us, by_clock=True)
            return table.move(task_key, record, requested.deliver_at_us)
        case ChangeKind.RUN_NOW:
            record.add_event(EventKind.RUN_NOW, stamp_us, author, cause)
            if record.flags & FLAG_BY_CLOCK:
                record.wait_until(min(record.next_attempt_at_us - now.clock_us, 0) + stamp_us)
            else:
                record.wait_until(min(record.next_attempt_at_us, stamp_us))
        case ChangeKind.UPDATE:
            record.add_event(
                EventKind.UPDATED,
                stamp_us,
                ", ".join(_list_updated_fields(requested)).encode() + author,
                cause,
            )
            if requested.HasField("metadata"):
                record.metadata = requested.metadata
            if requested.HasField("payload"):
                table.put_payload(task_key, record, requested.payload)
        case ChangeKind.REDRIVE:
            table.retain_for_archive(task_key, record)
            record.attempts = 0
            record.extras.pop(Extra.INTERRUPTIONS, None)
            count = len(read_steps(record)) if requested.discard_steps else 0
            detail = b"discarded its stored steps (%d)" % count if count else b""
            record.add_event(EventKind.REDRIVEN, stamp_us, detail + author, cause)
            record.state = int(State.SCHEDULED)
            record.finished_at_us = NONE
            if requested.discard_steps:
                size_bytes = record.size_bytes
                remove_steps(record)
                table.quotas.count(task_key, 0, record.size_bytes - size_bytes)
            record.wait_until(find_resume_us(record, stamp_us))
            if record.expire_at_us != NONE and record.expire_at_us <= now.clock_us:
                record.expire_at_us = NONE
            if (name := record.extras.get(Extra.UNIQUE_KEY)) is not None:
                origin = get_id_key(task_key, record)
                table.unique_keys.reassign(origin[:-SUFFIX_BYTES], name, origin[-SUFFIX_BYTES:])
        case _:
            assert_never(kind)
    table.put(task_key, record)
    return task_key


def _find_conflicting_holder(
    table: TaskTable, task_key: bytes, record: Record, now: ClusterMoment
) -> bytes | None:
    """Find another unfinished task that holds this task's unique key.

    Return the storage key that corresponds to the other task's ID, or None if there is no such task.
    """
    if (name := record.extras.get(Extra.UNIQUE_KEY)) is None:
        return None
    holder = key_holder(table, task_key[:-SUFFIX_BYTES], name, now)
    if holder is None or not holder.is_unfinished or holder.id_key == get_id_key(task_key, record):
        return None
    return holder.id_key


def key_holder(table: TaskTable, ns_prefix: bytes, name: bytes, now: ClusterMoment) -> KeyHolder | None:
    """Return the task that holds the unique key ``name``, or None if the key is free.

    If that task is still scheduled although its expire_at has passed, it can never run. This function then
    marks it as expired and reports the key as free.
    """
    holder = table.unique_keys.holder(ns_prefix, name, now.monotonic_us)
    if holder is None or holder.record is None:
        return holder
    return None if _expire(table, table.resolve_key(holder.id_key), Record(holder.record), now) else holder


def replace_waiting(
    table: TaskTable,
    id_key: bytes,
    data: bytes,
    *,
    deliver_at_us: int,
    payload: bytes | None,
    stamp_us: int,
) -> None:
    """Replace a scheduled task with the record ``data``, retaining its ID, creation time and history.

    ``payload`` is the new payload if it is stored separately from the record, otherwise None.
    """
    task_key = table.resolve_key(id_key)
    found = table.find(task_key)
    require(found is not None, "the task to replace must exist")
    assert found is not None
    previous, record = Record(found), Record(data)
    # The new record's only entry is its creator, which has supplied the task's content from now on.
    record.events += previous.events.removeprefix(get_creator_entry(previous.events))
    record.created_at_us = previous.created_at_us
    record.events = append_replacement(record.events, stamp_us, ReasonKind.REPLACED)
    table.replace(task_key, previous, record, deliver_at_us, payload)


def _format_timestamp(timestamp_us: int) -> bytes:
    return to_datetime(timestamp_us).strftime("%Y-%m-%d %H:%M:%S.%f").encode()


def _rejection_result(problem: ChangeProblem) -> bytes:
    return change_result(ChangeResult(None, problem))


def retire(table: TaskTable, command: pb.Retire, now: ClusterMoment) -> bytes:
    """Apply a `Retire` command. Tasks that are no longer eligible for deletion or expiry are skipped."""
    id_keys: dict[bytes, bytes] = {}
    expired = 0
    forget = dict.fromkeys(command.forget)
    for task_key, data in zip(forget, table.find_many(list(forget)), strict=True):
        record = None if data is None else Record(data)
        if record is not None and record.state in FINISHED and not table.holds.protects(task_key, record):
            table.remove(task_key, record, is_retired=True)
            id_keys[task_key] = get_id_key(task_key, record)
    for ns_prefix, group in groupby(id_keys, lambda task_key: task_key[:-SUFFIX_BYTES]):
        task_keys, archive = list(group), table.archives.get_location(ns_prefix)
        day = b"%d %d" % (now.clock_us // DAY_US, archive is None)
        table.history.record_tasks(
            "removed_by_retention",
            task_keys,
            [id_keys[key] for key in task_keys],
            merge_key=day,
            detail={"archive": archive},
            lists_ids=False,
        )
    expire = dict.fromkeys(command.expire)
    for task_key, data in zip(expire, table.find_many(list(expire)), strict=True):
        if data is not None:
            expired += _expire(table, task_key, Record(data), now)
    return retire_result(RetireResult(len(id_keys), expired))


def _expire(table: TaskTable, task_key: bytes, record: Record, now: ClusterMoment) -> bool:
    """Expire a task if it is scheduled and past its expire_at, and return True if it was expired."""
    if record.state != State.SCHEDULED or not NONE < record.expire_at_us <= now.clock_us:
        return False
    record.add_event(EventKind.EXPIRED, now.monotonic_us)
    finish(record, State.EXPIRED, now.monotonic_us)
    table.put(task_key, record)
    return True
