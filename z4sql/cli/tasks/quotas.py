"""``z4t quota``: limits on the tasks, records and keys that a tenant stores."""

from __future__ import annotations

import argparse
from collections.abc import Iterable
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Final

from z4sql.cli.base.connection import connect
from z4sql.cli.base.consistency import add_consistency_flags, connect_for_read, read_consistency
from z4sql.cli.base.errors import NOT_FOUND, USAGE, CommandError
from z4sql.cli.base.output import print_json, print_table
from z4sql.cli.base.parser import (
    Commands,
    add_command,
    add_group,
    parse_optional_count,
    read_namespace,
)
from z4sql.sizes import parse_size

if TYPE_CHECKING:
    from z4sql.client import Quota

_LIMITS: Final = {
    "tasks": "the maximum number of stored tasks in any state",
    "bytes": "the maximum total size of payloads and metadata",
    "records": "the maximum number of namespaces, schedules, unique keys, limit keys and batches",
    "keys": "the maximum number of keys and key leases that match the pattern",
    "key_bytes": "the maximum total size of the keys and values that match the pattern",
}
"""The help text of each limit, keyed by its name without the prefix ``max_``."""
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
    verbs = add_group(
        commands, "quota", "limit the tasks and keys that a tenant stores", example="z4t quota list"
    )

    list_parser = add_command(
        verbs, "list", _list, "list all quotas with their usage", example="z4t quota list"
    )
    add_consistency_flags(list_parser)

    get = _add_named(
        verbs,
        "get",
        _get,
        "print the quotas that apply to a namespace, with their usage",
        example="z4t quota get team_a.mail",
    )
    add_consistency_flags(get)

    setting = _add_named(
        verbs,
        "set",
        _set,
        "create or change a quota (requires the admin role)",
        example="z4t quota set 'team_a.*' --max-tasks 1000000 --max-bytes 10GiB",
    )
    for unit, text in _LIMITS.items():
        is_size = unit.endswith("bytes")
        setting.add_argument(
            f"--max-{unit.replace('_', '-')}",
            type=_parse_size if is_size else parse_optional_count,
            default=...,  # None cannot mean "unchanged", because it removes the limit.
            metavar="SIZE" if is_size else "N",
            help=f"{text}, or 'none' (default: unchanged)",
        )

    _add_named(
        verbs,
        "delete",
        _delete,
        "delete a quota (requires the admin role)",
        example="z4t quota delete 'team_a.*'",
    )


def _parse_size(text: str) -> int | None:
    try:
        return None if text == "none" else parse_size(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"invalid size {text!r} (examples: 500MB, 2GiB, none)") from None


def _list(options: argparse.Namespace) -> None:
    client = connect_for_read(options)
    _print(options, client.quotas.list(**read_consistency(options)))


def _get(options: argparse.Namespace) -> None:
    name = read_namespace(options, options.name)
    client = connect_for_read(options)
    quotas = list(client.quotas.list(name, **read_consistency(options)))
    if not quotas:
        raise CommandError(f"no quota applies to {name!r}", NOT_FOUND)
    _print(options, quotas)


def _set(options: argparse.Namespace) -> None:
    name = read_namespace(options, options.name)
    limits = {f"max_{unit}": getattr(options, f"max_{unit}") for unit in _LIMITS}
    if all(limit is ... for limit in limits.values()):
        raise CommandError("specify at least one limit, such as --max-tasks or --max-bytes", USAGE)

    client = connect(options, needs_leader=True)
    _print(options, [client.quotas.set(name, **limits)])


def _delete(options: argparse.Namespace) -> None:
    name = read_namespace(options, options.name)
    client = connect(options, needs_leader=True)
    quotas = list(client.quotas.list(name, linearizable=True))
    if not any(quota.namespace == name for quota in quotas):
        raise CommandError(f"quota not found: {name!r}", NOT_FOUND)
    client.quotas.delete(name)


def _print(options: argparse.Namespace, quotas: Iterable[Quota]) -> None:
    if options.output == "json":
        for quota in quotas:
            print_json(asdict(quota), lines=True)
        return

    # Tasks and bytes are always shown. Another unit is shown only if a quota limits it.
    listed = list(quotas)
    units: list[str] = []
    titles = ["namespace"]
    for unit in _LIMITS:
        if unit in ("tasks", "bytes") or any(getattr(quota, f"max_{unit}") is not None for quota in listed):
            units.append(unit)
            title = unit.replace("_", " ")
            titles += [title, f"max {title}"]

    rows: list[list[str]] = []
    for quota in listed:
        row = [quota.namespace]
        for unit in units:
            row.extend(_format(quota, unit))
        rows.append(row)
    print_table(titles, rows)


def _format(quota: Quota, unit: str) -> tuple[str, str]:
    """Return the cells for the usage and the limit of one `unit`."""
    used = getattr(quota, f"used_{unit}")
    limit = getattr(quota, f"max_{unit}")
    if limit is None:
        return str(used or "-"), "none"
    if quota.measuring and unit != "tasks":
        return f"{used} (measuring)", str(limit)
    return str(used), str(limit)
