"""``z4t task list``, ``z4t dead list`` and ``z4t dead groups``, which read one namespace or many."""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime
from itertools import islice
from typing import TYPE_CHECKING, Final

from z4sql.cli.base.connection import get_client
from z4sql.cli.base.consistency import add_consistency_flags, connect_for_read, read_consistency
from z4sql.cli.base.output import LIST_TITLES, preview_arguments, print_json, print_table, task_row
from z4sql.cli.base.parser import (
    Commands,
    add_command,
    add_range_flags,
    add_where_flag,
    parse_count_argument,
    read_namespace,
    read_range_flags,
)
from z4sql.cli.tasks.lookup import check_namespace_exists, list_namespaces
from z4sql.patterns import WILDCARD, is_pattern, matches_pattern
from z4sql.proto.fields import get_task_name
from z4sql.task_json import task_json
from z4sql.times import format_relative

if TYPE_CHECKING:
    from z4sql.client import Task

_LIST_LIMIT: Final = 100
_MAX_PAGE_SIZE: Final = 500
_NAMESPACE_ARGUMENT: Final = {
    "dest": "name",
    "nargs": "?",
    "metavar": "NAMESPACE",
    "help": "namespace, or a pattern such as 'shop.*' (default: -ns, or else all namespaces)",
}


def add_task_list(commands: Commands) -> None:
    """Register ``list`` among the subcommands of ``task``."""
    parser = add_command(
        commands,
        "list",
        _list_tasks,
        "list tasks by namespace and delivery time",
        example="z4t task list welcome_emails --from -1h --to +1h -s scheduled,leased",
        about=_NAMESPACE_ARGUMENT,
    )
    _add_list_flags(parser)
    add_range_flags(parser)


def add_dead_lists(commands: Commands) -> None:
    """Register ``list`` and ``groups`` among the subcommands of ``dead``."""
    parser = add_command(
        commands,
        "list",
        _list_dead_tasks,
        "list dead tasks with their arguments and errors",
        example="z4t dead list 'shop.*' --where 'finished_at >= CURDATE()'",
        about=_NAMESPACE_ARGUMENT,
    )
    _add_list_flags(parser)
    add_range_flags(parser, states=False)
    parser.set_defaults(states=("dead",))

    groups = add_command(
        commands,
        "groups",
        _count_dead_tasks,
        "count dead tasks by the cause of their last failure",
        example="z4t dead groups --where 'finished_at >= CURDATE()'",
        about=_NAMESPACE_ARGUMENT,
    )
    add_range_flags(groups, states=False)
    add_where_flag(groups)
    add_consistency_flags(groups)
    groups.set_defaults(states=("dead",))


def _add_list_flags(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--limit",
        type=parse_count_argument,
        default=_LIST_LIMIT,
        help=f"maximum number of tasks (default: {_LIST_LIMIT})",
    )
    parser.add_argument("--all", action="store_true", help="list all matching tasks, ignoring --limit")
    parser.add_argument(
        "--payload", action="store_true", dest="with_payload", help="include the payloads in JSON output"
    )
    add_where_flag(parser)
    add_consistency_flags(parser)


def _read_pattern(options: argparse.Namespace) -> str:
    """Return the namespace or the pattern of the command line, or else the pattern for all namespaces."""
    # An empty name, as from an unset shell variable, is an error and does not select everything.
    if options.name is None and options.namespace is None and options.queue is None:
        return WILDCARD
    return read_namespace(options, options.name)


def read_selected_tasks(
    options: argparse.Namespace, pattern: str, *, with_payload: bool, page_size: int = _MAX_PAGE_SIZE
) -> Iterator[Task]:
    """Yield the tasks that the flags select, one namespace after another."""
    selection = read_range_flags(options)
    client = connect_for_read(options)
    if options.where is not None:
        from z4sql.cli.tasks.conditions import read_matching

        if pattern != WILDCARD:
            check_namespace_exists(client, pattern, allow_stale=options.allow_stale)
        yield from read_matching(options, pattern, with_payload=with_payload)
        return

    names = [pattern]
    if is_pattern(pattern):
        # The counts save a call for each namespace that has no task in the selected states.
        names = [
            namespace.name
            for namespace in list_namespaces(client, **read_consistency(options))
            if matches_pattern(namespace.name, pattern)
            and any(namespace.tasks.get(state) for state in options.states or namespace.tasks)
        ]

    for name in names:
        yield from client.list(
            name,
            **selection,
            states=options.states or "all",
            with_payload=with_payload,
            page_size=page_size,
            **read_consistency(options),
        )


