"""Everything that the simulation replaces in z4 and its libraries, apart from the clocks."""

import os
import pkgutil
import random
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

from tests.simulation.virtual import disk
from tests.simulation.virtual.grpc_channel import Channel
from tests.simulation.virtual.hashes import stabilize_hashes
from tests.simulation.virtual.loop import get_current
from tests.simulation.virtual.network import ListeningSocket


class _DiskUsage(NamedTuple):
    total: int = 1 << 36
    used: int = 0
    free: int = 1 << 36


def _measure_disk(path: Path) -> _DiskUsage:
    os.stat(path)  # The real function also fails for a missing path.
    return _DiskUsage()


def _skip(*_: object, **__: object) -> None:
    pass


async def _skip_async(*_: object, **__: object) -> None:
    pass


_SUBSTITUTES = {
    # The network, threads and disks
    "grpc.aio.insecure_channel": Channel,
    "h2rpc.listener.listening_sockets": lambda _host, port: [ListeningSocket(get_current(), port)],
    "time.sleep": lambda duration_s: get_current().block(duration_s),
    "os.fsync": lambda _descriptor: disk.wait_for_disk(),
    "raftcore.host.log_writer.Flusher": disk.Flusher,
    "raftcore.storage.kv._open_options": disk.build_store_options,
    "raftcore.Store.open": staticmethod(disk.open_store),
    "raftcore.Store.flush": disk.flush_store,
    "raftcore.Store.sync_wal": disk.sync_store,
    "raftcore.Store.close": disk.close_store,
    # Values that would differ between replays
    "os.urandom": random.randbytes,
    "random._urandom": random.randbytes,
    "os.getpid": lambda: 4242,
    "shutil.disk_usage": _measure_disk,
    "z4sql.client.connections.connection.describe_producer": lambda: "simulation",
    "z4sql.server.metrics_publisher.measure_memory": dict,
    # Resources that all simulated processes would share
    "prometheus_client.REGISTRY.register": _skip,
    "raftcore.STORE_MEMORY._add": _skip,
    "z4sql.client.runtime.worker_log.log.log": _skip,
    "z4sql.server.cluster.disks._allocate_ballast": _skip,
    "z4sql.server.metrics_publisher.release_unused_memory": _skip_async,
    # Work that has no part in membership, and would use most of the CPU time
    "z4sql.server.web.app.Console": lambda *_: SimpleNamespace(routes=tuple),
    "raftcore.kv.shard._SWEEP_S": 2.0,
    "z4sql.changefeed.feed.CONTACT_INTERVAL_S": 30.0,
    "z4sql.server.cluster.clock_sync._COMPARE_US": 4_000_000,
    "z4sql.server.cluster.clock_sync._SUSPECT_US": 0,
    "z4sql.server.cluster.member_reports._POLL_S": 2.0,
    "z4sql.server.history_keeper._POLL_S": 5.0,
    "z4sql.server.index_keeper._POLL_S": 5.0,
    "z4sql.server.index_keeper._START_POLL_S": 2.0,
    "z4sql.server.metrics_publisher._POLL_S": 5.0,
    "z4sql.server.services.cluster_monitor._POLL_S": 30.0,
}


def substitute(name: str, value: object) -> None:
    """Replace the existing attribute that has the dotted ``name``."""
    owner_name, _, attribute = name.rpartition(".")
    owner = pkgutil.resolve_name(owner_name)
    assert hasattr(owner, attribute), f"the simulation replaces {name}, which no longer exists"
    setattr(owner, attribute, value)


def install_substitutes() -> None:
    """Apply all substitutions. From then on, `random.seed` determines all entropy."""
    for name, value in _SUBSTITUTES.items():
        substitute(name, value)
    stabilize_hashes("h2rpc", "raftcore", "z4sql")
