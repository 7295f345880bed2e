"""Explains the attempts of a task: their errors, their steps, their run time and their timeout."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from statistics import median_low
from typing import TYPE_CHECKING, Final

from z4sql.diagnostics.evidence import Evidence, Extent, OpenLease
from z4sql.diagnostics.frameworks import count_retries, find_time_limit, is_celery, is_django, read_error_kind
from z4sql.proto.failures import (
    CELERY_RETRIED,
    INTERRUPTIONS,
    ErrorKind,
    classify,
    find_last_call,
)
from z4sql.proto.fields import ANNOTATION_ENDINGS
from z4sql.times import describe_time, format_duration, format_timestamp

if TYPE_CHECKING:
    from z4sql.client.model import Failure, Namespace, Step, Task

MIN_SLOW_RUN: Final = timedelta(seconds=1)
_SLOW_FACTOR: Final = 5
_MIN_SAMPLE: Final = 3
_MAX_LISTED: Final = 8
_FAILED: Final = ("nacked", "dead", "lease_expired")
_SLEEP_SIGNATURE: Final = re.compile(r" #\S{22}$")


def format_count(count: int, noun: str) -> str:
    """Return a phrase such as ``1 task`` or ``2,000 tasks``."""
    return f"{count:,} {noun}{'s' * (count != 1)}"


def format_states(states: Mapping[str, int]) -> str:
    """Return a phrase such as ``2 dead, 1 done``."""
    return ", ".join(f"{count:,} {state}" for state, count in sorted(states.items()))


def name_attempt(task: Task, namespace: Namespace | None) -> str:
    """Return the name of the latest attempt as the application counts it, such as ``Celery retry 2``."""
    if is_celery(task):
        return f"Celery retry {retries}" if (retries := count_retries(task)) else "its first run"
    # The limit of a Django task is a setting of its worker.
    of_max = f" of at most {namespace.max_attempts}" if namespace and not is_django(task) else ""
    return f"attempt {task.attempts}{of_max}"


def list_failures(task: Task, evidence: Evidence) -> list[Failure]:
    """Return the distinct failures of a task and of its earlier Celery tries, oldest first."""
    merged: dict[str, Failure] = {}
    for failure in (failure for one in (*evidence.earlier_tries, task) for failure in one.failures):
        first = merged.setdefault(failure.fingerprint, replace(failure, occurrences=0))
        merged[failure.fingerprint] = replace(
            first,
            occurrences=first.occurrences + failure.occurrences,
            last_at=failure.last_at,
            last_worker=failure.last_worker,
        )
    return list(merged.values())


def explain_failures(task: Task, evidence: Evidence, redrives: Sequence[datetime]) -> Iterator[str]:
    """Yield each distinct error with its extent. `redrives` has the times of the task's redrives."""
    failures = list_failures(task, evidence)
    is_error_shown = task.state == "dead" or (task.state == "scheduled" and task.attempts)
    for number, failure in enumerate(failures, 1):
        when = f"once, at {format_timestamp(failure.first_at)}"
        if failure.occurrences > 1:
            first, last = map(format_timestamp, (failure.first_at, failure.last_at))
            when = f"{failure.occurrences:,} times, from {first} to {last}"
        if redrives:
            sides = ["before"] * (failure.first_at <= max(redrives)) + ["after"] * (
                failure.last_at > max(redrives)
            )
            when += f", {' and '.join(sides)} the {'last ' * (len(redrives) > 1)}redrive"
        workers = dict.fromkeys(map(describe_worker, filter(None, (failure.worker, failure.last_worker))))
        where = f", on {' and last on '.join(workers)}" if workers else ""
        error = failure.error.removesuffix(CELERY_RETRIED) or "no reason was given"
        if failure.error_type not in error and failure.error_type not in ("Timeout", "WorkerLost"):
            error = f"{failure.error_type}: {error}"
        if len(failures) == 1 and error == task.last_error and is_error_shown:
            yield f"Its error occurred {when}{where}."
        else:
            yield f"Error {number} of {len(failures)} occurred {when}{where}: {error}"
        if extent := evidence.extents.get(failure.fingerprint):
            yield _describe_extent(task, failure, extent)
    if read_error_kind(task) is ErrorKind.TIMED_OUT and (call := find_last_call(task.traceback)):
        source = f", at: {call.source}" if call.source else "."
        yield f"The attempt that timed out was stopped in {call.function} ({call.path}){source}"
    failed = sum(event.kind in _FAILED and bool(event.detail) for event in task.events)
    expected = count_retries(task) if is_celery(task) else task.attempts - 1
    if failures and sum(one.occurrences for one in failures) < max(failed, expected + (task.state == "dead")):
        yield "The list of errors is incomplete: a task retains only its first and its two latest errors."
    if failures and b':encrypted":"z4enc:2:' in task.payload:
        yield "The task has encrypted values, so its failures have no exception messages and no log."


def describe_worker(worker: str) -> str:
    """Return a phrase such as ``web-1:7 with release 4.18.0``."""
    process, _, release = worker.partition("/")
    return f"{process} with release {release}" if release else process