def _report_no_tasks(options: argparse.Namespace, pattern: str) -> None:
    """Report an empty result, or raise `NotFound` if the name may be misspelled."""
    if pattern == WILDCARD:
        print("no matching tasks in any namespace", file=sys.stderr)
        return

    check_namespace_exists(get_client(options), pattern, allow_stale=options.allow_stale)
    print(f"no matching tasks in {pattern!r}", file=sys.stderr)


def _list_tasks(options: argparse.Namespace) -> None:
    _list(options, _print_tasks, with_payload=options.with_payload)


def _list_dead_tasks(options: argparse.Namespace) -> None:
    _list(options, _print_dead_tasks, with_payload=options.with_payload or options.output == "table")


def _list(
    options: argparse.Namespace, print_tasks: Callable[[Iterable[Task], str], int], *, with_payload: bool
) -> None:
    """Print the selected tasks as JSON, or else with `print_tasks`, which returns their number."""
    pattern = _read_pattern(options)
    limit = None if options.all else options.limit
    # One task beyond the limit is read to find out whether the list is truncated.
    page_size = min(_MAX_PAGE_SIZE, limit + 1) if limit else _MAX_PAGE_SIZE

    tasks = read_selected_tasks(options, pattern, with_payload=with_payload, page_size=page_size)
    selected = islice(tasks, limit)
    if options.output == "json":
        count = 0
        for count, task in enumerate(selected, start=1):  # noqa: B007 - read after the loop
            print_json(task_json(task, with_payload=with_payload), lines=True)
    else:
        count = print_tasks(selected, pattern)

    if not count:
        _report_no_tasks(options, pattern)
    if next(tasks, None) is not None:
        print(f"showing only the first {limit} tasks; pass --all or --limit N for more", file=sys.stderr)


def _print_tasks(tasks: Iterable[Task], pattern: str) -> int:
    now = datetime.now(UTC)
    if is_pattern(pattern):
        return print_table(
            ("NAMESPACE", *LIST_TITLES), ((task.namespace, *task_row(task, now)) for task in tasks)
        )
    return print_table(LIST_TITLES, (task_row(task, now) for task in tasks))


def _print_dead_tasks(tasks: Iterable[Task], pattern: str) -> int:
    now = datetime.now(UTC)
    rows = [_format_dead_task(task, now) for task in tasks]

    titles = ["ID"]
    if is_pattern(pattern):
        titles.append("NAMESPACE")
    if any(row["NAME"] for row in rows):
        titles.append("NAME")
    titles += ["DIED", "ATTEMPTS", "ARGUMENTS", "LAST ERROR"]

    return print_table(titles, ([row[title] for title in titles] for row in rows), foldable_columns=2)


def _format_dead_task(task: Task, now: datetime) -> dict[str, str]:
    """Return the cells of a dead task by their titles. A name that equals the namespace is omitted."""
    name = get_task_name(task.namespace, task.metadata)

    return {
        "ID": task.id,
        "NAMESPACE": task.namespace,
        "NAME": "" if name == task.namespace else name,
        "DIED": format_relative(task.finished_at or task.deliver_at, now),
        "ATTEMPTS": str(task.attempts),
        "ARGUMENTS": preview_arguments(task.payload),
        "LAST ERROR": task.last_error,
    }


def _count_dead_tasks(options: argparse.Namespace) -> None:
    pattern = _read_pattern(options)

    # A group belongs to one namespace, as a redrive does. The error of its first task serves as its example.
    counts: Counter[tuple[str, str]] = Counter()
    examples: dict[tuple[str, str], str] = {}
    for task in read_selected_tasks(options, pattern, with_payload=False):
        group = (task.namespace, task.error_fingerprint)
        counts[group] += 1
        examples.setdefault(group, task.last_error)

    rows = [
        {"namespace": namespace, "fingerprint": fingerprint, "tasks": count}
        | {"example": examples[namespace, fingerprint]}
        for (namespace, fingerprint), count in counts.most_common()
    ]
    if not rows:
        _report_no_tasks(options, pattern)

    if options.output == "json":
        for row in rows:
            print_json(row, lines=True)
        return

    keys = ["fingerprint", "tasks", "example"]
    if is_pattern(pattern):
        keys.insert(0, "namespace")
    titles = [key.upper() for key in keys]
    print_table(titles, ([str(row[key]) for key in keys] for row in rows), foldable_columns=1)
