"""A SELECT that has been bound, planned and lowered, and can run again with other parameter values.

`TrackedContext` records which session settings the compilation read, so that the statement cache reuses the
query only for sessions in which it means the same.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime, tzinfo
from typing import Final, cast

from sqlglot import exp

from z4sql.sql.binder.bind import bind, column_of
from z4sql.sql.context import Catalog, StatementContext
from z4sql.sql.errors import SqlError, Unbounded, Unsupported
from z4sql.sql.executor.projection import Projection, projection
from z4sql.sql.lowering.rewriting import cheaper, of_counted_rows, with_member_columns
from z4sql.sql.lowering.statement import Lowered, lower
from z4sql.sql.lowering.tree import Node
from z4sql.sql.parser.nodes import IMPLIED
from z4sql.sql.planner.fold import NO_ENGINE, EngineNeeded, Evaluator
from z4sql.sql.planner.plan import Plan, Planner
from z4sql.sql.planner.predicates import DELIVER_AT, NAMESPACE
from z4sql.sql.planner.requests import ScanRequest, TimeRange
from z4sql.sql.scan.cached_scan import CachedSource, picks
from z4sql.sql.values.temporal import EPOCH, MICROSECOND, fixed_offset_us
from z4sql.sql.values.types import TableDefinition
from z4sql.tasks.model import NAMESPACE_BYTES_MAX

_SHORT: Final = 2 << 10
"""Characters of a text that is lowered in a few milliseconds."""
_TIME_DIGITS_MIN: Final = 8
"""Of a number that is a time. Those with fewer may be made by the parser itself."""
_BATCH_ROWS: Final = 16_384
_DIGIT: Final = re.compile("[0-9]")
_MOMENT: Final = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}(?: [0-9]{2}:[0-9]{2}:[0-9]{2}(?:\.[0-9]{6})?)?")
_SESSION: Final = frozenset({"database", "time_zone", "sql_mode", "collation"})
"""Fields of the context that belong to the key."""


class TrackedContext:
    """A context that remembers which of its fields were read."""

    def __init__(self, context: StatementContext) -> None:
        self._context = context
        self.fields: set[str] = set()

    def __getattr__(self, name: str) -> object:
        self.fields.add(name)
        return getattr(self._context, name)

    @property
    def as_context(self) -> StatementContext:
        """For those who only read."""
        return cast("StatementContext", self)

    @property
    def keyed(self) -> bool:
        """Whether everything that was read belongs to the key."""
        return self.fields <= _SESSION


@dataclass(slots=True, frozen=True)
class RunnableQuery:
    """A query as it is run, but for the ranges. ``scans``: of its bounded tables, by relation.

    ``picked``: the scan's rows are the answer, without the engine.
    """

    lowered: Lowered
    picked: Projection | None
    sql: str
    scans: dict[str, ScanRequest]

    def scans_of(self, planned: Plan) -> dict[str, ScanRequest]:
        """The scans over the ranges of a run."""
        return {
            name: replace(scan, ranges=planned.references[name].ranges) for name, scan in self.scans.items()
        }


@dataclass(slots=True, frozen=True)
class PlannedRun:
    """Where the rows of one run lie. ``keyed``: its text and session tell all that this depends on."""

    plan: Plan
    keyed: bool


class CompiledQuery:
    """One SELECT, planned and lowered. `plan` may be called again when its parameters have other values."""

    def __init__(
        self,
        query: exp.Expression,
        text: str,
        catalog: Catalog,
        context: StatementContext,
        engine: Evaluator = NO_ENGINE,
    ) -> None:
        """``query`` was parsed from ``text``, and belongs to this object from now on.

        :raises SqlError: as `z4sql.sql.binder.bind.bind` and `z4sql.sql.planner.plan.Planner.plan`
        :raises EngineNeeded: as well
        """
        self._query = query
        self._text = text
        tracked = TrackedContext(context)
        self._bound = bind(query, catalog, tracked.as_context.database)
        self._planner = Planner(self._bound, text, tracked.as_context, engine)
        try:
            self.first = self._planned(self._planner.plan(), tracked)
        except Unbounded:
            # A mistyped name is the error to report, rather than the bounds that it does not give.
            with suppress(Unsupported):
                lower(self._bound, context)
            raise
        self._structure = _structure(self.first.plan)
        self._runnable: dict[bool, RunnableQuery] = {}
        """By whether the scan gives the rows in the query's order, which depends on the data."""
        self.keeps = True
        """Whether it can be run again: what was lowered read nothing that is no part of the key."""
        self._holes: dict[int, exp.Literal] = {}
        """The parameters' places in the tree, by their number among the text's literals."""
        self._plain: _PlainRange | None = None
        self._last: tuple[tuple[str, ...], PlannedRun] = (), self.first
        """What the last values of the parameters gave."""
        self._mark_implied()

    @property
    def is_brief(self) -> bool:
        """Whether it reads so few rows, perhaps, that this is short work."""
        return any(one.picked is not None and one.picked.reads_few for one in self._runnable.values())

    @property
    def tables(self) -> list[TableDefinition]:
        """What it reads, once it has been run."""
        return [use.table for one in self._runnable.values() for use in one.lowered.sources.values()]

    def runnable(self, planned: Plan, context: StatementContext) -> RunnableQuery | None:
        """The query lowered for the order in which the scan gives its rows.

        None where it has to be compiled anew.

        :raises SqlError: as `z4sql.sql.lowering.statement.lower`, or 1436 for what would become too large
        """
        known = self._runnable.get(planned.sorted)
        if known is not None or self._holes:
            # The tree holds the values of any run.
            return known
        tracked, query = TrackedContext(context), self._query
        lowered = lower(self._bound, tracked.as_context, in_order=planned.sorted)
        zone = context.time_zone
        made = _runnable(query, planned, lowered, projection(query, planned, lowered, context), zone)
        self._runnable[planned.sorted] = made
        self.keeps = self.keeps and tracked.keyed
        return made

    def parameters(self, literals: Sequence[str]) -> tuple[int, ...]:
        """Which of the text's literals are parameters; from now on `plan` needs their values.

        A literal of the text and one of the tree are the same where no other of either is written like them.
        """
        written = [_written(node) for node in self._query.find_all(exp.Literal)]
        for node in self._read_by_scans():
            text = _written(node)
            if written.count(text) == literals.count(text) == 1 and (
                node.is_string or len(text) >= _TIME_DIGITS_MIN
            ):
                self._holes[literals.index(text)] = node
        conditions = list(self._conditions())
        if self._holes and all(implied for implied, _ in conditions):
            self._plain = _PlainRange.of([node for _, node in conditions])
        parameters = tuple(sorted(self._holes))
        self._last = tuple(literals[at] for at in parameters), self.first
        return parameters

    def plan(self, values: tuple[str, ...], context: StatementContext) -> PlannedRun | None:
        """Where the rows lie for these values of the parameters.

        None where the query has to be compiled anew.

        The tree holds the values of the last call: nothing of it may be used behind an await.
        """
        if self._last[0] == values and self._last[1].keyed:
            return self._last[1]
        for (_, hole), value in zip(sorted(self._holes.items()), values, strict=True):
            is_text = value[0] == "'"
            if is_text != hole.is_string:
                return None
            new = value[1:-1] if is_text else value
            if isinstance(hole.parent, exp.Cast) and _form(new) != _form(hole.name):
                # TIMESTAMP'...' was checked when it was parsed: it has to have a time.
                return None
            hole.set("this", new)
        if self._plain is not None:
            ranges = self._plain.ranges(context)
            if ranges is not None:
                return PlannedRun(_ranged(self.first.plan, ranges), keyed=True)
        tracked = TrackedContext(context)
        try:
            planned = self._planner.again(tracked.as_context)
        except (SqlError, EngineNeeded):
            return None
        found = self._planned(planned, tracked)
        if _structure(found.plan) != self._structure:
            return None
        self._last = values, found
        return found

    def _planned(self, plan: Plan, tracked: TrackedContext) -> PlannedRun:
        # Whether the scan's order can be used depends on the data: a long text is not lowered twice for it.
        return PlannedRun(plan if len(self._text) <= _SHORT else unsorted(plan), tracked.keyed)

    def _conditions(self) -> Iterable[tuple[bool, exp.Expression]]:
        """Of a query of one table, and no other query: each condition, and whether it is implied."""
        plan = self.first.plan
        if len(plan.references) != 1 or not isinstance(self._query, exp.Select):
            return
        if self._query.args.get("joins") or len(list(self._query.find_all(exp.Query))) != 1:
            return
        ((name, table),) = plan.references.items()
        for at, node in enumerate(self._planner.conditions(name)):
            yield at in table.implied, node

    def _mark_implied(self) -> None:
        for implied, node in self._conditions():
            if implied:
                node.meta[IMPLIED] = True

    def _read_by_scans(self) -> list[exp.Literal]:
        """Literals that are not lowered, or of which what was lowered is not run."""
        picked = all(one.picked is not None for one in self._runnable.values())
        nodes = [node for implied, node in self._conditions() if implied or picked]
        return [literal for node in nodes for literal in node.find_all(exp.Literal)]


