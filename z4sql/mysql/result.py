"""The results of statements, and the stream of batches that carries their rows to the client."""

import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

import numpy as np
import pyarrow as pa

from z4sql.mysql.values.types import Kind, ResultColumn, arrow_type
from z4sql.mysql.values.warnings import Warnings

_SMALL_BYTES: Final = 64 << 10
_MAX_SLICE_BYTES: Final = 4 << 20
_VIEW_TYPES: Final = frozenset({pa.string_view(), pa.binary_view()})
_VIEW: Final = np.dtype([("length", np.int32), ("location", "V12")])
_OFFSET_BYTES: Final = 4
"""The overhead of each value in a column of plain strings, so that both forms have the same size."""
_SLOW_BYTES_PER_S: Final = 80_000
_UNNOTICED_FRACTION: Final = 0.25
"""Linux needs a sixteenth of the buffer to be free, and frees it in pieces of hundreds of kilobytes."""
_MAX_UNNOTICED_S: Final = 30.0
"""This suffices for 32 MiB, which is the default limit of a receive buffer on Linux."""


def size_bytes(batch: pa.RecordBatch) -> int:
    """Return the approximate size of a batch's rows, in bytes.

    The slower per-column calculation is used only if the batch's buffers are large.
    """
    # The buffers of a slice also hold other rows, so their size is only an upper bound.
    buffer_bytes = int(batch.get_total_buffer_size())
    if buffer_bytes <= _SMALL_BYTES:
        return buffer_bytes
    return sum(map(_measure_column_bytes, batch.columns))


def _measure_column_bytes(column: pa.Array) -> int:
    """Return the size of a column's values, however many other values its buffers hold."""
    if pa.types.is_dictionary(column.type):
        return int(column.indices.nbytes)  # Every slice has the whole dictionary.
    if column.type not in _VIEW_TYPES or not len(column):
        return int(column.nbytes)

    # For views, `nbytes` includes each buffer that the column refers to, in full and once per reference. A
    # slice refers to all buffers of its origin. Add up the lengths instead, with which the views start.
    _validity, view_buffer, *_ = column.buffers()
    views = np.frombuffer(view_buffer, _VIEW, count=len(column), offset=_VIEW.itemsize * column.offset)
    lengths = views["length"]
    if column.null_count:
        lengths = lengths[column.is_valid().to_numpy(zero_copy_only=False)]
    return int(lengths.sum()) + _OFFSET_BYTES * len(column)


def split_batch(batch: pa.RecordBatch) -> list[pa.RecordBatch]:
    """Split ``batch`` into slices that have at most `_MAX_SLICE_BYTES` bytes, or one row.

    Sending rows to an engine process or to a client copies them, and the copies count toward the memory
    limit. The long rows of a batch may all be in one place, so each slice is measured.
    """
    if batch.num_rows < 2 or size_bytes(batch) <= _MAX_SLICE_BYTES:
        return [batch]

    half = batch.num_rows // 2
    return split_batch(batch.slice(0, half)) + split_batch(batch.slice(half))


def build_batch(columns: Sequence[ResultColumn], rows: Sequence[Sequence[object]]) -> pa.RecordBatch:
    """Build an Arrow batch from rows of Python values, which must match the types of ``columns``."""
    arrays = []
    for position, column in enumerate(columns):
        values = [row[position] for row in rows]
        arrays.append(pa.array(values, arrow_type(column.type)))

    names = [f"c{position}" for position in range(len(columns))]
    return pa.RecordBatch.from_arrays(arrays, names=names)


class BatchStream(Protocol):
    """An asynchronous iterator of result batches. Closing it cancels the query that produces them."""

    def __aiter__(self) -> AsyncIterator[pa.RecordBatch]: ...

    def __anext__(self) -> Awaitable[pa.RecordBatch]: ...

    def aclose(self) -> Awaitable[None]: ...


