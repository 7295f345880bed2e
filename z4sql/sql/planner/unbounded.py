"""Builds the error for an unbounded query, which lists the missing bounds and suggests a corrected query.

The corrected query has the result of the rejected one. Its bounds are true for every task, and are placed
where they cannot remove the unmatched rows of an outer join.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Final, NamedTuple

from sqlglot import exp

from z4sql.mysql.binder.bind import Join, TableReference, get_column
from z4sql.mysql.errors import Unbounded
from z4sql.mysql.parser.nodes import SOURCE_SPAN
from z4sql.mysql.parser.tokens import RESERVED_KEYWORDS, strip_leading_comments
from z4sql.sql.catalog.help_topics import FIND_TASKS
from z4sql.sql.catalog.views import ALL_TASKS, BROWSING_VIEWS
from z4sql.sql.planner.bounds import DELIVER_AT, NAMESPACE

_WIDEST_BOUNDS: Final = {NAMESPACE: "namespace LIKE '%'", DELIVER_AT: "deliver_at >= '1900-01-01'"}
"""For each column, a condition that counts as a bound and is true for every task, in every time zone."""
_NARROWING_ADVICE: Final = ". The added filter matches every task, so narrow it"
_PREFIX_ADVICE: Final = ". A range of namespaces counts only if it is a prefix, like namespace LIKE 'shop.%'"
_EXAMPLE_SEARCH: Final = FIND_TASKS.format(value="ada@example.com")
MAX_MESSAGE_BYTES: Final = 511
"""The length at which MySQL's client library truncates an error message."""
_MAX_ALIAS_CHARS: Final = 32
_MAX_REPORTED_REFERENCES: Final = 4
"""The maximum number of table references that the error about missing filters describes.

If more references lack a filter, the error includes no corrected statement.
"""


@dataclass(slots=True, frozen=True)
class UnboundedReference:
    """A table reference for which the query lacks a required filter on the namespace or `deliver_at`.

    Attributes:
        missing: The names of the columns that lack a filter.
        branches: The SQL text of the OR branches that lack a filter.
        has_namespace_range: Whether the query has a range of namespaces that does not count as a filter.
    """

    table: TableReference
    missing: Sequence[str]
    branches: Sequence[str] = ()
    has_namespace_range: bool = False

    @property
    def display_name(self) -> str:
        """The table's quoted name and alias, for use in the error message."""
        assert self.table.definition is not None
        name, alias = self.table.definition.name, self.table.alias
        return f"'{name}'" if alias.lower() == name.lower() else f"'{name}' (as '{alias[:_MAX_ALIAS_CHARS]}')"

    def addition(self, *, inside: bool = False) -> str:
        """Return the SQL conditions that supply the missing bounds without excluding a task.

        Set ``inside`` if they go in a subquery that reads only this table, so that columns need no prefix.
        """
        is_single_table = inside or len(self.table.block.tables) == 1
        prefix = "" if is_single_table else f"{_quote_name(self.table.alias)}."
        return " AND ".join(prefix + _WIDEST_BOUNDS[column] for column in self.missing)

    @property
    def hint(self) -> str:
        """The suggested addition for the error message, including the leading WHERE or AND, and its place."""
        owner = _find_owner(self.table)
        if owner is None:
            return f'"AND {self.addition()}" to an ON that replaces USING or NATURAL'

        condition = _get_condition(owner)
        if condition is None:
            return f'"WHERE {self.addition()}"'

        place = " to the ON of its outer join" if isinstance(owner, exp.Join) else ""
        if _needs_parentheses(condition):
            place += ", after you put the condition in parentheses"
        return f'"AND {self.addition()}"{place}'


class _Edit(NamedTuple):
    """A replacement for the characters of a statement from ``start`` up to, but not including, ``end``."""

    start: int
    end: int
    replacement: str


