"""Converts stored task records to Arrow columns without creating a Python object per row.

String and binary columns are views into the records as they were read. Timestamps, lengths and states are
extracted from the fixed-size record headers with NumPy.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from functools import cached_property, lru_cache
from operator import attrgetter
from typing import Any, Final, NamedTuple, Protocol

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from raftcore import require
from z4sql.proto.fields import TASK_FIELDS, Extra, FieldType, format_json_list, format_json_object
from z4sql.sql.planner.requests import (
    MEMBER_PREFIX,
    MINUTE,
    QUARTER_HOUR,
    ROWS,
    TRIMMED_PREFIX,
    member_column,
)
from z4sql.tasks.formats.clock_steps import NEVER_SET, ClockSteps
from z4sql.tasks.formats.events import (
    CREATOR_FIELDS,
    EVENT,
    LEASE_KINDS,
    EventKind,
    read_derived_fields,
    split_creator,
    split_worker,
)
from z4sql.tasks.formats.failures import Failure, read_failures, read_fingerprint
from z4sql.tasks.formats.keys import (
    BIAS,
    ID_CHARACTERS,
    SUFFIX_BYTES,
    decode_suffix,
    encode_suffix,
    format_id,
    format_ids,
    suffix_of,
)
from z4sql.tasks.formats.model import BatchResult
from z4sql.tasks.formats.record import (
    EXTRA,
    EXTRAS_LENGTH_BYTES,
    FLAG_BY_CLOCK,
    FLAG_EXTERNAL_PAYLOAD,
    FLAG_EXTRAS,
    FLAG_LARGE_RESULT,
    FLAG_MOVED,
    HEADER_BYTES,
    NONE,
    RECORD_VERSION,
    STATE_NAMES,
    Header,
    Record,
    State,
)
from z4sql.tasks.formats.steps import Step, read_steps

_HEADER: Final = np.dtype(Header)
_FIELDS: Final = {name: (field[0], field[1]) for name, field in (_HEADER.fields or {}).items()}
_MIN_VECTORIZED_KEYS: Final = 64
_TIMESTAMP: Final = pa.timestamp("us")
STATES: Final = pa.array(STATE_NAMES, pa.string())
_VIEW_INLINE_BYTES: Final = 12
_PADDING: Final = bytes(16)

KEY_COLUMNS: Final = frozenset({"namespace", "deliver_at"})
"""The columns that can be derived from a task's key, without reading its record."""


class RecordList(NamedTuple):
    """A list in a task's record.

    Attributes:
        column: The internal column that holds the whole record if the list has items, and otherwise NULL.
        has_items: The function that returns True if a record has items.
        read: The function that decodes the items.
    """

    column: str
    has_items: Callable[[Record], bool]
    read: Callable[[Record, ClockSteps], Sequence[Failure | Step]]


LISTS: Final = {
    "failures": RecordList(
        "failed_record",
        lambda record: bool(record.last_error) or Extra.FAILURES in record.extras,
        read_failures,
    ),
    "steps": RecordList("stepped_record", lambda record: Extra.STEPS in record.extras, read_steps),
}
"""The lists by the name of their JSON column."""
_RECORD_COLUMNS: Final = {item.column: item for item in LISTS.values()}
_LIST_COLUMNS: Final = (*_RECORD_COLUMNS, "error_fingerprint", *LISTS)
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)

_EXTRAS: Final = {row.column: row for row in TASK_FIELDS}
_DERIVED: Final = frozenset(row.column for row in TASK_FIELDS if row.extra is Extra.DERIVED)
_EXTRA_TYPES: Final = {FieldType.INTEGER: pa.uint64(), FieldType.BYTES: pa.binary_view()}
TYPES: Final[dict[str, pa.DataType]] = {
    "namespace": pa.string(),
    "id": pa.string(),
    "deliver_at": _TIMESTAMP,
    "created_at": _TIMESTAMP,
    "metadata": pa.string_view(),
    "payload": pa.binary_view(),
    "state": pa.string(),
    "attempts": pa.uint64(),
    "next_attempt_at": _TIMESTAMP,
    "lease_owner": pa.string_view(),
    "lease_until": _TIMESTAMP,
    "last_error": pa.string_view(),
    "last_attempt_at": _TIMESTAMP,
    "finished_at": _TIMESTAMP,
    "request_id": pa.string_view(),
    "expire_at": _TIMESTAMP,
    "lease_token": pa.uint64(),
    "events": pa.binary_view(),
    **dict.fromkeys(_RECORD_COLUMNS, pa.binary_view()),
    "lateness_ms": pa.int64(),
    **{row.column: _EXTRA_TYPES.get(row.type, pa.string_view()) for row in TASK_FIELDS},
}
"""The Arrow type of each task column.

Timestamps are in UTC. The ``events`` column holds the binary encoding of `z4sql.tasks.formats.events`.
"""


