"""The ``z4t`` commands that inspect a cluster and change its membership.

The main commands are ``info``, ``health``, ``add-peer``, ``remove-peer`` and ``check``.

This module also provides ``ping``, ``add_node`` and ``remove_node``. They exist for compatibility with the
command-line client of kv-raft, a key-value store that is separate from z4.
"""

from __future__ import annotations

import argparse
import math
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from z4sql.cli.base.connection import (
    RESPONSE_TIMEOUT_S,
    choose_endpoint,
    describe_unreachable,
    get_connection,
    probe_endpoints,
    read_endpoints,
    wait_for_leader,
)
from z4sql.cli.base.errors import NOT_FOUND, UNAVAILABLE, CommandError, to_command_error
from z4sql.cli.base.output import print_json, print_table
from z4sql.cli.base.parser import Commands, add_command
from z4sql.client.access import Access
from z4sql.proto.rpcs import Rpc

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from z4sql.client.connections.connection import R
    from z4sql.client.connections.http_connection import BlockingConnection
    from z4sql.proto import z4_pb2 as pb

_TIMEOUT_S = 60.0
_RETRY_PERIOD_S = 5.0
"""How long `call_admin` keeps retrying after a peer becomes unavailable, in seconds."""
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
        add_member_flags(parser, suppress=True)
    add_command(
        commands,
        "check",
        _check,
        "compare the replicas' state hashes; exit with 1 if they differ, 4 if unknown",
        example="z4t check -timeout 2m",
    )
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
    add_command(
        commands,
        "add_node",
        lambda options: _add_member(options, options.member_id, options.member_address),
        "add a peer to the cluster (like add-peer, but with positional arguments)",
        example=f"{prefix} add_node peer2 peer2:6356",
        about=peer_id,
    ).add_argument("member_address", metavar="HOST:PORT", help="Raft address of the peer")
    add_command(
        commands,
        "remove_node",
        lambda options: _remove_member(options, options.member_id),
        "remove a peer from the cluster (like remove-peer, but with a positional argument)",
        example=f"{prefix} remove_node peer2",
        about=peer_id,
    ).add_argument("--force", action="store_true", help=_FORCE_HELP)


def add_member_flags(parser: argparse.ArgumentParser, *, suppress: bool) -> None:
    """Add the flags ``-p`` and ``-id``, which are accepted both before and after the command.

    Set `suppress` on a subcommand's parser, so that its defaults do not overwrite earlier flags.
    """
    default = argparse.SUPPRESS if suppress else None
    parser.add_argument(
        "-p",
        dest="peer_address",
        metavar="HOST:PORT",
        default=default,
        help="Raft address of the new peer (required for add-peer)",
    )
    parser.add_argument(
        "-id",
        dest="id",
        metavar="NAME",
        default=default,
        help="ID of the peer (required for add-peer and remove-peer)",
    )


