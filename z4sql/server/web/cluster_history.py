"""Serves ``GET /v1/cluster/history``, this peer's in-memory record of the cluster over the last day.

The response contains one data point per minute for each peer, the current status of each peer, and events
such as leader changes and peers becoming unreachable or recovering. All times come from this peer's clock.
"""

import asyncio
import json
from collections import deque
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final

import grpc
from google.protobuf.json_format import MessageToDict
from starlette.requests import Request
from starlette.responses import Response

from raftcore import JobGuard
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.server.cluster.shards import known_shards
from z4sql.server.diagnostics.alerts import (
    Alert,
    PeerHealth,
    check_leaderless_shards,
    check_memberships,
    check_peers,
)
from z4sql.server.rpc.auth import HISTORY, Guard
from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.methods import LocalCall
from z4sql.server.rpc.redaction import clear_disk_figures
from z4sql.server.services.admin import Admin
from z4sql.server.services.context import ServiceContext
from z4sql.server.services.creation.rejections import RejectionLog
from z4sql.server.web.gateway import CONTENT_TYPE
from z4sql.times import format_timestamp

_POLL_S: Final = 5.0
_POLL_TIMEOUT_S: Final = 3.0
"""Timeout after which a polled peer is considered unreachable, in seconds."""
_POINT_INTERVAL: Final = timedelta(minutes=1)
_MAX_POINTS: Final = 24 * 60
_MAX_EVENTS: Final = 200


@dataclass(slots=True)
class _Peer:
    """The last known status of one peer.

    `info` is None if the peer did not respond to the latest poll. `since` is the time at which it last became
    reachable or unreachable.
    """

    info: pb.ClusterInfo | None
    since: datetime
    has_responded: bool = False
    """True if the peer has responded at least once since this process started."""
    version: str = ""
    lag_entries: int | None = None
    """The number of log entries by which the peer lags behind, as reported by the leader.

    The `version` and `report` attributes also come from the leader.
    """
    report: pb.MemberReport | None = None


