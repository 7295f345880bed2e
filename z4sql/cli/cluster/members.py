"""The ``z4t`` commands that inspect a cluster and change its membership.

The main commands are ``info``, ``health``, ``add-peer`` and ``remove-peer``.

This module also provides ``ping``, ``add_node`` and ``remove_node``. They exist for compatibility with the
command-line client of kv-raft, a key-value store that is separate from z4.
"""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from z4sql.cli.base.connection import (
    ADMIN_RETRY_S,
    call_admin,
    get_connection,
    probe_endpoints,
)
from z4sql.cli.base.output import print_json
from z4sql.cli.base.parser import Commands, add_command
from z4sql.proto.rpcs import Rpc

if TYPE_CHECKING:
    from z4sql.proto import z4_pb2 as pb

_FORCE_HELP = "remove the peer even if the cluster loses quorum"


def add(commands: Commands) -> None:
    """Register the commands that inspect a cluster and change its membership."""
    add_command(
        commands,
        "info",
        _info,
        "print the members and the leader as JSON",
        example="z4t -t 127.0.0.1:6355 info",
    )
    add_command(
        commands,
        "health",
        _health,
        "check that a peer is up and knows the leader",
        example="z4t -t 127.0.0.1:6355 health",
    )

    add_parser = add_command(
        commands,
        "add-peer",
        _add_peer,
        "add a peer to the cluster and wait until it has caught up",
        example="z4t -t 127.0.0.1:6355 -p peer2:6356 -id peer2 add-peer",
    )
    remove_parser = add_command(
        commands,
        "remove-peer",
        _remove_peer,
        "remove a peer from the cluster",
        example="z4t -id peer2 remove-peer",
    )
    remove_parser.add_argument("--force", action="store_true", help=_FORCE_HELP)
    for parser in (add_parser, remove_parser):
        add_member_flags(parser, is_root=False)

    add_kv_raft_commands(commands, "z4t")


def add_kv_raft_commands(commands: Commands, prefix: str) -> None:
    """Register the commands ``ping``, ``add_node`` and ``remove_node``.

    They have the same names and arguments as in the client of kv-raft, a separate key-value store.

    Args:
        commands: The set of subcommands to which the commands are added.
        prefix: The start of the command line in the help examples, such as ``z4t kv``.
    """
    add_command(commands, "ping", _ping, "print 'pong' if the peer is healthy", example=f"{prefix} ping")

    peer_id = {"dest": "member_id", "metavar": "NAME", "help": "ID of the peer"}
    add_parser = add_command(
        commands,
        "add_node",
        lambda options: _add_member(options, options.member_id, options.member_address),
        "add a peer to the cluster (like add-peer, but with positional arguments)",
        example=f"{prefix} add_node peer2 peer2:6356",
        about=peer_id,
    )
    add_parser.add_argument("member_address", metavar="HOST:PORT", help="Raft address of the peer")

    remove_parser = add_command(
        commands,
        "remove_node",
        lambda options: _remove_member(options, options.member_id),
        "remove a peer from the cluster (like remove-peer, but with a positional argument)",
        example=f"{prefix} remove_node peer2",
        about=peer_id,
    )
    remove_parser.add_argument("--force", action="store_true", help=_FORCE_HELP)


def add_member_flags(parser: argparse.ArgumentParser, *, is_root: bool) -> None:
    """Add the flags ``-p`` and ``-id``, which are accepted both before and after the command.

    Only the root parser has their defaults, so that a subcommand does not overwrite earlier flags. Only a
    subcommand shows them in its help.
    """
    for flag, name, metavar, help_text in (
        ("-p", "peer_address", "HOST:PORT", "Raft address of the new peer (required for add-peer)"),
        ("-id", "id", "NAME", "ID of the peer (required for add-peer and remove-peer)"),
    ):
        if is_root:
            parser.add_argument(flag, dest=name, metavar=metavar, help=argparse.SUPPRESS)
        else:
            parser.add_argument(flag, dest=name, metavar=metavar, default=argparse.SUPPRESS, help=help_text)


def _info(options: argparse.Namespace) -> None:
    from z4sql.client.connections.http_connection import run_blocking
    from z4sql.proto import z4_pb2 as pb

    # Accept a peer that belongs to no cluster, so that the output can show the reason.
    target, info = probe_endpoints(options)
    if info is None:
        # Repeat the call to report why it was denied.
        call = get_connection(options).call(
            Rpc.GET_CLUSTER_INFO, b"", pb.ClusterInfo, ADMIN_RETRY_S, address=target
        )
        info = run_blocking(call)

    fields: dict[str, object] = {}
    if info.server_id:
        fields["server_id"] = info.server_id
    if info.leader_address:
        fields["leader_address"] = info.leader_address
    if info.members:
        fields["members"] = [_member_json(member) for member in info.members]
    if info.not_member_reason:
        fields["not_member_reason"] = info.not_member_reason
    fields |= {"version": info.version, "cluster_version": info.cluster_version}
    print_json(fields)


def _member_json(member: pb.Server) -> dict[str, object]:
    fields: dict[str, object] = {"id": member.id, "address": member.address, "version": member.version}
    if member.tags:
        fields["tags"] = list(member.tags)
    if member.draining:
        fields["draining"] = True
    if member.clock_ahead_ms:
        fields["clock_ahead_ms"] = member.clock_ahead_ms
    return fields


def _health(options: argparse.Namespace) -> None:
    _check_health(options)
    print("healthy")


def _ping(options: argparse.Namespace) -> None:
    _check_health(options)
    print("pong")


def _check_health(options: argparse.Namespace) -> None:
    from z4sql.proto import z4_pb2 as pb

    call_admin(options, Rpc.CHECK_HEALTH, pb.CheckHealthRequest(), pb.Status)


def _add_peer(options: argparse.Namespace) -> None:
    _require_flags(options, ("-p HOST:PORT", options.peer_address), ("-id NAME", options.id))
    _add_member(options, options.id, options.peer_address)


def _add_member(options: argparse.Namespace, member_id: str, address: str) -> None:
    """Add a peer and wait until it has caught up.

    Without ``--timeout``, the call lasts as long as the peer makes progress. Cancelling it undoes the
    addition.
    """
    from google.protobuf.empty_pb2 import Empty

    from z4sql.proto import z4_pb2 as pb

    request = pb.AddClusterMemberRequest(member_address=address, member_id=member_id)
    call_admin(options, Rpc.ADD_CLUSTER_MEMBER, request, Empty, timeout_s=None, needs_leader=True)
    print("peer added")


def _remove_peer(options: argparse.Namespace) -> None:
    _require_flags(options, ("-id NAME", options.id))
    _remove_member(options, options.id)


def _remove_member(options: argparse.Namespace, member_id: str) -> None:
    from google.protobuf.empty_pb2 import Empty

    from z4sql.proto import z4_pb2 as pb

    request = pb.RemoveClusterMemberRequest(member_id=member_id, force=options.force)
    call_admin(options, Rpc.REMOVE_CLUSTER_MEMBER, request, Empty, needs_leader=True)
    print("peer removed")


def _require_flags(options: argparse.Namespace, *flags: tuple[str, str | None]) -> None:
    for flag, value in flags:
        if not value:
            options.parser.error(f"missing {flag}")