def _convert_extras(name: str, stored: Sequence[bytes | None]) -> Sequence[object]:
    """Convert the stored values of the optional column `name`. A missing value is NULL, or 0 for a number."""
    match _EXTRAS[name].type:
        case FieldType.INTEGER:
            return [int.from_bytes(value, "little") if value else 0 for value in stored]
        case FieldType.BATCH_RESULT:
            return [value and format_json_object(BatchResult.decode(value)._asdict()) for value in stored]
        case _:
            return stored


def _read_list_column(name: str, data: bytes, clock: ClockSteps) -> str | bytes | None:
    """Return the value of one of `_LIST_COLUMNS` for the record `data`."""
    record = Record(data)
    if name in _RECORD_COLUMNS:
        return data if _RECORD_COLUMNS[name].has_items(record) else None
    if name == "error_fingerprint":
        return read_fingerprint(record) or None
    items = [item._asdict() for item in LISTS[name].read(record, clock)]
    for item in items:
        for key in [key for key in item if key.endswith("_us")]:
            at_us = item.pop(key)
            item[key.removesuffix("_us")] = None if at_us is None else _EPOCH + timedelta(microseconds=at_us)
    return format_json_list(items)


def build_item_column(items: Sequence[Failure | Step], field: pa.Field) -> pa.Array:
    """Return one attribute of failures or steps as a column, in which an empty string is NULL."""
    values = map(attrgetter(f"{field.name}_us" if field.type == _TIMESTAMP else field.name), items)
    return pa.array([None if value == "" else value for value in values], field.type)


def join_key_suffixes(keys: Sequence[bytes]) -> bytes:
    """Return the last 16 bytes (`deliver_at` and sequence number) of each key, concatenated."""
    joined = b"".join(keys) if len(keys) >= _MIN_VECTORIZED_KEYS else b""
    if not joined or len(joined) != len(keys) * len(keys[0]):
        return b"".join(map(suffix_of, keys))
    # This is `suffix_of` for all keys at once.
    return np.frombuffer(joined, np.uint8).reshape(len(keys), -1)[:, -SUFFIX_BYTES:].tobytes()


def decode_timestamps(suffixes: bytes) -> NDArray[np.int64]:
    """Decode the `deliver_at` values, in microseconds, from a sequence of task keys.

    `suffixes` holds the last 16 bytes of each key, concatenated.
    """
    times = np.frombuffer(suffixes, ">u8")[::2]
    return (times.astype(np.uint64) ^ np.uint64(BIAS)).view(np.int64)


class JoinedRecords:
    """Task records concatenated into one buffer, `data`, with the length of each record in `lengths`."""

    __slots__ = ("data", "lengths")

    def __init__(self, parts: Sequence[bytes], lengths: NDArray[np.int64]) -> None:
        self.data = b"".join((*parts, _PADDING))
        self.lengths = lengths

    @classmethod
    def of(cls, records: Sequence[bytes]) -> JoinedRecords:
        return cls(records, np.fromiter(map(len, records), np.int64, len(records)))


class _Headers:
    """Lazy, field-by-field access to the fixed-size headers of concatenated records."""

    __slots__ = ("_data", "_found", "_starts")

    def __init__(self, data: bytes, starts: NDArray[np.int64]) -> None:
        self._data = data
        self._starts = starts
        self._found: dict[str, NDArray[np.generic]] = {}

    def __getitem__(self, name: str) -> NDArray[Any]:
        found = self._found.get(name)
        if found is None:
            kind, offset = _FIELDS[name]
            offset_count = len(self._data) - kind.itemsize + 1
            # This view has a number at every byte offset. Indexing it produces an aligned copy.
            unaligned = np.ndarray((offset_count,), kind, buffer=self._data, strides=(1,))
            found = self._found[name] = unaligned[self._starts + offset]
        return found


