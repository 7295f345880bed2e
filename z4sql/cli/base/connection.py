"""Selects an endpoint, opens clients, and explains why a cluster cannot be reached.

gRPC and the client library are imported inside the functions, so that ``--help`` does not load them.
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any, Final

from z4sql.cli.base.errors import NO_SERVICE_HINT, UNAVAILABLE, USAGE, CommandError, report
from z4sql.proto.rpcs import Rpc
from z4sql.times import format_duration

if TYPE_CHECKING:
    from z4sql.client import AsyncClient, Client
    from z4sql.client.connection import Access
    from z4sql.proto import z4_pb2 as pb

DEFAULT_ENDPOINT: Final = "127.0.0.1:6355"
TASK_SHARD: Final = "tasks"
"""Name of the shard that stores tasks. Its leader is the leader of the cluster."""
TIMEOUT_S: Final = 10.0
"""Default timeout of a client call."""
RESPONSE_TIMEOUT_S: Final = 3.0
"""Maximum time to wait for the first response from a peer."""
_PROBE_TIMEOUT_S: Final = 1.0
_RETRY_INTERVAL_S: Final = 0.2
_ELECTION_WAIT_S: Final = 2.0
"""Default time to wait for the election of a new leader, in seconds."""
_MAX_CLOCK_SKEW: Final = timedelta(seconds=5)
_MAX_PORT: Final = 65_535
_CERTIFICATE_ERROR_PREFIX: Final = "CERTIFICATE_VERIFY_FAILED: "
"""Text that precedes the reason, such as ``certificate has expired``, in gRPC's error message."""
_NAME_MISMATCH: Final = "Hostname Verification"
"""Text in gRPC's error message if a valid certificate does not match the host name."""
_report_once = cache(report)


@contextmanager
def connect(
    options: argparse.Namespace, *, needs_leader: bool = False, shard: str = TASK_SHARD
) -> Iterator[Client]:
    """Open a client for the cluster. See `order_endpoints` for the arguments and errors."""
    # Skip the endpoints that just timed out, or the client would wait for them again.
    found = [
        one
        for one in order_endpoints(options, needs_leader=needs_leader, shard=shard)
        if one not in options.unresponsive_endpoints
    ]
    access = read_access(options)
    from z4sql.client import Client

    timeout_s = options.timeout_s or TIMEOUT_S
    with Client(found, timeout_s=timeout_s, token=access.token, tls=access.tls) as client:
        yield client


def create_async_client(options: argparse.Namespace, endpoints: list[str], timeout_s: float) -> AsyncClient:
    """Create a client for concurrent calls. ``--timeout`` overrides the default `timeout_s`."""
    from z4sql.client import AsyncClient

    access = read_access(options)
    return AsyncClient(
        endpoints, timeout_s=options.timeout_s or timeout_s, token=access.token, tls=access.tls
    )


def read_endpoints(options: argparse.Namespace) -> list[str]:
    """Return the addresses from ``--endpoint``, or else from ``Z4_ENDPOINT``, or else the default.

    Raises:
        CommandError: An address is not of the form HOST:PORT.
    """
    text = options.endpoints or os.environ.get("Z4_ENDPOINT") or DEFAULT_ENDPOINT
    found = [one.strip() for one in text.split(",") if one.strip()]
    for one in found or [text]:
        host, _, port = one.rpartition(":")
        # Reject URLs and IPv6 addresses without brackets here, because gRPC only reports them as unreachable.
        is_valid_host = host.startswith("[") or ":" not in host
        if not host or not is_valid_host or not port.isdecimal() or not 0 < int(port) <= _MAX_PORT:
            raise CommandError(
                f"-t: invalid endpoint {one!r}: expected HOST:PORT, such as {DEFAULT_ENDPOINT}", USAGE
            )
    return found


def read_access(options: argparse.Namespace) -> Access:
    """Return the token and the TLS configuration from the flags and environment variables.

    Raises:
        CommandError: A file is unreadable or invalid, or a token would be sent to a remote host without TLS.
    """
    from z4sql.client.connection import Access, Tls, TokenFile

    token: str | TokenFile = os.environ.get("Z4_TOKEN", "")
    token_file = options.token_file or ("" if token else os.environ.get("Z4_TOKEN_FILE"))
    ca_file = options.ca_file or os.environ.get("Z4_TLS_CA_FILE")
    try:
        if token_file:
            token = TokenFile(token_file)
        access = Access(token, Tls(ca_file, options.certificate_file, options.key_file) if ca_file else None)
        if access.tls is not None:
            access.tls.credentials()
        for endpoint in read_endpoints(options):
            access.check(endpoint)
    except OSError as problem:
        raise CommandError(f"{problem.filename}: {problem.strerror}", USAGE) from None
    except ValueError as problem:
        raise CommandError(str(problem), USAGE) from None
    return access


