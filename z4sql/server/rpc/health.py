"""Reports whether a peer is ready for calls, and if not, why. Used by probes and load balancers."""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from enum import StrEnum
from typing import Any, Final

import structlog
from grpc import StatusCode
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse

from raftcore import FIRST_SHARD, Host, JobGuard, RaftError, ReplicaStatus, ShardId
from raftcore.cluster.partial_shards import describe_placement
from raftcore.cluster.registry import Registry
from z4sql.server.rpc.errors import CallError, truncate

_NOTIFICATIONS_PER_STEP: Final = 32
_CATCH_UP_S: Final = 0.5
"""How long one readiness check waits for the peer to catch up with the leader, in seconds.

The value is below the 1-second timeout of a Kubernetes probe.
"""
_BARRIER_TIMEOUT_S: Final = 5.0
"""How long one attempt to catch up with the leader may take, in seconds.

On a slow network, an attempt can take longer than the readiness check that started it. The attempt then
continues, and a later check uses its result.
"""
_POLL_S: Final = 1.0
_LOG_INTERVAL_S: Final = 30.0
_USUAL_S: Final = 5.0
"""How long a peer may be unready before it logs warnings. Starts and elections usually take less time."""
_SHARDS_TIMEOUT_S: Final = 60.0
"""How long a new peer's first readiness waits for the built-in shards, in seconds.

Without a limit, a peer that fails while it joins would keep the working peers out of service.
"""

_log = structlog.get_logger()


class Readiness(StrEnum):
    """The lifecycle state of a peer. Clients should only be routed to a peer that is READY."""

    STARTING = "starting"
    JOINING = "joining"
    """The peer has not joined a cluster yet, or is still catching up or waiting for the built-in shards."""
    REPAIRING = "repairing"
    """The peer's log has lost entries that were on disk. The peer does not vote until a leader resends
    them.
    """
    STALLED = "stalled"
    """The peer's log or state makes no progress, for example because its disk hangs."""
    LEADERLESS = "leaderless"
    READY = "ready"
    DAMAGED = "damaged"
    """The peer's state is damaged. The peer cannot apply log entries until it gets a copy from another
    peer.
    """
    DRAINING = "draining"
    STOPPING = "stopping"
    REMOVED = "removed"


_REMEDIES: Final = {
    Readiness.STARTING: "Wait. If this lasts, check the peer's disk and CPU",
    Readiness.JOINING: "If this lasts, check that the peers in Z4_JOIN are running and reach each other's "
    "peer ports. Without Z4_JOIN, add a new peer with `z4t add-peer`",
    Readiness.REPAIRING: "Start all other members so that they elect a leader, and check this peer's disk",
    Readiness.STALLED: "Check this peer's disk for latency, errors and free space. The peer recovers "
    "automatically when the disk responds. If it stays stalled on a full disk, restart it, and then "
    "run `z4t namespace purge`",
    Readiness.LEADERLESS: "Start a majority of the voters, and check their disks, their credentials and the "
    "network between them (see peer_unreachable in the log). If a majority is permanently lost, "
    "run `z4 recover`",
    Readiness.DAMAGED: "Start a peer that has an intact state. If there is none, restore a backup",
    Readiness.DRAINING: "Stop it, or return it to service with `z4t drain NAME --undo`",
    Readiness.STOPPING: "Use another peer",
    Readiness.REMOVED: "If it is no longer needed, stop it",
}


class HealthService:
    """Implements ``grpc.health.v1`` with a single status for all `services`.

    This class replaces grpcio's implementation, which notifies all watching clients in one event loop
    iteration and waits for each of them to read. Watching requires no authentication, so thousands of clients
    could use it to stall the peer.
    """

    def __init__(self, services: Collection[str]) -> None:
        self._services = frozenset(services)
        self._status = HealthCheckResponse.NOT_SERVING
        self._is_stopping = False
        self._waiting: dict[asyncio.Future[None], None] = {}
        self._to_notify: deque[asyncio.Future[None]] = deque()

    def set_serving(self, serving: bool) -> None:
        if self._is_stopping:
            return
        status = HealthCheckResponse.SERVING if serving else HealthCheckResponse.NOT_SERVING
        self._set(status)

    def set_stopping(self) -> None:
        """Report NOT_SERVING permanently, ignoring later calls of `set_serving`."""
        self.set_serving(False)
        self._is_stopping = True

    async def Check(self, request: HealthCheckRequest, context: Any) -> HealthCheckResponse:
        if request.service not in self._services:
            await context.abort(StatusCode.NOT_FOUND, f"unknown service {truncate(request.service)!r}")
        return HealthCheckResponse(status=self._status)

    async def Watch(self, request: HealthCheckRequest, context: Any) -> None:
        sent = None
        while True:
            is_known = request.service in self._services
            status = self._status if is_known else HealthCheckResponse.SERVICE_UNKNOWN
            if status != sent:
                sent = status
                await context.write(HealthCheckResponse(status=status))
                continue  # The status may have changed during the write.

            change = asyncio.get_running_loop().create_future()
            self._waiting[change] = None
            try:
                await change
            finally:
                self._waiting.pop(change, None)

    def _set(self, status: HealthCheckResponse.ServingStatus) -> None:
        if status == self._status:
            return
        self._status = status

        # If the queue is not empty, a call of `_notify_watchers` is already scheduled.
        is_notifying = bool(self._to_notify)
        self._to_notify.extend(self._waiting)
        self._waiting.clear()
        if self._to_notify and not is_notifying:
            self._notify_watchers()

    def _notify_watchers(self) -> None:
        """Wake a few watchers, and leave the rest to later event loop iterations."""
        for _ in range(min(_NOTIFICATIONS_PER_STEP, len(self._to_notify))):
            change = self._to_notify.popleft()
            if not change.done():
                change.set_result(None)
        if self._to_notify:
            asyncio.get_running_loop().call_soon(self._notify_watchers)


