"""Finds the frequent errors and the stuck groups with SQL, so that they match a user's own queries."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from raftcore import StorageError
from z4sql.server.diagnostics.alerts import MIN_FAILING_TASKS, ErrorGroup, StuckGroup
from z4sql.server.diagnostics.groups import find_stuck_groups
from z4sql.server.diagnostics.namespaces import MAX_EXAMINED, Workload
from z4sql.tasks.formats.record import State
from z4sql.tasks.reading.reader import TaskReader
from z4sql.times import to_epoch_us

HOUR: Final = timedelta(hours=1)
_DEAD_PERIOD: Final = timedelta(hours=6)
"""How long a dead task counts toward its error."""
_ATTEMPTS_PERIOD: Final = timedelta(minutes=10)
_EARLIEST: Final = datetime(1000, 1, 1, tzinfo=UTC)
_LATEST: Final = datetime(9999, 12, 31, tzinfo=UTC)
_MAX_ERRORS: Final = 20
_MAX_ERROR_ROWS: Final = 200
_MAX_FAILING_IN_GROUPS: Final = 2_000

_ERRORS: Final = tuple(
    "WITH messages AS (SELECT error_fingerprint AS error, namespace,"  # noqa: S608
    " COALESCE(last_error, '') COLLATE utf8mb4_0900_bin AS message, COUNT(*) AS tasks,"
    " SUM(state = 'dead') AS dead, SUM(finished_at >= ?) AS died, MAX(last_attempt_at) AS last,"
    " MIN(COALESCE(last_attempt_at, deliver_at)) AS since, MIN(deliver_at) AS lo, MAX(deliver_at) AS hi"
    f" FROM {view} WHERE {{where}} AND (finished_at IS NULL OR finished_at >= ?)"
    " AND error_fingerprint IS NOT NULL GROUP BY error, namespace, message),"
    " ranked AS (SELECT *, FIRST_VALUE(message)"
    " OVER (PARTITION BY error, namespace ORDER BY tasks DESC, message) AS example FROM messages)"
    " SELECT error, namespace, example, MAX(tasks) AS example_tasks, SUM(tasks) AS n, SUM(dead) AS dead,"
    " SUM(died) AS died, MAX(last) AS last, MIN(since) AS since, MIN(lo) AS lo, MAX(hi) AS hi"
    f" FROM ranked GROUP BY error, namespace, example ORDER BY n DESC LIMIT {_MAX_ERROR_ROWS}"
    for view in ("failing", "dead")
)
"""The queries for the failing and the recently dead tasks, which the views find without a scan.