def order_endpoints(
    options: argparse.Namespace, *, needs_leader: bool = False, shard: str = TASK_SHARD
) -> list[str]:
    """Return all endpoints, with the preferred one first.

    Args:
        options: The parsed command line.
        needs_leader: Whether the command needs a leader. If so, wait for one.
        shard: The shard that needs a leader.

    Raises:
        CommandError: No endpoint is usable, or a leader is needed and there is none.
    """
    first = wait_for_leader(options, shard) if needs_leader else choose_endpoint(options)
    return [first, *(other for other in read_endpoints(options) if other != first)]


def choose_endpoint(options: argparse.Namespace) -> str:
    """Return a responding endpoint, preferring one that knows the leader.

    Raises:
        CommandError: No endpoint responds, or the best one is not a member of a cluster.
    """
    endpoint, info = probe_endpoints(options)
    if info is not None and info.not_member_reason:
        raise CommandError(_describe_missing_leader(options, info), UNAVAILABLE)
    return endpoint


def wait_for_leader(options: argparse.Namespace, shard: str = TASK_SHARD) -> str:
    """Wait until both the cluster and `shard` have a leader, and return an endpoint that reports this.

    Raises:
        CommandError: No leader was elected in time. The message names the missing voters.
    """
    deadline_s = time.monotonic() + (options.timeout_s or _ELECTION_WAIT_S)
    while True:
        endpoint, info = probe_endpoints(options)
        if info is None or (info.leader_address and not _is_leaderless(info, shard)):
            return endpoint
        if time.monotonic() + _RETRY_INTERVAL_S >= deadline_s:
            raise CommandError(_describe_missing_leader(options, info, shard), UNAVAILABLE)
        time.sleep(_RETRY_INTERVAL_S)


def _is_leaderless(info: pb.ClusterInfo, shard: str) -> bool:
    return any(one.name == shard and not one.leader_id for one in info.shards)


def probe_endpoints(options: argparse.Namespace) -> tuple[str, pb.ClusterInfo | None]:
    """Query all endpoints, and choose the best one, preferring a peer that knows the leader.

    The first call waits for all endpoints, checks that they belong to one cluster, and stores the cluster's
    ID in `options.cluster_id`. Later calls accept only that cluster.

    Returns:
        The endpoint and the cluster information that it reported. The information is None if the user may not
        read it.

    Raises:
        CommandError: No endpoint responds, or the endpoints belong to different clusters.
    """
    found, access = read_endpoints(options), read_access(options)
    import grpc

    from z4sql.proto import z4_pb2 as pb

    timeout_s = min(options.timeout_s or RESPONSE_TIMEOUT_S, RESPONSE_TIMEOUT_S)
    views: dict[str, pb.ClusterInfo | None] = {}
    problems: dict[str, str] = {}
    sent_at = datetime.now(UTC)
    for one, call in call_each(found, access, timeout_s):
        if call.code() is grpc.StatusCode.OK:
            info = views[one] = pb.ClusterInfo.FromString(call.result())
            if info.HasField("now") and (problem := describe_clock_skew(sent_at, info.now.ToDatetime(UTC))):
                _report_once(problem)
            if info.leader_address and options.cluster_id and info.cluster_id == options.cluster_id:
                options.unresponsive_endpoints -= {one}
                return one, info
        elif problem := describe_unreachable(one, call):
            problems[one] = problem
        elif _is_removed(call):
            problems[one] = call.details()
        else:
            views[one] = None
    if not views:
        raise CommandError("; ".join([*_check_own_certificate(options), *problems.values()]), UNAVAILABLE)
    options.unresponsive_endpoints = frozenset(found).difference(views, problems)
    _pin_cluster(options, views)
    return max(views.items(), key=lambda one: _rank(one[1]))


def _rank(info: pb.ClusterInfo | None) -> tuple[bool, bool, int]:
    """Return a sort key for choosing the peer to connect to, given the cluster information that it reported.

    A peer that knows a leader ranks highest. Ties go to the leader itself, and then to the peer that knows
    the most members.
    """
    if info is None:
        return False, False, 0
    return bool(info.leader_address), info.leader_id == info.server_id, len(info.members)