class Health:
    """The readiness of this peer, which probes, the gRPC health service and member reports all use.

    The state is `Readiness.STARTING` until `mark_started` is called. `shards` holds the name of each shard
    that is replicated to all peers, starting with the first shard.
    """

    def __init__(self, host: Host, registry: Registry, shards: Mapping[ShardId, str]) -> None:
        self._host = host
        self._registry = registry
        self._shards = shards
        self._shards_deadline_s: float | None = None
        """The `time.monotonic` time until which readiness depends on the shards, once the wait has begun."""

        self.state = Readiness.STARTING
        """The peer's readiness, as determined by the latest call of `check_ready`."""
        self.on_change: Callable[[Readiness], None] = lambda _state: None
        self._changed = asyncio.Event()
        self._phase: tuple[Readiness, str] | None = (
            Readiness.STARTING,
            "this peer is loading its log and state",
        )
        """The fixed readiness and reason that are reported during startup and shutdown, or None at other
        times.
        """

        self._ready_at_s = time.monotonic()
        self._logged: tuple[Readiness, bool] | None = None
        """The unready state that was logged last, and whether it had lasted long enough for a warning."""
        self._log_due_s = 0.0

        self._caught_up = False
        self._catching_up: asyncio.Task[None] | None = None
        self._guard = JobGuard("readiness")
        host.on_role_change(self._on_role_change)

    def mark_started(self) -> None:
        """Mark startup as complete, so that readiness now follows the state of the cluster."""
        self._phase = None
        self._changed.set()

    def mark_stopping(self) -> None:
        """Switch to `Readiness.STOPPING` for the rest of the process's life."""
        self._phase = Readiness.STOPPING, "this peer is finishing its calls in flight"
        self._publish(*self._phase)

    async def run(self) -> None:
        """Update the readiness every second and after each role change, until cancelled."""
        while True:
            with self._guard:
                await self.check_ready()
            with suppress(TimeoutError):
                async with asyncio.timeout(_POLL_S):
                    await self._changed.wait()
            self._changed.clear()

    async def check_ready(self) -> str:
        """Update `state`, and return why this peer is not ready.

        Returns:
            A string of the form ``STATE: REASON. REMEDY``, or an empty string if the peer is ready.
        """
        found = None
        with self._guard:
            found = self._phase or await self._check_readiness()
        if found is None:
            # A snapshot may be replacing the registry, which does not change the readiness.
            found = self.state, "this peer cannot read its state"

        # The peer may have started to stop during the check.
        state, reason = self._phase or found
        self._publish(state, reason)
        if state is Readiness.READY:
            return ""
        return f"{state}: {reason}. {_REMEDIES[state]}"

    def find_read_rejection(self) -> CallError | None:
        """Return the error for a read of the local replica if this peer is a stalled follower.

        The replica then falls further and further behind, and a client that polls it would wait forever.
        """
        host = self._host
        leader = host.leader() if host.stall else None
        if leader is None or leader.name == host.config.name:
            return None
        return CallError(
            StatusCode.UNAVAILABLE,
            f"{host.config.name} is stalled: {host.stall}. Its data is out of date, so use another peer",
            reason="PEER_STALLED",
        )

    def _publish(self, state: Readiness, reason: str) -> None:
        """Set `state`. Log each change, and repeat the message for as long as the peer is not ready."""
        now_s = time.monotonic()
        # A period of unreadiness is measured from the call that finds the peer no longer ready.
        if Readiness.READY in (state, self.state):
            self._ready_at_s = now_s
        if state is not self.state:
            self.state = state
            self.on_change(state)

        if state is Readiness.READY:
            if self._logged is not None:
                self._logged = None
                _log.info("peer_ready")
            return

        duration_s = round(now_s - self._ready_at_s)
        is_lasting = duration_s >= _USUAL_S
        if self._logged == (state, is_lasting) and now_s < self._log_due_s:
            return

        self._logged = (state, is_lasting)
        self._log_due_s = now_s + _LOG_INTERVAL_S
        log = _log.warning if is_lasting else _log.info
        log(
            "peer_not_ready", state=state.value, reason=reason, remedy=_REMEDIES[state], duration_s=duration_s
        )

    async def _check_readiness(self) -> tuple[Readiness, str]:
        """Return this peer's readiness in its cluster, and the reason if it is not ready.

        After startup, a stall or a period without a leader, the peer must first apply all writes acknowledged
        so far. Later replication lag is ignored. Otherwise a busy leader would cause a load balancer to
        remove all followers at the same time.
        """
        status = self._host.status()
        if status is None:
            state = Readiness.REMOVED if self._host.is_removed else Readiness.JOINING
            return state, self._host.not_member_reason

        # Problems of this peer's own storage
        if damage := self._host.log_damage:
            return Readiness.REPAIRING, damage
        if self._host.is_halted():
            return Readiness.DAMAGED, "this peer is waiting for an intact copy of the state from another peer"
        if self._host.stall:
            self._caught_up = False
            return Readiness.STALLED, self._host.stall

        # Problems of the cluster
        if not status.leader and status.is_awaiting_membership:
            return (
                Readiness.JOINING,
                "no leader has finished adding this peer. If `z4t add-peer` was interrupted, run it again",
            )
        if status.leader_member is None:
            return Readiness.LEADERLESS, _describe_missing_leader(status)

        # A draining leader stays ready until another peer has taken over.
        name = self._host.config.name
        if status.leader_member.name != name and name in self._registry.draining():
            return Readiness.DRAINING, "this peer is being drained"

        if not self._caught_up:
            await self._wait_for_catch_up()
        if not self._caught_up:
            reason = f"this peer is catching up with the leader (applied index: {status.applied})"
            return Readiness.JOINING, reason

        reason = self._check_first_readiness()
        if reason:
            return Readiness.JOINING, reason
        return Readiness.READY, ""

    async def _wait_for_catch_up(self) -> None:
        """Wait briefly for `_catch_up`, starting it if necessary. The attempt continues after the timeout."""
        if self._catching_up is None or self._catching_up.done():
            self._catching_up = asyncio.create_task(self._catch_up())
        await asyncio.wait((self._catching_up,), timeout=_CATCH_UP_S)

    def _check_first_readiness(self) -> str:
        """Return why a peer that started without data is not ready for the first time, or an empty string.

        A cluster serves tasks as soon as it has one voter, but it survives the loss of that peer only when
        the others vote in every shard.
        """
        now_s = time.monotonic()
        # The deadline is None before the wait, and 0 if the wait is over or was never needed.
        if self._shards_deadline_s is None:
            self._shards_deadline_s = now_s + _SHARDS_TIMEOUT_S if self._host.newcomers else 0.0
        if not self._shards_deadline_s:
            return ""

        reason = self._find_missing_replica()
        if reason:
            if now_s < self._shards_deadline_s:
                return reason
            _log.warning("shard_wait_timed_out", reason=reason, waited_s=_SHARDS_TIMEOUT_S)

        self._shards_deadline_s = 0.0
        return ""

    def _find_missing_replica(self) -> str:
        """Describe a shard in which one of `Host.newcomers` lacks its final role, or return ""."""
        host = self._host
        expected_voters = host.newcomers - self._registry.readers()
        if host.config.is_reader:
            expected_voters -= {host.config.name}

        for shard, shard_name in self._shards.items():
            status = host.status(shard)
            if status is None or status.membership_index > status.commit:
                return f"the shard {shard_name} is being set up"

            placement = describe_placement(status.membership)
            if shard == FIRST_SHARD and self._registry.has_enough_voters():
                # No further newcomer is promoted, so expect the first shard's voters in the other shards.
                expected_voters = frozenset(placement.voters)

            # A newcomer that does not vote has its final role only if it is a learner and should stay one.
            for name in sorted(host.newcomers.difference(placement.voters)):
                if name in expected_voters or name not in placement.learners:
                    return f"{name} has not finished joining the shard {shard_name}"
        return ""

    async def _catch_up(self) -> None:
        """Try to apply all writes that the cluster has acknowledged, and record whether that succeeded.

        Concurrent readiness probes share one attempt.
        """
        try:
            await self._host.barrier(_BARRIER_TIMEOUT_S)
        except RaftError:
            return
        self._caught_up = True

    def _on_role_change(self, status: ReplicaStatus) -> None:
        if not status.leader:
            self._caught_up = False
        self._changed.set()


def _describe_missing_leader(status: ReplicaStatus) -> str:
    voters = describe_placement(status.membership).voters
    if not voters:
        return "this peer has no known leader"

    quorum = len(voters) // 2 + 1
    names = ", ".join(sorted(voters))
    return f"this peer has no known leader, and an election needs {quorum} of the voters {names}"
