"""``z4t fault``: injects faults into peers, to test the programs that use them."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from z4sql.cli.base.parser import Commands, add_command, parse_duration_argument
from z4sql.cli.cluster.members import call_admin
from z4sql.proto.rpcs import Rpc

if TYPE_CHECKING:
    from z4sql.proto import z4_pb2 as pb


def add(commands: Commands) -> None:
    """Register the ``fault`` command and its subcommands."""
    fault = add_command(
        commands,
        "fault",
        None,
        "inject faults into peers with Z4_FAULT_INJECTION=true, to test your programs",
    )
    switches = fault.add_subparsers(dest="subcommand", required=True, metavar="COMMAND")
    dropping = add_command(
        switches, "drop", _drop, "cut a peer off from the others, or from one", example="z4t fault drop peer2"
    )
    delaying = add_command(
        switches, "delay", _delay, "let what a peer tells the others, and hears, come late",
        example="z4t fault delay peer2 200ms",
    )  # fmt: skip
    refusing = add_command(
        switches, "grpc", _grpc, "have a peer refuse its clients, while it goes on as a member",
        example="z4t fault grpc off peer2",
    )  # fmt: skip
    refusing.add_argument("switch", choices=("off",))
    for parser in (dropping, delaying, refusing):
        parser.add_argument("peer", metavar="PEER")
    delaying.add_argument("delay", type=parse_duration_argument, metavar="DURATION", help="200ms")
    for parser in (dropping, delaying):
        parser.add_argument("--from", dest="other", default="", metavar="PEER", help="between these two only")
    ending = add_command(switches, "clear", _none, "end the faults of a peer, or of all")
    ending.add_argument("peer", nargs="?", default="", metavar="PEER")


def _drop(options: argparse.Namespace) -> None:
    _set(options, other_id=options.other, drop=True)
    print(f"{options.peer} is cut off from {options.other or 'all others'}")


def _delay(options: argparse.Namespace) -> None:
    delay_ms = round(options.delay.total_seconds() * 1000)
    _set(options, other_id=options.other, delay_ms=delay_ms)
    print(f"between {options.peer} and {options.other or 'all others'} everything comes {delay_ms} ms late")


def _grpc(options: argparse.Namespace) -> None:
    _set(options, refuse_clients=True)
    print(f"{options.peer} refuses its clients")


def _none(options: argparse.Namespace) -> None:
    _set(options)
    print(f"{options.peer or 'every peer'} is well")


def _set(options: argparse.Namespace, **fault: object) -> None:
    from google.protobuf.empty_pb2 import Empty

    from z4sql.proto import z4_pb2 as pb

    request: pb.SetFaultsRequest = pb.SetFaultsRequest(member_id=options.peer, **fault)  # type: ignore[arg-type]
    call_admin(options, Rpc.SET_FAULTS, request, Empty())
