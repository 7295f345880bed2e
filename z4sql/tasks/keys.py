"""Keys of the task store, and the ids of tasks.

A key is a byte for its kind, a name with its length, then numbers, big-endian.

=====  ==========================================================================
``t``  task:       namespace | deliver_at | sequence -> record (`z4sql.tasks.record`)
``p``  payload:    namespace | the id's deliver_at | sequence -> payload, unless it lies in the record
``d``  due:        namespace | due at | deliver_at | sequence -> lease and expiry (of unfinished tasks)
``a``  at a time:  the same, of tasks that wait for a time of the clock (`z4sql.tasks.clock_steps`)
``f``  finish:     namespace | finished_at | deliver_at | sequence -> empty (of finished tasks)
``v``  moved:      namespace | the id's deliver_at | sequence -> the task's present deliver_at (8 bytes)
``l``  lane:       namespace | lane -> what of it runs and waits (`z4sql.tasks.lanes`)
``w``  waiting:    namespace | lane | queue | time | deliver_at | sequence -> level and next attempt
``n``  namespace:  namespace -> settings
``c``  counter:    namespace -> how many tasks it has in each state
``r``  request:    request id's scope and text -> first result
``u``  unique:     namespace | unique key -> the task that has it (`z4sql.tasks.unique_keys`)
``s``  schedule:   namespace | name -> next time and plan (`z4sql.tasks.schedules`)
``o``  occurrence: next time | namespace | name -> empty (of schedules)
``h``  archive:    namespace -> up to where its finished tasks are archived (`z4sql.tasks.archives`)
``q``  quota:      namespace or pattern, without its length -> limits and usage (`z4sql.tasks.quotas`)
``k``  kept:       as ``f`` -> record of a finish that was taken back before it was archived
``j``  kept payload: as ``k`` -> payload of that finish, unless it is stored in the record
``x``  expiry:     stamp | request key or unique key -> empty
``m``  meta:       name -> applied index, leader clock, members
0xff   columns:    number -> decoded columns, only in an SQL process's copy; no part of the state or its hash
=====  ==========================================================================

A namespace is encoded as one length byte and its UTF-8, so that `h` is no prefix of `h#x`.
A task's *place* is its key without the kind: namespace | deliver_at | sequence. What stands in ``d`` is the
time of the next attempt, of a leased task the end of its lease, by the count of the time that passes.
Tasks with a priority or a lane stand in ``d`` and ``a`` under a *level* of their namespace (`level_part`).
Times are microseconds since the epoch, biased by 2**63 so that their order is the order of bytes.

An id is the last 16 bytes of the key under which its task was created, (delivery time, sequence), as 26
characters of Crockford's base 32, in the same order.
"""

from __future__ import annotations

import struct
from functools import lru_cache
from typing import Final

import numpy as np
from numpy.typing import NDArray

from z4sql.tasks.errors import InvalidTask

TASK = b"t"
PAYLOAD = b"p"
DUE = b"d"
AT_TIME = b"a"
FINISH = b"f"
MOVED = b"v"
LANE = b"l"
WAITING = b"w"
NAMESPACE = b"n"
COUNTER = b"c"
REQUEST = b"r"
UNIQUE = b"u"
SCHEDULE = b"s"
OCCURRENCE = b"o"
ARCHIVE = b"h"
QUOTA = b"q"
KEPT = b"k"
KEPT_PAYLOAD = b"j"
EXPIRY = b"x"
META = b"m"
COLUMNS = b"\xff"

BIAS = 1 << 63
SUFFIX_BYTES = 16
TIME_BYTES = 8
_PLACE = struct.Struct(">QQ")
_TIME = struct.Struct(">Q")

SEQUENCE_BITS = 20
"""A sequence is ``entry index << 20 | ordinal of the task in its entry``."""


def namespace_part(namespace: bytes) -> bytes:
    """A namespace as it stands in keys. ``namespace`` is 1 to 255 bytes of UTF-8."""
    return len(namespace).to_bytes(1, "big") + namespace


@lru_cache(maxsize=1_024)
def level_part(part: bytes, level: int) -> bytes:
    """What stands in the due index instead of the namespace ``part``: no namespace begins with a zero byte.

    Level 0 is the namespace itself.
    """
    return b"\0" + part + bytes((level,)) if level else part


def namespace_of_level(part: bytes) -> bytes:
    """The namespace, as it stands in keys, of a `level_part`."""
    return part if part[0] else part[1:-1]


def time_bytes(time_us: int) -> bytes:
    return _TIME.pack(time_us + BIAS)


