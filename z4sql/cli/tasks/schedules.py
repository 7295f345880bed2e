"""``z4t schedule``: manages recurring schedules."""

from __future__ import annotations

import argparse
from dataclasses import asdict
from datetime import UTC, date, datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Final, get_args

from z4sql.cli.base.connection import connect
from z4sql.cli.base.consistency import add_consistency_flags, connect_for_read, read_consistency
from z4sql.cli.base.errors import USAGE, CommandError
from z4sql.cli.base.output import print_json, print_pairs, print_table
from z4sql.cli.base.parser import (
    Commands,
    add_command,
    add_group,
    parse_duration_argument,
    parse_metadata_arguments,
    read_field_flags,
    read_namespace,
)
from z4sql.cli.tasks.declarations import warn_if_declared
from z4sql.cli.tasks.tasks import add_content_flags, read_payload_argument
from z4sql.proto.fields import SCHEDULE_OPTIONS, CatchUp, Overlap
from z4sql.task_json import bytes_json
from z4sql.times import describe_time, format_duration, format_timestamp

if TYPE_CHECKING:
    from z4sql.client import Schedule, ScheduleOutcome

_TITLES: Final = ("namespace", "name", "when", "next at", "tasks", "skipped")
_add_schedule_command = partial(
    add_command,
    about={
        "dest": "references",
        "nargs": "*",
        "metavar": "NAMESPACE [NAME]",
        "help": "namespace and schedule name (default name: that of the namespace)",
    },
)


def add(commands: Commands) -> None:
    """Register the ``schedule`` command and its subcommands."""
    subcommands = add_group(commands, "schedule", "manage recurring schedules", example="z4t schedule list")
    _add_create(subcommands)

    list_parser = add_command(
        subcommands, "list", _list, "list schedules", example="z4t schedule list reports"
    )
    add_consistency_flags(list_parser)
    list_parser.add_argument(
        "name", nargs="?", metavar="NAMESPACE", help="name of the namespace (default: all namespaces)"
    )

    get = _add_schedule_command(
        subcommands,
        "get",
        _get,
        "show a schedule and its next run times",
        example="z4t schedule get reports",
    )
    add_consistency_flags(get)

    for name, run, explanation in (
        ("pause", _pause, "pause a schedule; runs that fall in the pause are skipped"),
        ("resume", _resume, "resume a schedule at its next run time"),
        ("run-now", _run_now, "create an extra task from a schedule and print its ID"),
        ("delete", _delete, "delete a schedule, but not its existing tasks"),
    ):
        _add_schedule_command(subcommands, name, run, explanation, example=f"z4t schedule {name} reports")


def _add_create(subcommands: Commands) -> None:
    create = _add_schedule_command(
        subcommands,
        "create",
        _create,
        "create a schedule, or replace all options of the one with the same name",
        example="z4t schedule create reports --cron '0 9 * * MON' --time-zone Europe/Berlin --payload weekly",
    )

    when = create.add_mutually_exclusive_group(required=True)
    when.add_argument(
        "--cron",
        default="",
        metavar="'M H D M W'",
        help="cron expression: minute, hour, day, month, weekday (required without --every)",
    )
    when.add_argument(
        "--every",
        type=parse_duration_argument,
        metavar="DURATION",
        help="interval between runs (required without --cron)",
    )

    create.add_argument(
        "--time-zone", default="", metavar="ZONE", help="time zone, such as Europe/Berlin (default: UTC)"
    )
    create.add_argument(
        "--first-day",
        type=_parse_date,
        metavar="DAY",
        help="first date on which to run, such as 2026-12-31 (default: no limit)",
    )
    create.add_argument(
        "--last-day", type=_parse_date, metavar="DAY", help="last date on which to run (default: no limit)"
    )
    create.add_argument(
        "--jitter",
        type=parse_duration_argument,
        metavar="DURATION",
        help="maximum random delay of each run (default: 0s)",
    )
    create.add_argument(
        "--overlap",
        default="",
        choices=get_args(Overlap),
        help="action if the previous task is unfinished: 'skip' creates no task, 'queue' makes the new task "
        "wait, and 'all' runs both concurrently (default: skip, unless --catch-up is 'all'; then queue, or "
        "all if the schedule has a group or limit key)",
    )
    create.add_argument(
        "--catch-up",
        default="",
        choices=get_args(CatchUp),
        help="missed runs to create after an outage: 'last' creates only the most recent one, 'none' creates "
        "none, and 'all' creates each of them (default: last)",
    )
    create.add_argument(
        "--catch-up-within",
        type=parse_duration_argument,
        metavar="DURATION",
        help="maximum age of the missed runs for --catch-up all (default: 7d)",
    )
    create.add_argument(
        "--expire-after",
        type=parse_duration_argument,
        metavar="DURATION",
        help="time after its due time at which a waiting task expires (default: never)",
    )
    add_content_flags(create, SCHEDULE_OPTIONS)


