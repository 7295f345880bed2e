"""Asks every member for its view of the cluster, and keeps a record of the last day in memory.

All times come from this peer's clock.
"""

import asyncio
import time
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Final

import grpc

from raftcore import JobGuard
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.server.diagnostics.cluster import ClusterHealth, judge_cluster
from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.methods import LocalCall
from z4sql.server.services.admin import Admin
from z4sql.server.services.context import ServiceContext

_POLL_S: Final = 5.0
_MAX_VIEW_AGE_S: Final = 1.0
"""How long the response of another member is reused, in seconds."""
_WAIT_S: Final = 0.5
"""How long a verdict waits for the members, in seconds. It uses the previous response of a slower one."""
_TIMEOUT_S: Final = 3.0
_POINT_INTERVAL: Final = timedelta(minutes=1)
_MAX_POINTS: Final = 24 * 60
_MAX_EVENTS: Final = 200


class ClusterMonitor:
    """Provides the verdict on the cluster's health, and the rejections of all members."""

    def __init__(self, context: ServiceContext, admin: Admin) -> None:
        self._leadership = context.leadership
        self._admin = admin
        self._polls: dict[str, asyncio.Task[None]] = {}
        self._polled_s = 0.0
        self._is_reachable: dict[str, bool] = {}

        self.views: dict[str, pb.ClusterInfo | None] = {}
        """The latest response of each member, or None if it gave none."""
        self.leader = ""
        self.leader_since: datetime | None = None
        self.points: deque[tuple[datetime, Mapping[str, int]]] = deque(maxlen=_MAX_POINTS)
        """For each minute, the 99th percentile of each peer's log fsync time, in microseconds."""
        self.events: deque[tuple[datetime, str]] = deque(maxlen=_MAX_EVENTS)

    async def run(self) -> None:
        """Keep the record up to date until canceled."""
        guard = JobGuard("cluster history", CallError)
        try:
            while True:
                with guard:
                    await self.judge()
                await asyncio.sleep(_POLL_S)
        finally:
            for poll in self._polls.values():
                poll.cancel()

    async def judge(self) -> ClusterHealth:
        """Return the current verdict, and record what has changed."""
        request = pb.GetClusterInfoRequest(with_rejections=True)
        own = await self._admin.get_cluster_info(request, LocalCall((), _TIMEOUT_S))

        # Without the leader's view, the verdict would be that there is no leader.
        leader_view = self.views.get(own.leader_id)
        has_leader_view = leader_view is not None and leader_view.leader_id == own.leader_id
        needs_leader_view = own.leader_id not in ("", own.server_id) and not has_leader_view

        if needs_leader_view or time.monotonic() - self._polled_s > _MAX_VIEW_AGE_S:
            self._polled_s = time.monotonic()
            for member in own.members:
                if member.id != own.server_id and member.id not in self._polls:
                    self._polls[member.id] = asyncio.create_task(self._poll(member, request))
        if needs_leader_view and own.leader_id in self._polls:
            await asyncio.wait([self._polls[own.leader_id]])
        if self._polls:
            await asyncio.wait(self._polls.values(), timeout=_WAIT_S)

        self.views = {member.id: self.views.get(member.id) for member in own.members}
        self.views[own.server_id] = own
        health = judge_cluster(own, self.views, datetime.now(UTC))
        if own.members:
            self._record_events(health)
            self._record_point(health.now)
        return health

    def list_rejections(self) -> list[pb.Rejection]:
        """Return the creates that the members had rejected at the time of the latest verdict."""
        return [row for view in self.views.values() if view for row in view.rejections]

    async def _poll(self, member: pb.Server, request: pb.GetClusterInfoRequest) -> None:
        view = None
        try:
            with suppress(grpc.aio.AioRpcError):
                if member.service_address:
                    call = self._leadership.channel(member.service_address).unary_unary(Rpc.GET_CLUSTER_INFO)
                    response = await call(request.SerializeToString(), timeout=_TIMEOUT_S)
                    view = pb.ClusterInfo.FromString(response)
        finally:
            self.views[member.id] = view
            del self._polls[member.id]

    def _record_events(self, health: ClusterHealth) -> None:
        info = health.info
        changes = []
        if info.leader_id != self.leader:
            self.leader = info.leader_id
            self.leader_since = health.now
            changes.append(f"{self.leader} became the leader" if self.leader else "no leader is reachable")

        previous = self._is_reachable
        self._is_reachable = {member.id: health.is_reachable(member) for member in info.members}
        for name, was_reachable in previous.items():
            if name not in self._is_reachable:
                changes.append(f"{name} was removed from the cluster")
            elif self._is_reachable[name] != was_reachable:
                changes.append(f"{name} is unreachable" if was_reachable else f"{name} is reachable")

        self.events.extend((health.now, change) for change in changes)

    def _record_point(self, now: datetime) -> None:
        """Add a data point, unless the last one is more recent than `_POINT_INTERVAL`."""
        if self.points:
            last_at, _ = self.points[-1]
            if now - last_at < _POINT_INTERVAL:
                return

        fsync_p99_us = {name: view.host.log_fsync_p99_us for name, view in self.views.items() if view}
        self.points.append((now, fsync_p99_us))
