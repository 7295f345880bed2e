"""The life of a task: what can happen to it in which state, and how each command does it on every replica.

Leases, and what consumers say of them; changes that people ask for, of one task or of a range; retirement
when the time of a task is over. Whatever depends on time, chance or settings (when to try again, whether that
was the last attempt) is decided by the leader (`z4sql.tasks.commands`). What a command says it saw (the time
of the attempt, the lease's token, the etag) is compared with the record here: a task that went another way is
left alone.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import IntEnum
from typing import Final, NamedTuple, TypeVar, assert_never

from raftcore import require
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.clock_steps import ClusterMoment
from z4sql.tasks.errors import NewerCommand, QuotaExceeded
from z4sql.tasks.events import EventKind, clipped
from z4sql.tasks.keys import DUE, FINISH, SUFFIX_BYTES, index_key, time_bytes
from z4sql.tasks.quotas import find_violation
from z4sql.tasks.record import (
    FINISHED,
    FLAG_BY_CLOCK,
    FLAGS_AT,
    LAST_ERROR_BYTES_MAX,
    LEASE_OWNER_BYTES_MAX,
    NONE,
    STATE_AT,
    Extra,
    Record,
    State,
    acknowledged,
    etag,
    leased,
    order_of,
    token_of,
)
from z4sql.tasks.table import TaskTable, id_place_of, index_of
from z4sql.tasks.unique_keys import KeyHolder

RANGE_LIMIT_MAX: Final = 1_000
"""Tasks that one change of a range examines at most, whatever its limit says."""
RETIRED_MAX: Final = 1_000
"""Places that one Retire command may name."""
_MAX_COPIED_BYTES: Final = 4 << 20
"""The size of archive copies at which the redrive of a range stops. It must be the same on all replicas."""

K = TypeVar("K", bound=IntEnum)

_CHANGED_RANGE = struct.Struct("<II")
_UNANSWERED: Final = b"the lease ended without an answer"
_SCHEDULED, _LEASED, _DONE = int(State.SCHEDULED), int(State.LEASED), int(State.DONE)
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_NOTHING_ASKED: Final = pb.ChangeTask()
OVER_QUOTA_RESULT: Final = b"\xff"
"""The first byte of the result of a change that exceeded a quota. The figures follow as JSON."""
_RANGE_OVER_QUOTA: Final = OVER_QUOTA_RESULT * 4
"""The same for a range. No count of changed tasks has this value."""
_RETIRED = struct.Struct("<II")


class SettleKind(IntEnum):
    """What is said of a lease; `Settlement.at_us` is what each needs."""

    ACK = 0
    """Done."""
    NACK = 1
    """Failed: scheduled at ``at_us``."""
    DEAD = 2
    """Failed, no further attempt."""
    EXTEND = 3
    """The lease ends at ``at_us``."""
    RELEASE = 4
    """Given back untouched: scheduled for the time that its lease named; the attempt does not count."""
    LEASE_EXPIRED = 5
    """The lease ended unanswered: scheduled at ``at_us``. Refused while the lease lasts, by the stamp."""
    LEASE_EXPIRED_DEAD = 6
    """As before, and attempts are used up."""
    SNOOZE = 7
    """Put off: scheduled at ``at_us``; the attempt does not count."""


class Settlement(NamedTuple):
    """What is said of the lease ``token`` of the task at ``place``."""

    place: bytes
    token: int
    kind: SettleKind
    at_us: int = 0
    error: str = ""
    result: bytes = b""
    """Of an acknowledgement: what the task keeps."""


class SettleOutcome(IntEnum):
    DONE = 0
    STALE = 1
    """The task is gone or not under this lease any more; nothing was done."""
    REPEATED = 2
    """An acknowledgement that was carried out before; nothing was done, and nothing more was asked for."""


_OUTCOMES: Final = tuple(SettleOutcome)
_ACK: Final = int(SettleKind.ACK)
_OUTCOME_DONE: Final = int(SettleOutcome.DONE)


class ChangeKind(IntEnum):
    CANCEL = 0
    """scheduled, leased -> canceled"""
    RESCHEDULE = 1
    """A new deliver_at for a scheduled task; its id stays, and so does its expire_at."""
    RUN_NOW = 2
    """A scheduled task is due at once; attempts are kept."""
    UPDATE = 3
    """Metadata, payload or both of a scheduled task are replaced."""
    REDRIVE = 4
    """dead, expired, canceled -> scheduled, due at once, attempts from 0; a past expire_at is dropped.

    Not while another task has its unique key, and is not finished.
    """
    REMOVE = 5
    """The task is forgotten, whatever its state."""


class RangeKind(IntEnum):
    PURGE = 0
    """The tasks are forgotten."""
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
"""States in which a task can be changed so. A consumer would not see an update of what it holds."""

CHANGE_OF_RANGE: Final[Mapping[RangeKind, ChangeKind]] = {
    RangeKind.PURGE: ChangeKind.REMOVE,
    RangeKind.CANCEL: ChangeKind.CANCEL,
    RangeKind.RUN_NOW: ChangeKind.RUN_NOW,
    RangeKind.REDRIVE: ChangeKind.REDRIVE,
}
"""What a change of a range does to each task of it."""


class ChangeProblem(IntEnum):
    NOT_FOUND = 1
    WRONG_STATE = 2
    WRONG_ETAG = 3
    CONFLICT = 4
    """The request id was used for something else."""
    UNIQUE_KEY_HELD = 5


@dataclass(slots=True, frozen=True)
class TaskChange:
    """One change of the task of an id; ``id_place`` by `id_place`.

    ``etag``: carried out only if the task's is this one, when given. ``deliver_at_us`` for RESCHEDULE.
    ``metadata`` and ``payload`` for UPDATE; None leaves it as it is.
    """

    id_place: bytes
    kind: ChangeKind
    etag: str = ""
    deliver_at_us: int = 0
    metadata: Mapping[str, str] | None = None
    payload: bytes | None = None


@dataclass(slots=True, frozen=True)
class RangeChange:
    """One change of the tasks at ``[from_place, to_place)`` (`range_places`); at most ``limit`` are examined.

    ``states``: only tasks in one of these; empty: in every state that the change is allowed in.
    """

    from_place: bytes
    to_place: bytes
    kind: RangeKind
    states: frozenset[State] = frozenset()
    limit: int = RANGE_LIMIT_MAX


@dataclass(slots=True, frozen=True)
class Changed:
    """``place``: where the task lies now, or lay when it was removed.

    With a problem None, or the place that the id of the task carries which is in the way.
    """

    place: bytes | None
    problem: ChangeProblem | None


@dataclass(slots=True, frozen=True)
class RangeChanged:
    """``next_place``: the `RangeChange.from_place` of the next step; None at the end of the range."""

    changed: int
    examined: int
    next_place: bytes | None


@dataclass(slots=True, frozen=True)
class Retired:
    forgotten: int
    expired: int


def known_kind(kinds: type[K], number: int) -> K:
    """The kind of a number in the log. :raises NewerCommand: when only a newer program knows it."""
    try:
        return kinds(number)
    except ValueError:
        raise NewerCommand(f"{kinds.__name__} {number}") from None


def lease_result(tokens: Sequence[int]) -> bytes:
    return struct.pack(f"<{len(tokens)}Q", *tokens)


def lease_outcome(result: bytes) -> list[int]:
    """A token for each take, in order; 0 where the task was not taken."""
    return list(struct.unpack(f"<{len(result) // 8}Q", result))


def settle_outcome(result: bytes) -> list[SettleOutcome]:
    """One for each item, in order."""
    return [_OUTCOMES[outcome] for outcome in result]


def change_result(changed: Changed) -> bytes:
    """0 or the problem's number, then the place."""
    return bytes((changed.problem or 0,)) + (changed.place or b"")


