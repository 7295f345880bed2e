"""One peer: replicated log and state, gRPC services, the SQL process beside it, metrics."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from itertools import count
from pathlib import Path
from ssl import SSLError
from typing import Any

import structlog
import uvloop

from h2rpc.grpc_app import GrpcApp
from h2rpc.listener import Listener, ListenerConfig
from h2rpc.sockets import CannotListen, allow_open_files
from raftcore import (
    FORMATION_WAIT_S,
    PRIVATE,
    Entry,
    Host,
    HostClocks,
    HostConfig,
    Index,
    NodeId,
    ReplicaStatus,
    ShardId,
    StateMachine,
    StorageError,
    Store,
    directory_bytes,
    state_directory,
)
from raftcore.cluster.bus import Bus
from raftcore.cluster.reconciler import Reconciler
from raftcore.cluster.registry import HostRecord, Registry
from z4sql.access.users import AccessFileError
from z4sql.backup.restore import UNFINISHED, WATERMARK_FILE, remedy
from z4sql.changefeed import ChangeFeed
from z4sql.cluster.clock_sync import ClockWatch
from z4sql.cluster.disks import Disks, disk_bytes
from z4sql.cluster.host_metrics import HostWatch
from z4sql.cluster.kv_stores import KeyStores
from z4sql.cluster.member_reports import MemberReports
from z4sql.cluster.registration import Registration
from z4sql.cluster.shards import BUILT_IN, REGISTRY, TASKS, store_of_keys
from z4sql.cluster.upgrade import Upgrade
from z4sql.delivery.dispatcher import Dispatcher
from z4sql.proto import z4_pb2 as pb
from z4sql.rpc.audit_log import AuditLog
from z4sql.rpc.auth import EXPLAIN, HISTORY, OVERVIEW
from z4sql.rpc.errors import CallError
from z4sql.rpc.forwarding import Forwarding, Leadership
from z4sql.rpc.grpc_services import Services, UserConnections, admission, direct_calls, malformed_answer
from z4sql.rpc.health import Health, Readiness
from z4sql.rpc.methods import LocalCall, Methods, opening, removed
from z4sql.runtime.logging import configure_logging, set_log_level
from z4sql.runtime.metrics import Metrics
from z4sql.runtime.tuning import tune_memory
from z4sql.server.config import PREFIX, ConfigError, Settings, is_loopback, unknown_variables
from z4sql.server.peer_trust import PeerTrust
from z4sql.server.security import Security
from z4sql.services.admin import Admin
from z4sql.services.archives import Archives
from z4sql.services.backups import Backups
from z4sql.services.change_tasks import TaskChanges
from z4sql.services.consume import ConsumeService
from z4sql.services.create_tasks import TaskCreates
from z4sql.services.creation.creator import Creator
from z4sql.services.faults import FaultSwitches
from z4sql.services.kv import KeyValue
from z4sql.services.leasing import Leasing
from z4sql.services.legacy import LegacyQueue
from z4sql.services.live_tables import LiveTables
from z4sql.services.namespaces import Namespaces
from z4sql.services.placement import PlacementCalls
from z4sql.services.read_tasks import TaskReads
from z4sql.services.schedules import Schedules
from z4sql.services.shards import ShardCalls
from z4sql.services.state_check import StateCheck
from z4sql.sql.supervisor import SqlSupervisor
from z4sql.tasks.clock_steps import NEVER_SET, ClockSteps
from z4sql.tasks.commands import CommandBuilder
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.model import MemberAddresses
from z4sql.tasks.reader import TaskReader
from z4sql.versions import NEWEST, RELEASE
from z4sql.web.app import ServiceApp, metrics_app
from z4sql.web.bodies import Bodies
from z4sql.web.cluster_history import ClusterHistory
from z4sql.web.explanations import Explanations
from z4sql.web.kv import KeyPages
from z4sql.web.overview import Overview
from z4sql.web.sql import SqlQueries

_GRACE_S = 2.0
_REGISTER_TIMEOUT_S = 2.0
_POLL_S = 1.0
_DISK_S = 10
_LABELS_S = 2
_CERTIFICATE_S = 60

_log = structlog.get_logger()


class Unusable(Exception):
    """A setting's port or directory cannot be used; the message names the setting."""


