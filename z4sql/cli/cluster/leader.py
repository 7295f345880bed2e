"""``z4t leader move`` and ``z4t leader shuffle``: transfer leadership on demand."""

from __future__ import annotations

import argparse
import time
from datetime import timedelta

from z4sql.cli.base.parser import Commands, add_command, parse_duration_argument
from z4sql.cli.cluster.members import call_admin
from z4sql.proto.rpcs import Rpc


def add(commands: Commands) -> None:
    """Register the ``leader`` command and its subcommands."""
    leader = add_command(commands, "leader", None, "give leadership to another peer")
    offered = leader.add_subparsers(dest="subcommand", required=True, metavar="COMMAND")
    moving = add_command(
        offered, "move", _move, "have a peer lead, or whoever is furthest", example="z4t leader move peer2"
    )
    moving.add_argument("peer", nargs="?", default="", metavar="PEER")
    shuffling = add_command(
        offered, "shuffle", _shuffle, "have another peer lead again and again, to see that nothing minds"
    )
    shuffling.add_argument(
        "--every", type=parse_duration_argument, default=timedelta(seconds=30), metavar="DURATION", help="30s"
    )
    shuffling.add_argument("--count", type=int, default=0, metavar="N", help="stop after so many times")


def _move(options: argparse.Namespace) -> None:
    print(f"{_moved(options, options.peer)} leads")


def _shuffle(options: argparse.Namespace) -> None:
    moves = 0
    while True:
        print(f"{_moved(options, '')} leads", flush=True)
        moves += 1
        if moves == options.count:
            return
        time.sleep(options.every.total_seconds())


def _moved(options: argparse.Namespace, peer: str) -> str:
    """Transfer leadership to `peer`, or to the most up-to-date peer if it is empty.

    Return the ID of the new leader.
    """
    from z4sql.proto import z4_pb2 as pb

    answer = pb.MoveLeaderResponse()
    call_admin(options, Rpc.MOVE_LEADER, pb.MoveLeaderRequest(member_id=peer), answer, led=True)
    return answer.leader_id
