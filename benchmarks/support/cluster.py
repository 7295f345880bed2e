"""The z4 peers that the benchmarks run against."""

import argparse
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, redirect_stdout
from dataclasses import dataclass
from pathlib import Path

from benchmarks.support.network import DistantCluster, measure_round_trip_ms
from benchmarks.support.processes import CpuMeter, list_children
from benchmarks.support.releases import CURRENT, Release, add_release_argument
from benchmarks.support.security import connect_sql, secure
from z4sql.cli import z4t
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports


@dataclass(frozen=True)
class Configuration:
    """A variant of z4 that is reported as a separate system.

    Attributes:
        name: The name under which the results are reported.
        queried: The number of peers that receive one SQL query before each load.
        has_dashboard: Whether those peers also receive a dashboard's queries throughout each load.
        release: The code of the peers and the client.
        is_secured: Whether the peers have TLS, users and a peer token.
        is_distant: Whether the peers form a `DistantCluster`.
    """

    name: str
    queried: int = 1
    release: Release = CURRENT
    has_dashboard: bool = False
    is_secured: bool = False
    is_distant: bool = False


ONE_QUERIED = Configuration("z4, one peer queried")
ALL_QUERIED = Configuration("z4, all peers queried", queried=3)
DASHBOARDS = Configuration("z4, dashboards on all", queried=3, has_dashboard=True)
SECURED = Configuration("z4, secured", is_secured=True)
DISTANT = Configuration("z4, 1 ms apart", is_distant=True)
_LAST_HOUR = "FROM tasks WHERE namespace LIKE '%' AND deliver_at > NOW() - INTERVAL 1 HOUR"
_PANELS = (
    f"SELECT namespace, state, COUNT(*) {_LAST_HOUR} GROUP BY 1, 2",
    f"SELECT DATE_FORMAT(deliver_at, '%H:%i'), COUNT(*), MAX(attempts) {_LAST_HOUR} GROUP BY 1",
    f"SELECT id, state {_LAST_HOUR} ORDER BY deliver_at DESC LIMIT 20",
)
_REFRESH_S = 2.0


def add_comparison_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options that `list_configurations` reads, and ``--json``."""
    add_release_argument(parser)
    parser.add_argument("--one-queried", action="store_true", help="omit z4 with queries on all peers")
    parser.add_argument("--json", type=Path, metavar="FILE", help="file to which all samples are written")


def list_configurations(options: argparse.Namespace) -> list[Configuration]:
    """Return the variants of z4 that the command line selects. Other releases have one peer queried."""
    others = [Configuration(release.name, release=release) for release in options.releases]
    return [ONE_QUERIED, *others, *([] if options.one_queried else [ALL_QUERIED, DASHBOARDS])]


class BenchmarkCluster:
    """A running cluster whose first peer is the leader.

    Attributes:
        address: The service address of the leader.
        pids: The process IDs of the peers and their SQL processes, by name.
        cpu: The meter for those processes.
    """

    def __init__(self, local: LocalCluster, queried: int) -> None:
        peers = local.peers
        self.address = peers[0].service_address
        self._queried = peers[-queried:]
        self.pids: dict[str, int] = {}
        for name, peer in zip(("leader", "follower1", "follower2"), peers, strict=False):
            assert peer.pid is not None
            self.pids[name] = peer.pid
            self.pids |= {f"{name} SQL": child for child in list_children(peer.pid)}
        if isinstance(local, DistantCluster):
            self.pids["switch"] = local.switch.pid
        self.cpu = CpuMeter(self.pids)

    def count_tasks(self, namespace: str) -> int:
        """Count the tasks of a namespace on every queried peer, and check that the peers agree."""
        (count,) = {_count_tasks(peer, namespace) for peer in self._queried}
        return count

    @contextmanager
    def run_dashboards(self) -> Iterator[None]:
        """Refresh a dashboard on every queried peer periodically, within the context."""
        stopped = threading.Event()

        def refresh(peer: PeerProcess) -> None:
            with connect_sql(peer) as connection, connection.cursor() as cursor:
                while True:
                    for panel in _PANELS:
                        cursor.execute(panel)
                    if stopped.wait(_REFRESH_S):
                        return

        with ThreadPoolExecutor(len(self._queried)) as pool:
            results = pool.map(refresh, self._queried)
            try:
                yield
            finally:
                stopped.set()
            list(results)


@contextmanager
def start_cluster(
    queried: int = 1,
    release: Release = CURRENT,
    *,
    size: int = 3,
    is_secured: bool = False,
    is_distant: bool = False,
) -> Iterator[BenchmarkCluster]:
    """Run `size` peers with SQL enabled in a temporary directory.

    The last `queried` peers have their default settings, and receive one query. The SQL replicas of the
    others become idle after one second instead of ten minutes, so that the benchmark sees their steady state.
    """
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="z4-bench-")))
        local = DistantCluster(directory) if is_distant else LocalCluster(directory, free_ports(size))
        stack.enter_context(local)
        if is_secured:
            stack.enter_context(secure(local.peers, directory))

        for peer in local.peers[:-queried]:
            peer.environment["Z4_SQL_IDLE_AFTER"] = "1"
        for peer in local.peers:
            peer.environment |= release.environment
            peer.exits_with_parent = True
        _form(local)

        cluster = BenchmarkCluster(local, queried)
        # The first query loads the SQL engine, which is not part of any measurement.
        cluster.count_tasks("none")
        cluster.cpu.wait_until_idle()
        if is_distant:
            print(f"The round trip takes {measure_round_trip_ms(local.peers[0]):.2f} ms")
        yield cluster


def _form(local: LocalCluster) -> None:
    """Start the peers, and make the first one the leader."""
    local.start_joining()
    local.wait_ready()
    for peer in local.peers:
        local.wait_sql(peer)

    first = local.peers[0]
    with redirect_stdout(None):
        exit_code = z4t.main(["-t", first.service_address, "leader", "move", first.name])
    assert exit_code == 0


def _count_tasks(peer: PeerProcess, namespace: str) -> int:
    with connect_sql(peer) as connection, connection.cursor() as cursor:
        # An earlier release has another default.
        cursor.execute("SET SESSION z4_consistency = 'linearizable'")
        cursor.execute(
            "SELECT COUNT(*) FROM tasks WHERE namespace = %s AND deliver_at >= '1970-01-01'", (namespace,)
        )
        ((count,),) = cursor.fetchall()
        return int(count)