@dataclass(slots=True, frozen=True)
class _PlainRange:
    """``namespace = 'a' AND deliver_at >= '2030-01-01' AND ...``: the plan for a tenth of its cost.

    ``lows`` and ``highs``: literals with what is to be added to them, in microseconds.
    """

    namespace: exp.Literal
    lows: tuple[tuple[exp.Literal, int], ...]
    highs: tuple[tuple[exp.Literal, int], ...]

    @classmethod
    def of(cls, conditions: Sequence[exp.Expression]) -> _PlainRange | None:
        """None where some condition has another form; all of them are implied by their ranges."""
        namespaces: list[exp.Literal] = []
        lows: list[tuple[exp.Literal, int]] = []
        highs: list[tuple[exp.Literal, int]] = []
        for node in conditions:
            column = column_of(node.this) if isinstance(node.this, exp.Expression) else None
            name = "" if column is None else column.name
            compared: list[tuple[type, object]] = [(type(node), node.args.get("expression"))]
            if isinstance(node, exp.Between):
                compared = [(exp.GTE, node.args["low"]), (exp.LTE, node.args["high"])]
            for kind, value in compared:
                if not isinstance(value, exp.Literal) or not value.is_string:
                    return None
                if name == DELIVER_AT and kind in (exp.GTE, exp.GT):
                    lows.append((value, int(kind is exp.GT)))
                elif name == DELIVER_AT and kind in (exp.LT, exp.LTE):
                    highs.append((value, int(kind is exp.LTE)))
                elif name == NAMESPACE and kind is exp.EQ:
                    namespaces.append(value)
                else:
                    return None
        if len(namespaces) != 1 or not lows or not highs:
            return None
        return cls(namespaces[0], tuple(lows), tuple(highs))

    def ranges(self, context: StatementContext) -> tuple[TimeRange, ...] | None:
        """For the values that the literals have now; None where the planner has to look."""
        offset_us = fixed_offset_us(context.time_zone)
        if offset_us is None:
            return None
        lows = [_plain_instant(node.this, plus - offset_us) for node, plus in self.lows]
        highs = [_plain_instant(node.this, plus - offset_us) for node, plus in self.highs]
        if None in lows or None in highs:
            return None
        from_us, to_us = max(cast("list[int]", lows)), min(cast("list[int]", highs))
        name = self.namespace.this
        if from_us >= to_us or len(name.encode()) > NAMESPACE_BYTES_MAX:
            return ()
        return (TimeRange(name, from_us, to_us),)