def change_outcome(result: bytes) -> Changed:
    """Decode the result of a change.

    Raises:
        QuotaExceeded: If an update or a redrive did not fit into a quota.
    """
    if result.startswith(OVER_QUOTA_RESULT):
        raise QuotaExceeded(*json.loads(result[1:]))
    if result[0]:
        return Changed(result[1:] or None, ChangeProblem(result[0]))
    return Changed(result[1:], None)


def range_result(changed: RangeChanged) -> bytes:
    return _CHANGED_RANGE.pack(changed.changed, changed.examined) + (changed.next_place or b"")


def range_outcome(result: bytes) -> RangeChanged:
    """Decode the result of a change of a range.

    Raises:
        QuotaExceeded: If the first task of a redrive did not fit into a quota.
    """
    if result.startswith(_RANGE_OVER_QUOTA):
        raise QuotaExceeded(*json.loads(result.removeprefix(_RANGE_OVER_QUOTA)))
    changed, examined = _CHANGED_RANGE.unpack_from(result)
    return RangeChanged(changed, examined, result[_CHANGED_RANGE.size :] or None)


def retire_result(retired: Retired) -> bytes:
    return _RETIRED.pack(retired.forgotten, retired.expired)


def retire_outcome(result: bytes) -> Retired:
    return Retired(*_RETIRED.unpack(result))


