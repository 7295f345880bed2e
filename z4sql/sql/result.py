"""Results of statements: their values as text, how they travel to the client, and the cache of results.

In reading order: what the wire and the front end know of each other, values as the text protocol prints them,
results of few rows that are made here, then `Passing` (who follows batches on their way), `Meter` (what
clients ask) and `ResultCache` (small results, for as long as the tasks they were made of stay as they are).
"""

from __future__ import annotations

import asyncio
import re
import time
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Sequence
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final, Protocol

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from z4sql.sql.context import StatementContext
from z4sql.sql.engine.warnings import Warnings
from z4sql.sql.errors import Interrupted, ReadOnly, SqlError, TimedOut, Unbounded
from z4sql.sql.scan.column_cache import Dependencies
from z4sql.sql.types import Kind, ResultColumn, SqlType, TableDefinition, arrow_type, double_text, time_text

Parameter = None | int | float | Decimal | str | bytes | datetime | date | timedelta
"""A bound value of a prepared statement."""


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


class SessionView(Protocol):
    """What the wire needs to know of a session; the front end owns the rest."""

    connection_id: int
    user: str
    host: str
    database: str | None
    attributes: dict[str, str]

    @property
    def autocommit(self) -> bool: ...

    @property
    def wait_timeout_s(self) -> float: ...

    @property
    def max_allowed_packet(self) -> int: ...


@dataclass(slots=True)
class Prepared:
    """A prepared statement: its text, how many parameters, and its columns (empty when it gives none)."""

    sql: str
    parameter_count: int
    columns: tuple[ResultColumn, ...]


class FrontEnd(Protocol):
    """Runs statements for the wire. Cancelling the task that awaits ``execute`` cancels the query."""

    def open_session(
        self, connection_id: int, user: str, host: str, database: str | None, attributes: dict[str, str]
    ) -> SessionView:
        """:raises UnknownDatabase: (1049)"""
        ...

    def reset_session(self, session: SessionView) -> None: ...

    def close_session(self, session: SessionView) -> None: ...

    def use_database(self, session: SessionView, name: str) -> None: ...

    def execute_at_once(self, session: SessionView, sql: str) -> BriefResult | None:
        """The result of a query that is known to be short work; None where it takes `execute`."""
        ...

    async def execute(self, session: SessionView, sql: str) -> Result: ...

    async def prepare(self, session: SessionView, sql: str) -> Prepared: ...

    async def execute_prepared(
        self, session: SessionView, statement: Prepared, parameters: Sequence[Parameter]
    ) -> Result: ...

    def field_list(self, session: SessionView, table: str) -> tuple[ResultColumn, ...]: ...

    def statistics(self, session: SessionView) -> str: ...


# Columns as the text protocol prints them, whole columns at a time.

_SECOND_US: Final = 1_000_000
_DAY_S: Final = 86_400
_EPOCH_ORDINAL: Final = date(1970, 1, 1).toordinal()
_MICROSECONDS: Final = pa.timestamp("us")


def render_text(column: pa.Array, type: SqlType) -> pa.Array:
    """The cells of ``column`` as bytes; NULL stays NULL."""
    match type.kind:
        case Kind.STRING | Kind.JSON | Kind.BINARY:
            return _bytes(column)
        case Kind.DATETIME | Kind.TIMESTAMP:
            return _instants(column, type.scale)
        case Kind.DOUBLE:
            return _doubles(column)
        case Kind.TIME:
            return _times(column, type.scale)
        case Kind.BOOL:
            return _bytes(column.cast(pa.int64()).cast(pa.string()))
        case Kind.DECIMAL:
            return _decimals(column, type.scale)
        case Kind.NULL:
            return pa.nulls(len(column), pa.binary())
        case Kind.INT | Kind.UINT | Kind.DATE:
            return _bytes(column.cast(pa.string()))


def few_texts(column: pa.Array, type: SqlType) -> list[bytes | None]:
    """As `render_text`, cell by cell: of few cells each costs less than a pass over the column."""
    if column.null_count == len(column):
        return [None] * len(column)
    match type.kind:
        case Kind.STRING | Kind.JSON | Kind.BINARY:
            return value_texts(column.to_pylist(), type)
        case Kind.INT | Kind.UINT if pa.types.is_integer(column.type):
            return value_texts(column.to_pylist(), type)
        case Kind.DATETIME | Kind.TIMESTAMP if column.type == _MICROSECONDS:
            return value_texts(column.view(pa.int64()).to_pylist(), type)
    cells: list[bytes | None] = render_text(column, type).to_pylist()
    return cells


