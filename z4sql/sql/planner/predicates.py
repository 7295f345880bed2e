"""Analyzes a query's conditions to find the `deliver_at` intervals to scan in each namespace.

For each part of a condition, the analysis computes intervals that contain every row for which that part is
TRUE (neither FALSE nor NULL). The intervals may be too wide but never too narrow. De Morgan's laws also hold
in three-valued logic, so NOT is pushed down to the operands.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from decimal import Decimal
from functools import partial
from math import ceil, floor
from operator import and_
from typing import Final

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
    function_name,
    is_closed,
    join_with_and,
    row,
    strip_parentheses,
)
from z4sql.mysql.values.temporal import DAY_US
from z4sql.sql.planner.enclosure import (
    PERIOD_ENCLOSURE,
    Enclosure,
    Enclosures,
    PeriodCondition,
    max_clock_setback_us,
)
from z4sql.sql.planner.evaluator import EngineFolder
from z4sql.sql.planner.periods import FULL_PERIOD
from z4sql.sql.planner.possible_values import Values
from z4sql.sql.planner.requests import MAX_TIMESTAMP_US, MIN_TIMESTAMP_US, TimeRange
from z4sql.tasks.formats.model import MAX_NAMESPACE_BYTES

Interval = tuple[int, int]
Intervals = tuple[Interval, ...]
"""A sorted sequence of half-open time intervals that neither overlap nor touch."""

ALL_TIME: Final[Intervals] = ((MIN_TIMESTAMP_US, MAX_TIMESTAMP_US),)
NEVER: Final[Intervals] = ()


def interval(from_us: int, to_us: int) -> Intervals:
    """Return the interval ``[from_us, to_us)`` clamped to the storable range, or `NEVER` if it is empty."""
    lo, hi = max(from_us, MIN_TIMESTAMP_US), min(to_us, MAX_TIMESTAMP_US)
    return ((lo, hi),) if lo < hi else NEVER


def union_intervals(left: Intervals, right: Intervals) -> Intervals:
    """Return the union of two interval sets."""
    if not left or left == right:
        return right
    if not right:
        return left
    joined: list[Interval] = []
    for lo, hi in sorted(left + right):
        if joined and lo <= joined[-1][1]:
            joined[-1] = (joined[-1][0], max(hi, joined[-1][1]))
        else:
            joined.append((lo, hi))
    return tuple(joined)


def intersect(left: Intervals, right: Intervals) -> Intervals:
    """Return the intersection of two interval sets."""
    if left == ALL_TIME:
        return right
    if right == ALL_TIME:
        return left
    common: list[Interval] = []
    i = j = 0
    while i < len(left) and j < len(right):
        lo, hi = max(left[i][0], right[j][0]), min(left[i][1], right[j][1])
        if lo < hi:
            common.append((lo, hi))
        if left[i][1] < right[j][1]:
            i += 1
        else:
            j += 1
    return tuple(common)


@dataclass(slots=True, frozen=True)
class Region:
    """A set of deliver_at intervals for each namespace.

    Attributes:
        named: The intervals of specific namespaces, keyed by name.
        others: The intervals of every namespace that is not in ``named``.
    """

    named: dict[str, Intervals] = field(default_factory=dict)
    others: Intervals = ALL_TIME

    def of(self, namespace: str) -> Intervals:
        """Return the intervals that apply to ``namespace``."""
        return self.named.get(namespace, self.others)

    def __or__(self, other: Region) -> Region:
        named = {name: union_intervals(self.of(name), other.of(name)) for name in self._names(other)}
        return Region(named, union_intervals(self.others, other.others))

    def __and__(self, other: Region) -> Region:
        named = {name: intersect(self.of(name), other.of(name)) for name in self._names(other)}
        return Region(named, intersect(self.others, other.others))

    def _names(self, other: Region) -> Iterable[str]:
        return self.named.keys() | other.named.keys()

    @property
    def bounds_both_ends(self) -> bool:
        """Whether every interval has both a lower and an upper bound."""
        return all(
            lo > MIN_TIMESTAMP_US and hi < MAX_TIMESTAMP_US
            for intervals in (self.others, *self.named.values())
            for lo, hi in intervals
        )

    def ranges(self) -> tuple[TimeRange, ...]:
        """Return the region's scan ranges in key order. The region must be limited to named namespaces."""
        # Keys start with the namespace's length, so sort by length first. Longer names than the limit cannot
        # exist.
        names = sorted((len(name.encode()), name.encode(), name) for name in self.named)
        return tuple(
            TimeRange(name, lo, hi)
            for length, _, name in names
            if length <= MAX_NAMESPACE_BYTES
            for lo, hi in self.named[name]
        )


