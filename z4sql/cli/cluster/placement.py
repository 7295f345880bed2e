"""``z4t plan``, ``drain`` and ``voters``: inspect and control the placement of voters and leaders."""

from __future__ import annotations

import argparse
import sys
import time
from datetime import timedelta
from typing import TYPE_CHECKING, Final

from z4sql.cli.base.connection import call_admin
from z4sql.cli.base.errors import USAGE, CommandError
from z4sql.cli.base.output import print_json
from z4sql.cli.base.parser import Commands, add_command, parse_duration_argument
from z4sql.proto.rpcs import Rpc
from z4sql.times import format_duration

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from z4sql.proto import z4_pb2 as pb

_POLL_S: Final = 0.2
_TIMEOUT_S: Final = 30.0
_ALL: Final = "all"


def add(commands: Commands) -> None:
    """Register ``plan``, ``drain`` and ``voters``."""
    add_command(
        commands, "plan", _plan, "show pending and blocked placement changes", example="z4t plan -o json"
    )

    drain_parser = add_command(
        commands,
        "drain",
        _drain,
        "move leadership and votes off a peer before you stop it",
        example="z4t drain peer2",
    )
    drain_parser.add_argument("peer", metavar="PEER", help="ID of the peer")
    drain_parser.add_argument("--undo", action="store_true", help="return a drained peer to service")

    voters_parser = add_command(
        commands,
        "voters",
        _voters,
        "set the number of voters; learners replace voters that fail",
        example="z4t voters 3 --replace-after 10m",
    )
    voters_parser.add_argument(
        "count", type=_parse_voter_count, metavar="N|all", help="number of voters, or 'all'"
    )
    voters_parser.add_argument(
        "--replace-after",
        type=parse_duration_argument,
        default=timedelta(minutes=10),
        metavar="DURATION",
        help="time for which a voter may be unreachable before a learner replaces it (default: 10m)",
    )


def _parse_voter_count(text: str) -> int:
    """Parse a number of voters. ``all`` is returned as 0.

    Raises:
        argparse.ArgumentTypeError: If `text` is neither a positive integer nor ``all``.
    """
    if text == _ALL:
        return 0
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError(
            f"invalid number of voters {text!r}: expected a positive integer or {_ALL!r}"
        )
    return int(text)


def _plan(options: argparse.Namespace) -> None:
    plan = fetch_plan(options)
    if options.output == "json":
        print_json(
            {
                "steps": list(plan.steps),
                "deferred_steps": list(plan.deferred_steps),
                "obstacles": list(plan.obstacles),
                "voters": plan.placement.voters or None,
                "replace_after_seconds": plan.placement.replace_after_seconds,
            }
        )
        return

    for step in plan.steps:
        print(f"next: {step}")
    for step in plan.deferred_steps:
        print(f"later: {step}")
    for obstacle in plan.obstacles:
        print(f"blocked: {obstacle}")
    if not (plan.steps or plan.deferred_steps or plan.obstacles):
        print("no pending changes")


def _drain(options: argparse.Namespace) -> None:
    from z4sql.proto import z4_pb2 as pb

    request = pb.DrainMemberRequest(member_id=options.peer, undo=options.undo)
    submit_placement_change(options, Rpc.DRAIN_MEMBER, request)

    plan = _wait_for_plan(options)
    if plan.steps:
        print(f"still in progress: {'; '.join(plan.steps)}; see `z4t plan`", file=sys.stderr)

    obstacles = [obstacle for obstacle in plan.obstacles if obstacle.startswith(f"{options.peer} ")]
    if obstacles:
        print("; ".join(obstacles))
    elif options.undo:
        print(f"{options.peer} is back in service")
    else:
        print(f"{options.peer} is drained")


def _voters(options: argparse.Namespace) -> None:
    from z4sql.proto import z4_pb2 as pb

    replace_after_s = round(options.replace_after.total_seconds())
    if not replace_after_s:
        raise CommandError(
            "--replace-after: must be at least 1s, because an election takes about that long", USAGE
        )

    request = pb.Placement(voters=options.count, replace_after_seconds=replace_after_s)
    submit_placement_change(options, Rpc.SET_PLACEMENT, request)

    if options.count:
        replace_after = format_duration(options.replace_after)
        print(f"voters set to {options.count}; a voter that is unreachable for {replace_after} is replaced")
    else:
        print("all peers will be voters")


def submit_placement_change(options: argparse.Namespace, rpc: Rpc, request: Message) -> None:
    """Send a request that changes where voters or replicas are placed, retrying across leader changes.

    The request must be idempotent.

    Raises:
        CommandError: If there is no leader, or the change was not confirmed before the timeout.
    """
    from google.protobuf.empty_pb2 import Empty

    call_admin(options, rpc, request, Empty, _TIMEOUT_S, needs_leader=True, retry_s=_TIMEOUT_S)


def _wait_for_plan(options: argparse.Namespace) -> pb.Plan:
    """Return the cluster's placement plan once it has no pending steps, or when the wait times out.

    A leader change during the wait is tolerated.
    """
    deadline_s = time.monotonic() + (options.timeout_s or _TIMEOUT_S)
    while True:
        plan = fetch_plan(options)
        if not plan.steps or time.monotonic() >= deadline_s:
            return plan
        time.sleep(_POLL_S)


def fetch_plan(options: argparse.Namespace) -> pb.Plan:
    """Fetch the cluster's pending changes to voters and replicas, and the reasons why any are blocked."""
    from z4sql.proto import z4_pb2 as pb

    return call_admin(options, Rpc.GET_PLAN, pb.GetPlanRequest(), pb.Plan, needs_leader=True)
