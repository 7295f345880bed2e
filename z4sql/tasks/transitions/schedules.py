"""Changes schedules, and creates the tasks of their runs."""

import json
from collections.abc import Iterator

from z4sql.proto.failures import ReasonKind
from z4sql.proto.fields import AUTOMATIC_PREFIX
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.formats.keys import (
    SEQUENCE,
    deliver_at_of,
    format_key_id,
    namespace_of_new_task,
    namespace_prefix,
)
from z4sql.tasks.formats.record import FLAG_BY_CLOCK, NONE, Record, read_unique_key
from z4sql.tasks.formats.results import CREATED, CreateOutcome, ItemOutcome, created_count, item_outcomes
from z4sql.tasks.formats.steps import find_wake_us
from z4sql.tasks.tables.quotas import task_size
from z4sql.tasks.transitions.changes import change_task
from z4sql.tasks.transitions.creation import create_tasks, encode_outcome
from z4sql.tasks.transitions.quotas import check_records, has_space
from z4sql.tasks.transitions.retirement import key_holder
from z4sql.tasks.transitions.state import Tables


def set_schedule(tables: Tables, command: pb.SetSchedule) -> None:
    """Create, change or delete a schedule.

    Raises:
        QuotaExceeded: If the schedule or its namespace does not fit into a quota.
    """
    ns_prefix = namespace_prefix(command.namespace.encode())
    if tables.quotas.limits_records(ns_prefix):
        check_records(tables, ns_prefix, tables.schedules.count_added_records(command))
    tables.namespaces.ensure_exist(tables.batch, {ns_prefix}, tables.now.monotonic_us)
    tables.schedules.set(command)


def record_manual_run(tables: Tables, create: pb.CreateTasks, result: bytes, sequence: int) -> None:
    """Add a manual run to the history, if its command has created a task with the number ``sequence``."""
    if not created_count(create, result):
        return
    # The result of a repeated request has an earlier sequence number.
    _, first_sequence, _ = CREATED.unpack_from(result)
    if first_sequence != sequence:
        return

    task_key = create.task_keys[0] + SEQUENCE.pack(sequence)
    metadata = json.loads(Record(create.records[0]).metadata)
    detail = {"schedule": metadata["schedule"]}
    tables.history.record_tasks("schedule_run", [task_key], [task_key], detail=detail)


def run_when_due(tables: Tables, command: pb.Command) -> bytes:
    """Create the tasks for a schedule's due runs, and advance the schedule to its next run time.

    Do nothing if the schedule's next run time no longer matches the command, or if a quota is exhausted.
    """
    create = command.create_tasks
    occurrence = create.occurrence
    if not tables.schedules.is_next(occurrence):
        return encode_outcome(command, CreateOutcome.STALE)

    ns_prefix = namespace_prefix(occurrence.namespace.encode())
    size_bytes = sum(map(task_size, create.records))
    if not has_space(tables, ns_prefix, len(create.records), size_bytes):
        return encode_outcome(command, CreateOutcome.OVER_QUOTA)

    superseded_id = _supersede_retry(tables, create)
    result = create_tasks(tables, command)

    tables.schedules.advance(occurrence, created_count(create, result))
    outcomes = list(_list_outcomes(tables, create, result, superseded_id))
    tables.schedules.record(occurrence, outcomes)
    return result


def _supersede_retry(tables: Tables, create: pb.CreateTasks) -> str:
    """Cancel a schedule's previous task if it is waiting for a retry, so that the new run can proceed.

    Return the ID of the canceled task, or an empty string if no task was canceled.
    """
    if not create.unique_tasks:
        return ""

    # The previous task is the one that holds the unique key of the new run.
    unique_key = read_unique_key(create.records[0])
    holder = key_holder(tables, namespace_of_new_task(create.task_keys[0]), unique_key)
    if holder is None or holder.record is None or not holder.waits:
        return ""

    record = Record(holder.record)
    on_task_clock_us = tables.now.wall_us if record.flags & FLAG_BY_CLOCK else tables.now.monotonic_us
    was_attempted = record.last_attempt_at_us != NONE
    is_due = record.next_attempt_at_us <= on_task_clock_us
    if not was_attempted or is_due:
        return ""
    # A sleeping task has not failed, and canceling it would drop its remaining steps.
    if find_wake_us(record) is not None:
        return ""

    reason = AUTOMATIC_PREFIX + "superseded by its schedule"
    tables.history.author = pb.Author(reason=reason, kind=ReasonKind.AUTOMATIC)
    change_task(tables, pb.ChangeTask(id_key=holder.id_key, kind=pb.ChangeTask.CANCEL))
    return format_key_id(holder.id_key)


def _list_outcomes(
    tables: Tables, create: pb.CreateTasks, result: bytes, superseded_id: str
) -> Iterator[pb.ScheduleHistory.Outcome]:
    """Yield the entries to add to a schedule's run history after its tasks have been created.

    Each entry records that a run was created, skipped, missed or superseded. The oldest entry is first.
    """
    outcome = pb.ScheduleHistory.Outcome
    wall_us = tables.now.wall_us
    if superseded_id:
        yield outcome(kind="superseded", at_us=wall_us, count=1, task_id=superseded_id)
    if create.occurrence.missed:
        yield outcome(kind="missed", at_us=wall_us, count=create.occurrence.missed)

    # A result without items means that all tasks were created.
    _, first_sequence, _ = CREATED.unpack_from(result)
    items = item_outcomes(create, result)
    for position, partial_key in enumerate(create.task_keys):
        if not items or items[position] == ItemOutcome.CREATED:
            id_key = partial_key + SEQUENCE.pack(first_sequence + position)
            yield outcome(kind="created", at_us=deliver_at_of(id_key), count=1, task_id=format_key_id(id_key))
            continue
        if items[position] != ItemOutcome.KNOWN:
            continue

        # An earlier task holds the unique key, so this run has replaced that task or was skipped.
        ns_prefix = namespace_of_new_task(partial_key)
        unique_key = read_unique_key(create.records[position])
        holder = tables.unique_keys.holder(ns_prefix, unique_key, tables.now.monotonic_us)
        if holder is None:
            continue

        if create.unique_tasks[position].on_existing == pb.UniqueTask.REPLACE:
            kind = "created"
        elif holder.waits:
            kind = "waiting"
        else:
            kind = "running"
        yield outcome(kind=kind, at_us=wall_us, count=1, task_id=format_key_id(holder.id_key))
