"""Cancels, deletes, runs or redrives the tasks that ``--where`` selects, after showing them."""

import argparse
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Final, TextIO

from z4sql.cli.base.connection import connect, get_connection
from z4sql.cli.base.errors import INTERRUPTED, OK, report, report_error
from z4sql.cli.base.output import (
    confirm,
    describe_change,
    preview_arguments,
    print_json,
    print_table,
)
from z4sql.cli.base.progress import Progress, track_progress
from z4sql.cli.tasks.conditions import Selection, select_tasks
from z4sql.cli.tasks.id_changes import read_tasks
from z4sql.cli.tasks.lookup import check_namespace_exists
from z4sql.client import AccessDenied, Z4Error
from z4sql.client.bulk_changes import BulkChanger, divide_redrive, select_ids
from z4sql.client.connections.connection import BulkCall
from z4sql.client.connections.http_connection import run_blocking
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import CHANGEABLE_STATES, BulkChange, TaskState
from z4sql.times import describe_time, format_count

_SAMPLE_SIZE: Final = 5
_PART_TIMEOUT_S: Final = 60.0
_CHANGED_MEANWHILE: Final = "changed state or deleted since the query"
_REJECTIONS: Final = {
    "cancel": _CHANGED_MEANWHILE,
    "purge": _CHANGED_MEANWHILE,
    "run_now": f"past expire_at, or {_CHANGED_MEANWHILE}",
    "redrive": "unique key held by another task, or changed during the call",
}
"""The reasons for which a bulk call skips a listed task. Its response has only the number of changes."""


class _Run(BulkCall):
    """A bulk call that shows its progress, and stops between two of its parts after a signal."""

    def __init__(self, progress: Progress, total: int, timeout_s: float | None) -> None:
        super().__init__(_PART_TIMEOUT_S, timeout_s)
        self._progress = progress
        self._total = total

    @contextmanager
    def next_part(self) -> Iterator[float]:
        if self._progress.is_interrupted:
            raise InterruptedError
        self._progress.show(f"{self.count} of {self._total} tasks changed")
        with super().next_part() as timeout_s:
            yield timeout_s


def change_matching(options: argparse.Namespace, pattern: str, change: BulkChange) -> int:
    """Apply `change` to the tasks of `pattern` that match ``--where``, and return the exit code."""
    states = CHANGEABLE_STATES["remove" if change == "purge" else change]
    if change == "redrive" and not options.states:
        states = ("dead",)

    check_namespace_exists(connect(options, needs_leader=True), pattern, suggest=change != "purge")
    selection = select_tasks(options, pattern, states)

    total = 0
    skipped = Counter[str]()
    for (_, state), count in selection.counts.items():
        if state in states:
            total += count
        elif change == "redrive" and state in CHANGEABLE_STATES[change]:
            skipped[f"state is {state}, which requires --state {state}"] += count
        else:
            skipped[f"state is {state}"] += count

    is_result = options.dry_run and options.output == "table"
    _print_preview(options, selection, states, sys.stdout if is_result else sys.stderr)
    if options.dry_run or not total:
        _print_summary(options, change, total, skipped)
        return OK

    action = "delete" if change == "purge" else change.replace("_", " ")
    confirm(f"{action} {format_count(total, 'task')} of {pattern!r}?", yes=options.yes)
    return _apply(options, change, selection, states, total=total, skipped=skipped)


def _print_preview(
    options: argparse.Namespace, selection: Selection, states: tuple[TaskState, ...], out: TextIO
) -> None:
    """Print the number of tasks by namespace and state, and the first tasks of the first namespaces."""
    counts = [
        (namespace, state, str(count), "" if state in states else "skipped")
        for (namespace, state), count in selection.counts.items()
    ]
    if print_table(("NAMESPACE", "STATE", "TASKS", ""), counts, out):
        print(file=out)

    now = datetime.now(UTC)
    namespaces = selection.list_ids(states)[:_SAMPLE_SIZE]
    rows = []
    for namespace, task_ids in namespaces:
        sample_ids = task_ids[: _SAMPLE_SIZE // len(namespaces)]
        for task in read_tasks(options, namespace, sample_ids, states, with_payload=True):
            due = describe_time(task.next_attempt_at or task.deliver_at, now)
            rows.append((task.id, namespace, due, preview_arguments(task.payload)))
    if print_table(("ID", "NAMESPACE", "DUE", "ARGUMENTS"), rows, out, foldable_columns=1):
        print(file=out)


def _apply(
    options: argparse.Namespace,
    change: BulkChange,
    selection: Selection,
    states: tuple[TaskState, ...],
    *,
    total: int,
    skipped: Counter[str],
) -> int:
    """Change the `total` selected tasks in `states`, print the summary, and return the exit code."""
    exit_code = OK
    is_exact = True
    with track_progress() as progress:
        run = _Run(progress, total, options.timeout_s)
        try:
            calls = _plan_calls(options, change, selection, states)
            sent = sum(len(task_ids) for _, lists in calls for _, task_ids in lists)
            skipped[_CHANGED_MEANWHILE] += total - sent

            for state, lists in calls:
                request = pb.ChangeTasksRequest(change=change, states=[state], allow_partial=True)
                request.force = getattr(options, "force", False)
                request.discard_steps = getattr(options, "discard_steps", False)
                run_blocking(BulkChanger(get_connection(options), run, request).apply(select_ids(lists)))
            skipped[_REJECTIONS[change]] += sent - run.count
        except (InterruptedError, KeyboardInterrupt, Z4Error) as error:
            # The failed call may have changed tasks that its response would have counted.
            is_exact = isinstance(error, InterruptedError | AccessDenied)
            progress.clear()
            if isinstance(error, Z4Error):
                exit_code = report_error(error)
            else:
                report("interrupted. Repeat the command to continue")
                exit_code = INTERRUPTED
            skipped["not confirmed before the command stopped"] = (
                total - run.count - skipped[_CHANGED_MEANWHILE]
            )

    _print_summary(options, change, run.count, skipped, is_exact=is_exact)
    return exit_code


def _plan_calls(
    options: argparse.Namespace, change: BulkChange, selection: Selection, states: tuple[TaskState, ...]
) -> list[tuple[str, list[tuple[str, list[str]]]]]:
    """Return the bulk calls in order. Each has a state, and the namespaces and IDs selected in that state."""
    if change != "redrive":
        # The scheduled tasks come first and the leased ones next, which is the safe order of a removal.
        return [(state, selection.list_ids([state])) for state in states]

    tasks = [
        task
        for state in states
        for namespace, task_ids in selection.list_ids([state])
        for task in read_tasks(options, namespace, task_ids, [state])
    ]
    return [(state, [(namespace, task_ids)]) for namespace, state, task_ids in divide_redrive(tasks)]


def _print_summary(
    options: argparse.Namespace,
    change: BulkChange,
    count: int,
    skipped: Counter[str],
    *,
    is_exact: bool = True,
) -> None:
    reasons = dict(+skipped)  # This omits the counts of zero.
    if options.output == "json":
        print_json({"changed": count, "dry_run": options.dry_run, "skipped": reasons})
        return

    prefix = "" if is_exact else "at least "
    print(prefix + describe_change(count, change, dry_run=options.dry_run))
    for reason, skipped_count in reasons.items():
        print(f"{skipped_count} skipped: {reason}")
