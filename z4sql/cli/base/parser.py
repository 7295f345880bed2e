"""The flags and argument types that several commands share."""

import argparse
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Final, get_args

from z4sql.cli.base.errors import USAGE, CommandError, report
from z4sql.client.access import DEFAULT_ENDPOINT
from z4sql.proto.fields import MAX_REASON_BYTES, Field, TaskState
from z4sql.times import parse_duration, parse_timestamp
from z4sql.versions import RELEASE

STATES: Final = get_args(TaskState)
VERSION_TEXT: Final = f"%(prog)s {RELEASE}"
MISSING_TASK: Final = (
    "missing task: specify NAMESPACE ID, NAMESPACE/ID, or ID with -ns NAMESPACE. An ID has 26 characters"
)
_MAX_COUNT: Final = 10**15
_TASK_ID: Final = re.compile(r"[0-9][0-9A-Za-z]{25}")
Commands = Any
"""The type that `add_subparsers` returns, which is private to argparse."""


def parse_optional_count(text: str) -> int | None:
    """Parse a non-negative integer, or ``none`` for no limit. Raise `ArgumentTypeError` otherwise."""
    if text == "none":
        return None
    if not text.isdecimal():
        raise argparse.ArgumentTypeError(f"invalid number {text!r} (examples: 0, 50000, none)")
    return int(text)


def _parse_reason(text: str) -> str:
    if len(text.encode(errors="replace")) > MAX_REASON_BYTES:
        raise argparse.ArgumentTypeError(f"must have at most {MAX_REASON_BYTES} bytes")
    return text


def create_common_flags(*, suppress: bool) -> argparse.ArgumentParser:
    """Return a parent parser with the flags that are accepted both before and after the command.

    Args:
        suppress: Omit the defaults, so that a subcommand does not overwrite flags that precede it.
    """

    def default(value: object) -> object:
        return argparse.SUPPRESS if suppress else value

    flags = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    # `z4sql.cli.base.connection` stores the command's client here.
    flags.set_defaults(client=None)

    group = flags.add_argument_group("connection and output")
    group.add_argument(
        "-t",
        "--endpoint",
        dest="endpoints",
        metavar="HOST:PORT[,...]",
        default=default(None),
        help=f"service addresses of the peers (default: Z4_ENDPOINT, or {DEFAULT_ENDPOINT})",
    )
    group.add_argument(
        "-timeout",
        "--timeout",
        dest="timeout_s",
        metavar="TIME",
        type=_parse_timeout,
        default=default(None),
        help="timeout, such as 30s (default: depends on the command)",
    )
    group.add_argument(
        "-o",
        "--output",
        dest="output",
        choices=("table", "json"),
        default=default("table"),
        help="output format; the JSON format is stable (default: table)",
    )
    group.add_argument(
        "-ns",
        "--namespace",
        dest="namespace",
        metavar="NAME",
        default=default(None),
        help="namespace, for commands that take one (default: the NAMESPACE argument)",
    )
    group.add_argument(
        "--reason",
        metavar="TEXT",
        type=_parse_reason,
        default=default(""),
        help="reason to record with a change, for the SQL table changes (default: none)",
    )

    for flag, name, help_text in (
        (
            "--token-file",
            "token_file",
            "file with the access token (default: the token in Z4_TOKEN, or Z4_TOKEN_FILE)",
        ),
        ("--ca", "ca_file", "CA certificate to trust; enables TLS (default: Z4_TLS_CA_FILE)"),
        ("--cert", "certificate_file", "client certificate, if the peers require one (default: none)"),
        ("--key", "key_file", "private key of the client certificate (default: none)"),
    ):
        group.add_argument(flag, dest=name, metavar="FILE", default=default(None), help=help_text)

    # This flag, which the help omits, also names the namespace. See `read_namespace`.
    group.add_argument("-q", dest="queue", metavar="NAME", default=default(None), help=argparse.SUPPRESS)
    return flags


def add_command(
    commands: Commands,
    name: str,
    run: Callable[[argparse.Namespace], int | None] | None,
    explanation: str,
    *,
    example: str,
    about: Mapping[str, Any] | None = None,
    aliases: Sequence[str] = (),
) -> argparse.ArgumentParser:
    """Add a command that accepts the common flags, and return its parser.

    Args:
        commands: The subcommands of the parent parser.
        name: The name of the command.
        run: The function that executes the command, or None if the command only has subcommands.
        explanation: The help text, in lowercase and without a final period.
        example: A command line to show at the end of the help.
        about: The definition of the command's first argument, if any. It is passed to `add_argument` as
            keyword arguments.
        aliases: Other names of the command.
    """
    parser: argparse.ArgumentParser = commands.add_parser(
        name,
        aliases=aliases,
        help=explanation,
        description=explanation[:1].upper() + explanation[1:] + ".",
        epilog=format_example(example),
        parents=[create_common_flags(suppress=True)],
        allow_abbrev=False,
    )
    parser.set_defaults(run=run, parser=parser)
    if about is not None:
        parser.add_argument(**about)
    return parser