EVERYWHERE: Final = Region()
NOWHERE: Final = Region({}, NEVER)


NAMESPACE: Final = "namespace"
DELIVER_AT: Final = "deliver_at"
ID: Final = "id"

Role = Callable[[exp.Column], tuple[str, bool] | None]
"""A callback that identifies a column as namespace, deliver_at or id, or returns None.

It also reports whether the column belongs to the scanned table itself.
"""


@dataclass(slots=True, frozen=True)
class Bounds:
    """The constraints that a predicate places on the rows for which it is TRUE.

    Attributes:
        region: The namespaces and time intervals that contain all matching rows.
        ids: The task IDs that a matching row can have, or None for any ID.
        exact: Whether the predicate is TRUE for every row in the region that has one of the IDs.
        held: Further conditions on `deliver_at` that have not yet been converted to time intervals.
            `resolve_pending` converts them and narrows the region.
    """

    region: Region = EVERYWHERE
    ids: frozenset[str] | None = None
    exact: bool = False
    held: tuple[PeriodCondition, ...] = ()

    def __and__(self, other: Bounds) -> Bounds:
        ids = self.ids if other.ids is None else other.ids if self.ids is None else self.ids & other.ids
        return Bounds(self.region & other.region, ids, self.exact and other.exact, self.held + other.held)

    def __or__(self, other: Bounds) -> Bounds:
        """Return bounds that cover the rows of both operands.

        Pass each operand through `resolve_pending` first, because its unresolved conditions (``held``) are
        dropped.
        """
        ids = None if self.ids is None or other.ids is None else self.ids | other.ids
        # If both the IDs and the regions differ, the union also covers one side's IDs in the other's region.
        is_tight = self.ids == other.ids or self.region == other.region
        return Bounds(self.region | other.region, ids, self.exact and other.exact and is_tight)

    @property
    def has_namespace(self) -> bool:
        """Whether the rows are limited to named namespaces, or the predicate is never TRUE.

        Contradictory time conditions alone do not count as a namespace bound.
        """
        return not self.region.others and (bool(self.region.named) or self.ids is not None)

    @property
    def has_deliver_at(self) -> bool:
        """Whether the rows are limited by ID, or deliver_at has at least one bound in every namespace."""
        intervals = self.region.others, *self.region.named.values()
        return self.ids is not None or ALL_TIME not in intervals


def _reduce_balanced(parts: list[Bounds], join: Callable[[Bounds, Bounds], Bounds]) -> Bounds:
    """Combine ``parts`` pairwise with ``join``, as a balanced tree.

    Combining them from left to right would copy all accumulated IDs at every step.
    """
    while len(parts) > 1:
        odd = parts[len(parts) - len(parts) % 2 :]
        parts = [join(parts[at], parts[at + 1]) for at in range(0, len(parts) - 1, 2)] + odd
    return parts[0]


UNKNOWN: Final = Bounds()
TRUE: Final = Bounds(exact=True)
NEVER_TRUE: Final = Bounds(NOWHERE, frozenset(), exact=True)

Choice = tuple[exp.Expression | None, exp.Expression | None]
"""A (condition, value) pair for one branch of a conditional expression.

The condition is TRUE whenever the branch is taken, or is None if there is no such condition. A value of None
stands for any value.
"""

_FLIPPED: Final = {"=": "=", "<": ">", "<=": ">=", ">": "<", ">=": "<=", "<>": "<>"}
_NEGATED: Final = {"=": "<>", "<": ">=", "<=": ">", ">": "<=", ">=": "<", "<>": "="}
_NODES: Final = {operator: node for node, operator in COMPARISONS.items()}