def _pin_cluster(options: argparse.Namespace, views: Mapping[str, pb.ClusterInfo | None]) -> None:
    """Store the endpoints' cluster ID in `options`, so that later calls accept only that cluster.

    Raises:
        CommandError: The endpoints belong to different clusters, or their cluster has changed.
    """
    from z4sql.client.discovery import check_one_cluster
    from z4sql.client.errors import ClusterMismatch

    cluster_ids = {one: info.cluster_id for one, info in views.items() if info is not None}
    denied = [one for one, info in views.items() if info is None]
    cluster_ids |= identify_each(denied, read_access(options), RESPONSE_TIMEOUT_S)[0]
    try:
        check_one_cluster(cluster_ids)
    except ClusterMismatch as error:
        raise CommandError(str(error), USAGE) from None
    for one, cluster_id in cluster_ids.items():
        options.cluster_id = options.cluster_id or cluster_id
        if cluster_id not in ("", options.cluster_id):
            raise CommandError(f"{one} now belongs to cluster {cluster_id}, not {options.cluster_id}")


def identify_each(
    addresses: Sequence[str], access: Access, timeout_s: float
) -> tuple[dict[str, str], dict[str, str]]:
    """Query the cluster ID at all addresses concurrently, without sending the token.

    Returns:
        The cluster ID by address, which is empty for a peer without a cluster, and the reason for each
        address that reported no ID.
    """
    import grpc

    from z4sql.proto import z4_pb2 as pb

    anonymous = replace(access, token="")
    cluster_ids: dict[str, str] = {}
    problems = {one: f"request to {one} timed out: check that the peer is healthy" for one in addresses}
    # Release 0.2.0 reports its cluster ID only in the second call.
    for rpc, response in ((Rpc.GET_CLUSTER_ID, pb.ClusterId), (Rpc.GET_CLUSTER_INFO, pb.ClusterInfo)):
        calls, addresses = list(call_each(addresses, anonymous, timeout_s, rpc)), []
        for one, call in calls:
            if call.code() is grpc.StatusCode.OK:
                cluster_ids[one] = response.FromString(call.result()).cluster_id
                del problems[one]
                continue
            problems[one] = (
                describe_unreachable(one, call) or f"cannot verify the cluster at {one}: {call.details()}"
            )
            if call.code() is grpc.StatusCode.UNIMPLEMENTED:
                addresses.append(one)
    return cluster_ids, problems


def call_each(
    addresses: Sequence[str], access: Access, timeout_s: float, rpc: Rpc = Rpc.GET_CLUSTER_INFO
) -> Iterator[tuple[str, Any]]:
    """Call an Admin method at all addresses concurrently, and yield each address with its completed call.

    After the first success, each remaining call gets only `_PROBE_TIMEOUT_S`, so that a frozen peer does not
    delay every command by the full timeout.
    """
    import grpc

    completed: SimpleQueue[tuple[str, Any]] = SimpleQueue()
    wait_s: float | None = None
    with ExitStack() as stack:
        for one in addresses:
            method = stack.enter_context(access.dial_blocking(one)).unary_unary(rpc)
            call = method.future(b"", timeout=timeout_s, metadata=access.metadata(one))
            call.add_done_callback(lambda call, one=one: completed.put((one, call)))
        for _ in addresses:
            try:
                one, call = completed.get(timeout=wait_s)
            except Empty:
                return
            if call.code() is grpc.StatusCode.OK:
                wait_s = _PROBE_TIMEOUT_S
            yield one, call


def _check_own_certificate(options: argparse.Namespace) -> Iterator[str]:
    """Yield a message if the client certificate is expired or not yet valid.

    A peer rejects such a certificate without reporting why, so the client has to check it.
    """
    if options.certificate_file:
        from h2rpc.certificates import describe_validity_problem

        if problem := describe_validity_problem(Path(options.certificate_file).read_bytes()):
            yield f"--cert {options.certificate_file}: {problem}"


def describe_clock_skew(sent_at: datetime, cluster_time: datetime) -> str:
    """Return a warning if the local clock differs from the cluster's, or else an empty string.

    Relative times on the command line are resolved with the local clock, so skew shifts them.

    Args:
        sent_at: Local time at which the request was sent.
        cluster_time: Cluster time in the response.
    """
    behind, ahead = cluster_time - datetime.now(UTC), sent_at - cluster_time
    if max(behind, ahead) < _MAX_CLOCK_SKEW:
        return ""
    differs = f"{format_duration(behind)} behind" if behind > ahead else f"{format_duration(ahead)} ahead of"
    return f"the local clock is {differs} the cluster's, which shifts relative times such as +1h"