def _info(options: argparse.Namespace) -> None:
    from z4sql.client.connections.http_connection import run_blocking
    from z4sql.proto import z4_pb2 as pb

    # Accept a peer that belongs to no cluster, so that the output can show the reason.
    target, info = probe_endpoints(options)
    if info is None:
        # Repeat the call to report why it was denied.
        call = get_connection(options).call(
            Rpc.GET_CLUSTER_INFO, b"", pb.ClusterInfo, _RETRY_PERIOD_S, address=target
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


def list_shards(options: argparse.Namespace) -> None:
    """Print all shards, or only `options.shard` if it is set.

    Raises:
        CommandError: The peer has no shard information yet, or the shard does not exist.
    """
    from z4sql.proto import z4_pb2 as pb

    info = call_admin(options, Rpc.GET_CLUSTER_INFO, pb.GetClusterInfoRequest(), pb.ClusterInfo)
    if not info.shards:
        raise CommandError(
            f"{info.server_id} has no shard information yet because it has only just joined. "
            "Use -t to query another peer",
            UNAVAILABLE,
        )
    shards = [shard for shard in info.shards if options.shard in ("", shard.name)]
    if not shards:
        raise CommandError(f"unknown shard {options.shard!r}; see `z4t shard list`", NOT_FOUND)
    if options.output == "json":
        for shard in shards:
            print_json(
                {
                    "name": shard.name,
                    "leader": shard.leader_id or None,
                    "members": list(shard.member_ids),
                    "learners": list(shard.learner_ids),
                    "applied_index": shard.applied_index,
                    **({"replicas": shard.replicas} if shard.replicas else {}),
                },
                lines=True,
            )
        return
    has_learners = any(shard.learner_ids for shard in shards)
    print_table(
        ("SHARD", "LEADER", "APPLIED", "MEMBERS", *(["LEARNERS"] if has_learners else [])),
        (
            (
                shard.name,
                shard.leader_id or "none",
                str(shard.applied_index or "-"),
                " ".join(shard.member_ids),
                *([" ".join(shard.learner_ids)] if has_learners else []),
            )
            for shard in shards
        ),
    )
    if not info.leader_id:
        print(f"{info.server_id} has no contact with a leader, so this list may be stale", file=sys.stderr)
    elif leaderless := [shard.name for shard in shards if not shard.leader_id]:
        print(f"no leader for {' and '.join(leaderless)}: showing the last known replicas", file=sys.stderr)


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


def _check(options: argparse.Namespace) -> int:
    return check(choose_endpoint(options), options.timeout_s or _TIMEOUT_S, get_connection(options))


def _require_flags(options: argparse.Namespace, *flags: tuple[str, str | None]) -> None:
    for flag, value in flags:
        if not value:
            options.parser.error(f"missing {flag}")


def call_admin(
    options: argparse.Namespace,
    rpc: Rpc,
    request: Message,
    response: type[R],
    timeout_s: float | None = _TIMEOUT_S,
    *,
    needs_leader: bool = False,
    retry_s: float = _RETRY_PERIOD_S,
) -> R:
    """Call a unary Admin method through the connection of the command's client, and return the response.

    Args:
        options: The parsed command line.
        rpc: The method to call.
        request: The request message.
        response: The class of the response message.
        timeout_s: The timeout in seconds, or None for none. ``--timeout`` overrides it.
        needs_leader: Whether to wait for a leader and call it. By default, the best endpoint is called.
        retry_s: The part of the timeout that may be spent on retries if a peer or the leader fails.

    Raises:
        CommandError: No endpoint is usable, or the call failed.
    """
    from z4sql.client import OutcomeUnknown, Unavailable, Z4Error
    from z4sql.client.connections.http_connection import run_blocking

    address = wait_for_leader(options) if needs_leader else choose_endpoint(options)
    if needs_leader or address not in read_endpoints(options):
        # An advertised address must be verified again before each retry, which only a search does.
        address = ""
    timeout_s = options.timeout_s or timeout_s or math.inf
    retry_s = min(retry_s, timeout_s)
    call = get_connection(options).call(
        rpc, request, response, retry_s, wait_s=timeout_s - retry_s, address=address
    )
    try:
        return run_blocking(call)
    except OutcomeUnknown as error:
        cause = f" ({error.__cause__})" if error.__cause__ else ""
        raise CommandError(
            "outcome unknown: the call timed out, or a peer failed during it. "
            f"Check `z4t status` and `z4t plan` before you retry{cause}",
            UNAVAILABLE,
        ) from None
    except Z4Error as error:
        if needs_leader and isinstance(error, Unavailable):
            # If the leader was lost, this names the missing voters.
            wait_for_leader(options)
        raise to_command_error(error) from None


_RETRY_INTERVAL_S = 0.2
_CALL_TIMEOUT_S = 30.0

EQUAL, DIFFERENT, NOT_COMPARED = 0, 1, 4


@dataclass(slots=True, frozen=True)
class MemberState:
    """The state hash that one member reported for one shard.

    If the member reported none, `problem` holds the reason. `is_permanent` is True if retrying will not help.
    """

    member: str
    applied_index: int = 0
    state_hash: str = ""
    problem: str = ""
    is_permanent: bool = False
    shard: str = ""
    """The name of the shard, or "" for the task shard."""
    absent: frozenset[str] = frozenset()
    """The shards that are assigned only to other members.

    This member is not expected to have replicas of them.
    """


def check(target: str, timeout_s: float, connection: BlockingConnection | None = None) -> int:
    """Compare the state hashes of all members of the cluster at `target`, and print them as a table.

    The members are polled until all of them report the same applied index.

    Returns:
        The exit code: 0 if the states are equal, 1 if they differ, and 4 if a member is unavailable or they
        could not be compared within `timeout_s` seconds.
    """
    from z4sql.client.connections.http_connection import BlockingConnection

    connection = connection or BlockingConnection([target], Access())
    deadline = time.monotonic() + timeout_s
    while True:
        responses = _fetch_all_states(target, deadline, connection)
        verdict = compare_states(responses)
        is_over = (
            any(response.is_permanent for response in responses)
            or time.monotonic() + _RETRY_INTERVAL_S >= deadline
        )
        if verdict != NOT_COMPARED or is_over:
            break
        time.sleep(_RETRY_INTERVAL_S)
    print(format_states(responses))
    if verdict == DIFFERENT:
        print("z4t: the members' states differ at the same applied index", file=sys.stderr)
    if verdict == NOT_COMPARED:
        print(f"z4t: cannot compare the members' states: {_describe_obstacle(responses)}", file=sys.stderr)
    return verdict


def _describe_obstacle(responses: Sequence[MemberState]) -> str:
    """Return a message that explains why the members' states could not be compared."""
    if problem := next((response.problem for response in responses if response.problem), ""):
        return problem
    for shard, missing in _find_missing_replicas(responses).items():
        return f"shard {shard} has no replica on {' and '.join(sorted(missing))}: see `z4t shard list`"
    return "the members never reported the same applied index: stop all writes and retry"


def _find_missing_replicas(responses: Sequence[MemberState]) -> dict[str, set[str]]:
    """Return, for each shard, the members that should have a replica but reported none."""
    found = {}
    for shard in {response.shard: None for response in responses}:
        wanted = {response.member for response in responses if shard not in response.absent}
        if missing := wanted - {response.member for response in responses if response.shard == shard}:
            found[shard] = missing
    return found


def compare_states(responses: Sequence[MemberState]) -> int:
    """Compare the members' state hashes, and return `EQUAL`, `DIFFERENT` or `NOT_COMPARED`.

    The result is `DIFFERENT` if two hashes of one shard differ at the same applied index. It is `EQUAL` only
    if, for every shard, all expected replicas reported the same index and hash.
    """
    shards: dict[str, list[MemberState]] = {"": []}
    for response in responses:
        shards.setdefault(response.shard, []).append(response)
    verdicts = {_compare_shard_states(states) for states in shards.values()}
    if DIFFERENT in verdicts:
        return DIFFERENT
    return EQUAL if verdicts == {EQUAL} and not _find_missing_replicas(responses) else NOT_COMPARED


def _compare_shard_states(responses: Sequence[MemberState]) -> int:
    hashes: dict[int, set[str]] = {}
    for response in responses:
        if not response.problem:
            hashes.setdefault(response.applied_index, set()).add(response.state_hash)
    if any(len(found) > 1 for found in hashes.values()):
        return DIFFERENT
    if len(hashes) == 1 and not any(response.problem for response in responses):
        return EQUAL
    return NOT_COMPARED


def format_states(responses: Sequence[MemberState]) -> str:
    """Format each member's applied index and state hash, or its error, as a text table."""
    rows = [("MEMBER", "APPLIED", "STATE")]
    for response in responses:
        name = f"{response.member} {response.shard}".rstrip()
        if response.problem:
            rows.append((name, "-", response.problem))
        else:
            rows.append((name, str(response.applied_index), response.state_hash))
    widths = [max(len(row[column]) for row in rows) for column in range(2)]
    return "\n".join(f"{row[0]:<{widths[0]}}  {row[1]:>{widths[1]}}  {row[2]}" for row in rows)


def _fetch_all_states(target: str, deadline: float, connection: BlockingConnection) -> list[MemberState]:
    from z4sql.client.transports.base import AttemptFailed
    from z4sql.proto import z4_pb2 as pb

    try:
        info = _call_member(connection, target, Rpc.GET_CLUSTER_INFO, b"", pb.ClusterInfo, deadline=deadline)
    except AttemptFailed as failure:
        if problem := describe_unreachable(target, failure):
            raise CommandError(problem, UNAVAILABLE) from None
        raise to_command_error(failure.to_error()) from None
    connection.discovery.cluster_id = info.cluster_id
    request = pb.CheckStateRequest(applied_index=info.applied_index).SerializeToString()
    addresses = {member.id: member.service_address for member in info.members}
    if info.server_id in addresses or not addresses:
        addresses[info.server_id] = target
    replica_hosts = {
        shard.name: {*shard.member_ids, *shard.learner_ids} for shard in info.shards if shard.replicas
    }
    with ThreadPoolExecutor(len(addresses)) as threads:
        futures = [
            threads.submit(_fetch_states, connection, member, address, request, deadline)
            for member, address in addresses.items()
        ]
        states = sorted((state for one in futures for state in one.result()), key=lambda state: state.shard)
    return [
        replace(
            state,
            absent=frozenset(shard for shard, names in replica_hosts.items() if state.member not in names),
        )
        for state in states
    ]


def _find_obstacle(connection: BlockingConnection, member: str, address: str, deadline: float) -> str:
    """Return why a member cannot report its state, or an empty string if its address is verified."""
    from z4sql.client.connections.http_connection import run_blocking
    from z4sql.client.transports.base import AttemptFailed

    if not address:
        return f"{member} has not registered its address"
    timeout_s = max(1.0, min(RESPONSE_TIMEOUT_S, deadline - time.monotonic()))
    found = run_blocking(connection.probe(address, timeout_s))
    if isinstance(found, AttemptFailed):
        return f"{member}: {describe_unreachable(address, found) or found.message}"
    if found.info.not_member_reason or not found.cluster_id:
        return f"{member} is not a cluster member: {found.info.not_member_reason or 'it has no data'}"
    if found.cluster_id != connection.cluster_id:
        return f"{member}: {address} belongs to cluster {found.cluster_id}, not {connection.cluster_id}"
    if found.info.server_id not in ("", member):
        return f"{member}: {address} leads to {found.info.server_id}"
    return ""


def _fetch_states(
    connection: BlockingConnection, member: str, address: str, request: bytes, deadline: float
) -> list[MemberState]:
    from z4sql.client.transports.base import AttemptFailed
    from z4sql.proto import z4_pb2 as pb

    if problem := _find_obstacle(connection, member, address, deadline):
        return [MemberState(member, problem=problem, is_permanent=bool(address))]
    try:
        response = _call_member(
            connection, address, Rpc.CHECK_STATE, request, pb.CheckStateResponse, deadline=deadline
        )
    except AttemptFailed as failure:
        details = describe_unreachable(address, failure) or " ".join(failure.message.split())
        return [MemberState(member, problem=f"{member}: {details}", is_permanent=not failure.is_retryable)]
    states = [MemberState(member, response.applied_index, response.state_hash)]
    for other in response.shards:
        states.append(MemberState(member, other.applied_index, other.state_hash, shard=other.name))
    return states


def _call_member(
    connection: BlockingConnection,
    address: str,
    rpc: Rpc,
    request: bytes,
    response: type[R],
    *,
    deadline: float,
) -> R:
    from z4sql.client.connections.http_connection import run_blocking

    timeout_s = max(0.1, min(_CALL_TIMEOUT_S, deadline - time.monotonic()))
    return run_blocking(connection.send(address, rpc, request, response, timeout_s))