def add_group(commands: Commands, name: str, explanation: str, *, example: str) -> Commands:
    """Add a command that only has subcommands, and return those. See `add_command` for the arguments."""
    group = add_command(commands, name, None, explanation, example=example)
    return group.add_subparsers(required=True, metavar="COMMAND")


def format_example(command_line: str) -> str:
    """Return the last section of a command's help, which shows `command_line`."""
    return f"example:\n  {command_line}"


def add_linearizable_flag(parser: argparse.ArgumentParser) -> None:
    """Add ``--linearizable`` to a command that reads the local state of a peer by default."""
    parser.add_argument(
        "--linearizable",
        action="store_true",
        help="see all committed writes (default: a possibly stale read from one replica)",
    )


def add_range_flags(
    parser: argparse.ArgumentParser, *, states: bool = True, default_states: str = "all"
) -> None:
    """Add the flags that `read_range_flags` returns, and ``--state`` if `states` is true."""
    parser.add_argument(
        "--from",
        dest="deliver_from",
        metavar="TIME",
        type=parse_time_argument,
        help="earliest deliver_at, inclusive, such as -2h. This is the time for which a task was scheduled, "
        "not that of its next attempt or its end (default: no limit)",
    )
    parser.add_argument(
        "--to",
        dest="deliver_to",
        metavar="TIME",
        type=parse_time_argument,
        help="latest deliver_at, exclusive (default: no limit)",
    )
    add_metadata_filter(parser)
    parser.add_argument(
        "--name", dest="task_name", metavar="NAME", help="name of the tasks to select (default: any)"
    )
    fingerprint = parser.add_mutually_exclusive_group()
    fingerprint.add_argument(
        "--fingerprint",
        dest="error_fingerprint",
        metavar="FINGERPRINT",
        help="cause of the last failure, as listed by 'z4t dead groups' (default: any)",
    )
    fingerprint.add_argument(
        "--group",
        dest="error_fingerprint",
        metavar="FINGERPRINT",
        type=_explain_group_flag,
        help="another name for --fingerprint, which does not select a task's group (default: any)",
    )
    if states:
        parser.add_argument(
            "-s",
            "--state",
            dest="states",
            metavar="STATE[,...]",
            type=_parse_states,
            action="extend",
            default=[],
            help=f"task states to select: {', '.join(STATES)} (default: {default_states})",
        )


def _explain_group_flag(fingerprint: str) -> str:
    report("--group means --fingerprint here. To select a group, use --where \"group_name = 'NAME'\"")
    return fingerprint


def add_where_flag(parser: argparse.ArgumentParser) -> None:
    """Add ``--where`` to a command that selects tasks. See `z4sql.cli.tasks.conditions`."""
    parser.add_argument(
        "--where",
        metavar="CONDITION",
        help="SQL condition on the columns of all_tasks, with which NAMESPACE can be a pattern "
        "(default: none)",
    )


def add_metadata_filter(parser: argparse.ArgumentParser) -> None:
    """Add ``--metadata`` to a command that selects tasks."""
    parser.add_argument(
        "-m",
        "--metadata",
        action="append",
        default=[],
        metavar="KEY=VALUE",
        help="exact metadata entry of the tasks to select, with which NAMESPACE can be a pattern; repeatable "
        "(default: none)",
    )


def parse_metadata_arguments(pairs: list[str]) -> dict[str, str]:
    """Parse ``KEY=VALUE`` arguments into a metadata dictionary.

    Raises:
        CommandError: If an argument is not of the form ``KEY=VALUE``, or if a key has two values.
    """
    metadata: dict[str, str] = {}
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if not equals or not name:
            raise CommandError(f"invalid metadata {pair!r}: expected KEY=VALUE", USAGE)
        if name in metadata and metadata[name] != value:
            raise CommandError(f"invalid metadata {pair!r}: the key {name!r} can have only one value", USAGE)
        metadata[name] = value
    return metadata


def read_range_flags(options: argparse.Namespace) -> dict[str, Any]:
    """Return the arguments of `Client.list` and `Client.change_tasks` that select tasks, except states."""
    names = ("deliver_from", "deliver_to", "task_name", "error_fingerprint")
    arguments: dict[str, Any] = {name: getattr(options, name, None) for name in names}
    if arguments["deliver_from"] and arguments["deliver_from"] == arguments["deliver_to"]:
        raise CommandError("--from equals --to, which is exclusive, so no task can match", USAGE)

    arguments["metadata"] = parse_metadata_arguments(options.metadata) or "all"
    return arguments


def parse_time_argument(text: str) -> datetime:
    """Parse an absolute time, or a time relative to now such as ``-2h``.

    Raises:
        argparse.ArgumentTypeError: The text is not a time.
    """
    try:
        return parse_timestamp(text, datetime.now(UTC))
    except ValueError as problem:
        raise argparse.ArgumentTypeError(str(problem)) from None