class Rows:
    """A batch of stored tasks that can be converted to Arrow columns with vectorized operations.

    Args:
        namespace: The namespace that all of the tasks belong to, or a sequence with one namespace per task.
        suffixes: The last 16 bytes of each task's key, concatenated.
        records: The tasks' records. May be None if only `KEY_COLUMNS` will be requested.
        clock: The history of changes to the cluster's clock. Records store monotonic times, and this history
            is needed to convert them to wall-clock time.
    """

    def __init__(
        self,
        namespace: str | Sequence[str],
        suffixes: bytes,
        records: JoinedRecords | None = None,
        clock: ClockSteps = NEVER_SET,
    ) -> None:
        self.namespace = namespace
        self.count = len(suffixes) // SUFFIX_BYTES
        self._clock = clock
        self._deliver_at = decode_timestamps(suffixes)
        self._sequence = np.frombuffer(suffixes, ">u8")[1::2].astype(np.uint64)
        if records is None:
            return
        self._data = records.data
        self._ends = np.cumsum(records.lengths)
        self._starts = self._ends - records.lengths
        self._header = _Headers(self._data, self._starts)
        require(
            bool((self._header["version"] == RECORD_VERSION).all()),
            "task records must have a supported format version",
        )

    @property
    def external_payload_rows(self) -> NDArray[np.int64]:
        """The indexes of the rows whose payload is stored under a separate key."""
        return np.flatnonzero(self._header["flags"] & FLAG_EXTERNAL_PAYLOAD)

    @property
    def payload_lengths(self) -> NDArray[np.int64]:
        return self._header["payload_length"].astype(np.int64)

    def column(self, name: str, payloads: Sequence[bytes] = ()) -> pa.Array:
        """Return the column `name` as an Arrow array.

        Args:
            payloads: For the ``payload`` column, the separately stored payloads in the order of
                `external_payload_rows`. Without them, these rows are empty.
        """
        match name:
            case "namespace":
                if not isinstance(self.namespace, str):
                    return pa.array(self.namespace, pa.string())
                return pa.repeat(pa.scalar(self.namespace, pa.string()), self.count)
            case "id":
                return self._ids()
            case "deliver_at":
                return pa.array(self._deliver_at).view(_TIMESTAMP)
            case "state":
                return STATES.take(pa.array(self._header["state"]))
            case "attempts":
                return pa.array(self._header["attempts"].astype(np.uint64))
            case "lease_token":
                tokens = np.ascontiguousarray(self._header["lease_token"])
                return pa.array(tokens, mask=self._header["state"] != State.LEASED)
            case "lateness_ms":
                started = self._timestamps("last_attempt_at")
                late = np.maximum(started - self._deliver_at, 0) // 1000
                return pa.array(late, mask=started == NONE)
            case "events":
                lengths = self._header["events_length"].astype(np.int64)
                return self._views(pa.binary_view(), self._events_at(), lengths, self._data, None)
            case "payload":
                return self._payload(payloads)
            case "metadata" | "lease_owner" | "last_error" | "request_id":
                return self._text(name)
            case _ if name in _LIST_COLUMNS:
                return self._list_column(name)
            case _ if name in _EXTRAS:
                return self._derive(name) if name in _DERIVED else self._extra(name)
            case _:
                timestamps_us = self._timestamps(name)
                return pa.array(timestamps_us, mask=timestamps_us == NONE).view(_TIMESTAMP)

    def _timestamps(self, name: str) -> NDArray[np.int64]:
        """Return the timestamp column `name` as wall-clock time, in microseconds."""
        timestamps_us: NDArray[np.int64] = np.ascontiguousarray(self._header[f"{name}_us"])
        if not self._clock or name == "expire_at":
            return timestamps_us
        wall_us = self._clock.to_wall_clock_array(timestamps_us)
        if name == "next_attempt_at":
            return np.where(self._header["flags"] & FLAG_BY_CLOCK, timestamps_us, wall_us)
        return wall_us

    @property
    def states(self) -> pa.DictionaryArray:
        """The task states as a dictionary-encoded array of state names."""
        return pa.DictionaryArray.from_arrays(pa.array(self._header["state"].astype(np.int8)), STATES)

    def payload_suffix(self, row: int) -> bytes:
        """Return the last 16 bytes of the key under which the payload of the task at index `row` is stored.

        These bytes encode the task's original `deliver_at` and its sequence number, as the task's ID does.
        """
        return encode_suffix(int(self._original_deliver_at[row]), int(self._sequence[row]))

    @cached_property
    def _original_deliver_at(self) -> NDArray[np.int64]:
        """The original `deliver_at` of each task, in microseconds, as it is encoded in the task's ID."""
        original_us = self._deliver_at
        moved = np.flatnonzero(self._header["flags"] & FLAG_MOVED)
        if len(moved):
            # A rescheduled task keeps its original ID, so its record stores the original `deliver_at`.
            original_us = original_us.copy()
            at = self._offset_after("request_id")
            for row in moved.tolist():
                start = int(at[row])
                original_us[row] = int.from_bytes(self._data[start : start + 8], "little", signed=True)
        return original_us

    def _ids(self) -> pa.Array:
        text = format_ids(self._original_deliver_at, self._sequence)
        offsets = np.arange(0, (self.count + 1) * ID_CHARACTERS, ID_CHARACTERS, dtype=np.int32)
        return pa.StringArray.from_buffers(
            self.count, pa.py_buffer(offsets), pa.py_buffer(np.ascontiguousarray(text))
        )

    def _offset_after(self, name: str) -> NDArray[np.int64]:
        """Return the buffer offset just after the variable-length field `name`, for each record."""
        at = self._starts + HEADER_BYTES
        for part in ("metadata", "lease_owner", "last_error", "request_id"):
            at = at + self._header[f"{part}_length"]
            if part == name:
                break
        return at

    def _extras_at(self) -> NDArray[np.int64]:
        origin: NDArray[np.int64] = 8 * ((self._header["flags"] & FLAG_MOVED) != 0).astype(np.int64)
        return self._offset_after("request_id") + origin

    def _locate_extra(self, extra: int) -> NDArray[np.int64]:
        """Return three arrays: the rows that have an optional field, and its start and end in the buffer."""
        found = [np.empty((3, 0), np.int64)]
        rows = np.flatnonzero(self._header["flags"] & FLAG_EXTRAS)
        if not len(rows):
            return found[0]
        kinds = np.frombuffer(self._data, np.uint8)
        lengths = np.ndarray((len(kinds) - 1,), "<u2", buffer=self._data, strides=(1,))
        at = self._extras_at()[rows] + EXTRAS_LENGTH_BYTES
        ends = at + lengths[at - EXTRAS_LENGTH_BYTES]
        # Each pass examines the next field of every record that has one.
        while len(rows):
            after = at + EXTRA.size + lengths[at + 1]
            found.append(np.stack((rows, at + EXTRA.size, after))[:, kinds[at] == extra])
            rows, at, ends = (values[after < ends] for values in (rows, after, ends))
        return np.concatenate(found, axis=1)

    def _extra(self, name: str) -> pa.Array:
        """Return the optional column `name`, decoding only the records that have it."""
        field, data = _EXTRAS[name], self._data
        rows, starts, ends = self._locate_extra(field.extra).tolist()
        if not rows and TYPES[name] == pa.string_view():
            return pa.nulls(self.count, TYPES[name])
        stored = [data[start:end] for start, end in zip(starts, ends, strict=True)]
        values: list[object] = [0 if field.type is FieldType.INTEGER else None] * self.count
        for row, value in zip(rows, _convert_extras(name, stored), strict=True):
            values[row] = value
        if name == "result":
            for row in np.flatnonzero(self._header["flags"] & FLAG_LARGE_RESULT).tolist():
                values[row] = Record(data[self._starts[row] : self._ends[row]]).result
        return pa.array(values, TYPES[name])

    def _derive(self, name: str) -> pa.Array:
        """Return a column that describes the creator or the worker, decoding each distinct one once."""
        details, split = (
            (self._creators, split_creator) if name in CREATOR_FIELDS else (self._workers, split_worker)
        )
        values = [split(detail).get(name) or None for detail in details.dictionary.to_pylist()]
        return pa.array(values, pa.string()).take(details.indices).cast(TYPES[name])

    @cached_property
    def _creators(self) -> pa.DictionaryArray:
        return self._find_last_details((EventKind.CREATED,))

    @cached_property
    def _workers(self) -> pa.DictionaryArray:
        return self._find_last_details(LEASE_KINDS)

    def _find_last_details(self, kinds: Sequence[int]) -> pa.DictionaryArray:
        """Return the detail of each task's last event of one of `kinds`, or an empty string."""
        octets, at = np.frombuffer(self._data, np.uint8), self._events_at()
        starts, lengths, ends = at.copy(), np.zeros(self.count, np.int64), at + self._header["events_length"]
        # Each pass examines the next event of every task that has one.
        while len(rows := np.flatnonzero(at < ends)):
            found = rows[np.isin(octets[at[rows]], kinds)]
            starts[found], lengths[found] = at[found] + EVENT.size, octets[at[found] + EVENT.size - 1]
            at[rows] += octets[at[rows] + EVENT.size - 1].astype(np.int64) + EVENT.size
        details = self._views(pa.string_view(), starts, lengths, self._data, None)
        return details.cast(pa.string()).dictionary_encode()

    def _slice_listing_records(self) -> Iterator[tuple[int, bytes]]:
        """Yield the row and the record of each task that may have failures or steps."""
        header = self._header
        has_list = header["last_error_length"] > 0
        for extra in (Extra.FAILURES, Extra.STEPS, Extra.ERROR_FINGERPRINT):
            has_list[self._locate_extra(extra)[0]] = True
        rows = np.flatnonzero(has_list)
        for row, start, end in zip(
            rows.tolist(), self._starts[rows].tolist(), self._ends[rows].tolist(), strict=True
        ):
            yield row, self._data[start:end]

    def _list_column(self, name: str) -> pa.Array:
        values: list[object] = [None] * self.count
        for row, record in self._slice_listing_records():
            values[row] = _read_list_column(name, record, self._clock)
        return pa.array(values, TYPES[name])

    def _events_at(self) -> NDArray[np.int64]:
        at = self._extras_at()
        extra_rows = np.flatnonzero(self._header["flags"] & FLAG_EXTRAS)
        if len(extra_rows):
            data = self._data
            lengths = np.ndarray((len(data) - 1,), "<u2", buffer=data, strides=(1,))[at[extra_rows]]
            at[extra_rows] += EXTRAS_LENGTH_BYTES + lengths.astype(np.int64)
        return at

    def _text(self, name: str) -> pa.Array:
        lengths = self._header[f"{name}_length"].astype(np.int64)
        starts = self._offset_after(name) - lengths
        # Metadata is never NULL. For the other fields, an empty string means NULL.
        present = None if name == "metadata" else lengths > 0
        return self._views(pa.string_view(), starts, lengths, self._data, present)

    def _payload(self, payloads: Sequence[bytes]) -> pa.Array:
        lengths = self.payload_lengths
        starts = self._events_at() + self._header["events_length"]
        data = self._data
        if payloads:
            external = self.external_payload_rows
            sizes = np.fromiter(map(len, payloads), np.int64, len(payloads))
            require(
                bool((sizes == lengths[external]).all()),
                "a payload must have the length that its record specifies",
            )
            starts[external] = len(data) - len(_PADDING) + np.cumsum(sizes) - sizes
            data = b"".join((data[: -len(_PADDING)], *payloads, _PADDING))
        else:
            lengths[self.external_payload_rows] = 0
        return self._views(pa.binary_view(), starts, lengths, data, None)

    def _views(
        self,
        kind: pa.DataType,
        starts: NDArray[np.int64],
        lengths: NDArray[np.int64],
        data: bytes,
        present: NDArray[np.bool_] | None,
    ) -> pa.Array:
        """Build an Arrow view array over slices of `data`. Rows for which `present` is False are NULL.

        Each view holds a length, a 4-byte prefix, a buffer index and an offset. A value of up to 12 bytes is
        stored inline in the view.
        """
        if present is not None and not present.any():
            return pa.nulls(self.count, kind)
        # View the data as a 32-bit integer at every byte offset.
        words = np.ndarray((len(data) - 3,), "<u4", buffer=data, strides=(1,))
        views = np.zeros((self.count, 4), np.uint32)
        views[:, 0] = lengths
        views[:, 1] = words[starts]
        views[:, 3] = starts
        small = np.flatnonzero(lengths <= _VIEW_INLINE_BYTES)
        if len(small):
            offsets, size = starts[small], lengths[small]
            for word in range(3):
                inline_bytes = np.clip(size - 4 * word, 0, 4).astype(np.uint64)
                mask = ((np.uint64(1) << (np.uint64(8) * inline_bytes)) - np.uint64(1)).astype(np.uint32)
                views[small, word + 1] = words[offsets + 4 * word] & mask
        validity = None
        if present is not None and not present.all():
            validity = pa.py_buffer(np.packbits(present, bitorder="little"))
        return pa.Array.from_buffers(kind, self.count, [validity, pa.py_buffer(views), pa.py_buffer(data)])