def place(deliver_at_us: int, sequence: int) -> bytes:
    """The last 16 bytes of a task's key; also the 16 bytes of its id, as long as it was not moved."""
    return _PLACE.pack(deliver_at_us + BIAS, sequence)


def unpack_place(suffix: bytes) -> tuple[int, int]:
    """(deliver_at_us, sequence) of a key's last 16 bytes."""
    biased, sequence = _PLACE.unpack(suffix)
    return biased - BIAS, sequence


def task_key(namespace: bytes, deliver_at_us: int, sequence: int) -> bytes:
    return TASK + namespace_part(namespace) + place(deliver_at_us, sequence)


def index_key(kind: bytes, task_place: bytes, time_us: int) -> bytes:
    """Where a task stands in the due or the finish index."""
    return kind + task_place[:-SUFFIX_BYTES] + _TIME.pack(time_us + BIAS) + task_place[-SUFFIX_BYTES:]


def split_index_key(key: bytes) -> tuple[bytes, int]:
    """(place, time) of a key of the due or the finish index."""
    (biased,) = _TIME.unpack_from(key, len(key) - SUFFIX_BYTES - TIME_BYTES)
    return key[1 : -SUFFIX_BYTES - TIME_BYTES] + key[-SUFFIX_BYTES:], biased - BIAS


def places_between(part: bytes, from_us: int, to_us: int) -> tuple[bytes, bytes]:
    """The places ``[lo, hi)`` with deliver_at in ``[from_us, to_us)``, of a namespace as in keys."""
    hi = part + (time_bytes(to_us) if to_us < BIAS else b"\xff" * 17)
    return part + time_bytes(max(from_us, -BIAS)), hi


def sequence_of(entry_index: int, ordinal: int) -> int:
    return entry_index << SEQUENCE_BITS | ordinal


ID_CHARACTERS: Final = 26
_ALPHABET: Final = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"
_CHARACTERS: Final = frozenset(_ALPHABET + _ALPHABET.lower())
_PAIRS: Final = tuple(a + b for a in _ALPHABET for b in _ALPHABET)
_DIGITS: Final = "0123456789abcdefghijklmnopqrstuv"  # of `int` in base 32
_TO_DIGITS: Final = bytes(
    ord(_DIGITS[_ALPHABET.index(chr(byte).upper())]) if chr(byte) in _CHARACTERS else ord("!")
    for byte in range(256)
)
_LETTERS: Final = np.frombuffer(_ALPHABET.encode(), np.uint8)
_FIRST_MAX: Final = 7  # 26 characters hold 130 bits: the first one has three


def format_id(deliver_at_us: int, sequence: int) -> str:
    """The id of a task made at ``sequence`` for ``deliver_at_us``."""
    number = (deliver_at_us + BIAS) << 64 | sequence
    pairs = _PAIRS
    return "".join([pairs[number >> shift & 1023] for shift in range(120, -1, -10)])


def parse_id(text: str) -> tuple[int, int]:
    """(deliver_at_us, sequence) of an id, in upper or lower case. :raises InvalidTask: naming ``task_id``."""
    if len(text) != ID_CHARACTERS:
        raise InvalidTask("task_id", f"must have {ID_CHARACTERS} characters, has {len(text)}")
    try:
        number = int(text.encode("ascii").translate(_TO_DIGITS), 32)
    except ValueError:
        foreign = next(character for character in text if character not in _CHARACTERS)
        raise InvalidTask("task_id", f"{foreign!r} is not a character of ids") from None
    if number >> 128:
        raise InvalidTask("task_id", f"must begin with 0 to {_FIRST_MAX}")
    return (number >> 64) - BIAS, number & (1 << 64) - 1


def format_ids(deliver_at_us: NDArray[np.int64], sequences: NDArray[np.uint64]) -> NDArray[np.uint8]:
    """Many ids at once: a matrix of ASCII characters, one row of 26 for each."""
    high = deliver_at_us.astype(np.int64).view(np.uint64) ^ np.uint64(BIAS)
    low = sequences.astype(np.uint64, copy=False)
    digits = np.empty((len(high), ID_CHARACTERS), np.uint8)
    for position in range(ID_CHARACTERS):
        shift = 125 - 5 * position
        if shift >= 64:
            part = high >> np.uint64(shift - 64)
        elif shift <= 59:
            part = low >> np.uint64(shift)
        else:
            part = high << np.uint64(64 - shift) | low >> np.uint64(shift)
        digits[:, position] = (part & np.uint64(31)).astype(np.uint8)
    return _LETTERS[digits]
