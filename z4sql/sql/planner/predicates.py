"""Analyzes a query's conditions to find the `deliver_at` intervals to scan in each namespace.

For each part of a condition, the analysis computes intervals that contain every row for which that part is
TRUE (neither FALSE nor NULL). The intervals may be too wide but never too narrow. De Morgan's laws also hold
in three-valued logic, so NOT is pushed down to the operands.
"""

import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import tzinfo
from decimal import Decimal
from functools import partial
from math import ceil, floor
from operator import and_
from typing import Final, NamedTuple

from sqlglot import exp

from z4sql.mysql.binder.bind import get_column
from z4sql.mysql.binder.fold import (
    Bytes,
    Constant,
    DateTime,
    Null,
    Number,
    Text,
    get_utc_bounds,
    midnight,
    to_expression,
    to_number,
)
from z4sql.mysql.parser.nodes import (
    COMPARISONS,
    build_call,
    conjuncts,
    function_name,
    is_closed,
    join_with_and,
    row,
    strip_parentheses,
)
from z4sql.mysql.values.date_parsing import datetime_of_number
from z4sql.mysql.values.temporal import DAY_US
from z4sql.sql.planner.bounds import (
    ALL_TIME,
    DELIVER_AT,
    ID,
    NAMESPACE,
    NEVER,
    NEVER_TRUE,
    TRUE,
    UNKNOWN,
    Bounds,
    Intervals,
    Region,
    interval,
    union_intervals,
)
from z4sql.sql.planner.enclosure import (
    PERIOD_ENCLOSURE,
    Enclosure,
    Enclosures,
    PeriodCondition,
    max_clock_setback_us,
)
from z4sql.sql.planner.evaluator import EngineFolder
from z4sql.sql.planner.periods import FULL_PERIOD, Period
from z4sql.sql.planner.possible_values import Values
from z4sql.sql.planner.requests import MAX_TIMESTAMP_US, MIN_TIMESTAMP_US


class KeyOperand(NamedTuple):
    """An operand whose comparison with a constant can bound the scanned table."""

    name: str
    """The key column that the operand equals, or one of `_TIME_FUNCTIONS` if it applies that function."""
    is_own: bool
    """Whether the column belongs to the scanned table itself. Otherwise, the bounds are not exact."""


class _Branch(NamedTuple):
    """One branch of a conditional expression."""

    condition: exp.Expression | None
    """A condition that is TRUE whenever the branch is taken, or None if there is no such condition."""
    value: exp.Expression | None
    """The branch's result, or None for any value."""


_RoleLookup = Callable[[exp.Column], KeyOperand | None]
"""A callback that identifies a column as namespace, deliver_at or id, or returns None."""

_FLIPPED: Final = {"=": "=", "<": ">", "<=": ">=", ">": "<", ">=": "<=", "<>": "<>"}
"""The operator that gives the same result when the operands are swapped."""
_NEGATED: Final = {"=": "<>", "<": ">=", "<=": ">", ">": "<=", ">=": "<", "<>": "="}
_STRICT: Final = {"<": "<", "<=": "<", ">": ">", ">=": ">"}
_NODES: Final = {operator: node for node, operator in COMPARISONS.items()}
_TIME_FUNCTIONS: Final = ("DATE", "UNIX_TIMESTAMP")
"""The functions of deliver_at whose comparisons are converted to intervals without the engine."""
_MAX_UNIX_S: Final = 10**13

_MAX_LIST_VALUES: Final = 1_000
"""The maximum length of an IN list whose values are compared individually with a function result."""
_MAX_INVALID_DATES: Final = 8
"""The maximum number of invalid dates in an IN list that are compared individually."""
_WILD: Final = re.compile(r"[%_\\]")
_WILD_BEFORE_YEAR: Final = re.compile(r"^%+(?=\d{4}-)")
"""Matches leading ``%`` wildcards before a year in a LIKE pattern.

They can match only the empty string, because four digits followed by a hyphen occur only at the start of a
formatted time.
"""
_REGEXP_PREFIX: Final = re.compile(r"\^([\d: -]+)(?![\d: -]|[*?{+])[^|]*", re.DOTALL)
"""Captures the literal prefix of a regular expression, with which every matching string starts."""