CALL_COLUMNS: Final = ("metadata", "payload")
"""The columns that a table of events, failures or steps copies from a task for its name and arguments."""


def take_rows(column: pa.Array, rows: pa.Array) -> pa.Array:
    """Return the values of `column` at the indexes `rows`, without copying the data of a view column."""
    if column.type not in (pa.string_view(), pa.binary_view()):
        return column.take(rows)
    require(not column.null_count, "a view column must not contain NULL")
    _, views, *data = column.buffers()
    taken = np.frombuffer(views, "V16", len(column), 16 * column.offset)[rows.to_numpy()]
    return pa.Array.from_buffers(column.type, len(rows), [None, pa.py_buffer(taken.tobytes()), *data])


# Small batches are converted row by row, which is cheaper for them than NumPy's fixed cost per column.

MAX_SMALL_BATCH_ROWS: Final = 48


class SmallRowBatch:
    """A small batch of stored tasks that is converted to Arrow columns one row at a time.

    For 1 to `MAX_SMALL_BATCH_ROWS` tasks, this is faster than the vectorized conversion in `Rows`.
    """

    def __init__(
        self,
        namespace: str | Sequence[str],
        items: Sequence[tuple[bytes, bytes]],
        clock: ClockSteps = NEVER_SET,
    ) -> None:
        self.namespace = namespace
        self.count = len(items)
        self._items, self._clock = items, clock
        self._records = [Record(record) for _, record in items]
        if clock:
            for record in self._records:
                clock.convert_header(record)
        self._at, self._sequences = zip(*[decode_suffix(suffix_of(key)) for key, _ in items], strict=True)

    @property
    def has_external_payloads(self) -> bool:
        """Whether any task's payload is stored under a separate key."""
        return any(record.has_external_payload for record in self._records)

    @property
    def states(self) -> pa.DictionaryArray:
        """The task states as a dictionary-encoded array of state names."""
        return pa.DictionaryArray.from_arrays(
            pa.array([record.state for record in self._records], pa.int8()), STATES
        )

    def column(self, name: str) -> pa.Array:
        return pa.array(self.values(name), TYPES[name])

    def batch(self, columns: tuple[str, ...]) -> pa.RecordBatch:
        """Return `columns` as a record batch, at about half the cost of converting them separately."""
        rows = list(zip(*map(self.values, columns), strict=True)) if columns else [()] * self.count
        return pa.RecordBatch.from_struct_array(pa.array(rows, struct_type(columns)))

    def values(self, name: str) -> Sequence[object]:
        """Return the column `name` as Python values: integers, strings, bytes, or None for NULL.

        Timestamps are integer microseconds in UTC, and text may be returned as bytes. The ``payload`` column
        is supported only if `has_external_payloads` is False.
        """
        match name:
            case "namespace":
                return [self.namespace] * self.count if isinstance(self.namespace, str) else self.namespace
            case "id":
                return list(map(format_id, self._original_deliver_at, self._sequences))
            case "deliver_at":
                return self._at
            case "state":
                return [STATE_NAMES[record.state] for record in self._records]
            case "attempts":
                return [record.attempts for record in self._records]
            case "lease_token":
                return [
                    record.lease_token if record.state == State.LEASED else None for record in self._records
                ]
            case "lateness_ms":
                return [
                    None if started == NONE else max(started - at, 0) // 1000
                    for started, at in zip(
                        [record.last_attempt_at_us for record in self._records], self._at, strict=True
                    )
                ]
            case "payload":
                payloads = [record.payload for record in self._records]
                lengths = [record.payload_length for record in self._records]
                require(
                    list(map(len, payloads)) == lengths,
                    "a payload must have the length that its record specifies",
                )
                return payloads
            case "result":
                return [record.result or None for record in self._records]
            case _ if name in _LIST_COLUMNS:
                return [_read_list_column(name, data, self._clock) for _, data in self._items]
            case _ if name in _DERIVED:
                return [fields.get(name) or None for fields in self._derived]
            case _ if name in _EXTRAS:
                extra = _EXTRAS[name].extra
                return _convert_extras(name, [record.extras.get(extra) for record in self._records])
            case "metadata" | "events":
                return [getattr(record, name) for record in self._records]
            case "lease_owner" | "last_error" | "request_id":
                # An empty string means NULL.
                return [getattr(record, name) or None for record in self._records]
            case _:
                timestamps_us = [getattr(record, f"{name}_us") for record in self._records]
                return [None if us == NONE else us for us in timestamps_us]

    @cached_property
    def _derived(self) -> list[dict[str, str]]:
        return [read_derived_fields(record.events) for record in self._records]

    @cached_property
    def _original_deliver_at(self) -> Sequence[int]:
        """The original `deliver_at` of each task, which its ID retains even after it is rescheduled."""
        return [
            at if record.origin_us == NONE else record.origin_us
            for record, at in zip(self._records, self._at, strict=True)
        ]


