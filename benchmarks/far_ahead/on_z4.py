"""Three z4 peers with default settings, called through the asyncio client and a MySQL driver."""

import asyncio
import json
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final

import pymysql

from benchmarks.far_ahead.ledger import KEY_PREFIX, MODULUS, Summary, Task
from benchmarks.far_ahead.system import SearchFailed, Server
from benchmarks.support.security import connect_sql
from z4sql.app import App
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.client import AsyncClient, Client, NewTask
from z4sql.sql.catalog.help_topics import FIND_TASKS

_PREFETCH: Final = 1_000
_RPC_TIMEOUT_S: Final = 60.0
_NEXT_DAY: Final = """
    SELECT state, metadata FROM tasks
    WHERE namespace = '{namespace}' AND deliver_at BETWEEN NOW() AND NOW() + INTERVAL 1 DAY
      AND JSON_EXTRACT(metadata, '$.user_id') = '{customer}'"""
_FINISHED: Final = """
    SELECT COUNT(*) FROM tasks
    WHERE namespace LIKE '%' AND deliver_at >= '1900-01-01' AND state IN ('done', 'canceled')"""
_SUMMARY: Final = f"""
    SELECT COUNT(*), COALESCE(SUM(MOD((CAST(SUBSTRING(unique_key, {len(KEY_PREFIX) + 1}) AS SIGNED) + 1)
                                      * CAST(UNIX_TIMESTAMP(deliver_at) AS SIGNED), {MODULUS})), 0)
    FROM tasks WHERE namespace LIKE '%' AND state = 'scheduled'
      AND deliver_at >= '{{:%F %T}}' AND deliver_at < '{{:%F %T}}'"""

app = App("clinic")


@app.task
def send_reminder(email: str, visit_id: int) -> None:
    """Do nothing, because the backfill's tasks do not fall due during a run."""


@asynccontextmanager
async def start_z4() -> AsyncIterator[Z4]:
    """Form a cluster of three peers in a temporary directory."""
    with tempfile.TemporaryDirectory(prefix="z4-bench-") as directory:
        async with run_cluster(LocalCluster(Path(directory), free_ports(3))) as system:
            yield system


@asynccontextmanager
async def run_cluster(cluster: LocalCluster) -> AsyncIterator[Z4]:
    """Start the peers with ``Z4_JOIN``. At the end, print their warnings and stop them."""
    with cluster:
        for peer in cluster.peers:
            peer.exits_with_parent = True
        try:
            cluster.start_joining()
            cluster.wait_ready()
            for peer in cluster.peers:
                cluster.wait_sql(peer)
            addresses = [peer.service_address for peer in cluster.peers]
            async with AsyncClient(addresses, rpc_timeout=_RPC_TIMEOUT_S) as client:
                leader = (await client.cluster_info()).leader_id
                follower = next((peer.name for peer in cluster.peers if peer.name != leader), leader)
                with closing(Z4(cluster, client, follower)) as system:
                    yield system
        finally:
            for peer in cluster.peers:
                _print_warnings(peer)


def _print_warnings(peer: PeerProcess) -> None:
    entries = (json.loads(line) for line in peer.log.read_text().splitlines() if line.startswith('{"'))
    if counts := Counter(entry["event"] for entry in entries if entry["level"] not in ("debug", "info")):
        print(f"{peer.name} logged these warnings and errors: {dict(counts)}")