class StallClock:
    """Measures how long a client has read none of its result, as far as the server can tell.

    A client's kernel accepts more data only when a part of its full receive buffer has been read. That buffer
    grows to megabytes while the client is fast, but holds only what was sent. The clock therefore disregards
    the time that a slow client needs to read a part of the result so far.
    """

    def __init__(self) -> None:
        self._started_s: float | None = None
        self.sent_bytes = 0

    def start(self) -> None:
        self._started_s = time.monotonic()

    def reset(self) -> None:
        self._started_s = None

    @property
    def unnoticed_s(self) -> float:
        """The time for which a slow client may read without any effect on the connection."""
        return min(self.sent_bytes * _UNNOTICED_FRACTION / _SLOW_BYTES_PER_S, _MAX_UNNOTICED_S)

    @property
    def stalled_s(self) -> float:
        """The part of the current wait that exceeds `unnoticed_s`, or 0 if the server is not waiting."""
        if self._started_s is None:
            return 0.0
        return max(time.monotonic() - self._started_s - self.unnoticed_s, 0.0)


@dataclass(slots=True)
class Ok:
    """The result of a successful statement that returns no rows."""

    warnings: int = 0


@dataclass(slots=True)
class ResultSet:
    """A streaming query result, whose rows arrive through the asynchronous iterator ``batches``.

    Iteration can raise `SqlError` even after it has returned some batches. A caller that stops early must
    call ``aclose`` on the iterator, which cancels the query.
    """

    columns: tuple[ResultColumn, ...]
    batches: BatchStream
    warnings: Warnings = field(default_factory=Warnings)
    """The statement's warnings, which are complete once ``batches`` is exhausted."""
    scanned_rows: Callable[[], int] = lambda: 0
    """A function that returns the number of rows scanned so far."""
    stall_clock: StallClock = field(default_factory=StallClock)
    """The clock that the sender of the result runs while it waits for the client."""
    write_timeout_s: float | None = None
    """The value of ``net_write_timeout`` for this result, or None if the session's value applies."""


Result = Ok | ResultSet


class ObservedBatches:
    """An asynchronous iterator that wraps a stream of batches to observe or transform them.

    Closing it also closes the wrapped iterator.

    Args:
        batches: The stream to wrap.
        passed: Called with each batch, and returns the batch to yield.
        ended: Called once when the stream stops. It receives None at the normal end, the exception after a
            failure, or `GeneratorExit` if the iterator is closed early.
    """

    def __init__(
        self,
        batches: BatchStream,
        passed: Callable[[pa.RecordBatch], pa.RecordBatch],
        ended: Callable[[BaseException | None], None] = lambda _: None,
    ) -> None:
        self._batches = batches
        self._on_batch = passed
        self._on_end = ended
        self._is_finished = False

    def __aiter__(self) -> AsyncIterator[pa.RecordBatch]:
        return self

    async def __anext__(self) -> pa.RecordBatch:
        try:
            batch = await anext(self._batches)
        except StopAsyncIteration:
            self._finish(None)
            raise
        except BaseException as error:
            self._finish(error)
            raise
        return self._on_batch(batch)

    async def aclose(self) -> None:
        self._finish(GeneratorExit())
        await self._batches.aclose()

    def _finish(self, error: BaseException | None) -> None:
        if not self._is_finished:
            self._is_finished = True
            self._on_end(error)


ENCODINGS = {"latin1": "cp1252", "ascii": "ascii"}
"""The Python codec for each character set that needs transcoding.

According to the MySQL manual, latin1 is cp1252. All other character sets are UTF-8 or leave bytes unchanged.
"""
_TEXT_KINDS = frozenset({Kind.STRING, Kind.JSON})


def encode_for_client(result: Result, character_set: object) -> None:
    """Modify ``result`` so that its string and JSON columns are encoded in the client's character set."""
    encoding = ENCODINGS.get(str(character_set))
    if encoding is None or not isinstance(result, ResultSet):
        return

    text_positions = {at for at, column in enumerate(result.columns) if column.type.kind in _TEXT_KINDS}

    def encode_batch(batch: pa.RecordBatch) -> pa.RecordBatch:
        columns = []
        for position, column in enumerate(batch.columns):
            if position in text_positions:
                columns.append(_encode(column, encoding))
            else:
                columns.append(column)
        return pa.RecordBatch.from_arrays(columns, names=batch.schema.names)

    result.batches = ObservedBatches(result.batches, encode_batch)


def _encode(column: pa.Array, encoding: str) -> pa.Array:
    """Encode a string column, replacing unrepresentable characters with "?" as MySQL does."""
    values = column.cast(pa.string()).to_pylist()
    encoded = [None if value is None else value.encode(encoding, "replace") for value in values]
    return pa.array(encoded, pa.binary())