class Predicates:
    """Derives scan bounds from predicates for one table reference."""

    def __init__(self, folder: EngineFolder, find_role: _RoleLookup, values: Values) -> None:
        """Create an analyzer.

        Args:
            folder: Evaluates constant expressions.
            find_role: Identifies the columns that can bound the table.
            values: Provides the possible values of other columns and of subqueries.
        """
        self._folder = folder
        self._find_role = find_role
        self._values = values
        self._enclosures = Enclosures(folder, self._enclose_column_or_query)

    def bounds(self, node: exp.Expression, *, negated: bool = False) -> Bounds:
        """Return the bounds of the rows for which ``node``, or ``NOT node`` if ``negated``, is TRUE.

        Raises:
            InvalidTemporal: If deliver_at is compared with a literal that is not a valid timestamp.
        """
        if is_closed(node):
            return self._bound_constant(node, negated)

        match node:
            case exp.Paren():
                return self.bounds(node.this, negated=negated)
            case exp.Not():
                return self.bounds(node.this, negated=not negated)
            case exp.And() | exp.Or():
                left = self.bounds(node.this, negated=negated)
                right = self.bounds(node.expression, negated=negated)
                # NOT turns AND into OR, and OR into AND.
                needs_both = isinstance(node, exp.Or if negated else exp.And)
                return self._intersect(left, right, node) if needs_both else self._union(left, right)
            case exp.Between():
                return self._bound_between(node, negated)
            case exp.In():
                return self._bound_in(node, negated)
            case exp.NullSafeEQ():
                return self._bound_null_safe_equality(node, negated)
            case exp.Is():
                return self._bound_is(node, negated)
            case exp.Like() if not negated and not node.args.get("negate"):
                return self._bound_like(node)
            case exp.Anonymous() if function_name(node) == "REGEXP_LIKE" and not negated:
                return self._bound_regexp(node)
            case exp.Anonymous() if function_name(node) == "FIND_IN_SET" and not negated:
                return self._bound_find_in_set(node.expressions)

        operator = COMPARISONS.get(type(node))
        if operator is None:
            # The branches of IF(x, a, b) are predicates themselves. Any other node gives `UNKNOWN`.
            return self._union_branches(_list_branches(node), partial(self.bounds, negated=negated))

        if negated:
            operator = _NEGATED[operator]
        return self._compare(operator, node.this, node.expression)

    def _intersect(self, left: Bounds, right: Bounds, node: exp.Expression) -> Bounds:
        """Return the bounds of ``node``, which requires both of its operands to be TRUE."""
        # The ends of a range can be anywhere in a chain of ANDs, so search the whole chain once.
        if isinstance(node, exp.And) and not isinstance(node.parent, exp.And):
            return self.narrow_to_prefixes(left & right, [node])
        return left & right

    def narrow_to_prefixes(self, bounds: Bounds, conditions: Sequence[exp.Expression]) -> Bounds:
        """Limit ``bounds`` to the namespace prefixes that ``conditions`` together express as ranges.

        For example, query engines send ``namespace LIKE 'a.%'`` as ``namespace >= 'a.' AND namespace <
        'a/'``. Neither comparison is a bound by itself.
        """
        if not self._values.can_list_namespaces:
            return bounds

        comparisons: set[tuple[str, str] | None] = set()
        for condition in conditions:
            comparisons.update(map(self._parse_namespace_comparison, conjuncts(condition)))

        for operator, end in sorted(filter(None, comparisons)):
            if operator != "<" or not end or end.endswith("\0"):
                continue

            # The column is ordered by code points, so the range ends where the last character changes.
            prefix = end[:-1] + chr(ord(end[-1]) - 1)
            if (">=", prefix) in comparisons:
                pattern = exp.Literal.string(_WILD.sub(r"\\\g<0>", prefix) + "%")
                names = self._folder.find_namespaces(exp.Like(this=exp.column("name"), expression=pattern))
                bounds &= _namespace_bounds(names)
        return bounds

    def _parse_namespace_comparison(self, node: exp.Expression) -> tuple[str, str] | None:
        """Return the operator and the string if ``node`` compares the table's own namespace with a string."""
        operator = COMPARISONS.get(type(node), "")
        if operator not in _FLIPPED:
            return None

        column, other = strip_parentheses(node.this), strip_parentheses(node.expression)
        if not isinstance(column, exp.Column):
            column, other = other, column
            operator = _FLIPPED[operator]

        if not isinstance(column, exp.Column) or not other.is_string:
            return None
        if self._find_role(column) != KeyOperand(NAMESPACE, is_own=True):
            return None
        return operator, other.name

    def _bound_constant(self, node: exp.Expression, negated: bool) -> Bounds:
        constant = self._folder.fold(node)
        if isinstance(constant, Null):
            return NEVER_TRUE  # NOT NULL is NULL too.
        if not isinstance(constant, Number):
            return UNKNOWN

        is_true = constant.value == 0 if negated else constant.value != 0
        return TRUE if is_true else NEVER_TRUE

    def _bound_between(self, node: exp.Expression, negated: bool) -> Bounds:
        low, high = node.args["low"], node.args["high"]
        if negated:
            return self._union(self._compare("<", node.this, low), self._compare(">", node.this, high))
        return self._compare(">=", node.this, low) & self._compare("<=", node.this, high)

    def _bound_null_safe_equality(self, node: exp.Expression, negated: bool) -> Bounds:
        # NULL <=> NULL is TRUE for an outer join's unmatched rows, so one side must be a non-NULL constant.
        constants = [self._folder.fold(side) for side in (node.this, node.expression)]
        has_value = any(constant is not None and not isinstance(constant, Null) for constant in constants)
        if negated or not has_value:
            return UNKNOWN
        return self._compare("=", node.this, node.expression)

    def _bound_is(self, node: exp.Expression, negated: bool) -> Bounds:
        """Return the `Bounds` of the rows that can satisfy an IS NULL, IS TRUE or IS FALSE condition."""
        operand, expected = node.this, node.expression
        if isinstance(expected, exp.Null) and _is_never_null(strip_parentheses(operand)):
            return TRUE if negated else NEVER_TRUE

        # IS NOT TRUE and IS NOT FALSE also accept NULL, about which bounds imply nothing.
        if isinstance(expected, exp.Boolean) and not negated:
            bounds = self.bounds(operand, negated=not expected.this)
            return replace(bounds, exact=False)
        return UNKNOWN

    def _bound_in(self, node: exp.Expression, negated: bool) -> Bounds:
        operand, values = node.this, node.expressions
        if node.args.get("query"):
            return UNKNOWN if negated else self._bound_in_query(operand, node.args["query"])

        # A list can be long, so compare its values one by one only if that is likely to give a bound.
        is_other_column = isinstance(operand, exp.Column) and self._find_role(operand) is None
        if is_other_column and all(isinstance(value, exp.Literal) for value in values):
            return UNKNOWN
        key = self._parse_key_operand(operand)
        if key is None:
            if negated:
                return UNKNOWN
            if len(values) > _MAX_LIST_VALUES:
                return self._bound_by_min_max(operand, values)

        if negated:
            inequalities = [self._compare("<>", operand, value) for value in values]
            return _reduce_balanced([TRUE, *inequalities], and_)

        if key is not None and key.name == "DATE":
            return self._bound_date_list(operand, values)

        equalities = [self._compare("=", operand, value) for value in values]
        return _reduce_balanced(equalities, self._union)

    def _bound_date_list(self, node: exp.Expression, values: Sequence[exp.Expression]) -> Bounds:
        """Return scan bounds for ``node IN (values)``, where ``node`` is ``DATE(deliver_at)``.

        Each number that is not a date, such as 20310132, would need a search in the engine. All of them are
        compared numerically, so one search for the range from the smallest to the largest suffices.
        """
        parts = []
        invalid_dates = []
        for value in values:
            if value.is_int and datetime_of_number(str(value.to_py())) is None:
                invalid_dates.append(value)
            else:
                parts.append(self._compare("=", node, value))

        if len(invalid_dates) > _MAX_INVALID_DATES:
            parts.append(self._bound_by_min_max(node, invalid_dates))
        else:
            parts += [self._compare("=", node, value) for value in invalid_dates]
        return _reduce_balanced(parts, self._union)

    def _bound_by_min_max(self, node: exp.Expression, values: Sequence[exp.Expression]) -> Bounds:
        """Return scan bounds for ``node IN (values)`` that use only the smallest and largest value.

        This avoids analyzing each value of a long list. Return `UNKNOWN` unless all values are numbers.
        """
        constants = [self._folder.fold_without_engine(value) for value in values]
        numbers = [constant.value for constant in constants if isinstance(constant, Number)]
        if len(numbers) < len(values):
            return UNKNOWN

        low = to_expression(Number(min(numbers)))
        high = to_expression(Number(max(numbers)))
        bounds = self._compare(">=", node, low) & self._compare("<=", node, high)

        # The bounds also include the values between the listed ones.
        return replace(bounds, exact=False)

    def _bound_in_query(self, node: exp.Expression, query: exp.Expression) -> Bounds:
        """Return scan bounds for ``node IN (query)``, where ``node`` is one operand or a row of them."""
        operands = row(strip_parentheses(node)) or [node]
        by_column = [
            self._bound_in_column(operand, query, index, len(operands))
            for index, operand in enumerate(operands)
        ]
        combined = _reduce_balanced([TRUE, *by_column], and_)
        return replace(combined, exact=False)

    def _bound_in_column(
        self, node: exp.Expression, query: exp.Expression, index: int, column_count: int
    ) -> Bounds:
        """Return scan bounds for ``node``, which must equal a value in the column ``index`` of ``query``."""
        key = self._parse_key_operand(node)
        if key is None and self._enclosures.of(node) is None:
            return UNKNOWN

        # A subquery that reads no table can be evaluated during planning.
        constants = self._folder.evaluate_list(query) if column_count == 1 else None
        if constants is not None:
            values = [to_expression(constant) for constant in constants if constant is not None]
            if len(values) < len(constants):
                return UNKNOWN
            equalities = [self._compare("=", node, value) for value in values]
            return _reduce_balanced([NEVER_TRUE, *equalities], self._union)

        if key is not None and key.name == NAMESPACE:
            return _namespace_bounds(self._values.find_names(query, position=index))
        return self._defer_comparison("=", node, self._values.find_time_bounds(query, position=index))

    def _bound_like(self, node: exp.Expression) -> Bounds:
        """Return the `Bounds` of the rows that can satisfy a LIKE condition.

        A pattern for the namespace limits the scan to the matching namespaces.

        A pattern for a timestamp limits the scan by its literal prefix. For example, ``deliver_at LIKE
        '2026-03%'`` limits it to March 2026.
        """
        pattern = self._folder.fold(node.expression)
        if node.args.get("escape") or not isinstance(pattern, Text):
            return self._match_namespaces(node)

        text = pattern.value
        key = self._find_role(node.this) if isinstance(node.this, exp.Column) else None
        if key is not None:
            if key.name == DELIVER_AT:
                text = _WILD_BEFORE_YEAR.sub("", text)
            elif not _WILD.search(text):
                # Without wildcards, a pattern matches only itself.
                return self._compare("=", node.this, node.expression)

        prefix, *_ = _WILD.split(text)
        bounds = self._bound_prefix(node.this, prefix)
        return self._match_namespaces(node) if bounds is UNKNOWN else bounds

    def _bound_regexp(self, node: exp.Expression) -> Bounds:
        """Return the `Bounds` of the rows that can satisfy a REGEXP_LIKE condition.

        A pattern for the namespace limits the scan to the matching namespaces.

        A pattern for a timestamp limits the scan by its literal prefix. For example,
        ``REGEXP_LIKE(deliver_at, '^2026-03')`` limits it to March 2026.
        """
        bounds = UNKNOWN

        # The prefix is used only if the call has no flags argument and the pattern contains no "|".
        if len(node.expressions) == 2:
            operand, pattern_node = node.expressions
            pattern = self._folder.fold(pattern_node)
            match = _REGEXP_PREFIX.fullmatch(pattern.value) if isinstance(pattern, Text) else None
            if match is not None:
                bounds = self._bound_prefix(operand, prefix=match[1])

        return self._match_namespaces(node) if bounds is UNKNOWN else bounds

    def _match_namespaces(self, condition: exp.Expression) -> Bounds:
        """Return `Bounds` that limit the scan to the existing namespaces that satisfy ``condition``.

        Return `UNKNOWN`, which excludes no rows, if the condition cannot be evaluated from the namespace
        alone, or if the planner has disabled the lookup of namespaces (see `Values.can_list_namespaces`).
        """
        if not self._values.can_list_namespaces or condition.find(exp.Query) is not None:
            return UNKNOWN

        keys = [self._find_role(column) for column in condition.find_all(exp.Column)]
        namespace_keys = [key for key in keys if key is not None and key.name == NAMESPACE]
        if not keys or len(namespace_keys) < len(keys):
            return UNKNOWN

        # The condition is evaluated on the table `namespaces`, whose column is called `name`.
        on_name = condition.transform(lambda node: exp.column("name") if type(node) is exp.Column else node)
        names = self._folder.find_namespaces(on_name)
        if names is None:
            return UNKNOWN
        return replace(_namespace_bounds(names), exact=all(key.is_own for key in namespace_keys))

    def _bound_find_in_set(self, arguments: Sequence[exp.Expression]) -> Bounds:
        """Return the bounds for ``FIND_IN_SET(namespace, 'a,b')``, which are the listed namespaces."""
        if len(arguments) != 2:
            return UNKNOWN
        operand, list_node = arguments

        key = self._parse_key_operand(strip_parentheses(operand))
        if key is None or key.name != NAMESPACE:
            return UNKNOWN

        listed = self._folder.fold(list_node)
        if not isinstance(listed, Text):
            return UNKNOWN
        return _namespace_bounds(frozenset(listed.value.split(",")))

    def _union_branches(
        self, branches: Sequence[_Branch], bounds_for_value: Callable[[exp.Expression], Bounds]
    ) -> Bounds:
        """Return scan bounds that cover every branch of a conditional expression such as CASE or IF().

        ``bounds_for_value`` returns the bounds for one branch's value.
        """
        covered = NEVER_TRUE if branches else UNKNOWN
        for condition, value in branches:
            taken = TRUE if condition is None else self.bounds(condition)
            matching = taken if value is None else taken & bounds_for_value(value)
            covered = self._union(covered, matching)
            if condition is not None and taken is TRUE:
                break  # Later branches are unreachable.

        # The bounds of a branch also include the rows that take an earlier branch.
        return replace(covered, exact=False)

    def _bound_prefix(self, node: exp.Expression, prefix: str) -> Bounds:
        """Return the bounds of the rows in which the text of ``node`` starts with ``prefix``."""
        if not prefix:
            return UNKNOWN

        start = build_call("LEFT", node, exp.Literal.number(len(prefix)))
        return self._defer_comparison("=", start, exp.Literal.string(prefix))

    def _compare(self, operator: str, left: exp.Expression, right: exp.Expression) -> Bounds:
        """Return the bounds of the rows for which ``left operator right`` is TRUE."""
        left, right = strip_parentheses(left), strip_parentheses(right)
        left_row, right_row = row(left), row(right)
        if left_row is not None or right_row is not None:
            return self._compare_rows(operator, left_row, right_row)

        # If either operand is a key column, put it on the left.
        key = self._parse_key_operand(left)
        if key is None:
            left, right = right, left
            operator = _FLIPPED[operator]
            key = self._parse_key_operand(left)

        if key is not None:
            bounds = self._compare_key(key, operator, left, right)
            if bounds is not None:
                return bounds

        # `IF(x, a, b) = 1` is TRUE only where `a = 1` or `b = 1` is.
        for operand, other, oriented in ((left, right, operator), (right, left, _FLIPPED[operator])):
            branches = _list_branches(operand) or _list_truth_branches(operand)
            if branches and is_closed(other):
                return self._union_branches(branches, partial(self._compare_branch_value, oriented, other))

        return self._defer_comparison(operator, left, right)

    def _compare_key(
        self, key: KeyOperand, operator: str, left: exp.Expression, right: exp.Expression
    ) -> Bounds | None:
        """Return the bounds for a comparison whose operand ``left`` is ``key``.

        Return None if the key is a time, and only the more general rules of `_compare` may find a bound.
        """
        constant = self._folder.fold(right)
        if isinstance(constant, Null):
            return NEVER_TRUE
        if constant is None and key.name == NAMESPACE and operator == "=":
            return self._bound_namespace_equality(left, right)

        bounds = UNKNOWN if constant is None else self._compare_with_constant(key.name, operator, constant)
        if bounds is UNKNOWN and key.name not in (NAMESPACE, ID):
            return None
        return bounds if key.is_own else replace(bounds, exact=False)

    def _bound_namespace_equality(self, namespace: exp.Expression, other: exp.Expression) -> Bounds:
        """Return the bounds for ``namespace = other``, where ``other`` is not a constant."""
        names = self._values.find_names(other)

        # In a join, both sides are namespace columns, and either one may have known values.
        if names is None and self._parse_key_operand(other) is not None:
            names = self._values.find_names(namespace)
        return _namespace_bounds(names)

    def _compare_branch_value(self, operator: str, constant: exp.Expression, value: exp.Expression) -> Bounds:
        """Return the bounds for ``value operator constant``, where ``value`` may be a constant too."""
        if not is_closed(value):
            return self._compare(operator, value, constant)

        comparison = _NODES[operator](this=value.copy(), expression=constant.copy())
        return self._bound_constant(comparison, negated=False)

    def _defer_comparison(
        self, operator: str, left: exp.Expression, right: exp.Expression | Enclosure | None
    ) -> Bounds:
        """Return bounds with a pending condition, for a comparison such as ``YEAR(deliver_at) = 2026``."""
        if operator == "<>" or right is None:
            return UNKNOWN

        condition = self._enclosures.can_hold(operator, left, right)
        return UNKNOWN if condition is None else Bounds(pending=(condition,))

    def _enclose_column_or_query(self, node: exp.Expression) -> Enclosure | None:
        key = self._find_role(node) if isinstance(node, exp.Column) else None
        if key is None:
            return self._values.find_time_bounds(node)
        return PERIOD_ENCLOSURE if key.name == DELIVER_AT else None

    def _union(self, left: Bounds, right: Bounds) -> Bounds:
        """Return the scan bounds for the OR of two predicates.

        If both sides consist only of time conditions that have not been converted to intervals yet, the
        conditions are combined, so that the engine evaluates them in one query.
        """
        if left is NEVER_TRUE:
            return right
        if right is NEVER_TRUE:
            return left

        if _is_only_pending(left) and _is_only_pending(right):
            either = exp.Or(
                this=exp.Paren(this=_join_pending(left)), expression=exp.Paren(this=_join_pending(right))
            )
            restricts_time = _can_restrict_time(left) and _can_restrict_time(right)
            return Bounds(pending=(PeriodCondition(either, restricts_time),))

        return resolve_pending(left, self._folder) | resolve_pending(right, self._folder)

    def _compare_rows(
        self, operator: str, left: list[exp.Expression] | None, right: list[exp.Expression] | None
    ) -> Bounds:
        if left is None or right is None or len(left) != len(right) or operator == "<>":
            return UNKNOWN

        pairs = list(zip(left, right, strict=True))
        if operator == "=":
            equalities = [self._compare("=", *pair) for pair in pairs]
            return _reduce_balanced([TRUE, *equalities], and_)

        # The first pair that differs determines the result: (a, b) >= (c, d) means
        # a > c OR (a = c AND b >= d). Build that condition from the inside out.
        bounds = self._compare(operator, *pairs[-1])
        for pair in reversed(pairs[:-1]):
            decided_here = self._compare(_STRICT[operator], *pair)
            decided_later = self._compare("=", *pair) & bounds
            bounds = self._union(decided_here, decided_later)
        return bounds

    def _parse_key_operand(self, node: exp.Expression) -> KeyOperand | None:
        """Identify a comparison operand as a key column or an order-preserving function of deliver_at.

        Return None for any other operand.
        """
        # The wrapper is the name of a function, or the type to which the column is cast.
        wrapper = None
        column = node
        if isinstance(node, exp.Cast) and not node.args["to"].expressions:
            wrapper = node.args["to"].this.name
            column = node.this
        elif function_name(node) in _TIME_FUNCTIONS and node.expressions:
            wrapper = function_name(node)
            column = node.expressions[0]

        key = self._find_role(column) if isinstance(column, exp.Column) else None
        if key is None or wrapper is None:
            return key
        if key.name == DELIVER_AT:
            return KeyOperand(wrapper, key.is_own) if wrapper in _TIME_FUNCTIONS else None

        # Under a binary collation, strings are equal exactly when their bytes are equal.
        return key if wrapper == "BINARY" else None

    def _compare_with_constant(self, key_name: str, operator: str, constant: Constant) -> Bounds:
        """Return the bounds for comparing the `KeyOperand` called ``key_name`` with a non-NULL constant."""
        if key_name in (NAMESPACE, ID):
            text = _as_text(constant)
            if operator != "=" or not isinstance(text, Text):
                return UNKNOWN
            if key_name == ID:
                return Bounds(ids=frozenset({text.value}), exact=True)
            return Bounds(Region({text.value: ALL_TIME}, NEVER), exact=True)

        if key_name == "UNIX_TIMESTAMP":
            return self._compare_unix_time(operator, to_number(constant))

        if key_name == "DATE" and isinstance(constant, Number) and constant.literal:
            # DATE(deliver_at) = 20260302
            constant = Text(f"{constant.value:f}", literal=False)
        local_time = self._folder.naive(constant)
        if local_time is None or operator == "<>":
            return UNKNOWN

        if key_name == "DATE":
            return self._compare_date(operator, local_time)
        return self._compare_time(operator, local_time)

    def _compare_time(self, operator: str, local_time: DateTime) -> Bounds:
        """Return the bounds for comparing ``deliver_at`` with ``local_time``."""
        earliest_us, latest_us = get_utc_bounds(local_time.naive_us, self._folder.zone)
        intervals = _matching_interval(operator, earliest_us, latest_us)
        return _time_bounds(intervals, exact=earliest_us == latest_us)

    def _compare_date(self, operator: str, local_time: DateTime) -> Bounds:
        """Return the bounds for comparing ``DATE(deliver_at)`` with ``local_time``."""
        day = midnight(local_time)
        next_day = DateTime(day.naive_us + DAY_US)
        is_midnight = day.naive_us == local_time.naive_us

        # The bounds include the whole day of `local_time`, except in a strict comparison with midnight.
        bounds = TRUE
        if operator in ("=", ">", ">="):
            start = next_day if operator == ">" and is_midnight else day
            bounds &= self._compare_time(">=", start)
        if operator in ("=", "<", "<="):
            end = day if operator == "<" and is_midnight else next_day
            bounds &= self._compare_time("<", end)

        return bounds if is_midnight else replace(bounds, exact=False)

    def _compare_unix_time(self, operator: str, seconds: Decimal | None) -> Bounds:
        """Return the bounds for comparing ``UNIX_TIMESTAMP(deliver_at)`` with ``seconds``."""
        if seconds is None or operator == "<>" or abs(seconds) > _MAX_UNIX_S:
            return UNKNOWN

        # For a derived table's column, the engine has only the local time, which may be ambiguous.
        time_us = seconds * 1_000_000
        setback_us = max_clock_setback_us(self._folder.zone)
        earliest_us = floor(time_us) - setback_us
        latest_us = ceil(time_us) + setback_us
        return _time_bounds(_matching_interval(operator, earliest_us, latest_us), exact=False)


