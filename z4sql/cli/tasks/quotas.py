"""``z4t quota``: limits on the number and size of stored tasks."""

from __future__ import annotations

import argparse
from collections.abc import Iterable
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Final

from z4sql.cli.base.connection import connect
from z4sql.cli.base.errors import NOT_FOUND, USAGE, CommandError
from z4sql.cli.base.output import print_json, print_table
from z4sql.cli.base.parser import Commands, add_command, read_namespace

if TYPE_CHECKING:
    from z4sql.client import Quota

_TITLES: Final = ("namespace", "tasks", "max tasks", "bytes", "max bytes")
_add_named = partial(
    add_command,
    about={
        "dest": "name",
        "nargs": "?",
        "metavar": "NAMESPACE",
        "help": "a namespace, or a pattern like 'a.*'",
    },
)


def add(commands: Commands) -> None:
    """Register the ``quota`` command and its subcommands."""
    parser = add_command(
        commands, "quota", None, "limit the number and size of stored tasks", example="z4t quota list"
    )
    verbs = parser.add_subparsers(dest="subcommand", required=True, metavar="COMMAND")
    add_command(verbs, "list", _list, "list all quotas with their usage", example="z4t quota list")
    _add_named(
        verbs,
        "get",
        _get,
        "print the quotas that apply to a namespace, with their usage",
        example="z4t quota get team_a.mail",
    )
    setting = _add_named(
        verbs,
        "set",
        _set,
        "create or change a quota (requires the admin role)",
        example="z4t quota set 'team_a.*' --max-tasks 1000000 --max-bytes 10GiB",
    )
    setting.add_argument(
        "--max-tasks",
        type=_parse_max_tasks,
        default=...,
        metavar="N",
        help="the maximum number of stored tasks in any state, or 'none' (default: unchanged)",
    )
    setting.add_argument(
        "--max-bytes",
        type=_parse_max_bytes,
        default=...,
        metavar="SIZE",
        help="the maximum total size of payloads and metadata, or 'none' (default: unchanged)",
    )
    _add_named(
        verbs,
        "delete",
        _delete,
        "delete a quota (requires the admin role)",
        example="z4t quota delete 'team_a.*'",
    )


def _parse_max_tasks(text: str) -> int | None:
    if text == "none":
        return None
    if not text.isdecimal():
        raise argparse.ArgumentTypeError(f"invalid number {text!r} (examples: 0, 50000, none)")
    return int(text)


def _parse_max_bytes(text: str) -> int | None:
    from z4sql.server.config import parse_size

    try:
        return None if text == "none" else parse_size(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"invalid size {text!r} (examples: 500MB, 2GiB, none)") from None


def _list(options: argparse.Namespace) -> None:
    with connect(options) as client:
        _print(options, client.quotas.list())


def _get(options: argparse.Namespace) -> None:
    name = read_namespace(options, options.name)
    with connect(options) as client:
        quotas = list(client.quotas.list(name))
    if not quotas:
        raise CommandError(f"no quota applies to {name!r}", NOT_FOUND)
    _print(options, quotas)


def _set(options: argparse.Namespace) -> None:
    name = read_namespace(options, options.name)
    if options.max_tasks is ... and options.max_bytes is ...:
        raise CommandError("specify --max-tasks, --max-bytes or both", USAGE)
    with connect(options, needs_leader=True) as client:
        _print(options, [client.quotas.set(name, max_tasks=options.max_tasks, max_bytes=options.max_bytes)])


def _delete(options: argparse.Namespace) -> None:
    name = read_namespace(options, options.name)
    with connect(options, needs_leader=True) as client:
        if not any(quota.namespace == name for quota in client.quotas.list(name)):
            raise CommandError(f"quota not found: {name!r}", NOT_FOUND)
        client.quotas.delete(name)


def _print(options: argparse.Namespace, quotas: Iterable[Quota]) -> None:
    if options.output == "json":
        for quota in quotas:
            print_json(asdict(quota), lines=True)
    else:
        print_table(_TITLES, map(_format_row, quotas))


def _format_row(quota: Quota) -> tuple[str, ...]:
    max_tasks, max_bytes = ("none" if one is None else str(one) for one in (quota.max_tasks, quota.max_bytes))
    used_bytes = f"{quota.used_bytes} (measuring)" if quota.measuring else str(quota.used_bytes)
    return quota.namespace, str(quota.used_tasks), max_tasks, used_bytes, max_bytes
