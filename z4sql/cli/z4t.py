"""The ``z4t`` program, a command-line client for a running cluster.

Data goes to stdout, and one-line errors go to stderr. The exit codes are 0 (success), 1 (rejected or failed),
2 (invalid usage or value), 3 (not found), 4 (unavailable), 5 (not allowed in the task's state), 6 (access
denied) and 130 (interrupted).
"""

import argparse
import io
import os
import sys
from collections.abc import Sequence
from itertools import chain
from typing import Final

from z4sql.cli.base.errors import FAILED, INTERRUPTED, OK, redact_stderr, report_error
from z4sql.cli.base.parser import VERSION_TEXT, create_common_flags, format_example
from z4sql.cli.base.terminal import escaped_output
from z4sql.client.access import change_reason
from z4sql.client.runtime.command_line import Parser

_TOPICS: Final = {
    "common commands": ("status", "task", "dead", "namespace", "schedule"),
    "more about tasks": ("produce", "consume", "export", "limit", "quota"),
    "cluster": (
        "health",
        "check",
        "backup",
        "member",
        "add-peer",
        "remove-peer",
        "leader",
        "drain",
        "voters",
    ),
    "tools": ("bench", "completion"),
}
_RARE_COMMANDS: Final = ("kv", "bus", "shard", "replica", "plan", "info", "fault")
LISTED_COMMANDS: Final = (*chain.from_iterable(_TOPICS.values()), *_RARE_COMMANDS)
"""The commands that the help lists."""
COMMANDS: Final = (*LISTED_COMMANDS, "ping", "add_node", "remove_node")
"""All commands, including the names from kv-raft."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        # JSON is UTF-8 regardless of the locale, and all stored text must be printable.
        sys.stdout.reconfigure(encoding="utf-8")
    with redact_stderr(arguments), escaped_output():
        return _run(arguments)


def _run(arguments: Sequence[str] | None) -> int:
    try:
        options = make_parser().parse_args(arguments)
        with change_reason(options.reason):
            return options.run(options) or OK
    except KeyboardInterrupt:
        return INTERRUPTED
    except BrokenPipeError:
        # The reader closed the pipe. Redirect stdout so that the flush at exit does not fail too.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return FAILED
    except Exception as error:
        return report_error(error)


def make_parser() -> argparse.ArgumentParser:
    """Build the parser for all commands. Commands import dependencies lazily to keep ``--help`` fast."""
    from z4sql.cli.base import completion
    from z4sql.cli.cluster import backup, check, faults, keys, leader, members, placement, shards, status
    from z4sql.cli.tasks import bench, consume, export, namespaces, produce, quotas, schedules, tasks

    parser = Parser(
        prog="z4t",
        description="Command-line client for z4. Flags can appear before or after the command.",
        epilog="exit codes:\n"
        "  0 success, 1 rejected or failed, 2 invalid usage, 3 not found, 4 unavailable,\n"
        "  5 precondition failed, 6 access denied, 130 interrupted\n\n"
        + format_example("z4t task create welcome_emails --in 3h --payload hello"),
        parents=[create_common_flags(suppress=False)],
        allow_abbrev=False,
    )
    members.add_member_flags(parser, is_root=True)
    parser.add_argument("--version", action="version", version=VERSION_TEXT, help="print the version")

    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    for module in (
        tasks,
        namespaces,
        quotas,
        schedules,
        produce,
        consume,
        export,
        keys,
        shards,
        bench,
        leader,
        faults,
        members,
        check,
        placement,
        status,
        backup,
        completion,
    ):
        module.add(commands)

    parser.group_commands(_TOPICS, others=_RARE_COMMANDS)
    # `z4t completion` generates its script from the root parser.
    parser.set_defaults(program=parser)
    return parser


if __name__ == "__main__":
    sys.exit(main())
