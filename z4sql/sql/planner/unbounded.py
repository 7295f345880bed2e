"""Builds the error for an unbounded query, which lists the missing bounds and suggests a corrected query."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import Final

from sqlglot import exp

from z4sql.mysql.binder.bind import Join, TableReference
from z4sql.mysql.errors import Unbounded
from z4sql.mysql.parser.nodes import SOURCE_SPAN
from z4sql.mysql.parser.tokens import RESERVED_KEYWORDS
from z4sql.sql.catalog.help_topics import FIND_TASKS
from z4sql.sql.catalog.views import ALL_TASKS, BROWSING_VIEWS
from z4sql.tasks.formats.model import MAX_NAMESPACE_BYTES

SUGGESTED_RANGE: Final = "deliver_at >= NOW() - INTERVAL 7 DAY"
_EXAMPLE_SEARCH: Final = FIND_TASKS.format(value="ada@example.com")
_MAX_MESSAGE_BYTES: Final = 511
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
        missing: The condition to suggest for each column that lacks a filter.
        branches: The SQL text of the OR branches that lack a filter.
    """

    table: TableReference
    missing: Mapping[str, str]
    branches: Sequence[str] = ()

    @property
    def display_name(self) -> str:
        """The table's quoted name and alias, for use in the error message."""
        assert self.table.definition is not None
        name, alias = self.table.definition.name, self.table.alias
        return f"'{name}'" if alias.lower() == name.lower() else f"'{name}' (as '{alias[:_MAX_ALIAS_CHARS]}')"

    def addition(self, *, inside: bool = False) -> str:
        """Return example SQL conditions that would supply the missing bounds.

        Set ``inside`` if they go in a subquery that reads only this table, so that columns need no prefix.
        """
        is_single_table = inside or len(self.table.block.tables) == 1
        alias = self.table.alias
        needs_quotes = not alias.isidentifier() or alias.upper() in RESERVED_KEYWORDS
        prefix = "" if is_single_table else f"{exp.to_identifier(alias, quoted=needs_quotes).sql('mysql')}."
        return " AND ".join(prefix + condition for condition in self.missing.values())

    @property
    def hint(self) -> str:
        """The suggested addition for the error message, including the leading WHERE or AND."""
        if self.table.optional:
            return f'"AND {self.addition()}" to its ON'
        has_where = self.table.block.select.args.get("where") is not None
        return f'"{"AND" if has_where else "WHERE"} {self.addition()}"'


def suggest_namespace(names: Iterable[str], text: str) -> str:
    """Return a condition that selects one of ``names``, preferably one that the statement ``text`` has."""
    existing = (name for name in names if len(name) <= MAX_NAMESPACE_BYTES)
    name = min(existing, key=lambda name: (f"'{name}'" not in text, name), default="NAME")
    return f"namespace = {exp.Literal.string(name).sql('mysql')}"


def unbounded(references: Sequence[UnboundedReference], text: str) -> Unbounded:
    """Create MySQL error 1104 for a statement that lacks a required namespace or time filter.

    The message has the missing filter, the alternatives and one correction. The correction is the whole
    query if that fits, and otherwise the condition to add, so that no client shows half of a query.

    Args:
        references: The table references that lack a filter.
        text: The text of the statement.
    """
    first, table = references[0], references[0].table.definition
    assert table is not None
    problem = f"Query on {first.display_name} requires a filter on {' and '.join(first.missing)}"
    listed = ", ".join(f'"{branch}"' for branch in first.branches)
    branches = f" in every branch of OR; missing in: {listed}" if listed else ""
    example = f". For example, add {first.hint}"
    corrected = None
    if len(references) > _MAX_REPORTED_REFERENCES:
        others = f"; and for {len(references) - 1} more"
    else:
        others = "".join(f"; and for {other.display_name} {other.hint}" for other in references[1:])
        corrected = _apply_edits(text, _edits(references))
    views = " or ".join(sorted({ALL_TASKS.name, BROWSING_VIEWS.get(table.name, ALL_TASKS.name)}))
    advice = f". Use the table search to find a task, the view {views} to browse, or see HELP 'bounds'"
    corrections = [example + others, example, ""]
    if corrected:
        corrections.insert(0, f". Suggested query: {corrected}")
    messages = (problem + detail + advice + one for one in corrections for detail in (branches, ""))
    fitting = (one for one in messages if len(one.encode(errors="replace")) <= _MAX_MESSAGE_BYTES)
    return Unbounded(next(fitting), corrected)


