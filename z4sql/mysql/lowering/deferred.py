"""Defers columns that are too expensive to compute for the rows that a query discards.

The application fetches a *deferred* value by a string *key*. A query passes the key through derived tables,
sorts and limits. The key is replaced with the value only in an expression or in the statement's result.
"""

from collections.abc import Mapping
from typing import Final

from z4sql.mysql.lowering.scopes import ANY_ROW
from z4sql.mysql.lowering.tree import Call, Column, Node, Template, aggregate, call, clause, comma_list

FETCH_FUNCTION: Final = "my_deferred"
"""The name of the engine's function that fetches a value. `functions.deferred_values` implements it."""


def fetch_deferred(key: Node) -> Node:
    """Return the expression for the deferred value with this key."""
    return call(FETCH_FUNCTION, key)


def find_key(node: object) -> Node | None:
    """Return the key if ``node`` is an unchanged deferred value, or None otherwise."""
    match node:
        case Call(name, (Node() as key,)) if name == FETCH_FUNCTION:
            return key
        case Template(pattern, (operand,)) if pattern.text == ANY_ROW and (operand_key := find_key(operand)):
            # The value of an arbitrary row of a group has the key of that row.
            return aggregate(ANY_ROW, operand_key)
    return None


def has_deferred(node: Node) -> bool:
    """Return whether evaluating ``node`` fetches a deferred value."""
    return node.weight.calls_python and any(map(find_key, node.walk()))


class LateColumns:
    """The result columns of a SELECT that are computed after its LIMIT, from hidden columns.

    The SELECT returns NULL in place of each such column, and appends the table columns that it is computed
    from. An enclosing query then replaces the NULL, and removes the hidden columns::

        select * exclude ("#input0") from (
            select * replace (f("#input0") as "late") from (
                select null as "late", t.a as "#input0" from t order by t.b limit 10))
    """

    def __init__(self) -> None:
        self._inputs: dict[Node, Node] = {}  # The hidden column for each table column.
        self._outputs: dict[str, Node] = {}  # The expression over hidden columns for each result column.

    def add(self, name: str, value: Node) -> None:
        """Add a column. ``value`` must contain no aggregate, window function or subquery."""
        self._outputs[name] = value.rewritten(self._hide)

    def list_inputs(self) -> list[Node]:
        """Return the items to append to the select list."""
        return [clause("{} as {}", column, hidden) for column, hidden in self._inputs.items()]

    def apply(self, select: Node) -> Node:
        """Return a query that computes the columns from the rows of ``select``."""
        if not self._outputs:
            return select

        hidden = comma_list(self._inputs.values())
        computed = replace_columns(select, self._outputs)
        return clause("select * exclude ({}) from ({})", hidden, computed)

    def _hide(self, node: Node) -> Node:
        """Return the hidden column that stands for a table column. Other nodes are unchanged."""
        if not isinstance(node, Column) or not node.relation:
            return node

        if node not in self._inputs:
            self._inputs[node] = Column("", f"#input{len(self._inputs)}")
        return self._inputs[node]


def replace_columns(query: Node, values: Mapping[str, Node]) -> Node:
    """Return a query with the rows of ``query``, in which the named columns have new values."""
    items = [clause("{} as {}", value, Column("", name)) for name, value in values.items()]
    return clause("select * replace ({}) from ({})", comma_list(items), query)