def _parse_date(text: str) -> date:
    try:
        return date.fromisoformat(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"invalid date {text!r} (example: 2026-12-31)") from None


def _read_reference(options: argparse.Namespace) -> tuple[str, str]:
    """Return the namespace and schedule name from the command line. The namespace may come from ``-ns``."""
    references = list(options.references)
    if references and not options.namespace:
        namespace = read_namespace(options, references.pop(0))
    else:
        namespace = read_namespace(options, None)

    if len(references) > 1:
        raise CommandError("too many arguments: expected one namespace and one schedule name", USAGE)
    name = references[0] if references else ""
    return namespace, name


def _create(options: argparse.Namespace) -> None:
    namespace, name = _read_reference(options)
    client = connect(options, needs_leader=True)
    schedule = client.schedules.set(
        namespace,
        name=name,
        cron=options.cron,
        every=options.every,
        time_zone=options.time_zone,
        first_day=options.first_day,
        last_day=options.last_day,
        jitter=options.jitter or timedelta(0),
        overlap=options.overlap,
        catch_up=options.catch_up,
        catch_up_within=options.catch_up_within,
        metadata=parse_metadata_arguments(options.metadata),
        payload=read_payload_argument(options),
        expire_after=options.expire_after,
        **read_field_flags(options, SCHEDULE_OPTIONS),
    )

    _print(options, schedule)
    if name in ("", namespace):
        warn_if_declared(client, namespace, {"schedule": schedule})


def _list(options: argparse.Namespace) -> None:
    namespace = ""  # The default is all namespaces.
    if options.name or options.namespace or options.queue:
        namespace = read_namespace(options, options.name)

    client = connect_for_read(options)
    found = client.schedules.list(namespace, **read_consistency(options))
    if options.output == "json":
        for schedule in found:
            print_json(_schedule_json(schedule), lines=True)
    else:
        print_table(_TITLES, map(_format_row, found))


def _get(options: argparse.Namespace) -> None:
    client = connect_for_read(options)
    namespace, name = _read_reference(options)
    _print(options, client.schedules.get(namespace, name, **read_consistency(options)))


def _pause(options: argparse.Namespace) -> None:
    client = connect(options, needs_leader=True)
    namespace, name = _read_reference(options)
    _print(options, client.schedules.pause(namespace, name))


def _resume(options: argparse.Namespace) -> None:
    client = connect(options, needs_leader=True)
    namespace, name = _read_reference(options)
    _print(options, client.schedules.resume(namespace, name))


def _run_now(options: argparse.Namespace) -> None:
    namespace, name = _read_reference(options)
    client = connect(options, needs_leader=True)
    task_id = client.schedules.run_now(namespace, name)
    if options.output == "json":
        print_json({"id": task_id, "namespace": namespace})
    else:
        print(task_id)


def _delete(options: argparse.Namespace) -> None:
    namespace, name = _read_reference(options)
    client = connect(options, needs_leader=True)
    client.schedules.delete(namespace, name)
    if name in ("", namespace):
        warn_if_declared(client, namespace, {"schedule": "deleted"})


def _format_recurrence(schedule: Schedule) -> str:
    """Describe a schedule's interval, or its cron expression and time zone."""
    if schedule.every is not None:
        return f"every {format_duration(schedule.every)}"
    return f"{schedule.cron} {schedule.time_zone}"


def _format_row(schedule: Schedule) -> tuple[str, ...]:
    """Format a schedule as a table row with the columns in `_TITLES`."""
    if schedule.next_times:
        next_at = format_timestamp(schedule.next_times[0])
    elif schedule.paused:
        next_at = "paused"
    else:
        next_at = "finished"
    if schedule.error:
        next_at += " (failing)"

    recurrence = _format_recurrence(schedule)
    skipped = sum(schedule.skipped.values())
    return schedule.namespace, schedule.name, recurrence, next_at, str(schedule.tasks), str(skipped)


