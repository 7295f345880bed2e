"""States counted facts about the other tasks of a function. The reader draws the conclusions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Final

from z4sql.diagnostics.attempts import describe_worker, format_count
from z4sql.diagnostics.evidence import Evidence, Namesakes, Outcome, Window
from z4sql.diagnostics.related import describe_creator, get_name
from z4sql.times import describe_time, format_timestamp

if TYPE_CHECKING:
    from z4sql.client.model import Task

_MAX_LISTED: Final = 5


def explain_counts(task: Task, evidence: Evidence, workers: Collection[str], now: datetime) -> Iterator[str]:
    """Yield the counts that concern a task. `workers` are the connected consumers of its namespace."""
    if evidence.same_wait:
        count, window = evidence.same_wait
        yield (
            f"{format_count(count, 'other task')} {'waits' if count == 1 else 'wait'} for the same reason, "
            f"among {_describe_window(window, 'scheduled task', repr(task.namespace))}."
        )
    yield from _count_releases(task, workers)
    if (namesakes := evidence.namesakes) is None:
        return
    examined = _describe_window(namesakes.window, "task", get_name(task))
    if first_at := namesakes.first_failure_at:
        yield _describe_last_success(get_name(task), namesakes, now)
        if namesakes.window.tasks > 1:
            start = f"The cause of its latest failure first occurred at {format_timestamp(first_at)}"
            if namesakes.is_complete:
                yield f"{start}, among {examined}."
            else:
                yield f"{start} or earlier. The counts are incomplete: they cover {examined}."
            yield from _count_outcomes(namesakes.outcomes, first_at)
    if count := namesakes.duplicates:
        verb = "has" if count == 1 else "have"
        yield f"{format_count(count, 'other task')} {verb} identical stored arguments, among {examined}."
    for other in namesakes.cited_duplicates:
        yield (
            f"One is task {other.id} of {other.namespace!r}, which is {other.state} and was created at "
            f"{format_timestamp(other.created_at)} {describe_creator(other) or 'by an unknown client'}."
        )


def _describe_window(window: Window, noun: str, owner: str) -> str:
    start, end = map(format_timestamp, (window.start, window.end))
    due = f"at {start}" if start == end else f"from {start} to {end}"
    return f"the {format_count(window.tasks, noun)} of {owner} due {due}"


def _count_outcomes(outcomes: Sequence[Outcome], first_at: datetime) -> Iterator[str]:
    """Yield the counts before and since the first failure.

    Failures after the last success are counted separately, because the first failure may have been transient.
    """
    since = [one for one in outcomes if one.at >= first_at]
    periods = {"before then": [one for one in outcomes if one.at < first_at]}
    success_at = max((one.at for one in since if one.is_success), default=None)
    if success_at and (failures := [one for one in since if one.at > success_at]):
        periods["from then until their last success"] = [one for one in since if one.at <= success_at]
        periods[f"since {format_timestamp(min(one.at for one in failures))} have all failed"] = failures
    else:
        periods["since then"] = since
    for label, period in periods.items():
        if period:
            releases, hosts = _tally(period, _get_release), _tally(period, _get_host)
            yield f"Their attempts {label}, by release: {releases}. By host: {hosts}."


def _get_release(worker: str) -> str:
    return worker.partition("/")[2] or "none"


def _get_host(worker: str) -> str:
    return worker.partition("/")[0].partition(":")[0]


def _tally(outcomes: Sequence[Outcome], get_key: Callable[[str], str]) -> str:
    """Return a phrase such as ``v1 (3 succeeded, 0 failed)`` for the keys with the most attempts."""
    counts = Counter((get_key(one.worker), one.is_success) for one in outcomes)
    keys = sorted({key for key, _ in counts}, key=lambda key: (-counts[key, False], -counts[key, True], key))
    parts = [f"{key} ({counts[key, True]:,} succeeded, {counts[key, False]:,} failed)" for key in keys]
    return _join(parts)


def _join(parts: Sequence[str]) -> str:
    omitted = len(parts) - _MAX_LISTED
    return ", ".join(parts[:_MAX_LISTED]) + f" and {omitted} more" * (omitted > 0)


def _describe_last_success(name: str, namesakes: Namesakes, now: datetime) -> str:
    if last := namesakes.last_success:
        where = f", on {describe_worker(last.worker)}" if last.worker else ""
        return f"{name} last succeeded at {describe_time(last.at, now)}{where}."
    if namesakes.is_last_success_known:
        return f"No stored task of {name} has succeeded."
    return f"The search for a success of {name} is incomplete: the most recently finished tasks include none."


def _count_releases(task: Task, connected: Collection[str]) -> Iterator[str]:
    """Yield the releases of the connected workers if any differs from that of the task's worker."""
    releases = Counter(map(_get_release, sorted(connected)))
    if task.worker_name and releases.keys() - {_get_release(task.worker_name)}:
        parts = [f"{one} ({format_count(count, 'worker')})" for one, count in releases.most_common()]
        yield (
            f"Its latest attempt ran on {describe_worker(task.worker_name)}. The workers that are now "
            f"connected to {task.namespace!r} are, by release: {_join(parts)}."
        )