def _describe_extent(task: Task, failure: Failure, extent: Extent) -> str:
    # Timeouts share a fingerprint, whatever the attempts were waiting for.
    shared = "a timeout" if failure.error_type == "Timeout" else "the same cause"
    count, cause = sum(extent.states.values()), f"{shared} (fingerprint {failure.fingerprint})"
    text = f"No other {'examined ' * bool(extent.examined)}task of {task.namespace!r} had {cause}."
    if count:
        others = f"{'At least ' * bool(extent.examined)}{format_count(count, 'other task')}"
        text = f"{others} of {task.namespace!r} had {cause}: {format_states(extent.states)}."
    if extent.examined:
        text += (
            f" The count is incomplete: it covers the {extent.examined:,} tasks with the nearest due times."
        )
    return text


def find_sleep(task: Task) -> str:
    """Return the name of the sleep that ended the task's latest run, or an empty string."""
    for step in task.steps[-1:]:
        if step.wake_at and task.last_attempt_at and task.last_attempt_at <= step.finished_at:
            return _name_step(step)
    return ""


def _name_step(step: Step) -> str:
    return _SLEEP_SIGNATURE.sub("", step.name) if step.wake_at else step.name


def explain_steps(task: Task) -> Iterator[str]:
    """Yield the steps that have finished, slept or been interrupted. Their values are not shown."""
    steps = [step for step in task.steps if not step.name.encode().endswith(ANNOTATION_ENDINGS)]
    if names := [step.name for step in steps if not step.wake_at]:
        omitted = f"{len(names) - _MAX_LISTED} earlier ones, " * (len(names) > _MAX_LISTED)
        listed = ", ".join(map(repr, names[-_MAX_LISTED:]))
        yield f"These steps have run, and their outcomes are stored: {omitted}{listed}."
    sleeps = [
        step for step in steps if not (task.state == "scheduled" and _name_step(step) == find_sleep(task))
    ]
    for step, length in [(one, one.wake_at - one.finished_at) for one in sleeps if one.wake_at][
        -_MAX_LISTED:
    ]:
        start = format_timestamp(step.finished_at)
        yield f"Step {_name_step(step)!r} started a sleep of {format_duration(length)} at {start}."
    yield from _explain_interruptions(task, steps)


def _explain_interruptions(task: Task, steps: Sequence[Step]) -> Iterator[str]:
    """Yield the steps that were unfinished when an attempt was stopped. z4 does not store a step's start."""
    for previous, event in zip(task.events, task.events[1:], strict=False):
        is_stopped = event.kind in ("released", "canceled") and previous.kind in ("leased", "extended")
        before = [step for step in steps if step.finished_at <= event.at]
        after, at = steps[len(before) :], format_timestamp(event.at)
        if event.kind == "redriven" and event.detail:
            yield f"The redrive at {at} {event.detail}, so they {'ran' if task.attempts else 'run'} again."
        elif is_stopped or (
            event.kind in _FAILED and classify(ErrorKind, event.detail, event.cause) in INTERRUPTIONS
        ):
            cause = event.detail or f"the task was {event.kind}"
            if after and not after[0].wake_at:
                yield (
                    f"Step {_name_step(after[0])!r} {'may have run' if is_stopped else 'probably ran'} twice:"
                    f" it was the next step when an attempt was interrupted at {at}, because {cause}."
                )
            elif before:
                yield f"An attempt was interrupted after step {_name_step(before[-1])!r} at {at}: {cause}"


def measure_run(task: Task, now: datetime) -> timedelta:
    """Return the run time of the latest attempt of a leased, done or dead task, or else zero."""
    if task.last_attempt_at is None or task.state not in ("leased", "done", "dead"):
        return timedelta()
    return (task.finished_at or now) - task.last_attempt_at


def describe_slowness(task: Task, evidence: Evidence, now: datetime) -> str:
    """Return a phrase that compares the latest attempt with others if it is much slower, or else ""."""
    if len(evidence.durations) < _MIN_SAMPLE:
        return ""
    run, usual = measure_run(task, now), median_low(evidence.durations)
    if run < max(MIN_SLOW_RUN, usual * _SLOW_FACTOR):
        return ""
    return (
        f"{format_duration(run)}, much longer than usual (the median of {len(evidence.durations)} other runs "
        f"is {format_duration(usual)})"
    )


def describe_usual_run(evidence: Evidence) -> str:
    """Return a sentence with the usual run time of a task."""
    if not evidence.durations:
        return "Its usual run time is unknown, because no done task with its name was found."
    runs = format_count(len(evidence.durations), "other run")
    return f"The median of {runs} is {format_duration(median_low(evidence.durations))}."


def explain_timeout(task: Task, evidence: Evidence, now: datetime) -> str:
    """Return a sentence that states whether a timeout ends the running attempt of a task."""
    timeout, limit = evidence.leases.get(task.id, OpenLease()).timeout, find_time_limit(task)
    start = task.last_attempt_at or now
    if limit and start + limit > now and (not timeout or limit < timeout):
        return (
            f"Celery's time limit of {format_duration(limit)} ends the attempt at "
            f"{describe_time(start + limit, now)}, if the worker's pool enforces time limits."
        )
    if timeout:
        end = describe_time(start + timeout, now)
        return f"The timeout of {format_duration(timeout)} ends the attempt at {end}."
    if limit:
        return (
            f"Celery's time limit of {format_duration(limit)} has not ended it, and z4 has no timeout for it."
        )
    if is_celery(task):
        return "No timeout will end the attempt, unless its Celery worker is configured with a time limit."
    return "No timeout will end the attempt while its worker renews the lease."