def _reduce_balanced(parts: list[Bounds], join: Callable[[Bounds, Bounds], Bounds]) -> Bounds:
    """Combine ``parts`` pairwise with ``join``, as a balanced tree.

    Combining them from left to right would copy all accumulated IDs at every step.
    """
    while len(parts) > 1:
        joined = [join(parts[index], parts[index + 1]) for index in range(0, len(parts) - 1, 2)]
        if len(parts) % 2:
            joined.append(parts[-1])
        parts = joined
    return parts[0]


def _list_branches(node: exp.Expression) -> list[_Branch]:
    """Return the branches of IF(), CASE, IFNULL() or COALESCE(), or [] for any other expression."""
    branches = []
    match function_name(node), node.expressions:
        case "IF", [condition, then, otherwise]:
            return [_Branch(condition, then), _Branch(None, otherwise)]
        case (("IFNULL" | "COALESCE"), arguments):
            for argument in arguments:
                branches.append(_Branch(None, argument))
                if _is_never_null(argument):
                    break  # Later arguments are unreachable.
            return branches

    if not isinstance(node, exp.Case):
        return []

    for when in node.args["ifs"]:
        condition = when.this
        if node.this is not None:
            # CASE x WHEN y tests x = y.
            condition = exp.EQ(this=node.this.copy(), expression=condition.copy())
        branches.append(_Branch(condition, when.args["true"]))

    default = node.args.get("default") or exp.Null()
    return [*branches, _Branch(None, default)]