_MAX_LIST_VALUES: Final = 1_000
"""The maximum length of an IN list whose values are compared individually with a function result."""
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

    def __init__(self, folder: EngineFolder, role: Role, values: Values) -> None:
        """Create an analyzer.

        Args:
            folder: Evaluates constant expressions.
            role: Identifies the columns that can bound the table.
            values: Provides the possible values of other columns and of subqueries.
        """
        self._folder = folder
        self._role = role
        self._values = values
        self._enclosures = Enclosures(folder, self._known)

    def bounds(self, node: exp.Expression, *, negated: bool = False) -> Bounds:
        """Return the bounds of the rows for which ``node``, or ``NOT node`` if ``negated``, is TRUE.

        Raises:
            InvalidTemporal: If deliver_at is compared with a literal that is not a valid timestamp.
        """
        if is_closed(node):
            return self._constant(node, negated)
        match node:
            case exp.Paren():
                return self.bounds(node.this, negated=negated)
            case exp.Not():
                return self.bounds(node.this, negated=not negated)
            case exp.And() | exp.Or():
                left = self.bounds(node.this, negated=negated)
                right = self.bounds(node.expression, negated=negated)
                return left & right if isinstance(node, exp.And) != negated else self._union(left, right)
            case exp.Between():
                low = self._compare("<" if negated else ">=", node.this, node.args["low"])
                high = self._compare(">" if negated else "<=", node.this, node.args["high"])
                return self._union(low, high) if negated else low & high
            case exp.In():
                return self._in(node, negated)
            case exp.NullSafeEQ():
                # NULL <=> NULL is TRUE for an outer join's unmatched rows, so one side must be a non-NULL
                # constant.
                sides = [self._folder.fold(side) for side in (node.this, node.expression)]
                if negated or all(side is None or isinstance(side, Null) for side in sides):
                    return UNKNOWN
                return self._compare("=", node.this, node.expression)
            case exp.Is():
                return self._is(node, negated)
            case exp.Like() if not negated and not node.args.get("negate"):
                return self._like(node)
            case exp.Anonymous() if function_name(node) == "REGEXP_LIKE" and not negated:
                return self._matches(node)
            case exp.Anonymous() if function_name(node) == "FIND_IN_SET" and not negated:
                return self._find_in_set(node.expressions)
        operator = COMPARISONS.get(type(node))
        if operator is None:
            return self._union_branches(_choices(node), lambda value: self.bounds(value, negated=negated))
        if negated:
            operator = _NEGATED[operator]
        return self._compare(operator, node.this, node.expression)

    def _constant(self, node: exp.Expression, negated: bool) -> Bounds:
        constant = self._folder.fold(node)
        if isinstance(constant, Null):
            return NEVER_TRUE
        if isinstance(constant, Number):
            return TRUE if bool(constant.value) != negated else NEVER_TRUE
        return UNKNOWN

    def _is(self, node: exp.Expression, negated: bool) -> Bounds:
        """Return the `Bounds` of the rows that can satisfy an IS NULL, IS TRUE or IS FALSE condition."""
        if isinstance(node.expression, exp.Null) and _is_never_null(strip_parentheses(node.this)):
            return TRUE if negated else NEVER_TRUE
        if isinstance(node.expression, exp.Boolean) and not negated:
            return replace(self.bounds(node.this, negated=not node.expression.this), exact=False)
        return UNKNOWN

    def _in(self, node: exp.Expression, negated: bool) -> Bounds:
        if node.args.get("query"):
            return UNKNOWN if negated else self._in_query(node.this, node.args["query"])
        values = node.expressions
        is_other_column = isinstance(node.this, exp.Column) and self._role(node.this) is None
        if is_other_column and all(isinstance(value, exp.Literal) for value in values):
            return UNKNOWN
        if self._subject(node.this) is None and (negated or len(values) > _MAX_LIST_VALUES):
            return UNKNOWN if negated else self._bound_by_min_max(node.this, values)
        if negated:
            return _reduce_balanced(
                [TRUE, *(self._compare("<>", node.this, value) for value in values)], and_
            )
        return _reduce_balanced([self._compare("=", node.this, value) for value in values], self._union)

    def _bound_by_min_max(self, node: exp.Expression, values: Sequence[exp.Expression]) -> Bounds:
        """Return scan bounds for ``node IN (values)`` that use only the smallest and largest value.

        This avoids analyzing each value of a long list. Return `UNKNOWN` unless all values are numbers.
        """
        constants = [self._folder.fold_without_engine(value) for value in values]
        numbers = [constant.value for constant in constants if isinstance(constant, Number)]
        if len(numbers) < len(values):
            return UNKNOWN
        low, high = (to_expression(Number(end)) for end in (min(numbers), max(numbers)))
        return self._compare(">=", node, low) & self._compare("<=", node, high)

    def _in_query(self, node: exp.Expression, query: exp.Expression) -> Bounds:
        items = row(strip_parentheses(node)) or [node]
        found = [self._in_column(item, query, at, len(items)) for at, item in enumerate(items)]
        return replace(_reduce_balanced([TRUE, *found], and_), exact=False)

    def _in_column(self, node: exp.Expression, query: exp.Expression, at: int, count: int) -> Bounds:
        """Return scan bounds for ``node IN (query)``, based on the values of the subquery's column ``at``.

        ``count`` is the subquery's number of columns.
        """
        subject = self._subject(node)
        if subject is None and self._enclosures.of(node) is None:
            return UNKNOWN
        # A subquery that reads no table can be evaluated during planning.
        values = self._folder.evaluate_list(query) if count == 1 else None
        if values is not None:
            known = [to_expression(value) for value in values if value is not None]
            if len(known) < len(values):
                return UNKNOWN
            return _reduce_balanced(
                [NEVER_TRUE, *(self._compare("=", node, value) for value in known)], self._union
            )
        if subject is not None and subject[0] == NAMESPACE:
            return self._named(self._values.names(query, at=at))
        return self._can_hold("=", node, self._values.times(query, at=at))

    def _like(self, node: exp.Expression) -> Bounds:
        """Return the `Bounds` of the rows that can satisfy a LIKE condition.

        A pattern for the namespace limits the scan to the matching namespaces.

        A pattern for a timestamp limits the scan by its literal prefix. For example, ``deliver_at LIKE
        '2026-03%'`` limits it to March 2026.
        """
        pattern = self._folder.fold(node.expression)
        if node.args.get("escape") or not isinstance(pattern, Text):
            return self._match_namespaces(node)
        text, role = pattern.value, self._role(node.this) if isinstance(node.this, exp.Column) else None
        if role is not None and role[0] == DELIVER_AT:
            text = _WILD_BEFORE_YEAR.sub("", text)
        elif role is not None and not _WILD.search(text):
            return self._compare("=", node.this, node.expression)
        found = self._starts_with(node.this, _WILD.split(text)[0])
        return self._match_namespaces(node) if found is UNKNOWN else found

    def _matches(self, node: exp.Expression) -> Bounds:
        """Return the `Bounds` of the rows that can satisfy a REGEXP_LIKE condition.

        A pattern for the namespace limits the scan to the matching namespaces.

        A pattern for a timestamp limits the scan by its literal prefix. For example,
        ``REGEXP_LIKE(deliver_at, '^2026-03')`` limits it to March 2026.
        """
        arguments = node.expressions
        # The prefix is used only if the call has no flags argument and the pattern contains no "|".
        pattern = self._folder.fold(arguments[1]) if len(arguments) == 2 else None
        prefix = _REGEXP_PREFIX.fullmatch(pattern.value) if isinstance(pattern, Text) else None
        found = UNKNOWN if prefix is None else self._starts_with(arguments[0], prefix[1])
        return self._match_namespaces(node) if found is UNKNOWN else found

    def _match_namespaces(self, condition: exp.Expression) -> Bounds:
        """Return `Bounds` that limit the scan to the existing namespaces that satisfy ``condition``.

        Return `UNKNOWN`, which excludes no rows, if the condition cannot be evaluated from the namespace
        alone, or if the planner has disabled the lookup of namespaces (see `Values.can_list_namespaces`).
        """
        if not self._values.can_list_namespaces or condition.find(exp.Query) is not None:
            return UNKNOWN
        roles = {self._role(column) for column in condition.find_all(exp.Column)}
        if not roles or not roles <= {(NAMESPACE, True), (NAMESPACE, False)}:
            return UNKNOWN
        on_name = condition.transform(lambda node: exp.column("name") if type(node) is exp.Column else node)
        names = self._folder.find_namespaces(on_name)
        return UNKNOWN if names is None else replace(self._named(names), exact=roles == {(NAMESPACE, True)})

    def _find_in_set(self, arguments: Sequence[exp.Expression]) -> Bounds:
        """Return the bounds for ``FIND_IN_SET(namespace, 'a,b')``, which are the listed namespaces."""
        subject = self._subject(strip_parentheses(arguments[0])) if len(arguments) == 2 else None
        listed = self._folder.fold(arguments[1]) if subject is not None and subject[0] == NAMESPACE else None
        return self._named(frozenset(listed.value.split(","))) if isinstance(listed, Text) else UNKNOWN

    def _union_branches(
        self, choices: Sequence[Choice], bounds_for_value: Callable[[exp.Expression], Bounds]
    ) -> Bounds:
        """Return scan bounds that cover every branch of a conditional expression such as CASE or IF().

        ``bounds_for_value`` returns the bounds for one branch's value.
        """
        found = NEVER_TRUE if choices else UNKNOWN
        for condition, value in choices:
            where = TRUE if condition is None else self.bounds(condition)
            found = self._union(found, where if value is None else where & bounds_for_value(value))
            if condition is not None and where is TRUE:
                break  # Later branches are unreachable.
        return replace(found, exact=False)

    def _starts_with(self, node: exp.Expression, prefix: str) -> Bounds:
        if not prefix:
            return UNKNOWN
        left = build_call("LEFT", node, exp.Literal.number(len(prefix)))
        return self._can_hold("=", left, exp.Literal.string(prefix))

    def _compare(self, operator: str, left: exp.Expression, right: exp.Expression) -> Bounds:
        left, right = strip_parentheses(left), strip_parentheses(right)
        rows = row(left), row(right)
        if rows[0] is not None or rows[1] is not None:
            return self._compare_rows(operator, *rows)
        subject = self._subject(left)
        if subject is None:
            left, right, operator = right, left, _FLIPPED[operator]
            subject = self._subject(left)
        if subject is not None:
            constant = self._folder.fold(right)
            if isinstance(constant, Null):
                return NEVER_TRUE
            subject_name, own = subject
            found = UNKNOWN if constant is None else self._constrain(subject_name, operator, constant)
            if subject_name == NAMESPACE and constant is None and operator == "=":
                # In a join, both sides are namespace columns, and either one may have known values.
                sides = (right,) if self._subject(right) is None else (right, left)
                return self._named(next(filter(None, map(self._values.names, sides)), None))
            if found is not UNKNOWN or subject_name in (NAMESPACE, ID):
                return found if own else replace(found, exact=False)
        for side, other, compared in ((left, right, operator), (right, left, _FLIPPED[operator])):
            choices = _choices(side) or _truth_choices(side)
            if choices and is_closed(other):
                return self._union_branches(choices, partial(self._compare_value, compared, other))
        return self._can_hold(operator, left, right)

    def _compare_value(self, operator: str, constant: exp.Expression, value: exp.Expression) -> Bounds:
        if is_closed(value):
            return self._constant(_NODES[operator](this=value.copy(), expression=constant.copy()), False)
        return self._compare(operator, value, constant)

    @staticmethod
    def _named(names: frozenset[str] | None) -> Bounds:
        return UNKNOWN if names is None else Bounds(Region(dict.fromkeys(names, ALL_TIME), NEVER))

    def _can_hold(
        self, operator: str, one: exp.Expression, other: exp.Expression | Enclosure | None
    ) -> Bounds:
        if operator == "<>" or other is None:
            return UNKNOWN
        held = self._enclosures.can_hold(operator, one, other)
        return UNKNOWN if held is None else Bounds(held=(held,))

    def _known(self, node: exp.Expression) -> Enclosure | None:
        role = self._role(node) if isinstance(node, exp.Column) else None
        if role is not None:
            return PERIOD_ENCLOSURE if role[0] == DELIVER_AT else None
        return self._values.times(node)

    def _union(self, left: Bounds, right: Bounds) -> Bounds:
        """Return the scan bounds for the OR of two predicates.

        If both sides consist only of time conditions that have not been converted to intervals yet, the
        conditions are combined, so that the engine evaluates them in one query.
        """
        if left is NEVER_TRUE or right is NEVER_TRUE:
            return right if left is NEVER_TRUE else left
        if left.held and right.held and replace(left, held=()) == replace(right, held=()) == UNKNOWN:
            both = [
                exp.Paren(this=join_with_and([held.condition for held in side.held]))
                for side in (left, right)
            ]
            bounds = all(any(held.bounds for held in side.held) for side in (left, right))
            return Bounds(held=(PeriodCondition(exp.Or(this=both[0], expression=both[1]), bounds),))
        return resolve_pending(left, self._folder) | resolve_pending(right, self._folder)

    def _compare_rows(
        self, operator: str, left: list[exp.Expression] | None, right: list[exp.Expression] | None
    ) -> Bounds:
        if left is None or right is None or len(left) != len(right) or operator == "<>":
            return UNKNOWN
        pairs = list(zip(left, right, strict=True))
        if operator == "=":
            return _reduce_balanced([TRUE, *(self._compare("=", *pair) for pair in pairs)], and_)
        # In (a, b) > (c, d), the first pair of columns that differ determines the result.
        result = self._compare(operator, *pairs[-1])
        for pair in reversed(pairs[:-1]):
            result = self._union(self._compare(operator[0], *pair), self._compare("=", *pair) & result)
        return result

    def _subject(self, node: exp.Expression) -> tuple[str, bool] | None:
        """Identify a comparison operand as a key column or an order-preserving function of deliver_at.

        Returns:
            The column's role or the function's name, and whether the column belongs to the scanned table. The
            result is None for any other operand.
        """
        kind, inside = "", node
        if isinstance(node, exp.Cast) and not node.args["to"].expressions:
            kind, inside = node.args["to"].this.name, node.this
        elif function_name(node) in ("DATE", "UNIX_TIMESTAMP") and node.expressions:
            kind, inside = function_name(node), node.expressions[0]
        role = self._role(inside) if isinstance(inside, exp.Column) else None
        if role is None or not kind:
            return role
        if role[0] == DELIVER_AT:
            return (kind, role[1]) if kind in ("DATE", "UNIX_TIMESTAMP") else None
        # Under a binary collation, strings are equal exactly when their bytes are equal.
        return role if kind == "BINARY" else None

    def _constrain(self, subject_name: str, operator: str, constant: Constant) -> Bounds:
        """Return the scan bounds for comparing a key column with a non-NULL constant.

        ``subject_name`` is the name of the column, or "DATE" or "UNIX_TIMESTAMP" if that function is applied
        to `deliver_at`.
        """
        if subject_name in (NAMESPACE, ID):
            text = _as_text(constant)
            if operator != "=" or not isinstance(text, Text):
                return UNKNOWN
            if subject_name == ID:
                return Bounds(ids=frozenset({text.value}), exact=True)
            return Bounds(Region({text.value: ALL_TIME}, NEVER), exact=True)
        if subject_name == "UNIX_TIMESTAMP":
            return self._seconds(operator, to_number(constant))
        if subject_name == "DATE" and isinstance(constant, Number) and constant.literal:
            constant = Text(f"{constant.value:f}", literal=False)
        moment = self._folder.naive(constant)
        if moment is None or operator == "<>":
            return UNKNOWN
        return self._day(operator, moment) if subject_name == "DATE" else self._moment(operator, moment)

    def _moment(self, operator: str, moment: DateTime) -> Bounds:
        first, last = get_utc_bounds(moment.naive_us, self._folder.zone)
        return _time_bounds(_matching_interval(operator, first, last), exact=first == last)

    def _day(self, operator: str, moment: DateTime) -> Bounds:
        """Return the bounds for comparing ``DATE(deliver_at)`` with ``moment``."""
        day = midnight(moment)
        following, is_whole, found = DateTime(day.naive_us + DAY_US), day.naive_us == moment.naive_us, TRUE
        if operator in ("=", ">", ">="):
            found &= self._moment(">=", following if operator == ">" and is_whole else day)
        if operator in ("=", "<", "<="):
            found &= self._moment("<", day if operator == "<" and is_whole else following)
        return found if is_whole else replace(found, exact=False)

    def _seconds(self, operator: str, seconds: Decimal | None) -> Bounds:
        """Return the bounds for comparing ``UNIX_TIMESTAMP(deliver_at)`` with ``seconds``."""
        if seconds is None or operator == "<>" or abs(seconds) > 10**13:
            return UNKNOWN
        # For a derived table's column, the engine has only the local time, which may be ambiguous.
        us, setback_us = seconds * 1_000_000, max_clock_setback_us(self._folder.zone)
        return _time_bounds(
            _matching_interval(operator, floor(us) - setback_us, ceil(us) + setback_us), exact=False
        )