def _plain_instant(text: str, plus_us: int) -> int | None:
    """Microseconds of a moment in its usual form; None for any other."""
    if _MOMENT.fullmatch(text) is None:
        return None
    try:
        return (datetime.fromisoformat(text) - EPOCH) // MICROSECOND + plus_us
    except ValueError:
        return None


def _form(literal: str) -> str:
    """What is left of a time without its figures."""
    return _DIGIT.sub("0", literal)


def _written(literal: exp.Literal) -> str:
    return f"'{literal.this}'" if literal.is_string else str(literal.this)


def unsorted(planned: Plan) -> Plan:
    """The same rows, of which the scan does not give the query's order."""
    references = {
        name: replace(table, descending=False, batch_rows=_BATCH_ROWS)
        for name, table in planned.references.items()
    }
    return replace(planned, references=references, sorted=False)


def _ranged(planned: Plan, ranges: tuple[TimeRange, ...]) -> Plan:
    """The same with other ranges of its only table."""
    ((name, table),) = planned.references.items()
    return replace(planned, references={name: replace(table, ranges=ranges)})


def _structure(plan: Plan) -> object:
    """What of a plan the engine's part depends on."""
    tables = [(name, one.implied, one.exact, one.ids is None) for name, one in plan.references.items()]
    return tables, plan.shortcut, plan.sorted, plan.sorted_by_id


def _runnable(
    query: exp.Expression, planned: Plan, lowered: Lowered, picked: Projection | None, zone: tzinfo
) -> RunnableQuery:
    """A query with the scans that its relations need.

    The column cache has members of metadata as columns, and knows how many tasks are alike.
    """
    scans = {
        name: planned.references[name].request(use.columns or ("deliver_at",))
        for name, use in lowered.sources.items()
        if name in planned.references
    }
    node = lowered.node
    if picked is None and len(scans) == len(lowered.sources) == 1:
        ((name, scan),) = scans.items()
        is_alone = len(list(query.find_all(exp.Query))) == 1
        if planned.references[name].table.name == "tasks" and is_alone and CachedSource.serves(scan):
            node, scan = _with_members(cheaper(node), scan)
            counted = of_counted_rows(query, node, scan.columns, zone) if lowered.steady else None
            if counted is not None:
                node, scan = counted[0], scan.of(counted[1])
            scans = {name: scan}
    return RunnableQuery(lowered, picked, str(node), scans)


def _with_members(query: Node, scan: ScanRequest) -> tuple[Node, ScanRequest]:
    """A query and its only scan, with members of metadata as columns where these can be cached."""
    if "metadata" not in scan.columns:
        return query, scan
    changed, members, metadata = with_member_columns(query)
    kept = [name for name in scan.columns if metadata or name != "metadata"]
    wanted = scan.of((*kept, *members))
    if not members or picks(wanted) or not CachedSource.serves(wanted):
        return query, scan
    return changed, wanted
