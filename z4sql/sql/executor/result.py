"""The results of statements, and the stream of batches that carries their rows to the client."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Hashable, Sequence
from dataclasses import dataclass, field
from typing import Final

import pyarrow as pa

from z4sql.sql.scan.column_cache import Dependencies
from z4sql.sql.values.types import Kind, ResultColumn, arrow_type
from z4sql.sql.values.warnings import Warnings

_SMALL_BYTES: Final = 64 << 10

Packets = dict[Hashable, tuple[bytes, int]]
"""A whole reply as bytes and the number of its packets, by the manner in which it was written."""


def size_bytes(batch: pa.RecordBatch) -> int:
    """About how large the rows of a batch are; to add up every column is worth it only where that is much."""
    most = int(batch.get_total_buffer_size())
    return most if most <= _SMALL_BYTES else int(batch.nbytes)


def batch_of(columns: Sequence[ResultColumn], rows: Sequence[Sequence[object]]) -> pa.RecordBatch:
    """Rows of Python values that fit their columns."""
    arrays = [
        pa.array([row[at] for row in rows], arrow_type(column.type)) for at, column in enumerate(columns)
    ]
    return pa.RecordBatch.from_arrays(arrays, names=[f"c{at}" for at in range(len(columns))])


@dataclass(slots=True)
class Ok:
    """A statement without rows."""

    warnings: int = 0


@dataclass(slots=True)
class ResultSet:
    """Rows: ``columns`` are known at once, ``batches`` come as they are produced.

    Iterating may raise `SqlError` after the first batches. Whoever stops early calls ``aclose`` on the
    iterator: that cancels the query.
    """

    columns: tuple[ResultColumn, ...]
    batches: AsyncIterator[pa.RecordBatch]
    warnings: Warnings = field(default_factory=Warnings)
    """Complete when ``batches`` has ended."""
    scanned_rows: Callable[[], int] = lambda: 0
    """How many rows were read up to now to answer."""
    dependencies: Dependencies | None = None
    """Where it is known what the rows were made of, and that nothing else counts."""
    packets: Packets | None = None
    """For the wire to keep its reply in, of rows that are given more than once."""


Result = Ok | ResultSet


@dataclass(slots=True, frozen=True)
class BriefResult:
    """Few rows that took no waiting, without warnings. ``cells``: those of each column.

    They are whole numbers, texts (as ``str``, or as the bytes that clients get), instants in microseconds of
    the session's time zone, or None; no other kinds.
    """

    columns: tuple[ResultColumn, ...]
    cells: Sequence[Sequence[object]]

    @property
    def row_count(self) -> int:
        return len(self.cells[0])


class Passing:
    """Batches that somebody follows. ``passed`` gets each, and gives what is handed on.

    ``ended`` is told once why there are no more: None at the end, else the error, or that nobody reads them.
    Closing it closes what it reads.
    """

    def __init__(
        self,
        batches: AsyncIterator[pa.RecordBatch],
        passed: Callable[[pa.RecordBatch], pa.RecordBatch],
        ended: Callable[[BaseException | None], None] = lambda _: None,
    ) -> None:
        self._batches = batches
        self._passed = passed
        self._tell = ended
        self._over = False

    def __aiter__(self) -> AsyncIterator[pa.RecordBatch]:
        return self

    async def __anext__(self) -> pa.RecordBatch:
        try:
            batch = await anext(self._batches)
        except StopAsyncIteration:
            self._ended(None)
            raise
        except BaseException as error:
            self._ended(error)
            raise
        return self._passed(batch)

    async def aclose(self) -> None:
        self._ended(GeneratorExit())
        close = getattr(self._batches, "aclose", None)  # not every iterator has one
        if close is not None:
            await close()

    def _ended(self, error: BaseException | None) -> None:
        if not self._over:
            self._over = True
            self._tell(error)


ENCODINGS = {"latin1": "cp1252", "ascii": "ascii"}
"""MySQL manual: the latin1 character set is cp1252. All others are UTF-8, or leave bytes as they are."""
_TEXTS = frozenset({Kind.STRING, Kind.JSON})


def encode_for_client(result: Result, character_set: object) -> None:
    """Give the texts of ``result`` in that character set, which only the client sees."""
    encoding = ENCODINGS.get(str(character_set))
    if encoding is not None and isinstance(result, ResultSet):
        texts = {at for at, column in enumerate(result.columns) if column.type.kind in _TEXTS}

        def passed(batch: pa.RecordBatch) -> pa.RecordBatch:
            cells = [_encode(one, encoding) if at in texts else one for at, one in enumerate(batch.columns)]
            return pa.RecordBatch.from_arrays(cells, names=batch.schema.names)

        result.batches = Passing(result.batches, passed)


def _encode(column: pa.Array, encoding: str) -> pa.Array:
    """A character that the set lacks becomes a question mark, as MySQL does."""
    values = column.cast(pa.string()).to_pylist()
    return pa.array(
        [None if value is None else value.encode(encoding, "replace") for value in values], pa.binary()
    )
