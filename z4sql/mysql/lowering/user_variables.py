"""Translates user variables, including ``@name := expression`` in the outermost select list.

MySQL leaves the order of evaluation undefined, so assignments are supported if they do not depend on it.
Counters and running totals (``@n := @n + 1``) are also supported, and follow the order of the result. Any
other use is rejected with an error that suggests an alternative.

MySQL manual: User-Defined Variables.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from sqlglot import exp

from z4sql.mysql.binder.expression_types import IMPLICIT, INT, Types, type_of_value
from z4sql.mysql.errors import SqlError, mysql_error
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.lowering.expressions import Lowering, lowers
from z4sql.mysql.lowering.functions.operators import build_arithmetic
from z4sql.mysql.lowering.functions.session import constant
from z4sql.mysql.lowering.tree import Node, clause, comma_list, quote_identifier
from z4sql.mysql.lowering.typed import Typed, bool_to_int, engine_type, number
from z4sql.mysql.parser.nodes import strip_parentheses
from z4sql.mysql.values.types import Kind, SqlType

FIXED: Final = "fixed"
"""Node metadata key that marks a variable whose value was assigned before the statement started."""

_REMEDY: Final = (
    "use ROW_NUMBER() OVER (...) to number rows, SUM(...) OVER (ORDER BY ...) for running totals,"
    " or LAG() and LEAD() to read other rows"
)
_RUNNING_FRAME: Final = "over (rows between unbounded preceding and current row)"


@dataclass(slots=True, frozen=True)
class RunningTotal:
    """A running total such as ``@n := @n + step``.

    It begins at ``start``, and ``operator`` ("+" or "-") applies ``step`` to it for each row.
    """

    start: Typed
    operator: str
    step: Typed

    def total(self, column: str) -> Typed:
        """Return the window expression that sums the per-row increments in ``column``."""
        type_ = self.step.type
        added = Typed(clause("(sum({}) {})::{}", column, _RUNNING_FRAME, engine_type(type_)), type_)
        total = build_arithmetic(self.start, added, self.operator)
        # DuckDB's SUM skips NULL, but a variable stays NULL once NULL has been added to it.
        whole = clause("count(*) {} = count({}) {}", _RUNNING_FRAME, column, _RUNNING_FRAME)
        return Typed(clause("case when {} then {} end", whole, total), total.type)


def assigned_columns(query: exp.Expression, count: int) -> list[tuple[int, str]]:
    """Return the result column index and the variable name of each assignment in the select list.

    Args:
        query: The outermost query.
        count: The number of result columns, after ``*`` has been expanded.

    Raises:
        SqlError: If an assignment is between two ``*`` items, so that its position is unknown (1235).
    """
    if not isinstance(query, exp.Select):
        return []
    items = query.expressions
    stars = [at for at, item in enumerate(items) if isinstance(item, (exp.Star, exp.Column)) and item.is_star]
    found = []
    for at, item in enumerate(items):
        for name in _variables(item):
            if stars and stars[0] < at < stars[-1]:
                raise _unsupported_assignment("between two '*' wildcards")
            found.append((at if not stars or at < stars[0] else count - len(items) + at, name))
    return found


def may_assign(lowering: Lowering, query: exp.Select) -> None:
    """Record ``query`` as the outermost query, together with the user variables that it assigns."""
    lowering.outermost = query
    lowering.to_assign = {name for item in query.expressions for name in _variables(item)}


def lower_assignment(
    lowering: Lowering, query: exp.Select, item: exp.Expression
) -> Typed | RunningTotal | None:
    """Translate an item of the outermost select list if it assigns a user variable.

    Returns:
        The assigned value, a `RunningTotal` for a running total, or None if the item is not an assignment.

    Raises:
        SqlError: If the result would depend on the order of evaluation (1235).
    """
    node = item.unalias().unnest()
    if not isinstance(node, exp.PropertyEQ):
        return None
    name, value = variable_name(node.this), node.expression
    if query.args.get("from_") is not None and _reads(value, name):
        if name in lowering.assigned or query.args.get("distinct") is not None:
            raise _unsupported_assignment("that is repeated or combined with DISTINCT")
        return _running(lowering, name, value)
    inner = lower_assignment(lowering, query, value)
    typed = lowering.expression(value) if inner is None else inner
    if isinstance(typed, RunningTotal):
        raise _unsupported_assignment("inside another assignment")
    typed = lowering.assigned[name] = lowering.assigned_by[id(node)] = bool_to_int(typed)
    lowering.types.variables[name] = typed.type
    return typed


def with_running_totals(query: Node, names: Sequence[str], running: dict[int, RunningTotal]) -> Node:
    """Wrap ``query`` in a SELECT that computes running totals in the order of its rows.

    Args:
        query: The translated query. For each running total, one of its columns holds the per-row increment.
        names: The names of all columns of ``query``.
        running: The running totals, by column index.
    """
    cells = [
        clause("{} as {}", running[at].total(quote_identifier(name)), quote_identifier(name))
        if at in running
        else quote_identifier(name)
        for at, name in enumerate(names)
    ]
    return clause(
        "select {} from ({}) as rows_({})", comma_list(cells), query, comma_list(map(quote_identifier, names))
    )


def variable_name(node: exp.Expression) -> str:
    """Return the name of a user variable in lower case, since these names are case-insensitive."""
    inner = node.this
    return (inner.name if isinstance(inner, exp.Expression) else str(inner)).lower()


def _type_of_assignment(types: Types, node: exp.Expression) -> SqlType:
    type_ = types.of(node.expression)
    return INT if type_.kind is Kind.BOOL else type_


@lowers(exp.PropertyEQ, reads="this expression", result_type=_type_of_assignment)
def _assignment(lowering: Lowering, node: exp.Expression) -> Typed:
    known = lowering.assigned_by.get(id(node))
    if known is None:
        raise _unsupported_assignment("in this clause")
    return known


def _type_of_variable(types: Types, node: exp.Expression) -> SqlType:
    name = variable_name(node)
    if name in types.variables and not node.meta.get(FIXED):
        return types.variables[name]
    return replace(type_of_value(types.context.user_variables.get(name)), coercibility=IMPLICIT)


@lowers(exp.Parameter, reads="this", result_type=_type_of_variable)
def _user_variable(lowering: Lowering, node: exp.Expression) -> Node | Typed:
    name = variable_name(node)
    if not node.meta.get(FIXED):
        if name in lowering.assigned:
            return lowering.assigned[name]
        if name in lowering.to_assign and (len(lowering.scopes) > 1 or lowering.scopes[0].block.tables):
            raise _unsupported_assignment(f"whose previous value is also read (@{name})")
    return constant(lowering.context.user_variables.get(name))


def _running(lowering: Lowering, name: str, value: exp.Expression) -> RunningTotal:
    value = strip_parentheses(value)
    start, step = value.args.get("this"), value.args.get("expression")
    operator = "-" if isinstance(value, exp.Sub) else "+"
    if isinstance(value, exp.Add) and not isinstance(start, exp.Parameter):
        start, step = step, start
    if (
        not isinstance(value, (exp.Add, exp.Sub))
        or not isinstance(start, exp.Parameter)
        or not isinstance(step, exp.Expression)
        or isinstance(step, exp.Interval)
        or _reads(step, name)
    ):
        raise _unsupported_assignment("that refers to itself other than in a running total")
    added = number(lowering.expression(step))
    previous = lowering.context.user_variables.get(name)
    initial = number(Typed(constant(previous), type_of_value(previous)))
    return RunningTotal(initial, operator, Typed(added.node, added.type))


def _variables(item: exp.Expression) -> list[str]:
    node, names = item.unalias().unnest(), []
    while isinstance(node, exp.PropertyEQ):
        names.append(variable_name(node.this))
        node = strip_parentheses(node.expression)
    return names


def _reads(node: exp.Expression, name: str) -> bool:
    return any(variable_name(each) == name for each in node.find_all(exp.Parameter))


def _unsupported_assignment(where: str) -> SqlError:
    return mysql_error(ErrorCode.NOT_SUPPORTED_YET, where, _REMEDY)


_INITIAL: Final = frozenset({"expressions", "limit"})


def split_initial(query: exp.Expression) -> tuple[exp.Expression, list[str]]:
    """Extract derived tables that only initialize variables, such as ``(SELECT @n := 0) AS init``.

    Returns:
        The query with those assignments replaced by reads of the variables, and the SELECT statements that
        must run first to set them. ``query`` itself is not modified.
    """
    if not isinstance(query, exp.Select) or not any(_is_initial(table) for table in _tables(query)):
        return query, []
    query, selects = query.copy(), []
    for table in filter(_is_initial, _tables(query)):
        selects.append(table.this.sql("mysql"))
        for node in list(table.this.find_all(exp.PropertyEQ)):
            parameter = node.this
            parameter.meta[FIXED] = True
            sql_text = node.sql("mysql")
            aliased = isinstance(node.parent, exp.Alias)
            node.replace(parameter if aliased else exp.alias_(parameter, sql_text, quoted=True, copy=False))
    return query, selects


def _tables(query: exp.Select) -> list[exp.Expression]:
    from_ = query.args.get("from_")
    return [each.this for each in (from_, *(query.args.get("joins") or ())) if each is not None]


def _is_initial(table: exp.Expression) -> bool:
    if not isinstance(table, exp.Subquery) or not isinstance(table.this, exp.Select):
        return False
    select = table.this
    if any(value for name, value in select.args.items() if name not in _INITIAL):
        return False
    items = [item.unalias() for item in select.expressions]
    set_to = [item.expression for item in items if isinstance(item, exp.PropertyEQ)]
    return bool(set_to) and all(value.find(exp.PropertyEQ, exp.Query) is None for value in set_to)
