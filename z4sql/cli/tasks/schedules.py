"""``z4t schedule``: manages recurring schedules."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Final

from z4sql.cli.base.connection import connect
from z4sql.cli.base.errors import USAGE, CommandError
from z4sql.cli.base.output import bytes_json, print_json, print_pairs, print_table
from z4sql.cli.base.parser import Commands, add_command, parse_duration_argument, read_namespace
from z4sql.cli.tasks.tasks import add_content_flags, given_metadata, given_payload
from z4sql.times import format_both, format_duration, format_instant

if TYPE_CHECKING:
    from z4sql.client import Schedule

_TITLES: Final = ("namespace", "name", "when", "next at", "tasks")
_named = partial(
    add_command,
    about={
        "dest": "references",
        "nargs": "*",
        "metavar": "NAMESPACE [NAME]",
        "help": "without NAME: the one named as the namespace",
    },
)


def add(commands: Commands) -> None:
    """Register the ``schedule`` command and its subcommands."""
    parser = add_command(commands, "schedule", None, "make tasks again and again")
    nouns = parser.add_subparsers(dest="subcommand", required=True, metavar="COMMAND")
    create = _named(
        nouns, "create", _create, "make a schedule, or change the one of that name",
        example="z4t schedule create reports --cron '0 9 * * MON' --time-zone Europe/Berlin --payload weekly",
    )  # fmt: skip
    when = create.add_mutually_exclusive_group(required=True)
    when.add_argument("--cron", default="", metavar="'M H D M W'", help="minute, hour, day, month, weekday")
    when.add_argument(
        "--every", type=parse_duration_argument, metavar="DURATION", help="again and again after so long"
    )
    create.add_argument("--time-zone", default="", metavar="ZONE", help="as Europe/Berlin; UTC if not given")
    create.add_argument("--first-day", type=_day, metavar="DAY", help="not before it, as 2026-12-31")
    create.add_argument("--last-day", type=_day, metavar="DAY", help="not after it")
    create.add_argument(
        "--jitter", type=parse_duration_argument, metavar="DURATION", help="up to so much later, at random"
    )
    create.add_argument(
        "--overlap",
        default="",
        choices=("skip", "queue", "all"),
        help="while an earlier task of it is not finished: make none, let it wait, or run beside it",
    )
    create.add_argument(
        "--catch-up",
        default="",
        choices=("last", "none", "all"),
        help="after an outage: make the last of the missed tasks, none, or all",
    )
    create.add_argument(
        "--catch-up-within",
        type=parse_duration_argument,
        metavar="DURATION",
        help="with --catch-up all: of so long; 7d",
    )
    add_content_flags(create)
    listing = add_command(nouns, "list", _list, "print the schedules of a namespace, or all")
    listing.add_argument("name", nargs="?", metavar="NAMESPACE")
    _named(nouns, "get", _show, "print a schedule and its next times")
    _named(nouns, "pause", _pause, "make no tasks until it is resumed; what is missed is not made up for")
    _named(nouns, "resume", _resume, "go on with the next time from now")
    _named(nouns, "run-now", _run_now, "make a task beside those of its times, and print its id")
    _named(nouns, "delete", _delete, "delete a schedule; its tasks stay")


def _day(text: str) -> date:
    try:
        return date.fromisoformat(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r} is no day; write it as 2026-12-31") from None


def _reference(options: argparse.Namespace) -> tuple[str, str]:
    """Return the namespace and schedule name from the arguments. ``-ns`` replaces the first argument."""
    given = list(options.references)
    namespace = read_namespace(options, None if options.namespace or not given else given.pop(0))
    if len(given) > 1:
        raise CommandError("give one namespace and one name", USAGE)
    return namespace, given[0] if given else ""


def _create(options: argparse.Namespace) -> None:
    namespace, name = _reference(options)
    with connect(options, led=True) as client:
        schedule = client.schedule(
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
            metadata=given_metadata(options.metadata),
            payload=given_payload(options),
            priority=options.priority,
            group=options.group,
            limit_key=options.limit_key,
        )
    _print(options, schedule)


def _list(options: argparse.Namespace) -> None:
    namespace = options.name or options.namespace or options.queue or ""
    with connect(options) as client:
        found = client.schedules.list(namespace)
        if options.output == "json":
            for schedule in found:
                print_json(_json(schedule), lines=True)
        else:
            print_table(_TITLES, map(_row, found))


def _show(options: argparse.Namespace) -> None:
    with connect(options, led=True) as client:
        _print(options, client.schedules.get(*_reference(options)))


def _pause(options: argparse.Namespace) -> None:
    _change(options, lambda client, *reference: client.schedules.pause(*reference))


def _resume(options: argparse.Namespace) -> None:
    _change(options, lambda client, *reference: client.schedules.resume(*reference))


def _change(options: argparse.Namespace, change: Callable[..., Schedule]) -> None:
    with connect(options, led=True) as client:
        _print(options, change(client, *_reference(options)))


def _run_now(options: argparse.Namespace) -> None:
    namespace, name = _reference(options)
    with connect(options, led=True) as client:
        task_id = client.schedules.run_now(namespace, name)
    if options.output == "json":
        print_json({"id": task_id, "namespace": namespace})
    else:
        print(task_id)


def _delete(options: argparse.Namespace) -> None:
    with connect(options, led=True) as client:
        client.schedules.delete(*_reference(options))


def _when(schedule: Schedule) -> str:
    """Describe a schedule's interval, or its cron expression and time zone."""
    if schedule.every is not None:
        return f"every {format_duration(schedule.every)}"
    return f"{schedule.cron} {schedule.time_zone}"