def lease(table: TaskTable, command: pb.Lease, now: ClusterMoment, token: int) -> bytes:
    """Take what is scheduled for just the time that the command says, if that has come.

    ``token`` is the first item's; every item has its own, taken or not.
    """
    owner, until_us = clipped(command.owner, LEASE_OWNER_BYTES_MAX), command.lease_until_us
    places, until = list(command.places), time_bytes(until_us)
    tokens = [0] * len(places)
    taken: set[bytes] = set()
    expired: set[bytes] = set()
    counted: set[bytes] = set()
    limited = table.lanes.limited
    items = zip(places, table.find_many(places), command.next_attempt_at_us, strict=True)
    for ordinal, (place, data, next_attempt_at_us) in enumerate(items):
        if data is None or place in taken or place in expired:
            continue
        record = leased(
            data,
            next_attempt_at_us,
            token + ordinal,
            owner=owner,
            until_us=until_us,
            stamp_us=now.count_us,
            clock_us=now.clock_us,
        )
        order = order_of(data)
        if record is None:
            if order and _expire(table, place, Record(data), now):
                expired.add(place)
            elif order:
                table.lanes.look_again(place, order)
            continue
        is_limited = bool(limited) and place[:-SUFFIX_BYTES] in limited
        if (is_limited or order) and not table.lanes.start(place, data, order):
            continue
        if is_limited:
            # Counted at once: it counts towards the limits when the next task is looked at.
            table.count([place], State.SCHEDULED, State.LEASED)
            counted.add(place)
        taken.add(place)
        tokens[ordinal] = token + ordinal
        stood = b""
        if not order:
            stood = index_key(index_of(_SCHEDULED, record[FLAGS_AT]), place, next_attempt_at_us)
        table.put_handed(place, record, stood, DUE, until)
    table.count([*(taken - counted)], State.SCHEDULED, State.LEASED)
    return lease_result(tokens)


def settle(table: TaskTable, command: pb.Settle, stamp_us: int) -> bytes:
    """One `SettleOutcome` for each item; items whose lease is not the task's present one change nothing."""
    places, finished = list(command.places), time_bytes(stamp_us)
    outcomes = bytearray([SettleOutcome.STALE]) * len(places)
    seen: set[bytes] = set()
    done: list[bytes] = []
    errors, results = dict(command.errors), dict(command.results)
    items = zip(places, table.find_many(places), command.tokens, command.kinds, command.at_us, strict=True)
    for position, (place, found, token, number, at_us) in enumerate(items):
        data = table.find(place) if place in seen else found
        seen.add(place)
        if data is None:
            continue
        if number == _ACK and data[STATE_AT] == _DONE and token_of(data) == token:
            outcomes[position] = SettleOutcome.REPEATED
            continue
        if number == _ACK and position not in errors and position not in results:
            acked = acknowledged(data, token, stamp_us)
            if acked is not None:
                table.put_handed(place, acked[0], index_key(DUE, place, acked[1]), FINISH, finished)
                if order := order_of(data):
                    table.lanes.ended(place, order)
                done.append(place)
                outcomes[position] = _OUTCOME_DONE
            continue
        record = Record(data)
        if record.state != _LEASED or record.lease_token != token:
            continue
        error = clipped(errors.get(position, b""), LAST_ERROR_BYTES_MAX)
        if position in results:
            record.extras[Extra.RESULT] = results[position]
        if _settle(record, known_kind(SettleKind, number), stamp_us, at_us, error):
            table.put(place, record)
            outcomes[position] = _OUTCOME_DONE
    table.count(done, State.LEASED, State.DONE)
    return bytes(outcomes)


