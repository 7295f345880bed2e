"""Optimizations for lowered queries that read only the tasks table.

A query normally folds case and accents to compare strings, and parses metadata, for every row. These rewrites
use what is known about the task columns to avoid that work without changing the result.
"""

import re
from collections.abc import Callable, Sequence
from datetime import tzinfo
from typing import Final

from sqlglot import exp

from z4sql.mysql.lowering.functions.aggregates import AVERAGE, COUNT_ROWS, COUNT_VALUES, SUM, SUM_OF_WHOLE
from z4sql.mysql.lowering.tree import Call, Column, Constant, Node, Template, aggregate, call
from z4sql.mysql.lowering.typed import to_local
from z4sql.mysql.parser.nodes import aggregates
from z4sql.mysql.values.temporal import fixed_offset_us, transitions
from z4sql.sql.planner.requests import (
    METADATA_KEY_PREFIX,
    MINUTE,
    QUARTER_HOUR,
    ROWS,
    TRIMMED_PREFIX,
    UNITS_US,
    is_metadata_key_column,
    metadata_key_column,
)

_NUMERIC: Final = re.compile(r"(?:%[YmdHMSf]|[-0-9 :/.T])+")
"""Pattern for strftime formats that consist of numbers and separators."""
_BY_QUARTER_HOUR: Final = re.compile(r"(?:%[YmdH]|[-0-9 :/.T])+")
"""Pattern for strftime formats whose output is constant within an hour, and so within a quarter hour."""
_BY_MINUTE: Final = re.compile(r"(?:%[YmdHM]|[-0-9 :/.T])+")
"""Pattern for strftime formats whose output is constant within a minute."""
_GROUPABLE_COLUMNS: Final = frozenset({"namespace", "state", "attempts", MINUTE, QUARTER_HOUR})
_COUNTING: Final = frozenset({"COUNT", "SUM", "AVG", "MIN", "MAX"})
"""Aggregates that can be computed from the distinct values and the number of times each occurs."""
_TOP_LEVEL_POINTER: Final = re.compile(r"/([^'\"/]+)")
"""Pattern for a JSON Pointer with a single segment that has no quotes, such as ``/customer``."""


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
    if not isinstance(query, exp.Select):
        return False
    if not aggregates(query) and not query.args.get("distinct"):
        return False

    for node in query.walk():
        if isinstance(node, (exp.Window, exp.Parameter)):
            return False
        if isinstance(node, exp.AggFunc) and node.name.upper() not in _COUNTING:
            return False
    return True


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

    rewritten = lowered
    for node in lowered.walk():
        if isinstance(node, Column) and node.name == "deliver_at":
            rewritten = lowered.rewritten(_make_coarse_time_rule(node, zone))
            break
    rewritten = rewritten.rewritten(_weight_aggregate)

    # The minute also determines the quarter hour, so one column is enough.
    used_names = {node.name for node in rewritten.walk() if isinstance(node, Column)}
    if MINUTE in used_names and QUARTER_HOUR in used_names:
        rewritten = rewritten.rewritten(_replace_quarter_hour)
        used_names.remove(QUARTER_HOUR)

    new_columns = [name for name in columns if name != "deliver_at" or name in used_names]
    new_columns += used_names & {MINUTE, QUARTER_HOUR}
    if not all(name in _GROUPABLE_COLUMNS or is_metadata_key_column(name) for name in new_columns):
        return None

    # A sum or an average that `_weight_aggregate` did not replace would count each group only once.
    if any(node.is_from_pattern(SUM) or node.is_from_pattern(AVERAGE) for node in rewritten.walk()):
        return None
    # Python functions may raise warnings, which must be counted once for each original row.
    if rewritten.weight.calls_python:
        return None
    return rewritten, (*new_columns, ROWS)


def _make_coarse_time_rule(deliver_at: Column, zone: tzinfo) -> Callable[[Node], Node]:
    """Return a rewrite rule that reads ``deliver_at`` with a precision of 1 or 15 minutes.

    The rule applies only to expressions that do not need a finer resolution. Many rows then have equal
    values, so the scan can return counts instead of individual rows.
    """
    units_by_operand = {
        deliver_at: (QUARTER_HOUR, MINUTE),
        to_local(deliver_at, zone): _aligned_units(zone),
    }

    def rule(node: Node) -> Node:
        truncation = _truncation_unit(node)
        if truncation is None:
            return node

        operand, unit = truncation
        usable_units = units_by_operand.get(operand, ())
        if not usable_units:
            return node
        if unit not in usable_units:
            unit = MINUTE

        coarse_time = Column(deliver_at.relation, unit)
        replacement = coarse_time if operand == deliver_at else to_local(coarse_time, zone)
        return node.rewritten(lambda part: replacement if part == operand else part)

    return rule


def _aligned_units(zone: tzinfo) -> tuple[str, ...]:
    """Return the reduced-precision `deliver_at` columns that can be used in the time zone ``zone``.

    The per-minute or per-quarter-hour column qualifies if all of the zone's UTC offsets and offset changes
    are multiples of that interval.
    """
    constant_offset_us = fixed_offset_us(zone)
    changes = transitions(zone) if constant_offset_us is None else ((0, constant_offset_us),)

    units = []
    for unit, unit_us in UNITS_US.items():
        # The first item of `transitions` starts in the distant past, so only its offset matters.
        if all(
            max(start_us, 0) % unit_us == 0 and offset_us % unit_us == 0 for start_us, offset_us in changes
        ):
            units.append(unit)
    return tuple(units)


