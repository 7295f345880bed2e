"""The life of many daily schedules in one namespace. Each scenario continues where the previous one ended."""

import asyncio
import subprocess
import sys
import time
from typing import Final

from benchmarks.mysql import z4_server
from benchmarks.stalls.scenarios import Caller, Scenario
from z4sql.app import App
from z4sql.cli.dev.local_cluster import LocalCluster
from z4sql.client import AsyncClient
from z4sql.client.workers.deploys import report_unserved
from z4sql.proto import z4_pb2 as pb
from z4sql.testing.clock import Clock

_NAMESPACE: Final = "customers.digest"
_WRITERS: Final = 50
_QUERIES: Final = (
    f"SELECT * FROM schedules WHERE namespace = '{_NAMESPACE}' AND name = 'customer-7'",
    "SELECT * FROM schedules WHERE name = 'customer-7'",
    "SELECT * FROM schedules LIMIT 200",
    "SELECT * FROM schedules ORDER BY next_at LIMIT 20",
    "SELECT namespace, COUNT(*), SUM(skipped_missed) FROM schedules GROUP BY 1",
    "SELECT * FROM schedules",
    "SELECT * FROM alerts",
)


class ManySchedules:
    """The scenarios for `count` schedules. `clock` is the clock of all peers of `cluster`."""

    def __init__(self, cluster: LocalCluster, clock: Clock, count: int) -> None:
        self._cluster = cluster
        self._clock = clock
        self._count = count

    def list_scenarios(self) -> dict[str, Scenario]:
        steps = (self.create, self.fire, self.query, self.open_console, self.list_with_z4t, self.start_worker)
        return {step.__name__: step for step in (*steps, self.delete)}

    async def create(self, caller: Caller) -> None:
        async def write(first: int) -> None:
            for number in range(first, self._count, _WRITERS):
                schedule = pb.Schedule(namespace=_NAMESPACE, name=f"customer-{number}")
                schedule.cron, schedule.time_zone = f"{number % 60} {number // 60 % 24} * * *", "Asia/Tokyo"
                await caller.call("Schedules/SetSchedule", pb.SetScheduleRequest(schedule=schedule))

        await asyncio.gather(*map(write, range(_WRITERS)))

    async def fire(self, caller: Caller) -> None:
        """Make all schedules due together. If there is another peer, it takes over as the leader."""
        self._clock.advance(days=1)
        if len(self._cluster.peers) > 1:
            await caller.call("Admin/MoveLeader", b"")
            caller.leader_moves += 1
        async with AsyncClient(caller.address) as client:
            while (await client.namespaces.get(_NAMESPACE)).tasks["scheduled"] < self._count:  # noqa: ASYNC110
                await asyncio.sleep(1)

    async def query(self, _caller: Caller) -> None:
        with z4_server(self._cluster).connect() as connection, connection.cursor() as cursor:
            cursor.execute("SELECT COUNT(*) FROM namespaces")  # This wakes the SQL replica.
            for sql in _QUERIES:
                started_s = time.monotonic()
                rows = cursor.execute(sql)
                print(f"    {time.monotonic() - started_s:6.2f} s {rows:7} rows   {sql}", flush=True)

    async def open_console(self, caller: Caller) -> None:
        await caller.fetch("/v1/overview")
        await caller.fetch("/metrics")
        for request in ({}, {"namespace": _NAMESPACE}):
            await caller.fetch("/z4.Schedules/ListSchedules", request)

    async def list_with_z4t(self, caller: Caller) -> None:
        command = [sys.executable, "-m", "z4sql.cli.z4t", "-t", caller.address, "schedule", "list"]
        output = await asyncio.to_thread(subprocess.check_output, command)
        assert output.count(b"customer-") == self._count

    async def start_worker(self, caller: Caller) -> None:
        """Run a worker of the same application that does not serve the schedules, and so reports them."""
        app = App("customers", caller.address)
        app.task(name="other", every=3_600)(lambda: None)
        await app.run_worker_async(burst=True)
        await asyncio.to_thread(report_unserved, app.client, "customers.", ["customers.other"])

    async def delete(self, caller: Caller) -> None:
        async with AsyncClient(caller.address) as client:
            await client.namespaces.delete(_NAMESPACE)
