"""What the parts of a host share: settings, the log store, the way to other hosts, the clock, and failure."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable

import structlog

from raftcore.core.errors import NotLeader
from raftcore.core.types import NO_NODE, Instant, ShardId
from raftcore.host.cluster_time import ClusterTime
from raftcore.host.config import DefaultPolicy, HostConfig, MemberPolicy
from raftcore.host.metrics import Saturation
from raftcore.host.runner import ReplicaRunner
from raftcore.replica import ReplicaStatus
from raftcore.storage.base import HostIdentity
from raftcore.storage.log_store import RocksLogStore
from raftcore.storage.watermark_file import WatermarkFile, open_log_store
from raftcore.transport.base import HostInfo, PeerRefused
from raftcore.transport.grpc_transport import GrpcTransport, GrpcTransportConfig

log = structlog.get_logger()

FIRST_SHARD = ShardId(1)

BACK_WITHIN_US = 600_000_000
"""So long may a member be away whose name another host has: it may only be started anew."""
_MET_MAX = 256
_HEADS_BYTES = 1 << 20
"""More than whatever a message has beside its entries."""


class HostContext:
    """The shared parts of one host. What it holds belongs to the host's loop."""

    store: RocksLogStore
    fatal: asyncio.Future[None]
    """Ends, with the error, when storage or a state machine failed: the process must exit."""

    def __init__(self, config: HostConfig) -> None:
        self.config = config
        self.policy: MemberPolicy = DefaultPolicy()
        self.saturation = Saturation()
        self.transport = GrpcTransport(
            GrpcTransportConfig(
                name=config.name,
                address=config.address,
                listen=config.listen,
                message_bytes_max=max(config.core.append_bytes_max, config.core.entry_bytes_max)
                + _HEADS_BYTES,
                server_tls=config.server_tls,
                client_tls=config.client_tls,
                secrets=config.secrets,
                services=config.services,
            )
        )
        self.watermark_file = WatermarkFile(config.watermark_path)
        self.time = ClusterTime(config.clocks)
        self.identity: HostIdentity | None = None
        """Who the host is; None until it belongs to a cluster."""
        self.runners: dict[ShardId, ReplicaRunner] = {}
        self.process = secrets.token_hex(8)
        """Names this life of the host."""
        self.met: dict[str, str] = {}
        """By name: where members that called say that they are reached."""
        self.handlers: dict[str, Callable[[bytes], Awaitable[bytes]]] = {}
        """What answers other hosts for the application, by method."""
        self.is_joining = False
        """It asks to be let in, until it votes."""
        self.namesake_met_at: Instant | None = None
        """When a member answered last that has the name of this host, which wants to join."""
        self.running = False
        """From the end of its start to the beginning of its stop."""
        self.changing = asyncio.Lock()
        """Held by whoever lets replicas come or go, or ends the host."""

    def open(self) -> None:
        """Open the log store, and start the repair of synced writes that it has lost.

        Raises:
            StorageError: The store cannot be opened, or it has lost entries that no other host can repair.
        """
        self.fatal = asyncio.get_running_loop().create_future()
        recorded = self.watermark_file.read()
        if recorded is not None and recorded.identity and recorded.identity.name != self.config.name:
            recorded = None
        self.store = open_log_store(self.config.data_dir, recorded)

    @property
    def cluster_id(self) -> str:
        """The cluster's id; empty while this host belongs to none."""
        return self.identity.cluster_id if self.identity is not None else ""

    def hello(self) -> HostInfo:
        """What this host tells whoever asks who listens here."""
        status, identity = self.status(), self.identity
        leader = None if status is None else status.leader_member
        is_known = status is not None and status.membership_index <= status.commit
        met_at = self.namesake_met_at
        return HostInfo(
            name=self.config.name,
            cluster_id=self.cluster_id,
            address=self.config.address,
            process=self.process,
            version=self.config.version,
            join=self.config.join,
            has_seed=identity is None and self.store.seed() is not None,
            leader="" if leader is None else leader.address,
            former_cluster_ids=() if identity is None else identity.former_cluster_ids,
            replaced_cluster_ids=() if identity is None else identity.replaced_cluster_ids,
            is_removed=identity is not None and identity.is_removed,
            commit=0 if status is None else status.commit,
            replica=NO_NODE if status is None else status.node,
            members=tuple(each.id for each in status.membership.members) if status and is_known else (),
            members_index=status.membership_index if status and is_known else 0,
            found=tuple(self.runners[FIRST_SHARD].found()) if status else (),
            replicas=tuple((runner.shard, runner.node) for runner in self.runners.values()),
            is_reader=self.config.is_reader,
            has_namesake=met_at is not None and now() - met_at < BACK_WITHIN_US,
        )

    async def called(self, method: str, request: bytes) -> bytes:
        """:raises PeerRefused: nothing here answers that, or it says no."""
        handler = self.handlers.get(method)
        if handler is None or not self.is_live:
            raise PeerRefused(f"{self.config.name} does not answer {method!r} now")
        return await handler(request)

    def note_met(self, name: str, address: str) -> None:
        """A host of this cluster has called, and says that it is reached there."""
        if len(self.met) >= _MET_MAX:
            self.met.clear()
        self.met[name] = address

    @property
    def is_live(self) -> bool:
        return self.running and not self.fatal.done()

    def runner(self, shard: ShardId = FIRST_SHARD) -> ReplicaRunner:
        """The replica of a shard. :raises NotLeader: while this host has none, or does not run."""
        runner = self.runners.get(shard)
        if runner is None or not self.is_live:
            raise NotLeader
        return runner

    def status(self, shard: ShardId = FIRST_SHARD) -> ReplicaStatus | None:
        """The replica seen from outside; None while this host is not a member of anything."""
        runner = self.runners.get(shard)
        return None if runner is None else runner.replica.status()

    def require_repairable(self) -> None:
        """Raise the error that halted a replica if the cluster has no other host to restore it from."""
        first = self.runners.get(FIRST_SHARD)
        if first is None or first.replica.state.is_repairing:
            return
        if [each.id for each in first.replica.state.membership.members] == [first.node]:
            for runner in self.runners.values():
                if runner.is_halted and runner.damage is not None:
                    raise runner.damage

    def fail(self, error: BaseException) -> None:
        """End every call; answer, acknowledge and send nothing any more."""
        if self.fatal.done():
            return
        log.critical("host_failed", name=self.config.name, error=f"{type(error).__name__}: {error}")
        self.fatal.set_exception(error)
        self.fatal.exception()
        for runner in self.runners.values():
            try:
                runner.replica.stop()
            except Exception as failure:
                log.error("replica_not_stopped", shard=runner.shard, error=str(failure))


def now() -> Instant:
    """The host's monotonic clock."""
    return Instant(time.monotonic_ns() // 1000)