def _format_outcome(outcome: ScheduleOutcome) -> str:
    """Describe one run of a schedule on one line, including the ID and current state of its task."""
    text = outcome.kind if outcome.kind == "created" else f"{outcome.count} skipped ({outcome.kind})"
    task = f", task {outcome.task_id} is {outcome.task_state or 'deleted'}" if outcome.task_id else ""
    return f"{format_timestamp(outcome.at)} {text}{task}"


def _schedule_json(schedule: Schedule) -> dict[str, object]:
    fields: dict[str, object] = {
        "namespace": schedule.namespace,
        "name": schedule.name,
        "overlap": schedule.overlap,
        "catch_up": schedule.catch_up,
        "paused": schedule.paused,
        "created_at": format_timestamp(schedule.created_at),
        "tasks": schedule.tasks,
        "next_times": list(map(format_timestamp, schedule.next_times)),
        "skipped": schedule.skipped,
        "recent": [asdict(outcome) | {"at": format_timestamp(outcome.at)} for outcome in schedule.recent],
    }

    if schedule.expire_after:
        fields["expire_after_seconds"] = schedule.expire_after.total_seconds()
    if schedule.every is None:
        fields |= {"cron": schedule.cron, "time_zone": schedule.time_zone}
    else:
        fields["every_seconds"] = schedule.every.total_seconds()
    if schedule.catch_up_within:
        fields["catch_up_within_seconds"] = schedule.catch_up_within.total_seconds()
    if schedule.lateness:
        fields["lateness_seconds"] = schedule.lateness.total_seconds()
    if schedule.jitter:
        fields["jitter_seconds"] = schedule.jitter.total_seconds()
    if schedule.last_at is not None:
        fields["last_at"] = format_timestamp(schedule.last_at)
    if schedule.first_day:
        fields["first_day"] = schedule.first_day.isoformat()
    if schedule.last_day:
        fields["last_day"] = schedule.last_day.isoformat()
    if schedule.error:
        fields["error"] = schedule.error

    # The remaining fields describe the tasks that the schedule creates.
    for row in SCHEDULE_OPTIONS:
        if value := row.read(schedule):
            fields[row.name] = value
    fields["metadata"] = dict(sorted(schedule.metadata.items()))
    fields.update(bytes_json("payload", schedule.payload))
    return fields


def _print(options: argparse.Namespace, schedule: Schedule) -> None:
    if schedule.is_redacted:
        if options.output == "json":
            print_json({"namespace": schedule.namespace, "name": schedule.name, "paused": schedule.paused})
        else:
            state = "paused" if schedule.paused else "active"
            print(f"{schedule.namespace} {schedule.name} {state}")
    elif options.output == "json":
        print_json(_schedule_json(schedule))
    else:
        print_pairs(_schedule_pairs(schedule, datetime.now(UTC)))


def _schedule_pairs(schedule: Schedule, now: datetime) -> list[tuple[str, str]]:
    """Return the labels and values that describe a schedule. Only the first item of a list has a label."""
    within = f" within {format_duration(schedule.catch_up_within)}" if schedule.catch_up_within else ""
    pairs = [
        ("namespace", schedule.namespace),
        ("name", schedule.name),
        ("when", _format_recurrence(schedule)),
        ("first day", str(schedule.first_day or "")),
        ("last day", str(schedule.last_day or "")),
        ("jitter", f"up to {format_duration(schedule.jitter)}" if schedule.jitter else ""),
        ("expire after", format_duration(schedule.expire_after) if schedule.expire_after else ""),
        ("overlap", schedule.overlap),
        ("catch up", schedule.catch_up + within),
        ("paused", "yes" if schedule.paused else ""),
        ("error", schedule.error),
        ("late by", format_duration(schedule.lateness) if schedule.lateness else ""),
        ("last at", describe_time(schedule.last_at, now)),
    ]
    for index, next_time in enumerate(schedule.next_times):
        label = "next at" if index == 0 else ""
        pairs.append((label, describe_time(next_time, now)))

    skipped = ", ".join(f"{count} ({cause})" for cause, count in schedule.skipped.items() if count)
    pairs.append(("tasks", str(schedule.tasks)))
    pairs.append(("skipped", skipped))

    for index, outcome in enumerate(schedule.recent):
        label = "recent" if index == 0 else ""
        pairs.append((label, _format_outcome(outcome)))
    return pairs
