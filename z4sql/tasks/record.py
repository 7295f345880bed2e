"""The stored value of a task, a *record*: a fixed header, then the variable parts, the payload last.

The leader builds it with the command that creates the task. Replicas store these bytes, change them as
commands say, and SQL reads them as they lie::

    Header | metadata | lease_owner | last_error | request_id | origin | extras | events | payload

``metadata`` is JSON text in MySQL's canonical form (`metadata_json`). The id and deliver_at are in the key;
``origin`` (i64, only after a task was rescheduled) is the deliver_at that the id carries. ``extras`` (only of
tasks that have some) is a length (u16), then for each its `Extra` (u8), its length (u16) and its bytes.
``events``: `z4sql.tasks.events`. A payload above `PAYLOAD_INLINE_BYTES_MAX` lies under a key of its own.

**A new field** is a line at the end of `Header` and another `RECORD_VERSION`: all that stores, changes or
scans records follows. Records of the last release have to be read too (`z4sql.versions`): what only some
tasks have is another `Extra`, and costs the others nothing. `z4sql.tasks.model.Task` and
`z4sql.sql.scan.record_columns.TYPES` show it to people.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from ctypes import LittleEndianStructure, c_int64, c_uint8, c_uint16, c_uint32, c_uint64, sizeof
from enum import IntEnum
from hashlib import blake2b
from json.encoder import encode_basestring as _quote
from typing import Annotated, Final, Self, get_type_hints

from raftcore import require
from z4sql.tasks.events import EVENT, ROOM_BYTES, EventKind, appended
from z4sql.tasks.keys import SUFFIX_BYTES, format_id, unpack_place

RECORD_VERSION: Final = 2
NONE: Final = -(1 << 63)
"""The instant that stands for NULL."""

FLAG_PAYLOAD_APART: Final = 1
FLAG_MOVED: Final = 2
"""``origin`` is present."""
FLAG_BY_CLOCK: Final = 4
"""next_attempt_at was asked for as a time; else it is a count, as all other instants but expire_at."""
FLAG_EXTRAS: Final = 8
"""``extras`` is present."""
PAYLOAD_INLINE_BYTES_MAX: Final = 4096
LEASE_OWNER_BYTES_MAX: Final = 255
LAST_ERROR_BYTES_MAX: Final = 1024
RESULT_BYTES_MAX: Final = 4096
ETAG_BYTES: Final = 8
_ATTEMPTS_MAX: Final = (1 << 32) - 1

ORIGIN_BYTES: Final = 8
EXTRA: Final = struct.Struct("<BH")
"""In front of each of the extras: its kind and its length."""
EXTRAS_LENGTH_BYTES: Final = 2

U8 = Annotated[int, c_uint8]
U16 = Annotated[int, c_uint16]
U32 = Annotated[int, c_uint32]
U64 = Annotated[int, c_uint64]
Instant = Annotated[int, c_int64]
"""Microseconds since the epoch, UTC, or `NONE`."""


class State(IntEnum):
    SCHEDULED = 0
    LEASED = 1
    DONE = 2
    DEAD = 3
    CANCELED = 4
    EXPIRED = 5


class Extra(IntEnum):
    """What only some tasks have. Written to disk: numbers are for ever."""

    PRIORITY = 1
    """One byte, 1 to 9."""
    GROUP = 2
    """The name of the group whose tasks run one after another."""
    LIMIT_KEY = 3
    """The name that its limits are kept under."""
    UNIQUE_KEY = 4
    """The name that one task has at a time (`z4sql.tasks.unique_keys`)."""
    RESULT = 5
    """What its worker left when it was done."""


_PLANS_MAX: Final = 1024
_PLAN_NAMES_MAX: Final = 64
_PLAN_CHARACTERS_MAX: Final = 1024
_plans: dict[tuple[str, ...], tuple[tuple[str, str], ...]] = {}
_SCHEDULED, _LEASED, _DONE = int(State.SCHEDULED), int(State.LEASED), int(State.DONE)
# Members of an enumeration, read from it, cost more than all else here.
_LEASED_EVENT, _ACKED_EVENT = EventKind.LEASED.value, EventKind.ACKED.value
_PRIORITY: Final = Extra.PRIORITY.value
STATE_NAMES = tuple(state.name.lower() for state in State)
FINISHED = frozenset({State.DONE, State.DEAD, State.CANCELED, State.EXPIRED})


class Header(LittleEndianStructure):
    """The fixed part of a record: its fields in their order, without gaps between them."""

    __slots__ = ()
    _pack_ = 1

    version: U8
    state: U8
    """A `State`."""
    flags: U16
    attempts: U32
    created_at_us: Instant
    next_attempt_at_us: Instant
    """NONE when finished; while leased, when this attempt was due."""
    lease_until_us: Instant
    finished_at_us: Instant
    last_attempt_at_us: Instant
    metadata_length: U32
    payload_length: U32
    """Also when the payload lies apart."""
    lease_owner_length: U16
    last_error_length: U16
    request_id_length: U16
    events_length: U16
    lease_token: U64
    """0 without a lease; of a done task, the one that it was acknowledged under."""
    expire_at_us: Instant


Header._fields_ = [
    (name, kind.__metadata__[0])
    for name, kind in get_type_hints(Header, include_extras=True).items()
    if name in Header.__annotations__
]
HEADER_BYTES: Final = sizeof(Header)


def _bytes_of(first: str, last: str) -> slice:
    """Where the fields from ``first`` to ``last`` lie in a record."""
    start, end = getattr(Header, first), getattr(Header, last)
    return slice(start.offset, end.offset + end.size)


STATE_AT: Final = _bytes_of("state", "state").start
FLAGS_AT: Final = _bytes_of("flags", "flags").start
ASKED_FROM: Final = _bytes_of("metadata_length", "metadata_length").start
"""Behind the instants of a new record lies what was asked for, with its lengths."""
DUE_VALUE: Final = _bytes_of("lease_token", "expire_at_us")
"""What of a record is the value of its key in the due index; see `due_value`."""
EXPIRES_AT: Final = DUE_VALUE.stop - 1
NEVER: Final = 0x80
"""The highest byte of expire_at is this only when there is none."""
_NEITHER: Final = struct.pack("<Qq", 0, NONE)
_TOKEN: Final = struct.Struct("<Q")
_LENGTHS: Final = struct.Struct("<I4xHHH")
"""Of what stands in front of the extras, from ``metadata_length`` on."""
_NEXT_ATTEMPT_AT: Final = _bytes_of("next_attempt_at_us", "next_attempt_at_us").start
_TIMES: Final = struct.Struct(f"<q{DUE_VALUE.stop - _NEXT_ATTEMPT_AT - 16}xq")
"""next_attempt_at and expire_at."""


def read_header(record: bytes) -> Header:
    """A copy of the fixed part."""
    header = Header.from_buffer_copy(record)
    if header.version != RECORD_VERSION:
        require(False, "records are of the version that this program writes", version=header.version)
    return header


class Record(Header):
    """A record taken apart, to be changed and put together again.

    ``payload`` is empty when it lies apart. ``was_state``, ``was_flags`` and ``was_at_us``: its state, and
    where it stood in which index, when it was taken apart.
    """

    __slots__ = (
        "_origin",
        "events",
        "extras",
        "last_error",
        "lease_owner",
        "metadata",
        "payload",
        "request_id",
        "was_at_us",
        "was_flags",
        "was_state",
    )

    def __new__(cls, data: bytes) -> Self:
        return cls.from_buffer_copy(data)

    def __init__(self, data: bytes) -> None:
        if self.version != RECORD_VERSION:
            require(False, "records are of the version that this program writes", version=self.version)
        self.was_state = self.state
        self.was_flags = self.flags
        self.was_at_us = self.stands_at_us
        at = HEADER_BYTES
        self.metadata = data[at : (at := at + self.metadata_length)]
        self.lease_owner = data[at : (at := at + self.lease_owner_length)]
        self.last_error = data[at : (at := at + self.last_error_length)]
        self.request_id = data[at : (at := at + self.request_id_length)]
        self._origin = data[at : (at := at + ORIGIN_BYTES)] if self.flags & FLAG_MOVED else b""
        self.extras: dict[int, bytes] = {}
        if self.flags & FLAG_EXTRAS:
            self.extras = decode_extras(data[at : (at := at + EXTRAS_LENGTH_BYTES + extras_length(data, at))])
        self.events = data[at : (at := at + self.events_length)]
        self.payload = data[at:]

    def encode(self) -> bytes:
        metadata, owner, error, events = self.metadata, self.lease_owner, self.last_error, self.events
        self.metadata_length = len(metadata)
        self.lease_owner_length = len(owner)
        self.last_error_length = len(error)
        self.events_length = len(events)
        if len(owner) + len(error) + len(events) >= 1 << 16:
            require(False, "the parts of a record are as short as their lengths can tell")
        extras = encode_extras(self.extras)
        self.flags = self.flags | FLAG_EXTRAS if extras else self.flags & ~FLAG_EXTRAS
        parts = (self.request_id, self._origin, extras, events, self.payload)
        return b"".join((self, metadata, owner, error, *parts))

    def wait_until(self, at_us: int, *, by_clock: bool = False) -> None:
        """The next attempt is due at ``at_us``: of the count, or when the clock shows it."""
        self.next_attempt_at_us = at_us
        self.flags = self.flags | FLAG_BY_CLOCK if by_clock else self.flags & ~FLAG_BY_CLOCK

    @property
    def stands_at_us(self) -> int:
        """The time under which the task stands in the due index, or in that of finished tasks."""
        state = self.state
        if state == _LEASED:
            return self.lease_until_us
        return self.finished_at_us if state else self.next_attempt_at_us

    @property
    def priority(self) -> int:
        """0 to 9; the highest goes first."""
        return self.extras.get(Extra.PRIORITY, b"\0")[0]

    @property
    def lane(self) -> bytes:
        """The lane that it waits in, as it stands in keys; empty without one."""
        return next((encode_extra(kind, self.extras[kind]) for kind in _LANES if kind in self.extras), b"")

    @property
    def order(self) -> Order:
        """As `order_of` tells it."""
        order = bytes((self.priority,)) + self.lane if self.extras else b""
        return b"" if order == b"\0" else order

    @property
    def size_bytes(self) -> int:
        """The size of the metadata and the payload, which is what quotas count."""
        return len(self.metadata) + self.payload_length

    @property
    def apart(self) -> bool:
        """Whether the payload lies under its own key."""
        return bool(self.flags & FLAG_PAYLOAD_APART)

    @property
    def origin_us(self) -> int:
        """The deliver_at that the id carries; NONE unless the task was moved."""
        return int.from_bytes(self._origin, "little", signed=True) if self._origin else NONE

    @origin_us.setter
    def origin_us(self, instant_us: int) -> None:
        if instant_us == NONE:
            self._origin = b""
            self.flags &= ~FLAG_MOVED
        else:
            self._origin = instant_us.to_bytes(ORIGIN_BYTES, "little", signed=True)
            self.flags |= FLAG_MOVED

    def set_payload(self, payload: bytes) -> None:
        """Another payload; a large one is left to a key of its own."""
        self.payload_length = len(payload)
        if len(payload) > PAYLOAD_INLINE_BYTES_MAX:
            self.flags |= FLAG_PAYLOAD_APART
            self.payload = b""
        else:
            self.flags &= ~FLAG_PAYLOAD_APART
            self.payload = payload

    def add_event(self, kind: EventKind, at_us: int, detail: bytes = b"") -> None:
        """Something happened to the task, at this number of attempts."""
        self.events = appended(self.events, kind, at_us, self.attempts, detail)


Order = bytes
"""Of a task that does not simply wait for its time: its priority, 0 to 9, of which the highest goes first,
and behind this byte its lane as it stands in keys, if it has one. Empty for a task with neither.
`z4sql.tasks.lanes` says where such a task waits."""
_LANES: Final = (Extra.GROUP.value, Extra.LIMIT_KEY.value)
"""A lane stands in keys as in records: see `encode_extra`. So no lane's name begins with another's."""


def order_of(record: bytes) -> Order:
    """Where a task waits, beside its time."""
    flags = record[FLAGS_AT]
    if not flags & FLAG_EXTRAS:
        return b""
    # Read three times in the life of each such task: as little as can be.
    metadata, owner, error, request_id = _LENGTHS.unpack_from(record, ASKED_FROM)
    start = HEADER_BYTES + metadata + owner + error + request_id
    if flags & FLAG_MOVED:
        start += ORIGIN_BYTES
    # They stand in the order of their numbers.
    at, priority = start + EXTRAS_LENGTH_BYTES, b"\0"
    if record[at] == _PRIORITY:
        priority, at = record[at + EXTRA.size : at + EXTRA.size + 1], at + EXTRA.size + 1
        if at == start + EXTRAS_LENGTH_BYTES + extras_length(record, start):
            return priority
    if record[at] in _LANES:
        # No name has more bytes than the first of its length can tell.
        return priority + record[at : at + EXTRA.size + record[at + 1]]
    return b"" if priority == b"\0" else priority


def waits_for(record: bytes) -> tuple[int, bool, int]:
    """Of a scheduled task: when its next attempt is due, whether by the clock, and expire_at or `NONE`."""
    at_us, expire_at_us = _TIMES.unpack_from(record, _NEXT_ATTEMPT_AT)
    return at_us, record[FLAGS_AT] & FLAG_BY_CLOCK != 0, expire_at_us


def encode_extra(kind: int, value: bytes) -> bytes:
    return EXTRA.pack(kind, len(value)) + value


def encode_extras(extras: Mapping[int, bytes]) -> bytes:
    """As they stand in a record; nothing when there are none."""
    if not extras:
        return b""
    parts = [encode_extra(kind, value) for kind, value in sorted(extras.items())]
    return sum(map(len, parts)).to_bytes(EXTRAS_LENGTH_BYTES, "little") + b"".join(parts)


def decode_extras(data: bytes) -> dict[int, bytes]:
    """What `encode_extras` made."""
    extras, at = {}, EXTRAS_LENGTH_BYTES
    while at < len(data):
        kind, length = EXTRA.unpack_from(data, at)
        at += EXTRA.size
        extras[kind] = data[at : (at := at + length)]
    return extras


def extras_length(record: bytes, at: int) -> int:
    """How many bytes of extras follow their length, which lies at ``at``."""
    return int.from_bytes(record[at : at + EXTRAS_LENGTH_BYTES], "little")


def metadata_json(metadata: Mapping[str, str]) -> bytes:
    """Metadata as MySQL prints a JSON object: keys by (byte length, bytes), ``", "`` and ``": "`` between.

    MySQL manual: The JSON Data Type, Normalization. The order of a set of keys is worked out once: services
    use few sets.
    """
    if not metadata:
        return b"{}"
    names = tuple(metadata)
    plan = _plans.get(names)
    if plan is None:
        plan = _plan(names)
    pairs = ", ".join([start + _quote(metadata[name]) for name, start in plan])
    return f"{{{pairs}}}".encode()


def _plan(names: tuple[str, ...]) -> tuple[tuple[str, str], ...]:
    ordered = sorted(names, key=lambda name: (len(name.encode()), name.encode()))
    plan = tuple((name, _quote(name) + ": ") for name in ordered)
    # Clients choose the names: what they make this process remember is bounded in number and in size.
    if len(names) <= _PLAN_NAMES_MAX and sum(map(len, names)) <= _PLAN_CHARACTERS_MAX:
        if len(_plans) >= _PLANS_MAX:
            _plans.clear()
        _plans[names] = plan
    return plan


def new_record(
    *,
    created_at_us: int,
    due_us: int,
    metadata_text: bytes,
    payload: bytes,
    request_id: bytes,
    expire_at_us: int | None = None,
    by_clock: bool = False,
    extras: bytes = b"",
) -> bytes:
    """The record of a task that has not been attempted; a large payload is left to a key of its own.

    ``by_clock``: it is due when the clock shows ``due_us``. ``extras``: by `encode_extras`.
    """
    apart = len(payload) > PAYLOAD_INLINE_BYTES_MAX
    flags = apart * FLAG_PAYLOAD_APART | by_clock * FLAG_BY_CLOCK | bool(extras) * FLAG_EXTRAS
    expire_at_us = NONE if expire_at_us is None else expire_at_us
    header = bytearray(_UNATTEMPTED)
    _CREATED.pack_into(header, FLAGS_AT, flags, created_at_us, due_us)
    _ASKED.pack_into(header, ASKED_FROM, len(metadata_text), len(payload), len(request_id), expire_at_us)
    return b"".join((header, metadata_text, request_id, extras, b"" if apart else payload))


_UNATTEMPTED: Final = bytes(
    Header(
        version=RECORD_VERSION,
        state=State.SCHEDULED,
        lease_until_us=NONE,
        finished_at_us=NONE,
        last_attempt_at_us=NONE,
    )
)
_CREATED: Final = struct.Struct("<H4xqq")
"""Of a new record, from ``flags`` on: these, created_at and next_attempt_at."""
_ASKED: Final = struct.Struct("<II4xH10xq")
"""From ``metadata_length`` on: the lengths of metadata, payload and request_id, and expire_at."""


# What happens to every task that is delivered, from bytes to bytes: a `Record`, taken apart, changed and put
# together, gives the same for twice the time.


def leased(
    record: bytes,
    next_attempt_at_us: int,
    token: int,
    *,
    owner: bytes,
    until_us: int,
    stamp_us: int,
    clock_us: int,
) -> bytes | None:
    """The record with a lease; None when the task is not scheduled for just that time, or that has not come,
    or it expired. ``clock_us``: what the clock shows at ``stamp_us``.
    """
    header = read_header(record)
    if header.state != _SCHEDULED or header.next_attempt_at_us != next_attempt_at_us:
        return None
    if next_attempt_at_us > (clock_us if header.flags & FLAG_BY_CLOCK else stamp_us):
        return None
    if NONE < header.expire_at_us <= clock_us:
        return None
    header.state = _LEASED
    if header.attempts < _ATTEMPTS_MAX:
        header.attempts += 1
    header.lease_until_us = until_us
    header.last_attempt_at_us = stamp_us
    header.lease_token = token
    return _with_event(header, record, owner, _LEASED_EVENT, stamp_us)


def acknowledged(record: bytes, token: int, stamp_us: int) -> tuple[bytes, int] | None:
    """The record of a task that is done, and when its lease would have ended; None when not so leased.

    Of an acknowledgement without words.
    """
    header = read_header(record)
    if header.state != _LEASED or header.lease_token != token:
        return None
    lease_until_us = header.lease_until_us
    header.state = _DONE
    header.next_attempt_at_us = header.lease_until_us = NONE
    header.finished_at_us = stamp_us
    return _with_event(header, record, b"", _ACKED_EVENT, stamp_us), lease_until_us


def _with_event(header: Header, record: bytes, owner: bytes, kind: int, at_us: int) -> bytes:
    """A record under its changed header, with another lease owner and one more event that names it."""
    owner_at = HEADER_BYTES + header.metadata_length
    error_at = owner_at + header.lease_owner_length
    events_at = error_at + header.last_error_length + header.request_id_length
    if header.flags & FLAG_MOVED:
        events_at += ORIGIN_BYTES
    if header.flags & FLAG_EXTRAS:
        events_at += EXTRAS_LENGTH_BYTES + record[events_at] + (record[events_at + 1] << 8)
    payload_at = events_at + header.events_length
    if header.events_length < ROOM_BYTES:
        texts, event = record[error_at:payload_at], EVENT.pack(kind, at_us, header.attempts, len(owner))
        header.events_length += len(event) + len(owner)
    else:
        events = appended(record[events_at:payload_at], kind, at_us, header.attempts, owner)
        texts, event = record[error_at:events_at], events[: len(events) - len(owner)]
        header.events_length = len(events)
    header.lease_owner_length = len(owner)
    parts = (record[HEADER_BYTES:owner_at], owner, texts, event, owner, record[payload_at:])
    return b"".join((header, *parts))


def due_value(record: bytes) -> bytes:
    """The value of a task's key in the due index: its lease's token and its expire_at, empty without both."""
    value = record[DUE_VALUE]
    return b"" if value == _NEITHER else value


def token_of(record: bytes) -> int:
    """The token of its lease, or of the one it was acknowledged under; 0 without either."""
    return _TOKEN.unpack_from(record, DUE_VALUE.start)[0]  # type: ignore[no-any-return]  # struct is untyped


def payload_within(record: bytes, header: Header) -> bytes | None:
    """The payload, unless it lies under its own key."""
    return None if header.flags & FLAG_PAYLOAD_APART else record[len(record) - header.payload_length :]


def etag(record: bytes) -> bytes:
    """A digest of a stored record, different after every change of the task."""
    return blake2b(record, digest_size=ETAG_BYTES).digest()


def task_id_of(place: bytes, record: bytes) -> str:
    """The id of the task that lies at a place."""
    deliver_at_us, sequence = unpack_place(place[-SUFFIX_BYTES:])
    if record[FLAGS_AT] & FLAG_MOVED:
        deliver_at_us = Record(record).origin_us
    return format_id(deliver_at_us, sequence)