def run(
    settings: Settings,
    *,
    read_settings: Callable[[], Settings] | None = None,
    clocks: HostClocks | None = None,
    formation_wait_s: float = FORMATION_WAIT_S,
) -> int:
    """Run a peer until SIGTERM, SIGINT or a fatal error; returns the exit code. For the rest see `Peer`.

    ``read_settings``: tells them anew, of which SIGHUP takes up the log level. It raises `ConfigError`.
    """
    configure_logging(debug=settings.debug_logging_enabled)
    for variable, nearest in unknown_variables(os.environ).items():
        _log.warning("variable_unknown", variable=variable, nearest=nearest or None)
    tune_memory(middle_generation_threshold=3)
    allow_open_files()
    try:
        return uvloop.run(
            _serve(settings, read_settings or (lambda: settings), clocks or HostClocks(), formation_wait_s)
        )
    except (Unusable, StorageError, AccessFileError, OSError) as problem:
        print(f"z4 server: {problem}{remedy(problem)}", file=sys.stderr)
        return 1


async def _serve(
    settings: Settings, read_settings: Callable[[], Settings], clocks: HostClocks, formation_wait_s: float
) -> int:
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(_on_fault)
    stopping = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT):
        loop.add_signal_handler(number, stopping.set)
    peer = Peer(settings, clocks, formation_wait_s=formation_wait_s)
    on_terminal = sys.stderr.isatty()

    def hang_up() -> None:
        if on_terminal and not sys.stderr.isatty():
            # It was closed, and the peer with it.
            stopping.set()
            return
        try:
            set_log_level(debug=read_settings().debug_logging_enabled)
        except ConfigError as problem:
            _log.error("settings_refused", reason=str(problem))
        peer.read_again()

    loop.add_signal_handler(signal.SIGHUP, hang_up)
    try:
        await peer.start()
        peer.host.fatal.add_done_callback(lambda _: stopping.set())
        await stopping.wait()
    finally:
        await peer.stop()
    if not peer.host.fatal.done():
        return 0
    problem = peer.host.fatal.exception()
    print(f"z4 server: {problem}{remedy(problem)}", file=sys.stderr)
    return 1


def _on_fault(loop: asyncio.AbstractEventLoop, fault: dict[str, Any]) -> None:
    """Log what nobody handled, but for TLS handshakes that failed when nobody waited for them any more."""
    if not ("never retrieved" in fault.get("message", "") and isinstance(fault.get("exception"), SSLError)):
        loop.default_exception_handler(fault)


def _log_start(settings: Settings) -> None:
    """The first line of a log: who expects tasks of a new peer started it in the wrong place."""
    log_dir = settings.peer_data_dir
    _log.info(
        "peer_starting",
        version=RELEASE,
        peer=settings.peer_id,
        new=not (log_dir.is_dir() and any(log_dir.iterdir())),
        db_data_dir=str(settings.db_data_dir.absolute()),
        peer_data_dir=str(log_dir.absolute()),
    )


def _check_directories(settings: Settings) -> None:
    """Without its log, or after half a restore, a peer would begin anew, and remove what its state holds.

    :raises Unusable:
    """
    state_dir, log_dir = settings.db_data_dir, settings.peer_data_dir
    if (state_dir / UNFINISHED).exists():
        raise Unusable(
            f"{PREFIX}DB_DATA_DIR: a restore into {state_dir.absolute()} was broken off: move that and "
            f"{log_dir.absolute()} away, and run `z4 restore` again"
        )
    # The watermarks allow a repair of a partly lost log. An empty directory is more likely an unmounted disk.
    is_repairable = (state_dir / WATERMARK_FILE).exists() and any(
        file.is_file() for file in log_dir.glob("*")
    )
    if any(state_dir.glob("state-*")) and not (log_dir / "CURRENT").exists() and not is_repairable:
        raise Unusable(
            f"{PREFIX}PEER_DATA_DIR: {log_dir.absolute()} holds no log, and {state_dir.absolute()} the state "
            "that belongs to one: is its disk mounted? If the log is lost, and the other peers have a "
            "majority, move the state away too, and start again; without one keep it, and restore a backup "
            "(`z4 restore`)"
        )


@contextmanager
def _using(setting: str, what: str = "", *, of: type[OSError] = OSError) -> Iterator[None]:
    """Name the setting that a failure comes from. :raises Unusable:"""
    try:
        yield
    except of as problem:
        told = f"{what}: {problem}" if what else str(problem)
        raise Unusable(f"{PREFIX}{setting.upper()}: {told}") from None


