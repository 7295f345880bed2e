"""Optimizations for lowered queries that read only the tasks table.

A query normally folds case and accents to compare strings, and parses metadata, for every row. These rewrites
use what is known about the task columns to avoid that work without changing the result.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from datetime import tzinfo
from typing import Final

from sqlglot import exp

from z4sql.mysql.lowering.functions.aggregates import AVERAGE, COUNT_ROWS, COUNT_VALUES, SUM, SUM_OF_WHOLE
from z4sql.mysql.lowering.tree import Call, Column, Constant, Node, Template, call, sql
from z4sql.mysql.lowering.typed import to_local
from z4sql.mysql.parser.nodes import aggregates
from z4sql.mysql.values.temporal import fixed_offset_us, transitions
from z4sql.sql.planner.requests import (
    MEMBER_PREFIX,
    MINUTE,
    QUARTER_HOUR,
    ROWS,
    TRIMMED_PREFIX,
    UNITS_US,
    is_member,
    member_column,
)

_NUMERIC: Final = re.compile(r"(?:%[YmdHMSf]|[-0-9 :/.T])+")
_BY_QUARTER_HOUR: Final = re.compile(r"(?:%[YmdH]|[-0-9 :/.T])+")
_BY_MINUTE: Final = re.compile(r"(?:%[YmdHM]|[-0-9 :/.T])+")
"""Pattern for strftime formats whose output is constant within a minute."""
_GROUPABLE_COLUMNS: Final = frozenset({"namespace", "state", "attempts", MINUTE, QUARTER_HOUR})
_COUNTING: Final = frozenset({"COUNT", "SUM", "AVG", "MIN", "MAX"})
"""Aggregates that can be computed from the distinct values and the number of times each occurs."""
_LEG: Final = re.compile(r"/([^'\"/]+)")


def remove_redundant_folding(query: Node) -> Node:
    """Return ``query`` without the case and accent normalization of strings that are already normalized.

    This saves work when comparing task states and numerically formatted times.
    """
    return query.rewritten(_remove_folding)


def _remove_folding(node: Node) -> Node:
    """Remove case and accent normalization from ``node`` if it is applied to a task state or a numeric time.

    Normalization does not change these strings. Any other node is returned unchanged.
    """
    match node:
        case Call(name="my_ci_column", operands=(Column(name="state") as state,)):
            return state
        case Call(name="my_ci", operands=(Call() as text,)) if _time_format(text) is not None:
            return text
    return node


def _time_format(node: object) -> str | None:
    """Return the format string if ``node`` formats ``deliver_at`` numerically, or None otherwise."""
    match node:
        case Call(name="strftime", operands=(Column(name="deliver_at"), Constant(value=str(form)))):
            return form if _NUMERIC.fullmatch(form) else None
    return None


def _counts_rows(query: exp.Expression) -> bool:
    """Return whether ``query`` can be computed from the distinct input rows and their counts.

    The scan for such a query may merge identical rows into one row with a count. The query must be a SELECT
    that meets all of these conditions:

    - It uses DISTINCT or an aggregate function.
    - It uses no aggregate functions other than COUNT, SUM, AVG, MIN and MAX.
    - It has no window functions or variables.
    """
    if not isinstance(query, exp.Select) or not (aggregates(query) or query.args.get("distinct")):
        return False
    return not any(
        isinstance(node, (exp.Window, exp.Parameter))
        or (isinstance(node, exp.AggFunc) and node.name.upper() not in _COUNTING)
        for node in query.walk()
    )


def rewrite_for_counted_rows(
    query: exp.Expression, lowered: Node, columns: Sequence[str], zone: tzinfo
) -> tuple[Node, tuple[str, ...]] | None:
    """Rewrite a query to read pre-aggregated rows, whose `ROWS` column counts the original rows.

    Args:
        query: The syntax tree of the query.
        lowered: Its translation, which reads individual rows.
        columns: The columns that ``lowered`` reads.
        zone: The session's time zone.

    Returns:
        The rewritten query and the columns that it reads, or None if the query needs individual rows.
    """
    if not _counts_rows(query):
        return None
    at = next((one for one in lowered.walk() if isinstance(one, Column) and one.name == "deliver_at"), None)
    changed = lowered if at is None else lowered.rewritten(_by_units(at, zone))
    changed = changed.rewritten(_of_many)
    named = {each.name for each in changed.walk() if isinstance(each, Column)}
    if {MINUTE, QUARTER_HOUR} <= named:
        changed = changed.rewritten(_by_minute)
        named.remove(QUARTER_HOUR)
    read = [name for name in columns if name != "deliver_at" or name in named]
    read += named & {MINUTE, QUARTER_HOUR}
    known = all(name in _GROUPABLE_COLUMNS or is_member(name) for name in read)
    adds = any(each.is_from_pattern(pattern) for each in changed.walk() for pattern in (SUM, AVERAGE))
    # Python functions may raise warnings, which must be counted once for each original row.
    if adds or not known or changed.weight.calls_python:
        return None
    return changed, (*read, ROWS)


def _by_units(deliver_at: Column, zone: tzinfo) -> Callable[[Node], Node]:
    """Return a rewrite rule that reads ``deliver_at`` with a precision of 1 or 15 minutes.

    The rule applies only to expressions that do not need a finer resolution. Many rows then have equal
    values, so the scan can return counts instead of individual rows.
    """
    clocks = {deliver_at: (QUARTER_HOUR, MINUTE), to_local(deliver_at, zone): _aligned_units(zone)}

    def rule(node: Node) -> Node:
        truncation = _truncation_unit(node)
        if truncation is None:
            return node
        moment, unit = truncation
        units = clocks.get(moment, ())
        if not units:
            return node
        by_unit = Column(deliver_at.relation, unit if unit in units else MINUTE)
        known = by_unit if moment == deliver_at else to_local(by_unit, zone)
        return node.rewritten(lambda each: known if each == moment else each)

    return rule


def _aligned_units(zone: tzinfo) -> tuple[str, ...]:
    """Return the reduced-precision `deliver_at` columns that can be used in the time zone ``zone``.

    The per-minute or per-quarter-hour column qualifies if all of the zone's UTC offsets and offset changes
    are multiples of that interval.
    """
    offset_us = fixed_offset_us(zone)
    steps = transitions(zone) if offset_us is None else ((0, offset_us),)
    return tuple(
        unit
        for unit, unit_us in UNITS_US.items()
        if not any(max(start_us, 0) % unit_us or offset_us % unit_us for start_us, offset_us in steps)
    )


def _truncation_unit(node: Node) -> tuple[Node, str] | None:
    """Recognize an expression that uses only part of a timestamp, such as its date or hour.

    Return the timestamp operand and the precision that is sufficient to evaluate the expression, `MINUTE` or
    `QUARTER_HOUR`. Return None if ``node`` is not such an expression.
    """
    match node:
        case Call(name="strftime", operands=(Node() as moment, Constant(value=str(form)))):
            for coarse, unit in ((_BY_QUARTER_HOUR, QUARTER_HOUR), (_BY_MINUTE, MINUTE)):
                if coarse.fullmatch(form):
                    return moment, unit
        case Template(operands=(Node() as moment,)) if node.is_from_pattern("{}::date"):
            return moment, QUARTER_HOUR
        case Template(operands=(Template(operands=(Node() as moment,)) as clock,)):
            if node.is_from_pattern("(abs({})//3600000000)") and clock.is_from_pattern(
                "(epoch_us({})%86400000000)"
            ):
                return moment, QUARTER_HOUR
        case Template(operands=(Template(operands=(Call(name="epoch_us") as epoch,)) as seconds, by)):
            is_quotient = node.is_from_pattern("({} // {})") and seconds.is_from_pattern("({} // 1000000)")
            if is_quotient and isinstance(by, Constant) and isinstance(by.value, int) and by.value > 0:
                (at,), by_us = epoch.operands, by.value * 1_000_000
                for unit, unit_us in UNITS_US.items():
                    if not by_us % unit_us and isinstance(at, Node):
                        return at, unit
    return None


def _of_many(node: Node) -> Node:
    rows = Column("", ROWS)
    if node.is_from_pattern(COUNT_ROWS):
        return sql("coalesce(sum({}), 0)::bigint", rows)
    match node.operands:
        case ("", value, "") if node.is_from_pattern(COUNT_VALUES):
            return sql("coalesce(sum({}) filter (where {} is not null), 0)::bigint", rows, value)
        case ("", value, "") if node.is_from_pattern(SUM_OF_WHOLE):
            return sql("sum({}::hugeint * {})", value, rows)
    return node


def _by_minute(node: Node) -> Node:
    return Column(node.relation, MINUTE) if isinstance(node, Column) and node.name == QUARTER_HOUR else node


def with_member_columns(query: Node) -> tuple[Node, tuple[str, ...], bool]:
    """Rewrite ``query`` to read each metadata key from a column of the scan instead of parsing JSON.

    Metadata is a flat object of strings, so the result of every JSON extraction can be derived from the key's
    string value.

    Returns:
        The rewritten query, the names of the new columns, and whether the query still reads ``metadata``.
    """
    changed = query.rewritten(_as_column)
    columns = dict.fromkeys(each.name for each in changed.walk() if isinstance(each, Column))
    members = tuple(name for name in columns if is_member(name))
    if len({name.lower() for name in members}) < len(members):
        # DuckDB's column names are case-insensitive, so these members would collide.
        return query, (), True
    return changed, members, "metadata" in columns


def _as_column(node: Node) -> Node:
    match node:
        case Call(
            name="json_extract" | "json_extract_string" as function,
            operands=(Column(name="metadata", relation=table), Constant(value=str(pointer))),
        ) if found := _LEG.fullmatch(pointer):
            member = Column(table, member_column(found[1]))
            return member if function == "json_extract_string" else call("to_json", member)
        case Call(
            name="json_extract_string",
            operands=(Call(name="to_json", operands=(Column() as member,)), Constant(value="$")),
        ) if is_member(member.name):
            return member
        case Call(name="rtrim", operands=(Column(name=name, relation=table), Constant(value=" "))):
            if name.startswith(MEMBER_PREFIX):
                return Column(table, TRIMMED_PREFIX + name.removeprefix(MEMBER_PREFIX))
    return node