def _list_truth_branches(node: exp.Expression) -> list[_Branch]:
    """Return the possible values of a condition that is itself an operand, as in ``(a > b) = 1``.

    The result has the form of a conditional expression's branches: one for TRUE and one for 0. NULL is
    omitted because no comparison with NULL is TRUE. Return an empty list if ``node`` is not a condition.
    """
    if isinstance(node, (exp.Predicate, exp.Connector, exp.Not)) or function_name(node) == "FIND_IN_SET":
        return [_Branch(condition=node, value=None), _Branch(condition=None, value=exp.Literal.number(0))]
    return []


def _is_never_null(node: exp.Expression) -> bool:
    """Return whether ``node`` is a NOT NULL column that no outer join or ROLLUP can set to NULL."""
    column = get_column(node)
    if column is None or column.table.optional:
        return False

    table = column.table
    if node.parent_select is not table.block.select and not table.block.is_transparent:
        # The column belongs to an enclosing query, which may evaluate this subquery for a ROLLUP row.
        return False

    if table.definition is not None:
        definition = table.definition.column(column.name)
        return definition is not None and not definition.nullable

    # Follow the column of a derived table or CTE to its expression.
    is_recursive = table.with_table is not None and table.with_table.recursive
    if is_recursive or len(table.result_blocks) != 1:
        return False
    (block,) = table.result_blocks
    if not block.is_transparent:
        return False
    return _is_never_null(block.items[table.columns.index(column.name)])


