"""Defines the views of the `z4` database, which cover all namespaces and need no bounds.

The binder merges a view into the query, which then reads the view's base table. The planner adds the view's
bounds to those of the query.
"""

from dataclasses import dataclass, replace
from typing import Final

from z4sql.mysql.values.types import TableDefinition, ViewDefinition
from z4sql.sql.catalog.z4_tables import DATABASE, SEARCH_ADDITIONS, TASK_FAILURES, TASKS
from z4sql.sql.options import DEFAULT_RECENT_HOURS
from z4sql.tasks.formats.record import STATE_NAMES, State

COMMON_STATES: Final = frozenset({State.SCHEDULED, State.DONE})
"""The states that most tasks normally have."""
_FIRST_COLUMNS: Final = (
    *("namespace", "id", "task_id", "arguments", "state", "last_error", "error", "deliver_at"),
)
_LAST_COLUMNS: Final = ("result_json", "argument_values", "keywords", "payload_json", "result", "payload")
"""The long columns. The BLOBs come last, because DBeaver exports them to CSV without quotes, which moves
all following values under the wrong headers."""


@dataclass(slots=True, frozen=True, kw_only=True)
class View(ViewDefinition):
    """A view that selects the rows of ``base`` by their recency or by their state, or else all of them.

    Attributes:
        window_hours: The maximum time since a finished task's ``finished_at``, or 0 for no maximum.
        states: The task states that a view by state includes.
        failed: Whether to include only the tasks whose ``is_failing`` is true.
    """

    window_hours: int = 0
    states: tuple[State, ...] = ()
    failed: bool = False

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the task states that the view includes."""
        return tuple(STATE_NAMES[state] for state in self.states)

    @property
    def is_sparse(self) -> bool:
        """Whether the view normally has so few tasks that an index is the best way to read them all."""
        return self.failed or COMMON_STATES.isdisjoint(self.states)

    @property
    def select(self) -> str:
        """The view's defining query, in the format in which MySQL displays view definitions."""
        table = f"`{DATABASE}`.`{self.base.name}`"
        columns = ",".join(f"{table}.`{column.name}` AS `{column.name}`" for column in self.columns)
        select = f"select {columns} from {table}"  # noqa: S608 - displayed

        is_recent = f"(`finished_at` is null or `finished_at` >= (now() - interval {self.window_hours} hour))"
        if self.base is TASK_FAILURES:
            recent_ids = f"select `id` from `z4`.`all_tasks` where {is_recent}"  # noqa: S608
            return f"{select} where ({table}.`task_id` in ({recent_ids}))"
        if not self.states:
            return f"{select} where {is_recent}" if self.window_hours else select

        names = ",".join(map(repr, self.names))
        comparison = f"in ({names})" if len(self.names) > 1 else f"= {names}"
        has_state = f"({table}.`state` {comparison})"
        if self.failed:
            return f"{select} where ({has_state} and ({table}.`is_failing` = 1))"
        return f"{select} where {has_state}"


def _define(name: str, comment: str, base: TableDefinition = TASKS) -> View:
    """Return a view with the stored and computed columns of ``base``, starting with the most readable."""
    # A view has no indexes.
    columns = {column.name: replace(column, key="") for column in (*base.columns, *base.computed)}

    middle_names = [name for name in columns if name not in _FIRST_COLUMNS + _LAST_COLUMNS]
    ordered_names = (*_FIRST_COLUMNS, *middle_names, *_LAST_COLUMNS)
    ordered = tuple(columns[name] for name in ordered_names if name in columns)
    return View(DATABASE, name, ordered, view=True, comment=comment, base=base)


_FINISHED: Final = (State.DONE, State.DEAD, State.CANCELED, State.EXPIRED)
STATE_VIEWS: Final = {
    name: replace(_define(name, comment), states=states, failed=name == "failing")
    for name, states, comment in (
        ("due_next", (State.SCHEDULED,), "Tasks that are waiting for their next attempt"),
        ("running", (State.LEASED,), "Tasks that are leased to consumers"),
        ("failing", (State.SCHEDULED,), "Failed tasks that will be retried"),
        ("dead", (State.DEAD,), "Tasks that failed permanently"),
        ("finished_last", _FINISHED, "Finished tasks, regardless of their outcome"),
    )
}
ALL_TASKS: Final = _define("all_tasks", "All stored tasks")
BROWSING_VIEWS: Final = {TASKS.name: ALL_TASKS.name, TASK_FAILURES.name: "recent_failures"}
"""The names of the views in which to browse a table, keyed by the name of that table."""
VALUE: Final = "value"
_SEARCH_COLUMNS: Final = (
    *("namespace", "id", "task_name", "input", "state", "deliver_at", "attempts", "explanation", VALUE),
)


def _define_search() -> View:
    base = replace(TASKS, unlisted=(*TASKS.unlisted, *SEARCH_ADDITIONS.columns))
    columns = []
    for name in _SEARCH_COLUMNS:
        if column := base.column(name):
            columns.append(replace(column, key=""))
    view = View(DATABASE, SEARCH_ADDITIONS.name, tuple(columns), comment=SEARCH_ADDITIONS.comment, base=base)

    # This is ORDER BY state = 'done', deliver_at, id, so completed tasks come last.
    order = (("state", "done"), ("deliver_at", None), ("id", None))
    return replace(view, invisible=frozenset({VALUE}), default_order=order)


SEARCH: Final = _define_search()
"""The view that finds tasks by value. See `z4sql.sql.planner.value_matches`.

Clients see it as a table, because MySQL's views have neither a comment nor invisible columns.
"""


def build_views(recent_hours: int = 0) -> list[View]:
    """Return all listed views. ``recent_failures`` covers ``recent_hours``, or a default if that is 0."""
    hours = recent_hours or DEFAULT_RECENT_HOURS
    comment = f"Failures of the tasks that are unfinished, or finished in the last {hours} hours"
    failures = _define(BROWSING_VIEWS[TASK_FAILURES.name], comment, TASK_FAILURES)
    return [ALL_TASKS, replace(failures, window_hours=hours), *STATE_VIEWS.values()]