@lru_cache(256)
def struct_type(columns: tuple[str, ...]) -> pa.StructType:
    """Return the Arrow struct type for a task row with the given columns."""
    return pa.struct([(name, TYPES[name]) for name in columns])


# Metadata members are cached as separate columns, so that a repeated query does not parse JSON.
#
# Metadata is a flat object with string values, so the result of every JSON extraction function can be derived
# from the result of `json_extract_string`. The engine extracts that value once.

DELIVER_AT: Final = "deliver_at"
MEMBER_TYPE: Final = pa.dictionary(pa.int32(), pa.string())


class ExtractorSource(Protocol):
    """The functions of the query engine that scans need.

    Scans call `extract_members` to read the values of given keys from the tasks' JSON metadata.
    """

    def extract_members(self, metadata: pa.Array, legs: Sequence[str]) -> list[pa.Array]: ...


def stored_column(column: str) -> str:
    """Return the name of the stored column from which `column` is derived, which may be `column` itself."""
    if column.startswith(TRIMMED_PREFIX):
        return member_column(column[len(TRIMMED_PREFIX) :])
    return DELIVER_AT if column in (ROWS, MINUTE, QUARTER_HOUR) else column


def trimmed(member: pa.DictionaryArray) -> pa.DictionaryArray:
    """Return a metadata column with trailing spaces removed, trimming each distinct value only once."""
    return pa.DictionaryArray.from_arrays(member.indices, pc.utf8_rtrim(member.dictionary, " "))