def value_texts(values: Sequence[Any], type: SqlType) -> list[bytes | None]:
    """Of whole numbers, texts, bytes, or instants in microseconds."""
    if values.count(None) == len(values):
        return [None] * len(values)
    if type.kind in (Kind.DATETIME, Kind.TIMESTAMP):
        return [None if us is None else instant_text(us, type.scale) for us in values]
    if type.kind in (Kind.INT, Kind.UINT):
        return [None if value is None else b"%d" % value for value in values]
    return [value.encode() if isinstance(value, str) else value for value in values]


def instant_text(instant_us: int, fsp: int) -> bytes:
    """``YYYY-MM-DD HH:MM:SS[.ffffff]``, with ``fsp`` digits behind the point."""
    seconds, micros = divmod(instant_us, _SECOND_US)
    text = _second_text(seconds)
    return b"%b.%06d" % (text, micros) if fsp == 6 else text + (b".%06d" % micros)[: fsp + 1] if fsp else text


@lru_cache(maxsize=4096)
def _second_text(seconds: int) -> bytes:
    """Rows that stand together have much the same times."""
    days, second = divmod(seconds, _DAY_S)
    minute = second // 60
    return b"%b %02d:%02d:%02d" % (_day_text(days), minute // 60, minute % 60, second % 60)


@lru_cache(maxsize=1024)
def _day_text(days: int) -> bytes:
    return date.fromordinal(_EPOCH_ORDINAL + days).isoformat().encode()


def _bytes(column: pa.Array) -> pa.Array:
    type_ = column.type
    if pa.types.is_string_view(type_) or pa.types.is_binary_view(type_):
        return column.cast(pa.binary())
    if pa.types.is_large_string(type_) or pa.types.is_large_binary(type_):
        return column.cast(pa.large_binary()).cast(pa.binary())
    return column if pa.types.is_binary(type_) else column.cast(pa.binary())


def _instants(column: pa.Array, fsp: int) -> pa.Array:
    # Arrow prints microseconds as `YYYY-MM-DD HH:MM:SS.ffffff`, which is MySQL's form of fsp 6.
    text = column.cast(pa.timestamp("us")).cast(pa.string())
    if fsp < 6:
        text = pc.utf8_slice_codeunits(text, 0, 19 if fsp == 0 else 20 + fsp)
    return text.cast(pa.binary())


def _decimals(column: pa.Array, scale: int) -> pa.Array:
    if not pa.types.is_decimal(column.type) and not pa.types.is_integer(column.type):
        return _bytes(column)  # as texts, each with digits of its own
    if pa.types.is_decimal(column.type) and column.type.scale == scale:
        # Arrow prints very small decimals with an exponent, as Java does.
        text = column.cast(pa.string()).to_pylist() if column.type.scale > 6 else None
        if text is None:
            return column.cast(pa.string()).cast(pa.binary())
        return pa.array([None if value is None else _plain(value, scale) for value in text], pa.binary())
    return column.cast(pa.decimal128(38, scale)).cast(pa.string()).cast(pa.binary())


def _plain(text: str, scale: int) -> bytes:
    return f"{Decimal(text):.{scale}f}".encode() if "E" in text else text.encode()


def _doubles(column: pa.Array) -> pa.Array:
    values = column.cast(pa.float64())
    numbers = values.to_numpy(zero_copy_only=False)
    missing = np.isnan(numbers) | np.isinf(numbers)
    return pa.array(
        [
            None if gone else double_text(number)
            for number, gone in zip(numbers.tolist(), missing, strict=True)
        ],
        pa.binary(),
    )


def _times(column: pa.Array, fsp: int) -> pa.Array:
    cells = column.cast(pa.int64()).to_pylist()
    return pa.array([None if cell is None else time_text(cell, fsp) for cell in cells], pa.binary())


TEXT = SqlType(Kind.STRING, 512)
LONG_TEXT = SqlType(Kind.STRING, 65535)
_DEFINITION = SqlType(Kind.STRING, 1024)
"""As MySQL tells it, whose text may be longer all the same."""
INT = SqlType(Kind.INT)
UINT = SqlType(Kind.UINT)


async def _one_batch(batch: pa.RecordBatch | None) -> AsyncIterator[pa.RecordBatch]:
    if batch is not None:
        yield batch


def result_set(columns: Sequence[ResultColumn], rows: Sequence[Sequence[object]]) -> ResultSet:
    """Rows of values that fit their columns."""
    return ResultSet(tuple(columns), _one_batch(batch_of(columns, rows) if rows else None))


def text_columns(*names: str, nullable: bool = True) -> tuple[ResultColumn, ...]:
    return tuple(ResultColumn(name, TEXT, nullable) for name in names)


def definition(kind: str, name: str, text: str) -> ResultSet:
    """What SHOW CREATE of a ``kind`` of objects tells of one."""
    columns = (
        ResultColumn(kind, TEXT, nullable=False),
        ResultColumn(f"Create {kind}", _DEFINITION, nullable=False),
    )
    return result_set(columns, [(name, text)])


def table_columns(table: TableDefinition) -> tuple[ResultColumn, ...]:
    """The columns of a table as a query of all of them shows them."""
    return tuple(
        ResultColumn(
            column.name,
            column.type,
            column.nullable,
            table=table.name,
            original_table=table.name,
            original_name=column.name,
            database=table.database,
            key=column.key,
        )
        for column in table.columns
    )


# Batches on their way to the client.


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


_FIRST_WORD: Final = re.compile(r"(?:\s+|/\*.{0,500}?\*/)*([a-zA-Z]{2,8})", re.DOTALL)
_WORDS: Final = frozenset({"select", "with", "show", "set", "explain", "describe", "use", "kill", "values"})


class Meter:
    """Counts statements by their first word and how they ended, how long they took, and rows.

    The peer shows these as metrics: it reads them, as they grow, from this process's standard output.
    """

    def __init__(self) -> None:
        self._statements: Counter[tuple[str, str]] = Counter()
        self._took_ms: Counter[float] = Counter()
        self._rows = 0
        self._scanned_rows = 0

    async def counted(self, sql: str, work: Awaitable[Result]) -> Result:
        """What ``work`` on the statement gives; it has ended when its rows have."""
        begun_s, rows = time.perf_counter(), 0
        result: Result | None = None

        def passed(batch: pa.RecordBatch) -> pa.RecordBatch:
            nonlocal rows
            rows += batch.num_rows
            return batch

        def ended(error: BaseException | None) -> None:
            scanned_rows = result.scanned_rows() if isinstance(result, ResultSet) else 0
            self.ended(sql, error, time.perf_counter() - begun_s, rows, scanned_rows)

        try:
            result = await work
        except BaseException as error:
            ended(error)
            raise
        if isinstance(result, ResultSet):
            result.batches = Passing(result.batches, passed, ended)
        else:
            ended(None)
        return result

    def ended(self, sql: str, error: BaseException | None, took_s: float, rows: int, scanned: int) -> None:
        """A statement ended, which read ``scanned`` rows."""
        found = _FIRST_WORD.match(sql)
        word = found[1].lower() if found else ""
        self._statements[word if word in _WORDS else "other", _outcome(error)] += 1
        self._rows += rows
        self._scanned_rows += scanned
        # Two digits: the report stays short, however much was asked.
        self._took_ms[float(f"{took_s * 1e3:.2g}")] += 1

    def take(self) -> dict[str, object] | None:
        """What was counted since it was last taken; None when nothing was.

        As JSON has it: ``statements`` (verb, outcome, count), ``took_ms`` (time to two digits, count),
        ``rows`` and ``scanned_rows``.
        """
        if not self._statements:
            return None
        taken: dict[str, object] = {
            "statements": [[*key, count] for key, count in self._statements.items()],
            "took_ms": [*self._took_ms.items()],
            "rows": self._rows,
            "scanned_rows": self._scanned_rows,
        }
        self._statements, self._took_ms, self._rows, self._scanned_rows = Counter(), Counter(), 0, 0
        return taken


def _outcome(error: BaseException | None) -> str:
    match error:
        case None:
            return "ok"
        case TimedOut():
            return "timeout"
        case Interrupted() | asyncio.CancelledError() | GeneratorExit():
            return "killed"
        case ReadOnly() | Unbounded():
            return "refused"
        case SqlError():
            return "error"
        case _:
            return "failed"


_TEXT_MAX: Final = 2 << 10
_ANSWER_BYTES_MAX: Final = 32 << 10
"""More is not written much faster than it is read."""
_HELD_BYTES_MAX: Final = 32 << 20
_WRITTEN_SHARE: Final = 4
"""How often an answer may be there: as columns, and as packets in the manners of its clients."""
_ANSWER_BYTES: Final = 4 << 10
"""About what an answer costs besides its rows."""
_SIGHTED_MAX: Final = 4_096
"""Texts; what comes again after so many others is nobody's panel."""
_SETTINGS: Final = ("character_set_results", "group_concat_max_len")
"""What a query's rows depend on besides what its plan does (`z4sql.sql.statement_cache`)."""

_OWNING: Final = {pa.string_view(): pa.string(), pa.binary_view(): pa.binary()}

IsCurrent = Callable[[Dependencies, StatementContext], Awaitable[bool]]
"""Whether an answer with these dependencies is what the query would give that user now."""


@dataclass(slots=True, frozen=True, eq=False)
class CachedResult:
    """All rows of a query that gave no warnings."""

    columns: tuple[ResultColumn, ...]
    batches: tuple[pa.RecordBatch, ...]
    dependencies: Dependencies
    packets: Packets = field(default_factory=dict)

    @property
    def rows(self) -> int:
        return sum(batch.num_rows for batch in self.batches)

    @property
    def held_bytes(self) -> int:
        return _ANSWER_BYTES + _WRITTEN_SHARE * sum(size_bytes(batch) for batch in self.batches)

    def result(self) -> ResultSet:
        return ResultSet(self.columns, _given(self.batches), packets=self.packets)


class ResultCache:
    """The answers used last. Lives on one event loop."""

    def __init__(self) -> None:
        self._kept: OrderedDict[Hashable, CachedResult] = OrderedDict()
        self._sighted: OrderedDict[str, bool] = OrderedDict()
        """Texts whose answers could have been kept, and whether any was."""
        self._held_bytes = 0

    def __len__(self) -> int:
        return len(self._kept)

    def knows(self, text: str) -> bool:
        """Whether there may be an answer to ``text``, for somebody's settings."""
        return self._sighted.get(text, False)

    async def find(self, text: str, context: StatementContext, is_current: IsCurrent) -> CachedResult | None:
        """What ``text`` gave last, if it was kept and ``stands``."""
        key = _key(text, context)
        found = self._kept.get(key)
        if found is None:
            return None
        holds = await is_current(found.dependencies, context)
        # It may have given way to another meanwhile.
        if self._kept.get(key) is found:
            self._kept.move_to_end(key)
            if not holds:
                self._forget(key)
        return found if holds else None

    def watch(self, text: str, context: StatementContext, result: ResultSet) -> None:
        """Keep the rows of ``result`` as they pass, if ``text`` was asked before and they are few."""
        # Whoever prepared the text gives the columns other names afterwards.
        dependencies, columns = result.dependencies, result.columns
        if dependencies is None or len(text) > _TEXT_MAX:
            return
        if text not in self._sighted:
            self._sighted[text] = False
            if len(self._sighted) > _SIGHTED_MAX:
                self._sighted.popitem(last=False)
            return
        rows: list[pa.RecordBatch] = []
        rows_bytes = 0

        def passed(batch: pa.RecordBatch) -> pa.RecordBatch:
            nonlocal rows_bytes
            rows_bytes += size_bytes(batch)
            if rows_bytes <= _ANSWER_BYTES_MAX:
                rows.append(batch)
            else:
                rows.clear()
            return batch

        def ended(error: BaseException | None) -> None:
            is_whole = error is None and rows_bytes <= _ANSWER_BYTES_MAX and not result.warnings.count
            if is_whole and dependencies.unchanged:
                batches = tuple(_apart(batch) for batch in rows if batch.num_rows)
                self.keep(text, context, CachedResult(columns, batches, dependencies))

        result.batches = Passing(result.batches, passed, ended)

    def keep(self, text: str, context: StatementContext, answer: CachedResult) -> None:
        """Keep ``answer`` in place of any other that ``text`` had."""
        key = _key(text, context)
        self._forget(key)
        self._kept[key] = answer
        self._sighted[text] = True
        self._sighted.move_to_end(text)
        self._held_bytes += answer.held_bytes
        while self._held_bytes > _HELD_BYTES_MAX:
            _, dropped = self._kept.popitem(last=False)
            self._held_bytes -= dropped.held_bytes

    def _forget(self, key: Hashable) -> None:
        found = self._kept.pop(key, None)
        if found is not None:
            self._held_bytes -= found.held_bytes


def _key(text: str, context: StatementContext) -> Hashable:
    variable = context.variable
    settings = tuple(variable(name) for name in _SETTINGS) if variable is not None else ()
    return (
        text,
        context.database,
        str(context.time_zone),
        context.sql_mode,
        context.collation,
        context.limits.select_limit,
        settings,
    )


async def _given(batches: tuple[pa.RecordBatch, ...]) -> AsyncIterator[pa.RecordBatch]:
    for batch in batches:
        yield batch


def _apart(batch: pa.RecordBatch) -> pa.RecordBatch:
    """The rows alone, without the records or the segment that their columns are views into."""
    everyone = pa.array(range(batch.num_rows), pa.int64())
    # Views cannot be taken by position.
    columns = [column.cast(_OWNING.get(column.type, column.type)).take(everyone) for column in batch.columns]
    return pa.RecordBatch.from_arrays(columns, names=batch.schema.names)
