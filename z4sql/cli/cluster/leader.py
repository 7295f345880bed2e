"""``z4t leader move`` and ``z4t leader shuffle``: transfer leadership on demand."""

import argparse
import time
from datetime import timedelta

from z4sql.cli.base.connection import call_admin
from z4sql.cli.base.parser import Commands, add_command, add_group, parse_duration_argument
from z4sql.proto.rpcs import Rpc


def add(commands: Commands) -> None:
    """Register the ``leader`` command and its subcommands."""
    subcommands = add_group(
        commands, "leader", "transfer leadership to another peer", example="z4t leader move peer2"
    )
    move_parser = add_command(
        subcommands, "move", _move, "transfer leadership to a peer", example="z4t leader move peer2"
    )
    move_parser.add_argument(
        "peer",
        nargs="?",
        default="",
        metavar="PEER",
        help="ID of the new leader (default: the most up-to-date voter)",
    )
    shuffle_parser = add_command(
        subcommands,
        "shuffle",
        _shuffle,
        "transfer leadership periodically to test failover",
        example="z4t leader shuffle --every 1m",
    )
    shuffle_parser.add_argument(
        "--every",
        type=parse_duration_argument,
        default=timedelta(seconds=30),
        metavar="DURATION",
        help="interval between transfers (default: 30s)",
    )
    shuffle_parser.add_argument(
        "--count", type=int, default=0, metavar="N", help="number of transfers (default: no limit)"
    )


def _move(options: argparse.Namespace) -> None:
    leader = _transfer_leadership(options, options.peer)
    print(f"{leader} is the leader")


def _shuffle(options: argparse.Namespace) -> None:
    moves = 0
    while True:
        leader = _transfer_leadership(options, "")
        print(f"{leader} is the leader", flush=True)

        # The default count of 0 is never reached, so the loop then runs until it is interrupted.
        moves += 1
        if moves == options.count:
            return
        time.sleep(options.every.total_seconds())


def _transfer_leadership(options: argparse.Namespace, peer: str) -> str:
    """Transfer leadership to `peer`, or to the most up-to-date peer if it is empty.

    Return the ID of the new leader.
    """
    from z4sql.proto import z4_pb2 as pb

    response = call_admin(
        options,
        Rpc.MOVE_LEADER,
        pb.MoveLeaderRequest(member_id=peer),
        pb.MoveLeaderResponse,
        needs_leader=True,
    )
    return response.leader_id