def _truncation_unit(node: Node) -> tuple[Node, str] | None:
    """Recognize an expression that uses only part of a timestamp, such as its date or hour.

    Return the timestamp operand and the precision that is sufficient to evaluate the expression, `MINUTE` or
    `QUARTER_HOUR`. Return None if ``node`` is not such an expression.
    """
    match node:
        # DATE_FORMAT(moment, '%Y-%m-%d %H')
        case Call(name="strftime", operands=(Node() as moment, Constant(value=str(form)))):
            if _BY_QUARTER_HOUR.fullmatch(form):
                return moment, QUARTER_HOUR
            if _BY_MINUTE.fullmatch(form):
                return moment, MINUTE

        # DATE(moment)
        case Template(operands=(Node() as moment,)) if node.is_from_pattern("{}::date"):
            return moment, QUARTER_HOUR

        # HOUR(moment)
        case Template(operands=(Template(operands=(Node() as moment,)) as time_of_day,)):
            is_hours = node.is_from_pattern("(abs({})//3600000000)")
            if is_hours and time_of_day.is_from_pattern("(epoch_us({})%86400000000)"):
                return moment, QUARTER_HOUR

        # An integer division of UNIX_TIMESTAMP(moment) by a constant
        case Template(operands=(Template(operands=(Call(name="epoch_us") as epoch,)) as seconds, divisor)):
            if node.is_from_pattern("({} // {})") and seconds.is_from_pattern("({} // 1000000)"):
                return _find_bucket_unit(epoch, divisor)
    return None


def _find_bucket_unit(epoch: Call, divisor: object) -> tuple[Node, str] | None:
    """Return the timestamp in ``epoch``, and the largest unit that divides ``divisor`` seconds."""
    if not isinstance(divisor, Constant) or not isinstance(divisor.value, int) or divisor.value <= 0:
        return None

    (moment,) = epoch.operands
    bucket_us = divisor.value * 1_000_000
    for unit, unit_us in UNITS_US.items():
        if bucket_us % unit_us == 0 and isinstance(moment, Node):
            return moment, unit
    return None


def _weight_aggregate(node: Node) -> Node:
    """Make a COUNT, or a SUM of whole numbers, count each row as often as its `ROWS` column specifies."""
    rows = Column("", ROWS)
    if node.is_from_pattern(COUNT_ROWS):
        return aggregate("coalesce(sum({}), 0)::bigint", rows)

    # The empty operands exclude an aggregate that has DISTINCT or a window.
    match node.operands:
        case ("", value, "") if node.is_from_pattern(COUNT_VALUES):
            return aggregate("coalesce(sum({}) filter (where ({}) is not null), 0)::bigint", rows, value)
        case ("", value, "") if node.is_from_pattern(SUM_OF_WHOLE):
            return aggregate("sum(({})::hugeint * {})", value, rows)
    return node


def _replace_quarter_hour(node: Node) -> Node:
    if isinstance(node, Column) and node.name == QUARTER_HOUR:
        return Column(node.relation, MINUTE)
    return node


def with_metadata_key_columns(query: Node) -> tuple[Node, tuple[str, ...], bool]:
    """Rewrite ``query`` to read each metadata key from a column of the scan instead of parsing JSON.

    Metadata is a flat object of strings, so the result of every JSON extraction can be derived from the key's
    string value.

    Returns:
        The rewritten query, the names of the new columns, and whether the query still reads ``metadata``.
    """
    rewritten = query.rewritten(_read_key_column)
    columns = dict.fromkeys(node.name for node in rewritten.walk() if isinstance(node, Column))
    key_columns = tuple(name for name in columns if is_metadata_key_column(name))

    # DuckDB's column names are case-insensitive, so keys that differ only in case would collide.
    if len({name.lower() for name in key_columns}) < len(key_columns):
        return query, (), True
    return rewritten, key_columns, "metadata" in columns


def _read_key_column(node: Node) -> Node:
    """Replace an expression on the value of one metadata key with that key's virtual column."""
    match node:
        # metadata->'$.key' and metadata->>'$.key'
        case Call(
            name="json_extract" | "json_extract_string" as function,
            operands=(Column(name="metadata", relation=table), Constant(value=str(pointer))),
        ) if segment := _TOP_LEVEL_POINTER.fullmatch(pointer):
            key_column = Column(table, metadata_key_column(segment[1]))
            return key_column if function == "json_extract_string" else call("to_json", key_column)

        # Unquoting reverses the `to_json` that the first case has added.
        case Call(
            name="json_extract_string",
            operands=(Call(name="to_json", operands=(Column() as key_column,)), Constant(value="$")),
        ) if is_metadata_key_column(key_column.name):
            return key_column

        # The scan can also provide the value without its trailing spaces.
        case Call(name="rtrim", operands=(Column(name=name, relation=table), Constant(value=" "))):
            if name.startswith(METADATA_KEY_PREFIX):
                return Column(table, TRIMMED_PREFIX + name.removeprefix(METADATA_KEY_PREFIX))
    return node