def unbounded(references: Sequence[UnboundedReference], text: str) -> Unbounded:
    """Create MySQL error 1104 for a statement that lacks a required namespace or time filter.

    The message has the missing filter, the alternatives and one correction. The correction is the whole
    query if that fits, and otherwise the condition to add, so that no client shows half of a query.

    Args:
        references: The table references that lack a filter.
        text: The text of the statement.
    """
    first, *later = references
    table = first.table.definition
    assert table is not None

    problem = f"Query on {first.display_name} requires a filter on {' and '.join(first.missing)}"
    listed = ", ".join(f'"{branch}"' for branch in first.branches)
    branches = f" in every branch of OR; missing in: {listed}" if listed else ""
    details = branches + _PREFIX_ADVICE if first.has_namespace_range else branches

    view_names = {ALL_TASKS.name, BROWSING_VIEWS.get(table.name, ALL_TASKS.name)}
    views = " or ".join(sorted(view_names))
    advice = f". Use the table search to find a task, the view {views} to browse, or see HELP 'bounds'"

    corrected = None
    if len(references) > _MAX_REPORTED_REFERENCES:
        others = f"; and for {len(later)} more"
    else:
        others = "".join(f"; and for {other.display_name} {other.hint}" for other in later)
        corrected = _correct_query(references, text)

    # The corrections are listed from the most to the least complete, and the first that fits is used.
    example = f". For example, add {first.hint}"
    corrections = [example + others + _NARROWING_ADVICE, example + _NARROWING_ADVICE, ""]
    if corrected:
        corrections.insert(0, f"{_NARROWING_ADVICE}. Suggested query: {corrected}")

    # The details are omitted before a less complete correction is tried.
    messages = (
        problem + detail + advice + correction for correction in corrections for detail in (details, "")
    )
    fitting = (message for message in messages if len(message.encode(errors="replace")) <= MAX_MESSAGE_BYTES)
    return Unbounded(next(fitting), corrected)


def invalid_search() -> Unbounded:
    """Create MySQL error 1104 for a query on the table ``search`` without a valid condition on its value."""
    return Unbounded(
        "Query on 'search' requires a filter that compares the column value itself with constants, using =, "
        f"IN or LIKE without COLLATE or ESCAPE. It ignores case and accents. For example: {_EXAMPLE_SEARCH}. "
        "To browse, open the view all_tasks. See HELP 'search'"
    )


def _correct_query(references: Sequence[UnboundedReference], text: str) -> str | None:
    """Return the statement ``text`` with the missing bounds, or None if they would change its result."""
    edits: list[_Edit] = []
    additions: dict[tuple[int, int], tuple[exp.Expression, list[str]]] = {}
    for reference in references:
        owner = _find_owner(reference.table)
        if owner is not None:
            _, conditions = additions.setdefault(owner.meta[SOURCE_SPAN], (owner, []))
            conditions.append(reference.addition())
        elif _can_wrap(reference.table):
            edits += _wrap_in_subquery(reference)
        else:
            return None

    # Insertions at one offset appear in the order of this list. A new WHERE clause can start where an ON
    # clause ends, so the spans are sorted: that of the ON clause starts first.
    for span in sorted(additions):
        owner, conditions = additions[span]
        edits += _extend_condition(owner, " AND ".join(conditions))
    edits.sort(key=attrgetter("start"))

    # Apply the last edit first, so that the offsets of the others remain valid.
    for edit in reversed(edits):
        text = text[: edit.start] + edit.replacement + text[edit.end :]
    return strip_leading_comments(text).rstrip(" \t\r\n;")


def _find_owner(table: TableReference) -> exp.Expression | None:
    """Return the join or the SELECT whose condition should receive the bounds for ``table``.

    This is the innermost outer join that has the table on its nullable side, because any later condition
    would also reject the rows that the join pads with NULL. Without such a join, it is the table's SELECT.
    Return None if the join has USING or NATURAL instead of an ON clause.
    """
    outer_join = None
    item = table.block.from_
    while isinstance(item, Join):
        if table in item.optional:
            outer_join = item
        item = item.left if table in item.left.tables else item.right

    if outer_join is None:
        return table.block.select

    # The binder creates the condition of USING and NATURAL, so it is not part of the syntax tree.
    node = None if outer_join.on is None else outer_join.on.parent
    return node if isinstance(node, exp.Join) else None