The example is the most frequent message. `ErrorGroup.search` selects the same tasks.
"""
_FIRST_FAILURES: Final = (
    "SELECT fingerprint, namespace, MIN(first_at) AS since FROM task_failures WHERE {where}"
    " AND state IN ('scheduled', 'dead') GROUP BY fingerprint, namespace ORDER BY COUNT(*) DESC LIMIT 200"
)
"""The query for the time at which each error first occurred. ``tasks`` has only the latest attempts."""
_ATTEMPTED: Final = (
    "SELECT namespace, COUNT(*) AS n FROM tasks WHERE {where} AND last_attempt_at >= ? GROUP BY namespace"
)
_FAILING_IN_GROUPS: Final = tuple(
    f"SELECT namespace, id FROM {view} WHERE {{where}} AND group_name IS NOT NULL"  # noqa: S608
    f" AND error_fingerprint IS NOT NULL ORDER BY deliver_at LIMIT {_MAX_FAILING_IN_GROUPS}"
    for view in ("failing", "running")
)
"""The queries for the tasks that may block their groups, both between and during their attempts."""

Row = Mapping[str, Any]
RunQuery = Callable[[str, Sequence[object]], Awaitable[list[Row]]]
"""Runs a statement with its parameters and the permissions of one user, even if the data is old."""


@dataclass(slots=True, frozen=True)
class Activity:
    """The results of the queries.

    Attributes:
        errors: The most frequent errors.
        attempted: The number of recently attempted tasks in the namespaces that have frequent errors.
        stuck_groups: The groups whose first task keeps failing.
        notes: A sentence for each limit that has omitted some of these.
    """

    errors: Sequence[ErrorGroup] = ()
    attempted: Mapping[str, int] = field(default_factory=dict)
    stuck_groups: Sequence[StuckGroup] = ()
    notes: Sequence[str] = ()


async def read_activity(run: RunQuery, reader: TaskReader, workload: Workload) -> Activity:
    """Query the namespaces of `workload` that are not paused. The errors of `run` are passed on."""
    now = workload.at
    active = [entry for entry in workload.namespaces if not entry.paused]
    notes = []

    most_dead_first = sorted(active, key=lambda entry: -entry.tasks[State.DEAD])
    rows = await _select_errors(run, [entry.name for entry in most_dead_first[:MAX_EXAMINED]], now)
    errors = _group_errors(rows, now)
    if len(rows) >= _MAX_ERROR_ROWS or len(errors) > _MAX_ERRORS:
        notes.append("Only the most frequent errors are shown and checked for alerts.")

    frequent = [group for group in errors if group.tasks - group.dead >= MIN_FAILING_TASKS]
    failing = sorted({name for group in frequent for name in group.namespaces})
    rows = await select(run, _ATTEMPTED, failing, now - HOUR, now, after=now - _ATTEMPTS_PERIOD)
    attempted = {row["namespace"]: row["n"] for row in rows}

    with_lanes = [entry.name for entry in active if entry.has_lanes]
    stuck_groups, is_complete = await _check_groups(run, reader, with_lanes, now)
    if not is_complete:
        notes.append("Only some groups were checked for a first task that keeps failing.")

    return Activity(errors[:_MAX_ERRORS], attempted, stuck_groups, notes)


async def select(
    run: RunQuery,
    query: str,
    names: Sequence[str],
    begin: datetime = _EARLIEST,
    end: datetime = _LATEST,
    *,
    before: datetime | None = None,
    after: datetime | None = None,
) -> list[Row]:
    """Run `query` on the tasks of the namespaces `names` whose ``deliver_at`` is in ``[begin, end)``.

    That filter replaces ``{where}``. `before` and `after` are the values of placeholders next to it.
    """
    if not names:
        return []

    placeholders = ", ".join("?" * len(names))
    where = f"namespace IN ({placeholders}) AND deliver_at >= ? AND deliver_at < ?"
    values = [value for value in (before, *names, begin, end, after) if value]
    params = [to_sql(value) if isinstance(value, datetime) else value for value in values]
    return await run(query.format(where=where), params)


async def _select_errors(run: RunQuery, names: Sequence[str], now: datetime) -> list[Row]:
    """Return the rows of `_ERRORS`, in which ``since`` is the first failure of a task with that error."""
    rows: list[Row] = []
    for query in _ERRORS:
        rows += await select(run, query, names, before=now - HOUR, after=now - _DEAD_PERIOD)
    if not rows:
        return []

    begin = min(_from_sql(row["lo"]) for row in rows)
    end = max(_from_sql(row["hi"]) for row in rows) + timedelta(microseconds=1)
    firsts = await select(run, _FIRST_FAILURES, sorted({row["namespace"] for row in rows}), begin, end)
    first_times = {(row["fingerprint"], row["namespace"]): row["since"] for row in firsts}
    return [
        {**row, "since": first_times.get((row["error"], row["namespace"])) or row["since"]} for row in rows
    ]


def _group_errors(rows: Sequence[Row], now: datetime) -> list[ErrorGroup]:
    """Combine the rows of each error, and return the most frequent error first."""
    errors: dict[str, list[Row]] = defaultdict(list)
    for row in rows:
        errors[row["error"]].append(row)

    groups = []
    for fingerprint, items in errors.items():
        examples = Counter[str]()
        for row in items:
            examples[row["example"]] += row["example_tasks"]
        ((example, example_tasks),) = examples.most_common(1)

        tasks = sum(int(row["n"]) for row in items)
        groups.append(
            ErrorGroup(
                fingerprint=fingerprint,
                example=example or "no reason was given",
                namespaces=list(dict.fromkeys(row["namespace"] for row in items)),
                tasks=tasks,
                dead=sum(int(row["dead"]) for row in items),
                recently_dead=sum(int(row["died"] or 0) for row in items),
                since=min(_from_sql(row["since"]) for row in items),
                last=max(_from_sql(row["last"] or row["since"]) for row in items),
                dead_since=now - _DEAD_PERIOD,
                recently_dead_since=now - HOUR,
                has_several_messages=example_tasks < tasks,
            )
        )
    return sorted(groups, key=lambda group: -group.tasks)


async def _check_groups(
    run: RunQuery, reader: TaskReader, names: Sequence[str], now: datetime
) -> tuple[list[StuckGroup], bool]:
    """Return the stuck groups in the namespaces `names`, and whether all groups were checked."""
    is_complete = len(names) <= MAX_EXAMINED

    # A task can change its state between the queries, and then appears twice.
    failing: set[tuple[str, str]] = set()
    for query in _FAILING_IN_GROUPS:
        rows = await select(run, query, names[:MAX_EXAMINED])
        failing.update((row["namespace"], row["id"]) for row in rows)
        if len(rows) == _MAX_FAILING_IN_GROUPS:
            is_complete = False

    try:
        groups = await asyncio.to_thread(
            find_stuck_groups, reader, sorted(failing), set(names), to_epoch_us(now)
        )
    except StorageError:
        return [], False  # The state is being replaced.
    return groups, is_complete


def to_sql(at: datetime) -> str:
    return at.strftime("%Y-%m-%d %H:%M:%S.%f")


def _from_sql(text: str) -> datetime:
    return datetime.fromisoformat(text).replace(tzinfo=UTC)