def _row(schedule: Schedule) -> tuple[str, ...]:
    """Format a schedule as a table row with the columns in `_TITLES`."""
    next_at = "paused" if schedule.paused else "over"
    if schedule.next_times:
        next_at = format_instant(schedule.next_times[0])
    if schedule.error:
        next_at += " (failing)"
    return schedule.namespace, schedule.name, _when(schedule), next_at, str(schedule.tasks)


def _json(schedule: Schedule) -> dict[str, object]:
    shown: dict[str, object] = {
        "namespace": schedule.namespace,
        "name": schedule.name,
        "overlap": schedule.overlap,
        "catch_up": schedule.catch_up,
        "paused": schedule.paused,
        "created_at": format_instant(schedule.created_at),
        "tasks": schedule.tasks,
        "next_times": list(map(format_instant, schedule.next_times)),
    }
    if schedule.every is None:
        shown |= {"cron": schedule.cron, "time_zone": schedule.time_zone}
    else:
        shown["every_seconds"] = schedule.every.total_seconds()
    if schedule.catch_up_within:
        shown["catch_up_within_seconds"] = schedule.catch_up_within.total_seconds()
    if schedule.lateness:
        shown["lateness_seconds"] = schedule.lateness.total_seconds()
    if schedule.jitter:
        shown["jitter_seconds"] = schedule.jitter.total_seconds()
    if schedule.last_at is not None:
        shown["last_at"] = format_instant(schedule.last_at)
    for name in ("first_day", "last_day", "priority", "group", "limit_key", "error"):
        if value := getattr(schedule, name):
            shown[name] = value.isoformat() if isinstance(value, date) else value
    return {
        **shown,
        "metadata": dict(sorted(schedule.metadata.items())),
        **bytes_json("payload", schedule.payload),
    }


def _print(options: argparse.Namespace, schedule: Schedule) -> None:
    if schedule.is_redacted:
        if options.output == "json":
            print_json({"namespace": schedule.namespace, "name": schedule.name, "paused": schedule.paused})
        else:
            print(f"{schedule.namespace} {schedule.name} {'paused' if schedule.paused else 'active'}")
        return
    if options.output == "json":
        print_json(_json(schedule))
        return
    now = datetime.now(UTC)
    within = f" within {format_duration(schedule.catch_up_within)}" if schedule.catch_up_within else ""
    pairs = [
        ("namespace", schedule.namespace),
        ("name", schedule.name),
        ("when", _when(schedule)),
        ("first day", str(schedule.first_day or "")),
        ("last day", str(schedule.last_day or "")),
        ("jitter", f"up to {format_duration(schedule.jitter)}" if schedule.jitter else ""),
        ("overlap", schedule.overlap),
        ("catch up", schedule.catch_up + within),
        ("paused", "yes" if schedule.paused else ""),
        ("error", schedule.error),
        ("late by", format_duration(schedule.lateness) if schedule.lateness else ""),
        ("last at", format_both(schedule.last_at, now)),
        *(
            ("next at" if not at else "", format_both(time, now))
            for at, time in enumerate(schedule.next_times)
        ),
        ("tasks", str(schedule.tasks)),
    ]
    print_pairs(pairs)