def end_lease(record: Record) -> None:
    """The task is nobody's any more."""
    record.lease_token = 0
    record.lease_until_us = NONE
    record.lease_owner = b""


def finish(record: Record, state: State, stamp_us: int) -> None:
    """The task is over, leased or not."""
    end_lease(record)
    record.state = state
    record.next_attempt_at_us = NONE
    record.finished_at_us = stamp_us


def _settle(record: Record, kind: SettleKind, stamp_us: int, at_us: int, error: bytes) -> bool:
    """Carry out what is said of a lease; False when it means nothing any more."""
    match kind:
        case SettleKind.ACK:
            record.add_event(EventKind.ACKED, stamp_us, error)
            token = record.lease_token
            finish(record, State.DONE, stamp_us)
            # An acknowledgement whose answer was lost is told from one that came too late.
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
            record.add_event(EventKind.SNOOZED, stamp_us, error)
            end_lease(record)
            record.state = _SCHEDULED
            record.attempts = max(record.attempts - 1, 0)
            record.wait_until(at_us)
        case SettleKind.NACK:
            record.add_event(EventKind.NACKED, stamp_us, error)
            _try_again(record, at_us, error)
        case SettleKind.DEAD:
            record.add_event(EventKind.DEAD, stamp_us, error)
            _give_up(record, stamp_us, error)
        case _ if record.lease_until_us > stamp_us:
            # An extension came before: the consumer was told that the task is still its own.
            return False
        case SettleKind.LEASE_EXPIRED:
            record.add_event(EventKind.LEASE_EXPIRED, stamp_us, error or _UNANSWERED)
            _try_again(record, at_us, error or _UNANSWERED)
        case SettleKind.LEASE_EXPIRED_DEAD:
            record.add_event(EventKind.LEASE_EXPIRED, stamp_us, error or _UNANSWERED)
            _give_up(record, stamp_us, error or _UNANSWERED)
            record.add_event(EventKind.DEAD, stamp_us)
    return True


def _try_again(record: Record, at_us: int, error: bytes) -> None:
    end_lease(record)
    record.state = _SCHEDULED
    record.wait_until(at_us)
    record.last_error = error


def _give_up(record: Record, stamp_us: int, error: bytes) -> None:
    finish(record, State.DEAD, stamp_us)
    record.last_error = error


def change_task(table: TaskTable, command: pb.ChangeTask, now: ClusterMoment, *, by_clock: bool) -> bytes:
    """The result is that of `z4sql.tasks.lifecycle.change_outcome`.

    ``by_clock``: a task that is rescheduled waits for the clock to show its time.
    """
    place = table.located(command.id_place)
    data = table.find(place)
    record = None if data is None else Record(data)
    # Where a task was moved to is no id.
    if data is None or record is None or id_place_of(place, record) != command.id_place:
        return _refused(ChangeProblem.NOT_FOUND)
    if command.etag and command.etag != etag(data):
        return _refused(ChangeProblem.WRONG_ETAG)
    kind = known_kind(ChangeKind, command.kind)
    if record.state not in ALLOWED_STATES[kind]:
        return _refused(ChangeProblem.WRONG_STATE)
    if kind is ChangeKind.REDRIVE and (rival := _rival(table, place, record, now)) is not None:
        return change_result(Changed(rival, ChangeProblem.UNIQUE_KEY_HELD))
    if _makes_counted_copy(table, place, record, kind) and (violation := _check_copy(table, place, record)):
        return OVER_QUOTA_RESULT + json.dumps(violation.args).encode()
    if kind is ChangeKind.UPDATE:
        added_bytes = _added_bytes(record, command)
        if violation := find_violation(table.quotas.covering(place[:-SUFFIX_BYTES]), 0, added_bytes):
            return OVER_QUOTA_RESULT + json.dumps(violation.args).encode()
        table.quotas.count(place, 0, added_bytes)
    changed = _change(table, place, record, kind, now, asked=command, by_clock=by_clock)
    return change_result(Changed(changed, None))


