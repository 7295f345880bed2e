"""Has the engine evaluate the constant expressions that `ConstantFolder` does not implement in Python.

This keeps the scan bounds consistent with how the engine evaluates rows.
"""

from typing import Final, Protocol

from sqlglot import exp

from z4sql.mysql.binder.fold import Constant, ConstantFolder, computed
from z4sql.mysql.context import StatementContext
from z4sql.mysql.parser.nodes import is_closed
from z4sql.sql.planner.periods import Period, PeriodTest, find_periods
from z4sql.tasks.formats.model import MAX_NAMESPACE_BYTES

_EXACT_COLLATION: Final = "utf8mb4_0900_bin"
"""The collation of the columns that bound a scan. Other collations treat more strings as equal."""


class Evaluator(Protocol):
    """The interface through which the planner has the engine evaluate expressions that read no rows."""

    def values(self, query: exp.Expression, context: StatementContext) -> list[Constant | None] | None:
        """Run a query that reads no table and return the values of its first column.

        Return None if the query reads a table or is nondeterministic.
        """
        ...

    def compile_period_test(self, condition: exp.Expression, context: StatementContext) -> PeriodTest | None:
        """Return a function that evaluates ``condition`` for each time period in a list.

        ``condition`` is an expression over a period's endpoints. Return None if it cannot be evaluated.
        """
        ...

    def find_namespaces(self, condition: exp.Expression, context: StatementContext) -> list[str] | None:
        """Return the names of the namespaces that the user may read and that satisfy ``condition``.

        ``condition`` is an expression over the columns of the `namespaces` table. Return None if it is
        nondeterministic or cannot be evaluated.
        """
        ...


class EngineNeeded(Exception):
    """Raised when planning a query requires the engine, which is slow, but no engine was provided."""


class NoEngine:
    """An `Evaluator` that always raises `EngineNeeded`, for callers that must not block.

    Most queries can be planned without the engine.
    """

    def values(self, query: exp.Expression, context: StatementContext) -> list[Constant | None] | None:
        """Raise `EngineNeeded`, because evaluating a query requires the engine."""
        raise EngineNeeded

    def compile_period_test(self, condition: exp.Expression, context: StatementContext) -> PeriodTest | None:
        """Raise `EngineNeeded`, because evaluating a condition requires the engine."""
        raise EngineNeeded

    def find_namespaces(self, condition: exp.Expression, context: StatementContext) -> list[str] | None:
        """Raise `EngineNeeded`, because matching namespaces against a condition requires the engine."""
        raise EngineNeeded


NO_ENGINE: Final = NoEngine()
_IMPOSSIBLE_NAMESPACE: Final = "?" * (MAX_NAMESPACE_BYTES + 1)


class EngineFolder(ConstantFolder):
    """Evaluates the constant expressions of one statement, with ``engine`` if necessary."""

    def __init__(self, context: StatementContext, engine: Evaluator) -> None:
        super().__init__(context)
        self._engine = engine
        self._folded: dict[exp.Expression, Constant | None] = {}
        self._periods: dict[exp.Expression, list[Period] | None] = {}
        self._namespaces: dict[exp.Expression, frozenset[str] | None] = {}

    @property
    def has_listed_namespaces(self) -> bool:
        return bool(self._namespaces)

    def fold(self, node: exp.Expression) -> Constant | None:
        """Return the value of ``node``, using the engine if needed, or None if it is not a constant.

        Raises:
            SqlError: If the engine fails to evaluate the expression.
        """
        constant = self.fold_without_engine(node)
        if constant is not None or not _may_be_constant(node):
            return constant

        if node not in self._folded:
            values = self.evaluate_list(exp.Select(expressions=[node.copy()]))
            self._folded[node] = values[0] if values else None
        return self._folded[node]

    def evaluate_list(self, query: exp.Expression) -> list[Constant | None] | None:
        """Return the first column of a query's result, or None if the query is not constant."""
        if not _may_be_constant(query):
            return None
        values = self._engine.values(query, self._context)
        return None if values is None else list(map(computed, values))

    def periods(self, condition: exp.Expression) -> list[Period] | None:
        """Return time periods that cover every time at which ``condition`` can be TRUE.

        ``condition`` is an expression over a period's endpoints. Return None if it cannot be evaluated.
        Results are cached.
        """
        if condition not in self._periods:
            can_hold = self._engine.compile_period_test(condition, self._context)
            self._periods[condition] = None if can_hold is None else find_periods(can_hold)
        return self._periods[condition]

    def find_namespaces(self, condition: exp.Expression) -> frozenset[str] | None:
        """Return the names of the namespaces that the user may read and that satisfy ``condition``.

        ``condition`` is an expression over the columns of the `namespaces` table. Return None if it cannot be
        evaluated. Results are cached.

        The set always includes `_IMPOSSIBLE_NAMESPACE`, a name that no namespace can have, so it is never
        empty.
        """
        if condition not in self._namespaces:
            names = self._engine.find_namespaces(condition, self._context)
            # The placeholder ensures that the planner accepts or rejects a query regardless of which
            # namespaces exist. It is too long to be a real name, and it is never scanned.
            self._namespaces[condition] = (
                None if names is None else frozenset({*names, _IMPOSSIBLE_NAMESPACE})
            )
        return self._namespaces[condition]


def _may_be_constant(node: exp.Expression) -> bool:
    """Return whether ``node`` may be a constant that is worth evaluating in the engine.

    Expressions with a COLLATE other than `_EXACT_COLLATION` are excluded, because they may treat different
    strings as equal.
    """
    if any(item.expression.name.lower() != _EXACT_COLLATION for item in node.find_all(exp.Collate)):
        return False

    # A query may read no table, which the engine checks. One that assigns a variable must not run early.
    return is_closed(node) or (isinstance(node, exp.Query) and node.find(exp.PropertyEQ) is None)