def resolve_pending(bounds: Bounds, folder: EngineFolder) -> Bounds:
    """Convert the conditions in ``bounds.pending`` to time intervals, and return the narrowed bounds.

    The conditions are dropped if they cannot restrict `deliver_at`, or if ``bounds`` already has both a lower
    and an upper time bound.
    """
    if not bounds.pending:
        return bounds

    resolved = replace(bounds, pending=())
    if not _can_restrict_time(bounds) or bounds.region.bounds_both_ends:
        return resolved

    periods = folder.periods(_join_pending(bounds))
    if periods is None:
        return resolved

    intervals: Intervals = NEVER
    for period in periods:
        intervals = union_intervals(intervals, _convert_to_utc(period, folder.zone))
    return resolved & _time_bounds(intervals, exact=False)


def _convert_to_utc(period: Period, zone: tzinfo) -> Intervals:
    """Return the interval that contains every timestamp whose local time is in ``period``.

    If the period extends to an end of the searched timeline, the interval is unbounded on that side.
    """
    local_start_us, local_end_us = period
    timeline_start_us, timeline_end_us = FULL_PERIOD

    start_us = MIN_TIMESTAMP_US
    if local_start_us != timeline_start_us:
        start_us, _ = get_utc_bounds(local_start_us, zone)

    end_us = MAX_TIMESTAMP_US
    if local_end_us != timeline_end_us:
        _, last_us = get_utc_bounds(local_end_us - 1, zone)
        end_us = last_us + 1

    return interval(start_us, end_us)