def _extend_condition(owner: exp.Expression, addition: str) -> list[_Edit]:
    """Return the edits that add a condition to the ON clause of a join or the WHERE clause of a SELECT."""
    start, end = owner.meta[SOURCE_SPAN]
    condition = _get_condition(owner)
    if condition is None:
        where = _Edit(end, end, f" WHERE {addition}")
        if start == end:
            return [where]
        # A TABLE statement cannot have a WHERE clause, so rewrite it as a SELECT.
        return [_Edit(start, start + len("TABLE"), "SELECT * FROM"), where]

    if _needs_parentheses(condition):
        return [_Edit(start, start, "("), _Edit(end, end, f") AND {addition}")]
    return [_Edit(end, end, f" AND {addition}")]


def _get_condition(owner: exp.Expression) -> exp.Expression | None:
    """Return the condition in the ON clause of a join or the WHERE clause of a SELECT, if there is one."""
    clause: exp.Expression | None = owner.args.get("on") or owner.args.get("where")
    if isinstance(clause, exp.Where):
        clause = clause.this
    return clause


def _needs_parentheses(condition: exp.Expression) -> bool:
    """Return whether an appended AND would apply to only a part of ``condition``."""
    # OR, XOR and the assignment := have a lower precedence than AND.
    has_assignment = condition.find(exp.PropertyEQ) is not None
    return isinstance(condition, (exp.Or, exp.Xor)) or has_assignment


def _wrap_in_subquery(reference: UnboundedReference) -> list[_Edit]:
    """Return the edits that replace a table with a derived table that has the missing bounds."""
    table = reference.table
    start, end = table.node.meta[SOURCE_SPAN]
    columns = ", ".join(["*", *_list_hidden_columns(table)])
    before = f"(SELECT {columns} FROM "  # noqa: S608 - displayed
    after = f" WHERE {reference.addition(inside=True)}) {_quote_name(table.alias)}"
    return [_Edit(start, start, before), _Edit(end, end, after)]


def _can_wrap(table: TableReference) -> bool:
    """Return whether the query keeps its meaning if `_wrap_in_subquery` replaces ``table``."""
    select = table.block.select
    if any(column.db for column in _find_columns(table)):
        return False  # A derived table belongs to no database.

    # A derived table has no hidden columns, so "*" and NATURAL JOIN would include those that it selects.
    hidden = _list_hidden_columns(table)
    if not hidden:
        return True

    stars = [item for item in select.expressions if item.is_star]
    if any(star.text("table").lower() in ("", table.alias.lower()) for star in stars):
        return False

    has_natural_join = any(join.method for join in select.find_all(exp.Join))
    others = [other for other in table.block.tables if other is not table]
    is_shared = any(other.column(name) for other in others for name in hidden)
    return not (has_natural_join and is_shared)


def _list_hidden_columns(table: TableReference) -> list[str]:
    """Return the columns of ``table`` that the query names and that ``*`` omits."""
    names = {column.name.lower() for column in _find_columns(table)}
    for join in table.block.select.find_all(exp.Join):
        using = join.args.get("using") or ()
        names.update(column.name.lower() for column in using)

    in_star = {column.name for column in table.visible if column.is_in_star}
    return sorted(name for name in names - in_star if table.column(name) is not None)


def _find_columns(table: TableReference) -> list[exp.Column]:
    """Return the nodes of the query that refer to a column of ``table``."""
    nodes = []
    for node in table.block.select.find_all(exp.Column):
        column = get_column(node)
        if column is not None and column.table is table:
            nodes.append(node)
    return nodes


def _quote_name(name: str) -> str:
    needs_quotes = not name.isidentifier() or name.upper() in RESERVED_KEYWORDS
    return exp.to_identifier(name, quoted=needs_quotes).sql("mysql")