def _is_removed(call: Any) -> bool:
    """Return True if `call` failed because the peer has been removed from its cluster."""
    from z4sql.rpc.errors import REMOVED, CallError

    return CallError.from_rpc_error(call).reason == REMOVED


def _describe_missing_leader(
    options: argparse.Namespace, info: pb.ClusterInfo, shard: str = TASK_SHARD
) -> str:
    """Probe the voters that `info` lists, and return a message that explains why there is no leader."""
    if info.not_member_reason:
        return f"{info.server_id} is not a cluster member: {info.not_member_reason}"
    voters = {one.id for one in info.members if one.voter}
    summary = "there is no leader"
    if info.leader_address:
        summary = f"the shard {shard!r} has no leader"
        voters = {one for each in info.shards if each.name == shard for one in each.member_ids}
    others = (one for one in info.members if one.id in voters and one.id != info.server_id)
    ids_by_address = {one.service_address: one.id for one in others if one.service_address}
    cluster_ids, _ = identify_each(list(ids_by_address), read_access(options), _PROBE_TIMEOUT_S)
    responding = {one for one, found in cluster_ids.items() if found in ("", info.cluster_id)}
    unreachable = sorted(f"{ids_by_address[one]} ({one})" for one in ids_by_address.keys() - responding)
    wiped = sorted(f"{ids_by_address[one]} ({one})" for one in responding if not cluster_ids[one])
    verified = [one for one in responding if cluster_ids[one] == info.cluster_id]
    calls = call_each(verified, read_access(options), _PROBE_TIMEOUT_S)
    repairing = sorted(f"{ids_by_address[one]} ({one})" for one, call in calls if _is_repairing(call))
    if info.log_damage:
        repairing += [f"{one.id} ({one.service_address})" for one in info.members if one.id == info.server_id]
    if not unreachable and not wiped and not repairing:
        return f"{summary}, so nothing was changed. All members are reachable: retry, or check their logs"
    causes = []
    if unreachable:
        causes.append(f"{' and '.join(unreachable)} {'is' if len(unreachable) == 1 else 'are'} unreachable")
    if wiped:
        causes.append(f"{' and '.join(wiped)} restarted without data")
    if repairing:
        causes.append(f"{' and '.join(repairing)} cannot vote with a damaged log")
    return (
        f"{summary}, so nothing was changed: {', '.join(causes)}, and a quorum needs "
        f"{len(voters) // 2 + 1} of {len(voters)} voters"
    )


def _is_repairing(call: Any) -> bool:
    """Return True if the peer that `call_each` queried is waiting for the repair of its log."""
    import grpc

    from z4sql.proto import z4_pb2 as pb

    return call.code() is grpc.StatusCode.OK and bool(pb.ClusterInfo.FromString(call.result()).log_damage)


def describe_unreachable(address: str, call: Any) -> str:
    """Return why the completed `call` did not reach a peer, or an empty string if a peer responded."""
    import grpc

    details = call.details() or ""
    match call.code():
        case grpc.StatusCode.DEADLINE_EXCEEDED:
            return f"request to {address} timed out: check that the peer is healthy"
        case grpc.StatusCode.UNIMPLEMENTED:
            return f"no z4 service at {address}: check that this is the peer's service port"
        case grpc.StatusCode.UNAVAILABLE if "connect to remote host" in details or "resol" in details:
            return f"cannot reach {address}: check that the peer is running and that this is its service port"
        case grpc.StatusCode.UNAVAILABLE if _CERTIFICATE_ERROR_PREFIX in details:
            from h2rpc.certificates import describe_remote_validity_problem

            reason = details.partition(_CERTIFICATE_ERROR_PREFIX)[2].partition(":")[0]
            reason = (
                describe_remote_validity_problem(address) or f"{reason}; pass its CA certificate with --ca"
            )
            return f"cannot verify the certificate of {address}: {reason}"
        case grpc.StatusCode.UNAVAILABLE if _NAME_MISMATCH in details:
            from h2rpc.certificates import fetch_certificate_names

            names = ", ".join(fetch_certificate_names(address)) or "none"
            return f"the certificate of {address} is valid only for: {names}"
        case grpc.StatusCode.UNAVAILABLE if "connect" in details:
            return f"no z4 service at {address}: {NO_SERVICE_HINT}"
        case _:
            return ""