def _is_only_pending(bounds: Bounds) -> bool:
    return bool(bounds.pending) and replace(bounds, pending=()) == UNKNOWN


def _can_restrict_time(bounds: Bounds) -> bool:
    return any(pending.restricts_time for pending in bounds.pending)


def _join_pending(bounds: Bounds) -> exp.Expression:
    return join_with_and([pending.condition for pending in bounds.pending])


def _as_text(constant: Constant) -> Constant:
    """Convert a binary constant to a string if it is valid UTF-8, for comparison with a string column."""
    if not isinstance(constant, Bytes):
        return constant
    try:
        return Text(constant.value.decode())
    except UnicodeDecodeError:
        return constant


def _namespace_bounds(names: frozenset[str] | None) -> Bounds:
    if names is None:
        return UNKNOWN
    return Bounds(Region(named=dict.fromkeys(names, ALL_TIME), others=NEVER))


def _time_bounds(intervals: Intervals, *, exact: bool) -> Bounds:
    return Bounds(Region(named={}, others=intervals), exact=exact)


def _matching_interval(operator: str, earliest_us: int, latest_us: int) -> Intervals:
    """Return the timestamps that satisfy a comparison with a possibly ambiguous local time.

    The local time can represent the UTC timestamps from ``earliest_us`` to ``latest_us``, inclusive.
    ``operator`` must not be ``<>``.
    """
    match operator:
        case "<":
            return interval(MIN_TIMESTAMP_US, latest_us)
        case "<=":
            return interval(MIN_TIMESTAMP_US, latest_us + 1)
        case ">":
            return interval(earliest_us + 1, MAX_TIMESTAMP_US)
        case ">=":
            return interval(earliest_us, MAX_TIMESTAMP_US)
    return interval(earliest_us, latest_us + 1)