def _choices(node: exp.Expression) -> list[Choice]:
    """Return the branches of IF(), CASE, IFNULL() or COALESCE(), or [] for any other expression."""
    match function_name(node), node.expressions:
        case "IF", [condition, then, otherwise]:
            return [(condition, then), (None, otherwise)]
        case (("IFNULL" | "COALESCE"), arguments):
            never_null = next(
                (at for at, each in enumerate(arguments) if _is_never_null(each)), len(arguments)
            )
            return [(None, argument) for argument in arguments[: never_null + 1]]
    if not isinstance(node, exp.Case):
        return []
    choices: list[Choice] = []
    for branch in node.args["ifs"]:
        condition = branch.this
        if node.this is not None:
            condition = exp.EQ(this=node.this.copy(), expression=condition.copy())
        choices.append((condition, branch.args["true"]))
    return [*choices, (None, node.args.get("default") or exp.Null())]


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
    is_recursive = table.with_table is not None and table.with_table.recursive
    if is_recursive or len(table.result_blocks) != 1 or not table.result_blocks[0].is_transparent:
        return False
    return _is_never_null(table.result_blocks[0].items[table.columns.index(column.name)])


def _truth_choices(node: exp.Expression) -> list[Choice]:
    """Return the possible values of a condition that is itself an operand, as in ``(a > b) = 1``.

    The result has the form of a conditional expression's branches: one for TRUE and one for 0. NULL is
    omitted because no comparison with NULL is TRUE. Return an empty list if ``node`` is not a condition.
    """
    if isinstance(node, (exp.Predicate, exp.Connector, exp.Not)) or function_name(node) == "FIND_IN_SET":
        return [(node, None), (None, exp.Literal.number(0))]
    return []