class ClusterHistory:
    """Records the state of the members over time. `run` polls them, and `respond` is the HTTP endpoint."""

    def __init__(
        self, context: ServiceContext, admin: Admin, rejections: RejectionLog, guard: Guard | None
    ) -> None:
        self._name = context.name
        self._host = context.host
        self._state = context.state
        self._leadership = context.leadership
        self._registry = context.registry
        self._admin = admin
        self._rejections = rejections
        self._guard = guard
        self._leader = ""
        self._leader_since: datetime | None = None
        self._peers: dict[str, _Peer] = {}
        self._points: deque[tuple[datetime, Mapping[str, int]]] = deque(maxlen=_MAX_POINTS)
        """For each minute, the 99th percentile of each peer's log fsync time, in microseconds."""
        self._events: deque[tuple[datetime, str]] = deque(maxlen=_MAX_EVENTS)
        self._response_cache: dict[tuple[bool, bool], bytes] = {}
        """The encoded responses, cached until the next poll. The key is the arguments of
        `_encode_response`.
        """

    async def run(self) -> None:
        """Poll the members periodically until cancelled."""
        guard = JobGuard("cluster history", CallError)
        while True:
            with guard:
                await self._poll(datetime.now(UTC))
            self._response_cache.clear()
            await asyncio.sleep(_POLL_S)

    def list_alerts(self) -> Sequence[Alert]:
        """Return the alerts for unhealthy shards and peers."""
        status = self._host.status()
        if status is None:
            return ()

        voters = {entry.name for entry in status.membership.members if entry.id in status.membership.voters}
        shards = known_shards(self._host, self._registry)
        leaderless = [shard.name for shard in shards if not shard.placement.leader]
        peers = [_to_peer_health(name, peer) for name, peer in self._peers.items()]

        # Membership problems come from the leader. A shard without a leader has its own alert.
        problems: dict[str, str] = {}
        leader = self._peers.get(self._leader)
        if leader is not None and leader.info is not None:
            problems = {
                shard.name: shard.membership_problem
                for shard in leader.info.shards
                if shard.name not in leaderless
            }

        return [
            *check_leaderless_shards(leaderless),
            *check_memberships(problems),
            *check_peers(peers, voters, datetime.now(UTC)),
        ]

    def list_rejections(self) -> list[pb.Rejection]:
        """Return the creates that this peer has rejected, and those from the last poll of the other peers."""
        rejections = self._rejections.list_recent()
        for name, peer in self._peers.items():
            if name != self._name and peer.info is not None:
                rejections += peer.info.rejections
        return rejections

    async def respond(self, request: Request) -> Response:
        admitted = None if self._guard is None else self._guard.admit_request(HISTORY, request)
        brief = request.query_params.get("points") == "0"
        restricted = admitted is not None and admitted.user.restricted

        response = self._response_cache.get((brief, restricted))
        if response is None:
            response = self._encode_response(brief=brief, restricted=restricted)
            self._response_cache[brief, restricted] = response
        return Response(response, headers={"cache-control": "no-store"}, media_type=CONTENT_TYPE)

    def _encode_response(self, *, brief: bool, restricted: bool) -> bytes:
        """Encode the JSON response of the cluster history endpoint.

        Args:
            brief: Omit the per-minute history.
            restricted: Omit the history and the load and disk statistics, because the caller may not read
                them.
        """
        points = () if brief or restricted else tuple(self._points)
        events = () if brief else tuple(reversed(self._events))

        peers = {}
        for name, peer in sorted(self._peers.items()):
            peers[name] = _encode_peer(peer, restricted=restricted)
            peers[name]["fsync_p99_us"] = [fsync_p99_us.get(name) for _, fsync_p99_us in points]

        content = {
            "leader": self._leader,
            "leader_since": self._leader_since and format_timestamp(self._leader_since),
            "peers": peers,
            "points": [format_timestamp(at) for at, _ in points],
            "events": [{"at": format_timestamp(at), "text": text} for at, text in events],
        }
        return json.dumps(content).encode()

    async def _poll(self, now: datetime) -> None:
        status = self._host.status()
        reader = self._state.reader()
        if status is None or reader is None:
            return

        members = {member.name: reader.member(member.name) for member in status.membership.members}
        leader = "" if status.leader_member is None else status.leader_member.name
        self._record_leader(leader, now)
        for name in self._peers.keys() - members.keys():
            del self._peers[name]
            self._events.append((now, f"{name} was removed from the cluster"))

        addresses = {name: entry.service_address for name, entry in members.items() if entry is not None}
        fetches = [self._fetch_info(name, addresses.get(name, "")) for name in members]
        responses = await asyncio.gather(*fetches)

        for name, response in zip(members, responses, strict=True):
            self._record_status(name, response, now)
        for response in responses:
            if response is not None and response.leader_id == response.server_id:
                self._record_reports(response)
        self._record_point(now)

    def _record_leader(self, leader: str, now: datetime) -> None:
        """Record a change of the leader. `leader` is empty if there is none."""
        if leader == self._leader:
            return

        self._leader = leader
        self._leader_since = now
        text = f"{leader} became the leader" if leader else "the cluster has no leader"
        self._events.append((now, text))

    def _record_status(self, name: str, info: pb.ClusterInfo | None, now: datetime) -> None:
        """Record a peer's response, or None if it has not responded. Its first poll causes no event."""
        peer = self._peers.setdefault(name, _Peer(info, now))
        was_reachable = peer.info is not None
        is_reachable = info is not None

        if is_reachable != was_reachable:
            if not is_reachable:
                change = "is unreachable"
            elif peer.has_responded:
                change = "recovered"
            else:
                change = "is reachable"
            peer.since = now
            self._events.append((now, f"{name} {change}"))

        peer.info = info
        if is_reachable:
            peer.has_responded = True

    def _record_reports(self, leader_info: pb.ClusterInfo) -> None:
        """Record what the leader reports about each member."""
        for member in leader_info.members:
            peer = self._peers.get(member.id)
            if peer is not None:
                peer.version = member.version
                peer.report = member.report
                peer.lag_entries = member.lag_entries

    def _record_point(self, now: datetime) -> None:
        """Add a data point, unless the last one is more recent than `_POINT_INTERVAL`."""
        if self._points:
            last_at, _ = self._points[-1]
            if now - last_at < _POINT_INTERVAL:
                return

        fsync_p99_us = {
            name: peer.info.host.log_fsync_p99_us for name, peer in self._peers.items() if peer.info
        }
        self._points.append((now, fsync_p99_us))

    async def _fetch_info(self, name: str, address: str) -> pb.ClusterInfo | None:
        if name == self._name:
            context = LocalCall((), _POLL_TIMEOUT_S)
            return await self._admin.get_cluster_info(pb.GetClusterInfoRequest(), context)
        if not address:
            return None

        call = self._leadership.channel(address).unary_unary(Rpc.GET_CLUSTER_INFO)
        request = pb.GetClusterInfoRequest(with_rejections=True)
        try:
            response: bytes = await call(request.SerializeToString(), timeout=_POLL_TIMEOUT_S)
        except grpc.aio.AioRpcError:
            return None
        return pb.ClusterInfo.FromString(response)


def _encode_peer(peer: _Peer, *, restricted: bool) -> dict[str, object]:
    """Return the current status of a peer as a JSON object."""
    content: dict[str, object] = {
        "unreachable_since": None,
        "version": peer.version,
        "lag_entries": peer.lag_entries,
        "host": None,
        "report": None,
    }
    if peer.info is None:
        content["unreachable_since"] = format_timestamp(peer.since)
    elif not restricted:
        content["host"] = MessageToDict(peer.info.host)
    if peer.report is not None:
        content["report"] = _encode_report(peer.report, restricted=restricted)
    return content


def _encode_report(report: pb.MemberReport, *, restricted: bool) -> dict[str, object]:
    if restricted:
        report = deepcopy(report)
        clear_disk_figures(report)
    return MessageToDict(report)


def _to_peer_health(name: str, peer: _Peer) -> PeerHealth:
    if peer.info is None:
        return PeerHealth(name, unreachable_since=peer.since)

    # The sum is the peer's own entry, or 0 if it does not list itself.
    ahead_ms = sum(member.clock_ahead_ms for member in peer.info.members if member.id == name)
    clock_ahead = timedelta(milliseconds=ahead_ms)
    report = peer.report
    if report is None:
        return PeerHealth(name, clock_ahead=clock_ahead, faults=peer.info.faults)

    expires_at: datetime | None = None
    if report.HasField("certificate_expires_at"):
        expires_at = report.certificate_expires_at.ToDatetime(UTC)
    return PeerHealth(
        name,
        disk_free_bytes=report.disk_free_bytes,
        disk_low=report.disk_low,
        certificate_expires_at=expires_at,
        clock_ahead=clock_ahead,
        faults=peer.info.faults,
        disk_error=report.disk_error,
        state_damage=report.state_damage,
        stall=report.stall,
        certificate_problem=report.certificate_problem,
    )
