"""``z4t kv``: reads and writes the cluster's key-value store."""

from __future__ import annotations

import argparse
import os
import sys
from typing import TYPE_CHECKING, Final

from z4sql.cli.base.connection import connect
from z4sql.cli.base.errors import FAILED, OK
from z4sql.cli.base.output import clean, print_json
from z4sql.cli.base.parser import Commands, add_command, parse_count_argument, parse_duration_argument
from z4sql.cli.base.terminal import data_stdout
from z4sql.cli.cluster.members import add_kv_raft_commands
from z4sql.task_json import bytes_json

if TYPE_CHECKING:
    from z4sql.client import Key, KeyChange
    from z4sql.client.client import Keys

_SHARD: Final = "keys"
"""Name of the built-in key-value shard."""


def add(commands: Commands) -> None:
    """Register the ``kv`` command and its subcommands."""
    group = add_command(commands, "kv", None, "read and write the key-value store", example="z4t kv get mode")
    verbs = group.add_subparsers(dest="verb", required=True, metavar="COMMAND")

    set_parser = add_command(
        verbs, "set", _set, "set the value of a key", example="z4t kv set mode quiet --ttl 1h"
    )
    set_parser.add_argument("key", metavar="KEY", help="name of the key")
    set_parser.add_argument("value", metavar="VALUE", help="new value, or - to read it from stdin")
    set_parser.add_argument(
        "--ttl", type=parse_duration_argument, metavar="DURATION", help="time to live (default: no expiry)"
    )
    set_parser.add_argument(
        "--lease",
        default="",
        metavar="NAME",
        help="lease to attach; the key is deleted when the lease expires (default: none)",
    )
    set_parser.add_argument(
        "--if-version",
        type=int,
        metavar="N",
        help="version that the key must have, or 0 if it must not exist (default: no check)",
    )

    get_parser = add_command(
        verbs,
        "get",
        _get,
        "print the value of a key; exit with 1 if it does not exist",
        example="z4t kv get mode",
    )
    get_parser.add_argument("key", metavar="KEY", help="name of the key")

    list_parser = add_command(
        verbs, "list", _list, "list the keys that start with a prefix", example="z4t kv list config/"
    )
    list_parser.add_argument(
        "prefix", nargs="?", default="", metavar="PREFIX", help="key prefix (default: all keys)"
    )
    list_parser.add_argument(
        "--limit", type=parse_count_argument, metavar="N", help="maximum number of keys (default: no limit)"
    )

    delete_parser = add_command(
        verbs,
        "delete",
        _delete,
        "delete a key and print its value; exit with 1 if it does not exist",
        example="z4t kv delete mode",
    )
    delete_parser.add_argument("key", metavar="KEY", help="name of the key")

    watch_parser = add_command(
        verbs,
        "watch",
        _watch,
        "print the current keys, then stream their changes",
        example="z4t kv watch config/",
    )
    watch_parser.add_argument(
        "prefix", nargs="?", default="", metavar="PREFIX", help="key prefix (default: all keys)"
    )
    watch_parser.add_argument(
        "--count",
        type=parse_count_argument,
        metavar="N",
        help="number of changes after which to exit (default: no limit)",
    )

    # Accept --shard both before and after the subcommand. A subcommand has no default, which would
    # overwrite a flag that precedes it.
    for parser in (group, *verbs.choices.values()):
        default = _SHARD if parser is group else argparse.SUPPRESS
        parser.add_argument(
            "--shard",
            default=default,
            metavar="NAME",
            help=f"key-value shard to use; see `z4t shard create` (default: {_SHARD})",
        )

    add_kv_raft_commands(verbs, "z4t kv")


def _open_store(options: argparse.Namespace) -> Keys:
    client = connect(options, needs_leader=True, shard=options.shard)
    return client.keys if options.shard == _SHARD else client.keys.in_shard(options.shard)


def _set(options: argparse.Namespace) -> None:
    value = sys.stdin.buffer.read() if options.value == "-" else os.fsencode(options.value)
    keys = _open_store(options)
    version = keys.set(
        options.key,
        value,
        ttl=options.ttl,
        lease=options.lease,
        expected_version=options.if_version,
    )
    if options.output == "json":
        print_json({"key": options.key, "version": version})


def _get(options: argparse.Namespace) -> int:
    keys = _open_store(options)
    return _print(options, keys.get(options.key))


def _delete(options: argparse.Namespace) -> int:
    from z4sql.client import AccessDenied, PreconditionFailed

    keys = _open_store(options)
    while True:
        try:
            found = keys.get(options.key)
            if found is not None:
                keys.delete(options.key, expected_version=found.version)
        except PreconditionFailed:
            continue  # The key changed concurrently. Retry, so that the deleted value is printed.
        except AccessDenied:
            # A user with write-only permission may delete the key but not see its value.
            return OK if keys.delete(options.key) else FAILED
        return _print(options, found)


def _print(options: argparse.Namespace, found: Key | None) -> int:
    if found is None:
        return FAILED
    if options.output == "json":
        print_json(_key_json(found))
    else:
        data_stdout().write(found.value + b"\n")
        sys.stdout.flush()
    return OK


def _list(options: argparse.Namespace) -> None:
    keys = _open_store(options)
    for number, found in enumerate(keys.list(options.prefix), 1):
        if options.output == "json":
            print_json(_key_json(found), lines=True)
        else:
            print(clean(found.key))
        if number == options.limit:
            return


def _watch(options: argparse.Namespace) -> None:
    remaining = options.count
    keys = _open_store(options)
    for change in keys.watch(options.prefix):
        if options.output == "json":
            print_json(_change_json(change), lines=True)
        elif change.key:
            print(change.kind, clean(change.key), clean(change.value.decode(errors="replace")))
        sys.stdout.flush()

        if remaining is not None and change.key:
            remaining -= 1
            if not remaining:
                return


def _key_json(found: Key) -> dict[str, object]:
    fields: dict[str, object] = {"key": found.key}
    fields |= bytes_json("value", found.value)
    fields["version"] = found.version
    if found.lease:
        fields["lease"] = found.lease
    return fields


def _change_json(change: KeyChange) -> dict[str, object]:
    fields: dict[str, object] = {"kind": change.kind}
    if change.key:
        fields |= {"key": change.key, "version": change.version}
    if change.kind == "set":
        fields |= bytes_json("value", change.value)
    return fields
