"""Evaluates constant expressions in the engine on behalf of the planner."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import pyarrow as pa
from sqlglot import exp

from z4sql.sql.binder.bind import bind
from z4sql.sql.catalog.z4_tables import NAMESPACES
from z4sql.sql.context import StatementContext
from z4sql.sql.engine.engine import Engine, RunningQuery
from z4sql.sql.errors import NoDatabase, SqlError, UnknownColumn, UnknownDatabase, UnknownTable, Unsupported
from z4sql.sql.lowering.statement import Lowered, lower
from z4sql.sql.memory import cancellation_scope
from z4sql.sql.planner.enclosure import FIRST, LAST, PERIOD
from z4sql.sql.planner.fold import Constant, Period, to_constant
from z4sql.sql.scan.limits import QueryLimits
from z4sql.sql.values.types import ColumnDefinition, Kind, SqlType, TableDefinition
from z4sql.sql.values.warnings import Warnings, collect_warnings

_CLOCK: Final = SqlType(Kind.DATETIME, scale=6)
_PERIODS: Final = TableDefinition(
    "z4",
    PERIOD,
    tuple(ColumnDefinition(name, _CLOCK, "datetime(6)", nullable=False) for name in (FIRST, LAST)),
)
_OF_ROWS: Final = (NoDatabase, UnknownColumn, UnknownDatabase, UnknownTable, Unsupported)
"""The errors that mean an expression cannot be evaluated separately from its query.

The query as a whole may still be valid.
"""
_WITHOUT_VALUE: Final = frozenset({Kind.TIME, Kind.JSON})
"""The result types that the planner does not evaluate in advance.

Values of these types have special rules for comparison with a column.
"""


class NamespacesNeeded(Exception):
    """Raised when planning a query requires the rows of the `namespaces` table, but none were provided."""


@dataclass(slots=True, frozen=True)
class _SingleTableCatalog:
    """A catalog with a single table, used to evaluate a condition on that table's rows during planning."""

    definition: TableDefinition

    def databases(self) -> list[str]:
        return [self.definition.database]

    def table(self, database: str, name: str) -> TableDefinition | None:
        return self.definition if name == self.definition.name else None

    def tables(self, database: str) -> list[TableDefinition]:
        return [self.definition]


class Evaluation:
    """An evaluator that runs the constant expressions of one query in the engine during planning.

    An instance is not thread-safe, except that `stop` may be called from any thread.

    Args:
        engine: The query engine.
        limits: The query's resource limits, which also apply to the evaluation.
        namespaces: The rows of the `namespaces` table that the user may read, or None if they have not been
            loaded.
    """

    def __init__(self, engine: Engine, limits: QueryLimits, namespaces: pa.Table | None = None) -> None:
        self._engine = engine
        self._limits = limits
        self._namespaces = namespaces
        self._running: RunningQuery | None = None

    def values(self, query: exp.Expression, context: StatementContext) -> list[Constant | None] | None:
        """Run a query that reads no table and return the values of its first column.

        Return None if the query reads a table, is nondeterministic, or returns TIME or JSON values.

        Raises:
            SqlError: If evaluation fails. The full query would fail with the same error.
        """
        try:
            lowered = lower(bind(query.copy(), _SingleTableCatalog(_PERIODS), context.database), context)
        except _OF_ROWS:
            return None
        if not lowered.steady or lowered.sources or lowered.columns[0].type.kind in _WITHOUT_VALUE:
            return None
        found = [value for batch in self._batches(lowered, {}) for value in batch.column(0).to_pylist()]
        return [to_constant(value) for value in found]

    def compile_period_test(
        self, condition: exp.Expression, context: StatementContext
    ) -> Callable[[Sequence[Period]], list[bool]] | None:
        """Return a function that determines in which time periods ``condition`` can be TRUE.

        ``condition`` is an expression over a period's endpoints. For each period, the function returns False
        if the condition is FALSE, and True otherwise. Return None instead of a function if the condition is
        nondeterministic or the engine cannot evaluate it.
        """
        not_false = exp.Not(this=exp.Is(this=exp.Paren(this=condition), expression=exp.false()))
        select = exp.select(not_false).from_(exp.to_table(PERIOD))
        try:
            lowered = lower(bind(select, _SingleTableCatalog(_PERIODS), context.database), context)
        except _OF_ROWS:
            return None
        return (lambda periods: self._test_periods(lowered, periods)) if lowered.steady else None

    def find_namespaces(self, condition: exp.Expression, context: StatementContext) -> list[str] | None:
        """Return the names of the namespaces that the user may read and that satisfy ``condition``.

        ``condition`` is an expression over the columns of the `namespaces` table. Return None if it is
        nondeterministic or the engine cannot evaluate it.

        Raises:
            NamespacesNeeded: If this object was created without ``namespaces``.
        """
        if self._namespaces is None:
            raise NamespacesNeeded
        select = exp.select(exp.column("name")).from_(exp.to_table(NAMESPACES.name)).where(condition.copy())
        try:
            lowered = lower(bind(select, _SingleTableCatalog(NAMESPACES), NAMESPACES.database), context)
        except _OF_ROWS:
            return None
        if not lowered.steady:
            return None
        batches = self._batches(lowered, dict.fromkeys(lowered.sources, self._namespaces))
        return [name for batch in batches for name in batch.column(0).to_pylist()]

    def stop(self, reason: SqlError) -> None:
        """Cancel the evaluation in progress, making it fail with ``reason``."""
        self._limits.stop(reason)
        if self._running is not None:
            self._running.cancel()

    def _test_periods(self, lowered: Lowered, periods: Sequence[Period]) -> list[bool]:
        ends = {FIRST: [first for first, _ in periods], LAST: [end - 1 for _, end in periods]}
        table = pa.table({name: pa.array(times, pa.timestamp("us")) for name, times in ends.items()})
        (source,) = lowered.sources or ("",)
        found = [
            value
            for batch in self._batches(lowered, {source: table})
            for value in batch.column(0).to_pylist()
        ]
        return [bool(value) for value in found]

    def _batches(self, lowered: Lowered, sources: Mapping[str, object]) -> list[pa.RecordBatch]:
        running = self._running = self._engine.run(lowered.sql, sources)
        try:
            with collect_warnings(Warnings()), cancellation_scope(lambda: self._limits.stopped):
                return list(running.batches())
        except SqlError as error:
            raise self._limits.stopped or error from error
        finally:
            running.close()