def resolve_pending(found: Bounds, folder: EngineFolder) -> Bounds:
    """Convert the conditions in ``found.held`` to time intervals, and return the narrowed bounds.

    The conditions are dropped if they cannot restrict `deliver_at`, or if ``found`` already has both a lower
    and an upper time bound.
    """
    if not found.held:
        return found
    rest = replace(found, held=())
    if not any(held.bounds for held in found.held) or found.region.bounds_both_ends:
        return rest
    periods = folder.periods(join_with_and([held.condition for held in found.held]))
    if periods is None:
        return rest
    intervals: Intervals = NEVER
    for first_us, end_us in periods:
        lo = MIN_TIMESTAMP_US if first_us == FULL_PERIOD[0] else get_utc_bounds(first_us, folder.zone)[0]
        hi = MAX_TIMESTAMP_US if end_us == FULL_PERIOD[1] else get_utc_bounds(end_us - 1, folder.zone)[1] + 1
        intervals = union_intervals(intervals, interval(lo, hi))
    return rest & _time_bounds(intervals, exact=False)


def _as_text(constant: Constant) -> Constant:
    """Convert a binary constant to a string if it is valid UTF-8, for comparison with a string column."""
    if not isinstance(constant, Bytes):
        return constant
    try:
        return Text(constant.value.decode())
    except UnicodeDecodeError:
        return constant


def _time_bounds(intervals: Intervals, *, exact: bool) -> Bounds:
    return Bounds(Region({}, intervals), exact=exact)


def _matching_interval(operator: str, first: int, last: int) -> Intervals:
    """Return the timestamps that satisfy a comparison with a possibly ambiguous local time.

    ``first`` and ``last`` are the earliest and latest UTC timestamps that the local time can represent.
    """
    least = {"=": first, ">=": first, ">": first + 1}.get(operator, MIN_TIMESTAMP_US)
    end = {"=": last + 1, "<=": last + 1, "<": last}.get(operator, MAX_TIMESTAMP_US)
    return interval(least, end)
