"""The flags with which a command selects the consistency of its reads."""

from __future__ import annotations

import argparse
import math
from datetime import timedelta
from typing import TYPE_CHECKING, TypedDict

from z4sql.cli.base.connection import connect, probe_endpoints, wait_for_leader
from z4sql.cli.base.errors import CommandError
from z4sql.times import format_duration

if TYPE_CHECKING:
    from z4sql.client import Client


class Consistency(TypedDict):
    """The keyword arguments that select the consistency of a client's read."""

    linearizable: bool
    allow_stale: bool


def add_consistency_flags(parser: argparse.ArgumentParser, *, is_linearizable: bool = False) -> None:
    """Add ``--linearizable`` and ``--allow-stale``. `is_linearizable` makes the first one the default."""
    default = "true" if is_linearizable else "a read that may be up to 10s behind"
    flags = parser.add_mutually_exclusive_group()
    flags.add_argument(
        "--linearizable", action="store_true", help=f"see all committed writes (default: {default})"
    )
    flags.add_argument(
        "--allow-stale", action="store_true", help="accept old data from a peer that is cut off or far behind"
    )
    parser.set_defaults(is_linearizable_by_default=is_linearizable)


def read_consistency(options: argparse.Namespace) -> Consistency:
    """Return the consistency that the flags of `add_consistency_flags` select."""
    if options.allow_stale:
        return Consistency(linearizable=False, allow_stale=True)
    linearizable = options.linearizable or options.is_linearizable_by_default
    return Consistency(linearizable=linearizable, allow_stale=False)


def connect_for_read(options: argparse.Namespace) -> Client:
    """Return the command's connected client, after waiting for a leader if its reads need one.

    Raises:
        CommandError: No endpoint is usable, or a leader is needed and there is none.
    """
    if read_consistency(options)["linearizable"]:
        return connect_for_current_read(options, remedy="pass --allow-stale")
    return connect(options)


def connect_for_current_read(options: argparse.Namespace, *, remedy: str) -> Client:
    """Return the command's connected client once there is a leader. `remedy` says how to read without one.

    Raises:
        CommandError: No endpoint is usable, or there is no leader.
    """
    client = connect(options)
    try:
        wait_for_leader(options)
    except CommandError as error:
        problem = str(error).removesuffix(".")
        raise CommandError(f"{problem}. {_describe_stale_read(options, remedy)}", error.code) from None
    return client


def _describe_stale_read(options: argparse.Namespace, remedy: str) -> str:
    """Return how to read without a leader, and how old the data may be if the peer reports that."""
    _, info = probe_endpoints(options)
    if info is None or not info.lag_ms:
        return f"To read this peer's old data anyway, {remedy}"

    lag = format_duration(timedelta(seconds=math.ceil(info.lag_ms / 1000)))
    return f"{info.server_id} may be {lag} behind. To read its old data anyway, {remedy}"