class Z4:
    """Implements `benchmarks.far_ahead.system.System`."""

    def __init__(self, cluster: LocalCluster, client: AsyncClient, searched: str) -> None:
        self.client = client
        self.searched = searched
        self._cluster = cluster
        self._blocking_client = Client([peer.service_address for peer in cluster.peers])
        self._connection: pymysql.Connection[Any] | None = None

    def close(self) -> None:
        self._disconnect()
        self._blocking_client.close()

    def list_servers(self) -> Mapping[str, Server]:
        return {peer.name: Server(peer.pid, peer.directory) for peer in self._cluster.peers if peer.pid}

    async def find_leader(self) -> str:
        return (await self.client.cluster_info()).leader_id

    async def create(self, tasks: Sequence[Task]) -> None:
        await self.client.create_many(
            NewTask(
                task.namespace,
                _to_datetime(task.due_ms),
                metadata=task.metadata,
                payload=task.payload.encode(),
                unique_key=task.key,
            )
            for task in tasks
        )

    async def backfill(self, tasks: Sequence[Task]) -> None:
        prepared = [
            send_reminder.using(
                unique_key=task.key,
                on_existing="skip",
                deliver_at=(due := _to_datetime(task.due_ms)),
                expire_at=due + timedelta(days=1),
                metadata={"customer": (email := task.metadata["user_id"])},
            )
            .prepare(email, task.number)
            .task
            for task in tasks
        ]
        await asyncio.to_thread(self._blocking_client.create_many, prepared)

    async def move(self, task: Task) -> None:
        await self.client.reschedule(
            task.namespace, unique_key=task.key, deliver_at=_to_datetime(task.due_ms)
        )

    async def cancel(self, task: Task) -> None:
        await self.client.cancel(task.namespace, unique_key=task.key)

    async def work(self, namespace: str, on_delivery: Callable[[str], None]) -> None:
        async with (
            self.client.consume(namespace, prefetch=_PREFETCH) as deliveries,
            asyncio.TaskGroup() as acks,
        ):
            async for delivery in deliveries:
                on_delivery(delivery.task.unique_key)
                acks.create_task(delivery.ack())

    async def retain(self, namespaces: Sequence[str], retention_s: int) -> None:
        for namespace in namespaces:
            await self.client.namespaces.set(namespace, retention=retention_s)

    async def connect(self) -> None:
        self._disconnect()
        peer = self._find_peer(self.searched)
        await asyncio.to_thread(self._cluster.wait_sql, peer)
        self._connection = await asyncio.to_thread(connect_sql, peer, autocommit=True)

    async def find_customer(self, customer: str) -> int:
        # A run with an earlier release imports that release's own statement.
        return len(await self._search(FIND_TASKS.format(value=customer)))

    async def find_next_day(self, namespace: str, customer: str) -> int:
        return len(await self._search(_NEXT_DAY.format(namespace=namespace, customer=customer)))

    async def count_finished(self) -> int:
        return int((await self._search(_FINISHED))[0][0])

    async def summarize(self, server: str, due_s: range) -> Summary:
        statement = _SUMMARY.format(_to_datetime(due_s.start * 1_000), _to_datetime(due_s.stop * 1_000))
        peer = self._find_peer(server)
        # The SQL replica of a peer that has just started may need a while to catch up.
        for retries_left in reversed(range(20)):
            try:
                ((count, checksum),) = await asyncio.to_thread(_query_linearizably, peer, statement)
                break
            except pymysql.OperationalError as error:
                if not retries_left:
                    raise
                print(f"{server} cannot be checked yet: {error}", flush=True)
                await asyncio.sleep(1)
        return Summary(int(count), int(checksum))

    async def restart(self) -> None:
        leader = self._find_peer(await self.find_leader())
        self.searched = leader.name
        leader.kill()
        leader.start()
        await _wait_until_ready(leader)

    async def join(self) -> None:
        member = self._cluster.peers[0]
        (ports,), directory = free_ports(1), member.directory.with_name("peer4")
        peer = PeerProcess(directory.name, ports, directory, bootstrap=False)
        peer.environment, peer.exits_with_parent = dict(member.environment), True
        self._cluster.peers.append(peer)
        peer.start()
        await _wait_until_ready(peer)

    def _find_peer(self, name: str) -> PeerProcess:
        return next(peer for peer in self._cluster.peers if peer.name == name)

    def _disconnect(self) -> None:
        if self._connection is not None and self._connection.open:
            self._connection.close()

    async def _search(self, statement: str) -> Sequence[Sequence[Any]]:
        while self._connection is None or not self._connection.open:
            await self.connect()
        try:
            return await asyncio.to_thread(_query, self._connection, statement)
        except pymysql.OperationalError as error:
            raise SearchFailed(str(error)) from error


def _to_datetime(time_ms: int) -> datetime:
    return datetime.fromtimestamp(time_ms / 1_000, UTC)


def _query_linearizably(peer: PeerProcess, statement: str) -> Sequence[Sequence[Any]]:
    with connect_sql(peer) as connection:
        # An earlier release has another default.
        _query(connection, "SET SESSION z4_consistency = 'linearizable'")
        return _query(connection, statement)


def _query(connection: pymysql.Connection[Any], statement: str) -> Sequence[Sequence[Any]]:
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchall()


async def _wait_until_ready(peer: PeerProcess) -> None:
    while await asyncio.to_thread(peer.check_ready):
        if not peer.is_running():
            raise RuntimeError(f"{peer.name} has stopped:\n{peer.log.read_text()[-3000:]}")
        await asyncio.sleep(0.1)