def member_key(column: str) -> str:
    """Return the metadata key whose values `column` holds, escaped as a JSON Pointer segment."""
    return column[len(MEMBER_PREFIX) :]


MAX_PYTHON_PARSED_DOCUMENTS: Final = 1_000
"""The number of JSON documents up to which parsing in Python is faster than calling the engine."""


def extract_members(metadata: pa.Array, legs: Sequence[str]) -> list[pa.Array]:
    """Extract the values of the metadata keys `legs` by parsing each JSON document in Python.

    Return one dictionary-encoded column per key. For small batches, this is faster than calling the engine.
    Each key must be escaped as a JSON Pointer segment.
    """
    documents = list(map(json.loads, metadata.to_pylist()))
    keys = [leg.replace("~1", "/").replace("~0", "~") for leg in legs]
    return [
        pa.array([document.get(key) for document in documents], pa.string()).dictionary_encode()
        for key in keys
    ]


class MemberFilter(NamedTuple):
    """A filter on the value of one metadata key.

    The value must equal `text`, or start with `text` if `is_prefix` is True.
    """

    column: str
    text: str
    is_prefix: bool

    @classmethod
    def of(cls, needle: bytes) -> MemberFilter:
        """Parse a metadata filter of the form ``"key": "value"``.

        A missing closing quote means that the value is a prefix.
        """
        pair = needle.decode()
        try:
            members, is_prefix = json.loads("{" + pair + "}"), False
        except ValueError:
            members, is_prefix = json.loads("{" + pair + '"}'), True
        ((key, text),) = members.items()
        leg = key.replace("~", "~0").replace("/", "~1")
        return cls(member_column(leg), text, is_prefix=is_prefix)

    def holds(self, value: str) -> bool:
        """Return True if `value` passes the filter."""
        return value.startswith(self.text) if self.is_prefix else value == self.text
