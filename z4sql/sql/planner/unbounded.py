"""Builds the error for an unbounded query, which lists the missing bounds and suggests a corrected query."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import Final

from sqlglot import exp

from z4sql.sql.binder.bind import Join, TableReference
from z4sql.sql.catalog.z4_tables import TASKS
from z4sql.sql.errors import Unbounded
from z4sql.sql.parser.nodes import SOURCE_SPAN
from z4sql.sql.planner.predicates import DELIVER_AT, NAMESPACE

_EXAMPLES: Final = {NAMESPACE: "namespace LIKE '%'", DELIVER_AT: "deliver_at >= '1900-01-01'"}
"""The condition to suggest for each column that lacks a filter.

Every task satisfies these conditions, so the suggested query returns the rows that the user asked for.
"""
_MAX_STATEMENT_CHARS: Final = 400
_CONTEXT_CHARS: Final = 120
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
    """

    table: TableReference
    missing: Sequence[str]
    branches: Sequence[str] = ()

    @property
    def display_name(self) -> str:
        """The table's quoted name and alias, for use in the error message."""
        assert self.table.definition is not None
        name, alias = self.table.definition.name, self.table.alias
        return f"'{name}'" if alias.lower() == name.lower() else f"'{name}' (as '{alias}')"

    def addition(self, *, inside: bool = False) -> str:
        """Return example SQL conditions that would supply the missing bounds.

        Set ``inside`` if they go in a subquery that reads only this table, so that columns need no prefix.
        """
        is_single_table = inside or len(self.table.block.tables) == 1
        prefix = "" if is_single_table else f"{self.table.alias}."
        return " AND ".join(prefix + _EXAMPLES[column] for column in self.missing)

    @property
    def hint(self) -> str:
        """The suggested addition for the error message, including the leading WHERE or AND."""
        if self.table.optional:
            return f'"AND {self.addition()}" to its ON'
        has_where = self.table.block.select.args.get("where") is not None
        return f'"{"AND" if has_where else "WHERE"} {self.addition()}"'


def unbounded(
    references: Sequence[UnboundedReference], text: str, *, allowed_preview_rows: int | None = None
) -> Unbounded:
    """Create MySQL error 1104 for a statement that lacks a required namespace or time filter.

    The message lists the missing filters and, if possible, suggests a corrected statement.

    Args:
        references: The table references that lack a filter.
        text: The text of the statement.
        allowed_preview_rows: The largest LIMIT that the server allows in a query without filters. Pass it if
            the statement was rejected for exceeding this limit, so that the message mentions it.
    """
    first = references[0]
    message = f"Query on {first.display_name} requires a filter on {' and '.join(first.missing)}"
    if first.branches:
        listed = ", ".join(f'"{branch}"' for branch in first.branches)
        message += f" in every branch of OR; missing in: {listed}"
    message += f". For example, add {first.hint}"
    for other in references[1:_MAX_REPORTED_REFERENCES]:
        message += f"; and for {other.display_name} {other.hint}"
    if len(references) > _MAX_REPORTED_REFERENCES:
        message += f"; and for {len(references) - _MAX_REPORTED_REFERENCES} more"
    message += ". Narrower filters are faster"
    if allowed_preview_rows is not None:
        message += (
            f". Without a filter, LIMIT must not exceed {allowed_preview_rows} (set by Z4_SQL_PREVIEW_ROWS)"
        )
    if first.table.definition is TASKS and len(first.missing) > 1:
        message += ". The view recent_tasks requires no filter"
    if len(references) > _MAX_REPORTED_REFERENCES:
        return Unbounded(message)
    corrected, display_name = _correct_statement(references, text)
    return Unbounded(
        message if display_name is None else f"{message}. Suggested query: {display_name}", corrected
    )


def _correct_statement(references: Sequence[UnboundedReference], text: str) -> tuple[str, str | None]:
    """Add example conditions for the missing filters to the statement ``text``.

    Returns:
        The corrected statement, and the excerpt of it to show in the error message. The excerpt is None if
        the statement is long and several table references needed a filter.
    """
    text = text.rstrip(" \t\r\n;")
    parts: list[str] = []
    at = 0
    for start, end, replacement in _edits(references):
        parts += [text[at:start], replacement]
        at = end
    before, added, after = "".join(parts[:-1]).lstrip(), parts[-1], text[at:]
    whole = f"{before}{added}{after}"
    if len(whole) <= _MAX_STATEMENT_CHARS:
        return whole, whole
    if len(before) > _CONTEXT_CHARS:
        before = f"... {before[-_CONTEXT_CHARS:]}"
    if len(after) > _CONTEXT_CHARS:
        after = f"{after[:_CONTEXT_CHARS]} ..."
    return whole, f"{before}{added}{after}" if len(references) == 1 else None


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
            edits += [(start, start, "(SELECT * FROM "), (end, end, after)]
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
