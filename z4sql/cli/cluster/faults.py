"""``z4t fault``: injects faults into peers, to test the programs that use them."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from z4sql.cli.base.connection import call_admin
from z4sql.cli.base.parser import Commands, add_command, add_group, parse_duration_argument
from z4sql.proto.rpcs import Rpc

if TYPE_CHECKING:
    from z4sql.proto import z4_pb2 as pb


def add(commands: Commands) -> None:
    """Register the ``fault`` command and its subcommands."""
    subcommands = add_group(
        commands,
        "fault",
        "inject faults for testing (requires Z4_FAULT_INJECTION=true)",
        example="z4t fault drop peer2",
    )
    drop_parser = add_command(
        subcommands,
        "drop",
        _drop,
        "partition a peer from all other peers, or from one",
        example="z4t fault drop peer2",
    )
    delay_parser = add_command(
        subcommands,
        "delay",
        _delay,
        "add latency to a peer's messages to and from other peers",
        example="z4t fault delay peer2 200ms",
    )
    grpc_parser = add_command(
        subcommands,
        "grpc",
        _reject_clients,
        "reject client requests on a peer, which remains a member",
        example="z4t fault grpc off peer2",
    )

    # Positional arguments are parsed in the order in which they are added: `grpc off PEER`, `delay PEER 1s`.
    grpc_parser.add_argument(
        "switch", choices=("off",), help="new state of the client API; only 'off' is supported"
    )
    for parser in (drop_parser, delay_parser, grpc_parser):
        parser.add_argument("peer", metavar="PEER", help="ID of the peer")
    delay_parser.add_argument(
        "delay", type=parse_duration_argument, metavar="DURATION", help="latency to add, such as 200ms"
    )
    for parser in (drop_parser, delay_parser):
        parser.add_argument(
            "--from",
            dest="other",
            default="",
            metavar="PEER",
            help="peer at the other end of the affected link (default: all other peers)",
        )

    clear_parser = add_command(
        subcommands,
        "clear",
        _clear,
        "clear the injected faults of one peer or of all peers",
        example="z4t fault clear",
    )
    clear_parser.add_argument(
        "peer", nargs="?", default="", metavar="PEER", help="ID of the peer (default: all peers)"
    )


def _drop(options: argparse.Namespace) -> None:
    _set(options, other_id=options.other, drop=True)
    print(f"{options.peer} is partitioned from {options.other or 'all other peers'}")


def _delay(options: argparse.Namespace) -> None:
    delay_ms = round(options.delay.total_seconds() * 1000)
    _set(options, other_id=options.other, delay_ms=delay_ms)
    print(f"added {delay_ms} ms of latency between {options.peer} and {options.other or 'all other peers'}")


def _reject_clients(options: argparse.Namespace) -> None:
    _set(options, refuse_clients=True)
    print(f"{options.peer} now rejects client requests")


def _clear(options: argparse.Namespace) -> None:
    _set(options)
    print(f"cleared the faults of {options.peer or 'all peers'}")


def _set(options: argparse.Namespace, **fault: object) -> None:
    from google.protobuf.empty_pb2 import Empty

    from z4sql.proto import z4_pb2 as pb

    request: pb.SetFaultsRequest = pb.SetFaultsRequest(member_id=options.peer, **fault)  # type: ignore[arg-type]
    call_admin(options, Rpc.SET_FAULTS, request, Empty)