def parse_duration_argument(text: str) -> timedelta:
    """Parse a duration such as ``1h30m``.

    Raises:
        argparse.ArgumentTypeError: The text is not a duration.
    """
    try:
        return parse_duration(text)
    except ValueError as problem:
        raise argparse.ArgumentTypeError(str(problem)) from None


def parse_count_argument(text: str) -> int:
    """Parse a positive integer.

    Raises:
        argparse.ArgumentTypeError: The text is not an integer from 1 to 10^15.
    """
    if not text.isdecimal() or not 1 <= int(text) <= _MAX_COUNT:
        raise argparse.ArgumentTypeError(
            f"invalid number {text!r}: expected an integer from 1 to {_MAX_COUNT}"
        )
    return int(text)


def _parse_timeout(text: str) -> float:
    seconds = parse_duration_argument(text).total_seconds()
    if seconds <= 0:
        raise argparse.ArgumentTypeError("must be greater than 0")
    return seconds


def _parse_states(text: str) -> tuple[str, ...]:
    states = tuple(word.strip() for word in text.split(",") if word.strip())
    if not states:
        raise argparse.ArgumentTypeError("no state given; omit the flag to select all states")

    for state in states:
        if state not in STATES:
            raise argparse.ArgumentTypeError(f"unknown state {state!r} (valid: {', '.join(STATES)})")
    return states


def read_namespace(options: argparse.Namespace, specified: str | None = None) -> str:
    """Return the namespace that the user gave on the command line.

    Args:
        options: The parsed command line. Its ``-ns`` flag is used if `specified` is None or empty.
        specified: The value of the command's positional NAMESPACE argument, if there is one.

    Raises:
        CommandError: If the command line specifies no namespace, or two different ones.
    """
    flagged = options.namespace or options.queue
    if specified and flagged and specified != flagged:
        raise CommandError(f"conflicting namespaces {specified!r} and {flagged!r}: pass only one", USAGE)
    if not specified and not flagged:
        raise CommandError("missing namespace: pass it as NAMESPACE or with -ns", USAGE)
    return str(specified or flagged)


def is_task_id(word: str) -> bool:
    """Return True if `word` has the form of a task ID."""
    return _TASK_ID.fullmatch(word) is not None


def read_task_references(options: argparse.Namespace, specified: Sequence[str]) -> list[tuple[str, str]]:
    """Parse ``NAMESPACE ID...``, ``NAMESPACE/ID...`` or ``-ns NAME ID...`` into (namespace, ID) pairs.

    The result is empty if there are no IDs, which is what `xargs` passes for empty input.

    Raises:
        CommandError: A task has no namespace, or is not in the namespace that was specified separately.
    """
    namespace = options.namespace or options.queue
    words = list(specified)
    if not namespace and words and "/" not in words[0]:
        if is_task_id(words[0]) and not is_task_id(words[-1].rpartition("/")[2]):
            raise CommandError(f"the namespace must come before the ID, as in: {words[-1]} {words[0]}", USAGE)

        # A single ID must not be taken for a namespace without tasks.
        is_single_id = len(words) == 1 and is_task_id(words[0])
        if not is_single_id:
            namespace = words.pop(0)

    # A bare ID belongs to the namespace that was named last, so `mail/ID1 ID2` names two tasks of `mail`.
    references: list[tuple[str, str]] = []
    current_namespace = namespace
    for word in words:
        prefix, _, task_id = word.rpartition("/")
        if prefix:
            current_namespace = prefix

        if namespace and current_namespace != namespace:
            raise CommandError(f"{word!r} is not in namespace {namespace!r}", USAGE)
        if not current_namespace or not task_id:
            raise CommandError(MISSING_TASK, USAGE)
        references.append((current_namespace, task_id))
    return references


def add_field_flag(
    parser: argparse._ActionsContainer, row: Field, parse: Callable[[str], object], metavar: str, remark: str
) -> None:
    """Add the flag for a task option or a namespace setting. Read the flags with `read_field_flags`.

    Args:
        parser: The parser of the command, or one of its groups.
        row: The declaration of the field.
        parse: Converts the flag's value, unless the field is a duration.
        metavar: The name of the value in the help, unless the field is a duration.
        remark: The end of the help text, which follows the field's description.
    """
    if row.unit:
        parse = parse_duration_argument
        metavar = "DURATION"
    description = row.description[0].lower() + row.description[1:]

    parser.add_argument(
        f"--{row.attribute.replace('_', '-')}",
        type=parse,
        # An ellipsis marks an absent flag, because None is a value that `parse` may return.
        default=...,
        metavar=metavar,
        # argparse treats a help text as a format string.
        help=f"{description}{remark}".replace("%", "%%"),
    )


def read_field_flags(options: argparse.Namespace, rows: Iterable[Field]) -> dict[str, Any]:
    """Return the flags of `rows` that the command line contains, as arguments for the Python client."""
    values = {row.attribute: getattr(options, row.attribute, ...) for row in rows}
    return {name: value for name, value in values.items() if value is not ...}