class PeerState:
    """The machine of the replica that this host runs now; none while it is a member of nothing."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.on_replica: Callable[[ShardId], None] = lambda _: None
        """Called before this peer has a replica of a shard."""
        self.machine: TaskMachine | None = None
        self.replica = NodeId(0)

    def machine_for(self, shard: ShardId, node: NodeId) -> StateMachine:
        """A machine in a directory of the replica's own."""
        self.on_replica(shard)
        if shard != TASKS:
            return store_of_keys(self._directory, shard, node)
        self.replica = node
        self.machine = TaskMachine(state_directory(self._directory, shard, node))
        return self.machine

    def reader(self) -> TaskReader | None:
        store = self.store()
        return None if store is None else TaskReader(store)

    def store(self) -> Store | None:
        """None also for the moment in which a snapshot takes its place."""
        return self.machine.store if self.machine is not None and self.machine.is_open else None

    def clock_us(self) -> int:
        return 0 if self.machine is None else self.machine.clock_us

    def cluster_version(self) -> int:
        return NEWEST if self.machine is None else self.machine.cluster_version

    def stored_version(self) -> int | None:
        """Return the cluster version in the state: 0 if it is empty, None if there is no replica."""
        return None if self.machine is None else self.machine.command_version

    def clock(self) -> ClockSteps:
        return NEVER_SET if self.machine is None else self.machine.clock

    def offset_us(self) -> int:
        return self.clock().offset_us

    def applied_index(self) -> int:
        return 0 if self.machine is None else self.machine.applied_index

    def arrived(self) -> Mapping[bytes, bytes]:
        """See `z4sql.tasks.lanes.LaneTable.take_arrived`."""
        return {} if self.machine is None else self.machine.lanes.take_arrived()

    def snapshot_at_s(self) -> float:
        return 0.0 if self.machine is None else self.machine.snapshot_at_s

    def service_address_of(self, name: str) -> str:
        reader = self.reader()
        addresses = reader.member(name) if reader else None
        return addresses.service_address if addresses else ""


class _FeedSource:
    """The feed's view of this peer."""

    def __init__(self, host: Host, state: PeerState, live: LiveTables) -> None:
        self._host = host
        self._state = state
        self._live = live
        self._in_touch_s = 0.0

    def absence(self) -> str:
        if self._host.is_halted():
            return "the state of this peer is damaged and has not been restored yet; query another peer"
        return self._host.absence

    def identity(self) -> tuple[str, int]:
        return self._host.cluster_id, self._state.replica

    def applied(self) -> int:
        return self._state.applied_index()

    def entries(self, lo: Index, bytes_max: int) -> list[Entry] | None:
        return self._host.entries(lo, bytes_max)

    async def checkpoint(self, path: Path) -> Index:
        return await self._host.checkpoint(path)

    async def barrier(self, timeout_s: float) -> Index:
        return await self._host.barrier(timeout_s)

    def silence_ms(self) -> int:
        """Who was never in touch since the start may miss all since the newest write known here."""
        at_s, silence_us = time.monotonic(), self._host.silence_us()
        if silence_us is not None:
            # A leader that steps down forgets when it last had a quorum.
            self._in_touch_s = max(self._in_touch_s, at_s - silence_us / 1_000_000)
        if self._in_touch_s:
            return int((at_s - self._in_touch_s) * 1000)
        known_us = self._state.clock_us()
        shown_us = self._state.clock().shown(known_us)
        return max(0, self._host.time.clocks.wall_us() - shown_us) // 1000 if known_us else 0

    async def rows(self, table: str) -> str:
        return await self._live.rows(table)


