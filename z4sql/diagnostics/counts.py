"""States counted facts about the other tasks of a function. The reader draws the conclusions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Final

from z4sql.diagnostics.attempts import describe_worker, format_count
from z4sql.diagnostics.evidence import Evidence, Namesakes, Outcome, Window
from z4sql.diagnostics.related import describe_creator, get_name
from z4sql.times import describe_time, format_duration, format_timestamp

if TYPE_CHECKING:
    from z4sql.client.model import Task

_MAX_LISTED: Final = 5
_CONCURRENT: Final = timedelta(hours=1)
"""The distance from a task's attempt within which the workers of other attempts are compared with its own."""


def explain_counts(task: Task, evidence: Evidence, workers: Collection[str], now: datetime) -> Iterator[str]:
    """Yield the counts that concern a task. `workers` are the connected consumers of its namespace."""
    if evidence.same_wait:
        count, window = evidence.same_wait
        yield (
            f"{format_count(count, 'other task')} {'waits' if count == 1 else 'wait'} for the same reason, "
            f"among {_describe_window(window, 'scheduled task', repr(task.namespace))}."
        )
    if (namesakes := evidence.namesakes) is None:
        return
    among = f"among {_describe_window(namesakes.window, 'task', get_name(task))}"
    if first_at := namesakes.first_failure_at:
        yield f"The cause of its latest failure first occurred at {format_timestamp(first_at)}, {among}."
        for label, is_before in (("before", True), ("since", False)):
            if outcomes := [one for one in namesakes.outcomes if (one.at < first_at) == is_before]:
                releases, hosts = _tally(outcomes, _get_release), _tally(outcomes, _get_host)
                yield f"Their attempts {label} then, by release: {releases}. By host: {hosts}."
        yield _describe_last_success(get_name(task), namesakes, now)
    yield from _compare_releases(task, namesakes.outcomes, workers)
    if count := namesakes.duplicates:
        verb = "has" if count == 1 else "have"
        yield f"{format_count(count, 'other task')} {verb} identical stored arguments, {among}."
    for other in namesakes.cited_duplicates:
        yield (
            f"One is task {other.id} of {other.namespace!r}, which is {other.state} and was created at "
            f"{format_timestamp(other.created_at)} {describe_creator(other) or 'by an unknown client'}."
        )


def _describe_window(window: Window, noun: str, owner: str) -> str:
    start, end = map(format_timestamp, (window.start, window.end))
    return f"the {format_count(window.tasks, noun)} of {owner} due from {start} to {end}"


def _get_release(worker: str) -> str:
    return worker.partition("/")[2] or "none"


def _get_host(worker: str) -> str:
    return worker.partition("/")[0].partition(":")[0]


def _tally(outcomes: Sequence[Outcome], get_key: Callable[[str], str]) -> str:
    """Return a phrase such as ``v1 (3 succeeded, 0 failed)`` for the keys with the most attempts."""
    counts = Counter((get_key(one.worker), one.is_success) for one in outcomes)
    keys = sorted({key for key, _ in counts}, key=lambda key: (-counts[key, False], -counts[key, True], key))
    parts = [f"{key} ({counts[key, True]:,} succeeded, {counts[key, False]:,} failed)" for key in keys]
    return ", ".join(parts[:_MAX_LISTED]) + f" and {len(keys) - _MAX_LISTED} more" * (len(keys) > _MAX_LISTED)


def _describe_last_success(name: str, namesakes: Namesakes, now: datetime) -> str:
    at = describe_time(namesakes.last_success_at, now)
    if namesakes.is_last_success_known:
        return f"{name} last succeeded at {at}." if at else f"No stored task of {name} has succeeded."
    return f"The last success among those tasks was at {at}." if at else "None of those tasks has succeeded."


def _compare_releases(task: Task, outcomes: Sequence[Outcome], connected: Collection[str]) -> Iterator[str]:
    if not (task.worker and (started_at := task.last_attempt_at)):
        return
    others = {one.worker for one in outcomes if abs(one.at - started_at) <= _CONCURRENT}
    where = f"ran {get_name(task)} within {format_duration(_CONCURRENT)} of that attempt"
    if task.worker in connected and len(connected) > 1:
        others, where = set(connected), f"are connected to {task.namespace!r}"
    releases = Counter(map(_get_release, others - {task.worker}))
    if releases and _get_release(task.worker) not in releases:
        counts = (
            f"{one} ({format_count(count, 'worker')})" for one, count in releases.most_common(_MAX_LISTED)
        )
        yield (
            f"Its latest attempt ran on {describe_worker(task.worker)}. The other workers that {where} have "
            f"a different release: {', '.join(counts)}."
        )