def invalid_search() -> Unbounded:
    """Create MySQL error 1104 for a query on the table ``search`` without a valid condition on its value."""
    return Unbounded(
        "Query on 'search' requires a filter that compares the column value itself with constants, using =, "
        f"IN or LIKE without COLLATE or ESCAPE. It ignores case and accents. For example: {_EXAMPLE_SEARCH}. "
        "To browse, open the view all_tasks. See HELP 'search'"
    )


def _apply_edits(text: str, edits: Sequence[tuple[int, int, str]]) -> str:
    for start, end, replacement in reversed(edits):
        text = text[:start] + replacement + text[end:]
    return text.lstrip().rstrip(" \t\r\n;")


def _edits(references: Sequence[UnboundedReference]) -> list[tuple[int, int, str]]:
    """Return the text edits that add the missing bounds, as (start, end, replacement) in text order."""
    edits: list[tuple[int, int, str]] = []
    missing_bounds: dict[tuple[int, int], tuple[exp.Expression | None, list[str]]] = {}
    for reference in reversed(references):
        table, owner = reference.table.node, _owner(reference.table)
        if owner is None:
            # A WHERE condition would turn the outer join into an inner join, so wrap the table in a subquery.
            start, end = table.meta[SOURCE_SPAN]
            alias = "" if table.alias else f" {table.this.sql('mysql')}"
            after = f" WHERE {reference.addition(inside=True)}){alias}"
            columns = ", ".join(["*", *_list_hidden_columns(reference.table)])
            edits += [(start, start, f"(SELECT {columns} FROM "), (end, end, after)]  # noqa: S608 - displayed
        else:
            condition = owner.args.get("on") or owner.args.get("where")
            missing_bounds.setdefault(owner.meta[SOURCE_SPAN], (condition, []))[1].append(
                reference.addition()
            )
    for (start, end), (condition, additions) in missing_bounds.items():
        added = " AND ".join(additions)
        if condition is None:
            if start < end:
                # A TABLE statement cannot have a WHERE clause, so rewrite it as a SELECT.
                edits.append((start, start + len("TABLE"), "SELECT * FROM"))
            edits.append((end, end, f" WHERE {added}"))
        elif isinstance(condition.this if isinstance(condition, exp.Where) else condition, (exp.Or, exp.Xor)):
            edits += [(start, start, "("), (end, end, f") AND {added}")]
        else:
            edits.append((end, end, f" AND {added}"))
    return sorted(edits, key=itemgetter(0))


def _list_hidden_columns(table: TableReference) -> list[str]:
    """Return the columns of ``table`` that the query names and that ``*`` omits."""
    names = {
        column.name.lower()
        for column in table.block.select.find_all(exp.Column)
        if column.table.lower() in ("", table.alias.lower())
    }
    joins = table.block.select.find_all(exp.Join)
    names.update(one.name.lower() for join in joins for one in join.args.get("using") or ())
    in_star = {column.name for column in table.visible if column.is_in_star}
    return sorted(name for name in names - in_star if table.column(name) is not None)


def _owner(table: TableReference) -> exp.Expression | None:
    """Return the node whose condition should receive the bounds for ``table``.

    This is the table's SELECT, or its join if the table is on the nullable side of an outer join. Return None
    if that join has no ON clause.
    """
    item = table.block.from_
    if not table.optional:
        return table.block.select
    while isinstance(item, Join):
        inner = item.left if table in item.left.tables else item.right
        if inner is table:
            return item.on.parent if item.on is not None and isinstance(item.on.parent, exp.Join) else None
        item = inner
    return None