def _makes_counted_copy(table: TaskTable, place: bytes, record: Record, kind: ChangeKind) -> bool:
    """Return True if a change retains a copy of the task for the archive, and quotas count that copy."""
    return (
        kind is ChangeKind.REDRIVE
        and table.archives.counts_copies
        and table.archives.needs_copy(place, record)
    )


def _check_copy(table: TaskTable, place: bytes, record: Record) -> QuotaExceeded | None:
    """Return the error for retaining a copy of a task, or None if the copy fits into all quotas."""
    return find_violation(table.quotas.covering(place[:-SUFFIX_BYTES]), 1, record.size_bytes)


def _added_bytes(record: Record, update: pb.ChangeTask) -> int:
    """Return the number of bytes by which an update makes a task grow. It is negative if the task shrinks."""
    metadata = update.metadata if update.HasField("metadata") else record.metadata
    payload_bytes = len(update.payload) if update.HasField("payload") else record.payload_length
    return len(metadata) + payload_bytes - record.size_bytes


def change_tasks(table: TaskTable, command: pb.ChangeTasks, now: ClusterMoment) -> bytes:
    """The result is that of `z4sql.tasks.lifecycle.range_outcome`."""
    kind = CHANGE_OF_RANGE[known_kind(RangeKind, command.kind)]
    wanted = {state for state in ALLOWED_STATES[kind] if not command.states or command.states >> state & 1}
    limit = max(1, min(command.limit, RANGE_LIMIT_MAX))
    found = table.walk(command.from_place, command.to_place, limit + 1)
    changed = copied_bytes = 0
    for examined, (place, data) in enumerate(found[:limit]):
        record = Record(data)
        if record.state not in wanted:
            continue
        if kind is ChangeKind.REDRIVE and _rival(table, place, record, now) is not None:
            continue
        if _makes_counted_copy(table, place, record, kind):
            violation = _check_copy(table, place, record)
            if violation and not changed:
                return _RANGE_OVER_QUOTA + json.dumps(violation.args).encode()
            if violation or copied_bytes >= _MAX_COPIED_BYTES:
                # The next command starts with this task, and reports a violation that remains.
                return range_result(RangeChanged(changed, examined, place))
            copied_bytes += record.size_bytes
        _change(table, place, record, kind, now, asked=_NOTHING_ASKED)
        changed += 1
    next_place = found[limit][0] if len(found) > limit else None
    return range_result(RangeChanged(changed, min(len(found), limit), next_place))


def _change(
    table: TaskTable,
    place: bytes,
    record: Record,
    kind: ChangeKind,
    now: ClusterMoment,
    *,
    asked: pb.ChangeTask,
    by_clock: bool = False,
) -> bytes:
    """Change a task in a state that allows it; where it lies then, or lay."""
    stamp_us = now.count_us
    match kind:
        case ChangeKind.REMOVE:
            table.remove(place, record)
            return place
        case ChangeKind.CANCEL:
            record.add_event(EventKind.CANCELED, stamp_us)
            finish(record, State.CANCELED, stamp_us)
        case ChangeKind.RESCHEDULE:
            record.add_event(EventKind.RESCHEDULED, stamp_us, _printed(asked.deliver_at_us))
            record.wait_until(asked.deliver_at_us, by_clock=by_clock)
            return table.move(place, record, asked.deliver_at_us)
        case ChangeKind.RUN_NOW:
            record.add_event(EventKind.RUN_NOW, stamp_us)
            if record.flags & FLAG_BY_CLOCK:
                record.wait_until(min(record.next_attempt_at_us - now.clock_us, 0) + stamp_us)
            else:
                record.wait_until(min(record.next_attempt_at_us, stamp_us))
        case ChangeKind.UPDATE:
            given = [name for name in ("metadata", "payload") if asked.HasField(name)]
            record.add_event(EventKind.UPDATED, stamp_us, ", ".join(given).encode())
            if asked.HasField("metadata"):
                record.metadata = asked.metadata
            if asked.HasField("payload"):
                table.put_payload(place, record, asked.payload)
        case ChangeKind.REDRIVE:
            table.keep_for_archive(place, record)
            record.attempts = 0
            record.add_event(EventKind.REDRIVEN, stamp_us)
            record.state = int(State.SCHEDULED)
            record.finished_at_us = NONE
            record.wait_until(stamp_us)
            if record.expire_at_us != NONE and record.expire_at_us <= now.clock_us:
                record.expire_at_us = NONE
            if (name := record.extras.get(Extra.UNIQUE_KEY)) is not None:
                origin = id_place_of(place, record)
                table.unique_keys.take_again(origin[:-SUFFIX_BYTES], name, origin[-SUFFIX_BYTES:])
        case _:
            assert_never(kind)
    table.put(place, record)
    return place