class Peer:
    """Everything that one peer runs, started and stopped in order."""

    def __init__(
        self,
        settings: Settings,
        clocks: HostClocks,
        *,
        formation_wait_s: float = FORMATION_WAIT_S,
    ) -> None:
        """``clocks``: what tasks are due by; elections and timeouts go by the machine's own.

        ``formation_wait_s``: none where no earlier cluster can have known this peer.
        """
        self._settings = settings
        self._security = security = Security(settings)
        security.check_peer_authentication()
        self._state = PeerState(settings.db_data_dir)
        self._disks = Disks(settings.db_data_dir, settings.peer_data_dir, settings.disk_reserve)
        self.host = Host(
            HostConfig(
                name=settings.peer_id,
                address=settings.peer_advertise_addr,
                listen=f"{settings.bind_host}:{settings.peer_port}",
                data_dir=settings.peer_data_dir,
                snapshot_dir=settings.db_data_dir / "snapshots",
                watermark_file=settings.db_data_dir / WATERMARK_FILE,
                join=settings.join,
                is_reader=settings.is_reader,
                secrets=security.peer_tokens,
                version=NEWEST,
                version_needed=self._state.cluster_version,
                formation_wait_s=formation_wait_s,
                scrub_interval_s=settings.scrub_interval.total_seconds(),
                rewrite_interval_s=settings.rewrite_interval.total_seconds(),
                clocks=clocks,
                server_tls=security.peer_server_tls,
                client_tls=security.peer_client_tls,
            ).on_disk(disk_bytes(settings.peer_data_dir)),
            self._state.machine_for,
        )
        security.dialer.authenticator = self.host.authenticator
        self._trust = PeerTrust(self.host, settings)
        self._bus = Bus(self.host, closed=(TASKS,))
        self._registry = Registry(self.host, self._bus, REGISTRY)
        self.host.set_policy(self._registry)
        self._health = Health(self.host, self._is_draining)
        self._metrics = Metrics()
        self._audit_log = AuditLog()
        self._watched = HostWatch(self.host)
        self._leadership = Leadership(
            self.host, self._state.service_address_of, self._state.applied_index, security.dialer
        )
        builder = CommandBuilder(
            self.host.time.count_us, self._state.clock_us, self._state.cluster_version, self._state.offset_us
        )
        self._clock_watch = ClockWatch(
            self.host, self._leadership, builder, lambda: self._state.machine, self._on_begin
        )
        forwarding = Forwarding(self.host, self._leadership)
        self._shards = Reconciler(self.host, BUILT_IN, builder, self._leadership, self._registry)
        self._placement = PlacementCalls(self.host, forwarding, self._shards, self._registry)
        self._stores = KeyStores(
            self.host,
            self._registry,
            self._state.service_address_of,
            self._leadership.channel,
            bus=self._bus,
            bytes_max=settings.keys_max,
        )
        self._state.on_replica = self._stores.open
        self._faults = FaultSwitches(
            self.host,
            self._state.service_address_of,
            self._leadership.channel,
            name=settings.peer_id,
            are_allowed=settings.faults,
        )
        self._reports = MemberReports(
            self.host,
            forwarding,
            self._disks,
            lambda: self._watched.latest,
            security.certificate_ends_us,
            registry=self._registry,
            state=lambda: self._health.state,
            faults=self._faults.told,
            sql_is_away=lambda: settings.sql_enabled and not self._sql.running,
            name=settings.peer_id,
        )
        self._shard_calls = ShardCalls(
            self.host,
            forwarding,
            self._shards,
            self._registry,
            stores=self._stores,
            bus=self._bus,
            check_room=self._reports.check_room,
        )
        self._creator = Creator(self.host, forwarding, builder, self._reports.check_room)
        self._admin = Admin(
            self.host,
            forwarding,
            builder,
            self._state.reader,
            lambda: self._watched.latest,
            report_of=self._reports.of,
            faults=self._faults.told,
            shards=self._shards,
            registry=self._registry,
            name=settings.peer_id,
            peer_address=settings.peer_advertise_addr,
            releases=lambda: self._upgrade.releases,
            clock_us=self._clock_us,
        )
        self._upgrade = Upgrade(
            self.host,
            forwarding,
            builder,
            self._state.service_address_of,
            self._leadership.channel,
            name=settings.peer_id,
        )
        self._backups = Backups(
            self.host,
            settings.db_data_dir / "backups",
            builder.cluster_version,
            self._registry,
            self._stores.others,
            name=settings.peer_id,
        )
        self._check = StateCheck(
            self.host,
            settings.db_data_dir / "backups",
            settings.peer_id,
            self._registry,
            reader=self._state.reader,
            applied_index=self._state.applied_index,
        )
        self._reads = TaskReads(forwarding, self._state.reader, self._clock_us)
        self._creates = TaskCreates(
            self._creator,
            self._metrics.created,
            self._audit_log.created,
            on_stream=self._audit_log.stream,
            clock_us=self._clock_us,
        )
        self._dispatcher = Dispatcher(
            self.host, self._state, self._leadership, builder, disks=self._reports, observer=self._metrics
        )
        self._namespaces = Namespaces(forwarding, builder, self._state.reader, self._clock_us)
        self._schedules = Schedules(forwarding, builder, self._state.reader, self._reports.check_room)
        self._archives = Archives(forwarding, builder, self._state.reader)
        self._changing = TaskChanges(
            forwarding, builder, self._state.reader, self._metrics.removed, self._reports.check_room
        )
        self._keys = KeyValue(self._stores, self._reports.check_room, builder)
        self._consume = ConsumeService(self._dispatcher, forwarding, self._metrics.streamed)
        self._legacy = LegacyQueue(
            self._dispatcher,
            forwarding,
            self._creates,
            self._reads,
            self._changing,
            on_streamed=self._metrics.streamed,
        )
        self._leasing = Leasing(self._dispatcher, forwarding, self._metrics.streamed)
        feed_dir = settings.db_data_dir / "sql"
        # Not in /tmp, which is cleaned of what looks old.
        socket_path = feed_dir / "socket"
        self._live = LiveTables(
            self.host,
            forwarding,
            self._state.reader,
            self._dispatcher,
            self._leadership.channel,
            name=settings.peer_id,
            report_of=self._reports.of,
            readers=self._registry.readers,
            releases=lambda: self._upgrade.releases,
        )
        self._feed = ChangeFeed(
            _FeedSource(self.host, self._state, self._live),
            socket_path,
            feed_dir,
        )
        self._sql = SqlSupervisor(
            socket_path,
            settings.bind_host,
            settings.sql_port,
            debug=settings.debug_logging_enabled,
            security=security.sql_flags(),
            on_counts=self._metrics.queried,
        )
        self._history = ClusterHistory(
            self.host,
            self._admin.get_cluster_info,
            self._state.reader,
            self._registry,
            self._leadership.channel,
            guard=security.guard,
            name=settings.peer_id,
        )
        self._services: Services | None = None
        self._server: Listener | None = None
        self._metrics_server: Listener | None = None
        self._registration: asyncio.Task[None] | None = None
        self._upgrading: asyncio.Task[None] | None = None
        self._trusting: asyncio.Task[None] | None = None
        self._comparing: asyncio.Task[None] | None = None
        self._reconciling: asyncio.Task[None] | None = None
        self._recording: asyncio.Task[None] | None = None
        self._checking: asyncio.Task[None] | None = None
        self._watch: asyncio.Task[None] | None = None
        self._reporting: asyncio.Task[None] | None = None
        self._remembering: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Open the state, then the listeners. :raises Unusable: :raises StorageError: :raises OSError:"""
        settings = self._settings
        _log_start(settings)
        _check_directories(settings)
        with _using("db_data_dir"):
            settings.db_data_dir.mkdir(mode=PRIVATE, parents=True, exist_ok=True)
            self._backups.start()
        with _using("peer_data_dir"):
            settings.peer_data_dir.mkdir(mode=PRIVATE, parents=True, exist_ok=True)
        self._disks.make_way()
        methods = Methods(
            self._security.guard, self._metrics.called, self._metrics.took, self._audit_log.ended
        )
        for service in (
            self._admin,
            self._placement,
            self._shard_calls,
            self._reports,
            self._faults,
            self._check,
            self._backups,
            self._namespaces,
            self._creates,
            self._reads,
            self._changing,
            self._schedules,
            self._archives,
            self._consume,
            self._legacy,
            self._leasing,
            self._live,
            self._keys,
        ):
            service.register(methods)
        self._services = services = Services(methods)
        self._health.on_change = lambda state: services.set_serving(state is Readiness.READY)
        with _using("service_port", of=CannotListen):
            self._server = server = self._listen(methods, self._services)
        self.host.on_role_change(self._on_role_change)
        for subscribe in (self.host.on_apply, self.host.on_install):
            subscribe(lambda _: self._trust.on_version(self._state.stored_version() or 0))
        self.host.on_apply(self._feed.applied)
        self.host.on_install(self._feed.replaced)
        self.host.on_reclaim(self._feed.renew)
        self.host.on_apply(lambda _: self._clock_watch.look())
        self.host.on_apply(self._dispatcher.applied)
        with _using("metrics_port", of=CannotListen):
            host = settings.metrics_bind_host
            # Other machines may call it whatever they like; on loopback only a rebound name is another one.
            names = (settings.advertise_host,) if is_loopback(host) else None
            metrics = metrics_app(self._health, hosts=names, origins=settings.http_origins)
            strangers = ListenerConfig(is_known=lambda _headers: False)
            self._metrics_server = Listener(metrics, host, settings.metrics_port, config=strangers)
        await self._metrics_server.start()
        # Probes are answered while the state is opened, which may take its time.
        methods.refusal = opening
        methods.cluster_id = lambda: self.host.cluster_id
        self._services.set_serving(False)
        await server.start()
        with _using("peer_port", of=CannotListen):
            await self.host.start(settings.bootstrap_cluster)
        # The directories are this peer's alone from here on.
        with _using("peer_data_dir"):
            self._trust.start(self._state.stored_version())
        self._trusting = asyncio.create_task(self._trust.run())
        await self._feed.start(anew=not settings.sql_enabled or self._disks.tightest().is_low)
        methods.refusal = self._refusal
        self._health.opened()
        self._checking = asyncio.create_task(self._health.run())
        if settings.sql_enabled:
            await self._sql.start()
        self._comparing = asyncio.create_task(self._clock_watch.run())
        self._registration = asyncio.create_task(self._registering().run())
        self._upgrading = asyncio.create_task(self._upgrade.run())
        self._reconciling = asyncio.create_task(self._shards.run())
        self._recording = asyncio.create_task(self._registry.run(self._record, self._shards.places))
        self._watch = asyncio.create_task(self._publish())
        self._reporting = asyncio.create_task(self._reports.run())
        self._remembering = asyncio.create_task(self._history.run())
        _log.info(
            "peer_started",
            peer=settings.peer_id,
            service_port=server.port,
            cluster_version=self._state.cluster_version(),
        )

    def read_again(self) -> None:
        """Take up users, tokens and certificates as their files have them now."""
        _log.info("settings_read_again", peer=self._settings.peer_id)
        self._security.read_again()

    async def stop(self) -> None:
        """Refuse new calls, hand leadership over, make the state durable."""
        self._health.stopping()
        if self._services is not None:
            self._services.set_stopping()
        for task in (
            *(self._registration, self._upgrading, self._watch, self._reporting, self._remembering),
            self._checking,
            self._trusting,
            *(self._comparing, self._reconciling, self._recording),
        ):
            if task is not None:
                task.cancel()
        await self._stores.stop()
        await self._dispatcher.hand_back()
        # Before all else: whoever leads next takes writes while this peer still ends its calls.
        await self.host.hand_over()
        await self._sql.stop()
        await self._dispatcher.close()
        if self._server is not None:
            await self._server.stop(_GRACE_S)
        self._audit_log.flush()
        if self._security.guard is not None:
            self._security.guard.log.flush()
        await self._creator.close()
        await self._feed.stop()
        await self.host.stop()
        if self._metrics_server is not None:
            await self._metrics_server.stop(0)
        await self._leadership.close()
        _log.info("peer_stopped", peer=self._settings.peer_id)

    def _listen(self, methods: Methods, services: Services) -> Listener:
        """:raises CannotListen:"""
        settings, security = self._settings, self._security
        grpc = GrpcApp(admit=admission(methods))
        services.add_to(grpc)
        guard, reader, bodies = security.guard, self._state.reader, Bodies()
        queries = SqlQueries(self._sql.json_socket if settings.sql_enabled else None, guard, bodies)
        overview = Overview(
            reader, self._live, queries, guard, of_peers=self._history.troubles, now_us=self._clock_us
        )
        service_app = ServiceApp(
            grpc,
            methods,
            self._health,
            guard,
            queries,
            bodies=bodies,
            name=settings.peer_id,
            cluster_name=settings.cluster_name,
            answers={
                OVERVIEW: overview.respond,
                EXPLAIN: Explanations(self._reads, reader, self._live, guard, self._clock_us).respond,
                HISTORY: self._history.respond,
            },
            routes=KeyPages(methods, bodies).routes(),
            hosts=(settings.advertise_host,),
            origins=settings.http_origins,
        )
        return Listener(
            service_app,
            settings.bind_host,
            settings.service_port,
            security.service_tls(),
            ListenerConfig(
                is_known=guard.knows if guard is not None else lambda _headers: True,
                shares=UserConnections(guard) if guard is not None else None,
                malformed=malformed_answer(guarded=guard is not None),
            ),
            direct=direct_calls(methods),
        )

    def _is_draining(self) -> bool:
        """Whether this peer is to be emptied, and others go on without it."""
        leader, name = self.host.leader(), self._settings.peer_id
        return leader is not None and leader.name != name and name in self._registry.draining()

    def _clock_us(self) -> int:
        """The cluster's clock, or that of this machine while nobody has told the time."""
        time = self.host.time
        return time.count_us() + self._state.offset_us() if time.is_told else time.clocks.wall_us()

    def _on_begin(self) -> None:
        """This peer leads, and knows the time."""
        self._dispatcher.role_changed()

    def _on_role_change(self, status: ReplicaStatus) -> None:
        self._metrics.role(status)
        self._clock_watch.look()
        self._dispatcher.role_changed()

    def _refusal(self) -> CallError | None:
        """Ends calls while the cluster goes on without this peer: its clients ask another one then."""
        return removed(self.host.absence) if self.host.is_removed else None

    async def _publish(self) -> None:
        """Copy log positions and how the host stands to the metrics once a second, until cancelled.

        A certificate that has ended is told of once a minute: who refuses it does not say why.
        """
        had_state = False
        for second in count():
            has_state = self._state.store() is not None
            try:
                if second % _DISK_S == 0 or has_state > had_state:
                    await asyncio.to_thread(self._measure_disk)
                await self._measure_host()
                if second % _LABELS_S == 0 and (reader := self._state.reader()) is not None:
                    self._metrics.release_deleted_namespaces(reader)
                if second % _CERTIFICATE_S == 0 and (problem := self._security.certificate_problem()):
                    _log.error("certificate_refused", own=True, reason=problem)
            except Exception as error:
                # A snapshot may just now take the place of the state, or its directory be away for a moment.
                _log.warning("metrics_not_told", reason=f"{type(error).__name__}: {error}")
            had_state = has_state
            await asyncio.sleep(_POLL_S)

    async def _measure_host(self) -> None:
        status = self.host.status()
        if status is not None:
            self._metrics.positions(status)
        self._metrics.copied(self._state.snapshot_at_s())
        self._metrics.certificate(self._security.certificate_ends_us())
        self._metrics.delivering(
            self._dispatcher.consumers_count,
            self._dispatcher.leases_count,
            self._dispatcher.credits_count,
        )
        await self._watched.read()

    def _measure_disk(self) -> None:
        for name, room in self._disks.rooms().items():
            self._metrics.disk(name, room.free_bytes, room.reserve_bytes)
        store = self._state.store()
        errors = None if store is None else store.property_int("rocksdb.background-errors")
        self._metrics.state(directory_bytes(self._settings.db_data_dir), errors or 0)

    def _addresses(self) -> MemberAddresses:
        """Where the others find this peer."""
        settings = self._settings
        return MemberAddresses(
            name=settings.peer_id,
            peer_address=settings.peer_advertise_addr,
            service_address=settings.advertised(settings.service_port),
            sql_address=settings.advertised(settings.sql_port) if settings.sql_enabled else "",
            metrics_address=settings.advertised(settings.metrics_port),
        )

    def _record(self) -> HostRecord:
        """For the registry."""
        own = self._addresses()
        addresses = {
            "peer": own.peer_address,
            "service": own.service_address,
            "sql": own.sql_address,
            "metrics": own.metrics_address,
        }
        return HostRecord(addresses, self._settings.tags, RELEASE)

    def _registering(self) -> Registration:
        addresses = self._addresses()

        def own() -> MemberAddresses:
            return replace(addresses, version=RELEASE)

        def known() -> MemberAddresses | None:
            reader = self._state.reader()
            return reader.member(addresses.name) if reader else None

        async def register(addresses: MemberAddresses) -> None:
            request = pb.MemberAddresses(
                member_id=addresses.name,
                peer_address=addresses.peer_address,
                service_address=addresses.service_address,
                sql_address=addresses.sql_address,
                metrics_address=addresses.metrics_address,
                version=addresses.version,
            )
            async with asyncio.timeout(_REGISTER_TIMEOUT_S):
                await self._admin.register_member(
                    request.SerializeToString(), LocalCall((), _REGISTER_TIMEOUT_S)
                )

        return Registration(own, known, register)
