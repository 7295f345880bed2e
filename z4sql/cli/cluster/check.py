"""``z4t check``: compare the state hashes of all replicas."""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from z4sql.cli.base.connection import (
    ADMIN_TIMEOUT_S,
    RESPONSE_TIMEOUT_S,
    choose_endpoint,
    describe_unreachable,
    get_connection,
)
from z4sql.cli.base.errors import UNAVAILABLE, CommandError, to_command_error
from z4sql.cli.base.parser import Commands, add_command
from z4sql.client.access import Access
from z4sql.proto.rpcs import Rpc

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from z4sql.client.connections.http_connection import BlockingConnection
    from z4sql.proto import z4_pb2 as pb

_RETRY_INTERVAL_S = 0.2

EQUAL, DIFFERENT, NOT_COMPARED = 0, 1, 4


def add(commands: Commands) -> None:
    """Register ``check``."""
    add_command(
        commands,
        "check",
        _check,
        "compare the replicas' state hashes; exit with 1 if they differ, 4 if unknown",
        example="z4t check -timeout 2m",
    )


def _check(options: argparse.Namespace) -> int:
    return check(choose_endpoint(options), options.timeout_s or ADMIN_TIMEOUT_S, get_connection(options))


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
        is_hopeless = any(response.is_permanent for response in responses)
        is_out_of_time = time.monotonic() + _RETRY_INTERVAL_S >= deadline
        if verdict != NOT_COMPARED or is_hopeless or is_out_of_time:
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
    for response in responses:
        if response.problem:
            return response.problem

    missing_replicas = _find_missing_replicas(responses)
    if missing_replicas:
        shard = next(iter(missing_replicas))
        members = " and ".join(sorted(missing_replicas[shard]))
        return f"shard {shard} has no replica on {members}: see `z4t shard list`"

    return "the members never reported the same applied index: stop all writes and retry"


def _find_missing_replicas(responses: Sequence[MemberState]) -> dict[str, set[str]]:
    """Return, for each shard, the members that should have a replica but reported none."""
    shards = dict.fromkeys(response.shard for response in responses)
    missing: dict[str, set[str]] = {}
    for shard in shards:
        expected = {response.member for response in responses if shard not in response.absent}
        reported = {response.member for response in responses if response.shard == shard}
        if expected - reported:
            missing[shard] = expected - reported
    return missing


def compare_states(responses: Sequence[MemberState]) -> int:
    """Compare the members' state hashes, and return `EQUAL`, `DIFFERENT` or `NOT_COMPARED`.

    The result is `DIFFERENT` if two hashes of one shard differ at the same applied index. It is `EQUAL` only
    if, for every shard, all expected replicas reported the same index and hash.
    """
    # The task shard is always compared, so that a list without responses is not considered equal.
    shards: dict[str, list[MemberState]] = {"": []}
    for response in responses:
        shards.setdefault(response.shard, []).append(response)

    verdicts = {_compare_shard_states(states) for states in shards.values()}
    if DIFFERENT in verdicts:
        return DIFFERENT
    if NOT_COMPARED in verdicts or _find_missing_replicas(responses):
        return NOT_COMPARED
    return EQUAL


def _compare_shard_states(responses: Sequence[MemberState]) -> int:
    hashes_by_index: dict[int, set[str]] = {}
    for response in responses:
        if not response.problem:
            hashes_by_index.setdefault(response.applied_index, set()).add(response.state_hash)

    # Two replicas suffice to prove a difference, but equality needs all of them at one index.
    if any(len(hashes) > 1 for hashes in hashes_by_index.values()):
        return DIFFERENT
    if len(hashes_by_index) == 1 and not any(response.problem for response in responses):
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

    name_width = max(len(name) for name, _, _ in rows)
    index_width = max(len(index) for _, index, _ in rows)
    return "\n".join(f"{name:<{name_width}}  {index:>{index_width}}  {state}" for name, index, state in rows)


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

    # The peer that responded is called at `target` instead of its advertised address.
    addresses = {member.id: member.service_address for member in info.members}
    if info.server_id in addresses or not addresses:
        addresses[info.server_id] = target

    request = pb.CheckStateRequest(applied_index=info.applied_index).SerializeToString()
    states: list[MemberState] = []
    with ThreadPoolExecutor(len(addresses)) as threads:
        futures = [
            threads.submit(_fetch_states, connection, member, address, request, deadline)
            for member, address in addresses.items()
        ]
        for future in futures:
            states += future.result()
    states.sort(key=lambda state: state.shard)

    return [replace(state, absent=_find_absent_shards(info, state.member)) for state in states]


def _find_absent_shards(info: pb.ClusterInfo, member: str) -> frozenset[str]:
    """Return the shards that have a fixed number of replicas, of which none is assigned to `member`."""
    return frozenset(
        shard.name
        for shard in info.shards
        if shard.replicas and member not in shard.member_ids and member not in shard.learner_ids
    )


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
        # A member without an address may still register one, so that case is retried.
        return [MemberState(member, problem=problem, is_permanent=bool(address))]

    try:
        response = _call_member(
            connection, address, Rpc.CHECK_STATE, request, pb.CheckStateResponse, deadline=deadline
        )
    except AttemptFailed as failure:
        details = describe_unreachable(address, failure) or " ".join(failure.message.split())
        if isinstance(failure.cause, TimeoutError):
            details = "hashing the state timed out: stop all writes, and increase -timeout"
        return [MemberState(member, problem=f"{member}: {details}", is_permanent=not failure.is_retryable)]

    states = [MemberState(member, response.applied_index, response.state_hash)]
    for other in response.shards:
        states.append(MemberState(member, other.applied_index, other.state_hash, shard=other.name))
    return states


def _call_member[R: Message](
    connection: BlockingConnection,
    address: str,
    rpc: Rpc,
    request: bytes,
    response: type[R],
    *,
    deadline: float,
) -> R:
    from z4sql.client.connections.http_connection import run_blocking

    timeout_s = max(0.1, deadline - time.monotonic())
    return run_blocking(connection.send(address, rpc, request, response, timeout_s))