def _rival(table: TaskTable, place: bytes, record: Record, now: ClusterMoment) -> bytes | None:
    """Where the id of another task lies that has the unique key of this one, and is not finished."""
    if (name := record.extras.get(Extra.UNIQUE_KEY)) is None:
        return None
    holder = key_holder(table, place[:-SUFFIX_BYTES], name, now)
    if holder is None or not holder.is_unfinished or holder.id_place == id_place_of(place, record):
        return None
    return holder.id_place


def key_holder(table: TaskTable, part: bytes, name: bytes, now: ClusterMoment) -> KeyHolder | None:
    """Who has a unique key; None when it is free.

    Whose time was over while it waited, for its retry say, will not run: it expires now, and frees its key.
    """
    holder = table.unique_keys.holder(part, name, now.count_us)
    if holder is None or holder.record is None:
        return holder
    return None if _expire(table, table.located(holder.id_place), Record(holder.record), now) else holder


def replace_waiting(
    table: TaskTable,
    id_place: bytes,
    data: bytes,
    *,
    deliver_at_us: int,
    payload: bytes | None,
    stamp_us: int,
) -> None:
    """The task of an id, which waits, becomes the one with the record ``data``.

    ``payload``: where it lies apart.
    """
    place = table.located(id_place)
    found = table.find(place)
    require(found is not None, "a task that waits can be replaced")
    assert found is not None
    former, record = Record(found), Record(data)
    record.created_at_us, record.events = former.created_at_us, former.events
    record.add_event(EventKind.UPDATED, stamp_us, b"replaced")
    table.replace(place, former, record, deliver_at_us, payload)


def _printed(instant_us: int) -> bytes:
    return (_EPOCH + timedelta(microseconds=instant_us)).strftime("%Y-%m-%d %H:%M:%S.%f").encode()


def _refused(problem: ChangeProblem) -> bytes:
    return change_result(Changed(None, problem))


def retire(table: TaskTable, command: pb.Retire, now: ClusterMoment) -> bytes:
    """Whatever went another way since the command was made is left alone."""
    forgotten = expired = 0
    forget = dict.fromkeys(command.forget)
    for place, data in zip(forget, table.find_many(list(forget)), strict=True):
        record = None if data is None else Record(data)
        if record is not None and record.state in FINISHED:
            table.remove(place, record, is_retired=True)
            forgotten += 1
    expire = dict.fromkeys(command.expire)
    for place, data in zip(expire, table.find_many(list(expire)), strict=True):
        if data is not None:
            expired += _expire(table, place, Record(data), now)
    return retire_result(Retired(forgotten, expired))


def _expire(table: TaskTable, place: bytes, record: Record, now: ClusterMoment) -> bool:
    """Whether the time of a task that waits was over: then it is expired."""
    if record.state != State.SCHEDULED or not NONE < record.expire_at_us <= now.clock_us:
        return False
    record.add_event(EventKind.EXPIRED, now.count_us)
    finish(record, State.EXPIRED, now.count_us)
    table.put(place, record)
    return True
