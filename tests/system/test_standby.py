"""Loses all voters under load, and fails over to a distant standby with the commands of its guide.

To see the measurements, run this module with ``-s``.
"""

import itertools
import re
import shlex
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import patch

import pymysql
import pytest

from raftcore.storage.log_store import RocksLogStore
from tests.cli.runner import run_cli
from tests.metrics import read_metrics
from tests.system.support.peers import FaultyCluster, FaultyPeer
from tests.system.support.standby_app import remind
from tests.waiting import HANG_TIMEOUT_S, wait_for
from tests.worker_processes import run_worker
from z4sql.app import App
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports, is_serving_sql
from z4sql.client import Client, NotFound, Z4Error
from z4sql.server.backup.restore import create_single_peer_cluster
from z4sql.tasks.formats.keys import parse_id
from z4sql.tasks.machine import TaskMachine

pytestmark = [pytest.mark.system, pytest.mark.failover]

ROOT = Path(__file__).parents[2]
GUIDE = (ROOT / "docs/how-to/run-a-standby.md").read_text()
NAMESPACE = "drill.remind"
LINK_DELAY = "100ms"
"""The delay between the regions in each direction. Messages in flight are lost with the voters."""
DELAYS_S = (0, 0, 1, 15)
"""The delays of successive tasks, which make tasks due before, during and after the outage."""
TASKS_PER_SECOND = 100


@dataclass(frozen=True)
class Write:
    """An acknowledged call of `enqueue`."""

    number: int
    task_id: str
    due_s: float
    acknowledged_s: float


class Producer:
    """An application that enqueues one task at a time, so that its writes have a known order."""

    def __init__(self, endpoints: str) -> None:
        self.app = App("drill", endpoints.split(","))
        self.writes: list[Write] = []
        self.stop = threading.Event()
        self._remind = self.app.task(remind)
        self._numbers = itertools.count()

    def _enqueue(self, delay_s: float) -> Write:
        number, due = next(self._numbers), datetime.fromtimestamp(time.time() + delay_s, UTC)
        handle = self._remind.using(deliver_at=due).enqueue(number)
        return Write(number, handle.id, due.timestamp(), time.monotonic())

    def run(self) -> None:
        for delay_s in itertools.cycle(DELAYS_S):
            started_s = time.monotonic()
            with suppress(Z4Error):
                self.writes.append(self._enqueue(delay_s))
            if self.stop.wait(started_s + 1 / TASKS_PER_SECOND - time.monotonic()):
                return


class Regions(FaultyCluster):
    """The machines that the guide names: three voters, the standby, and two machines next to the standby."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, 6)
        self.voters, self.standby, self.spares = self.members[:3], self.members[3], self.members[4:]
        self.peers = list(self.voters)
        names = ("host1", "host2", "host3", "standby", "host4", "host5")
        self._addresses = {name: peer.peer_address for name, peer in zip(names, self.members, strict=True)}
        for peer in self.members:
            peer.bootstrap = False
            peer.environment["Z4_FAULT_INJECTION"] = "true"
        self.standby.environment["Z4_SQL_ENABLED"] = "true"

    def follow(self, block: str) -> None:
        """Run each command of a shell block on the machine whose address it advertises."""
        exported: dict[str, str] = {}
        for line in re.sub(r"(\w+):6356", lambda found: self._addresses[found[1]], block).splitlines():
            words = shlex.split(line.removeprefix("export ").removesuffix("&&"))
            variables = dict(word.split("=") for word in words if word.startswith("Z4_"))
            if line.startswith("export "):
                exported |= variables
                continue
            program, *arguments = words[len(variables) :]
            settings = exported | variables
            (peer,) = (one for one in self.members if one.peer_address == settings["Z4_PEER_ADVERTISE_ADDR"])
            previous, peer.name = peer.environment, settings["Z4_PEER_ID"]
            peer.program = [sys.executable, "-m", f"z4sql.cli.{program}", *arguments]
            peer.environment = previous | settings
            peer.start()
            peer.environment = previous
            if arguments != ["server"]:
                assert peer.wait_ended() == 0, peer.log_text()


@contextmanager
def run_standby_worker(endpoints: str, output: Path) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-m", "z4sql.app", "tests.system.support.standby_app:app"]
    with (
        output.open("ab") as stdout,
        run_worker(command, directory=ROOT, variables={"Z4_ENDPOINT": endpoints}, output=stdout) as worker,
    ):
        yield worker


def read_runs(output: Path) -> list[tuple[int, float]]:
    """Return the task number and the wall-clock time of each run."""
    return [(int(number), float(at)) for number, at in re.findall(r"ran (\d+) (\S+)\n", output.read_text())]


def find_voters(client: Client) -> set[str]:
    return {member.id for member in client.cluster_info().members if member.voter}


def exists(client: Client, write: Write) -> bool:
    try:
        return client.get(NAMESPACE, write.task_id).id == write.task_id
    except NotFound:
        return False


def read_lag_ms(peer: FaultyPeer) -> int:
    (query,) = re.findall(r"```sql\n(.*?)```", GUIDE, re.DOTALL)
    with pymysql.connect(host="127.0.0.1", port=peer.ports.sql, user="root") as sql, sql.cursor() as cursor:
        cursor.execute(query)
        return int(cursor.fetchall()[0][0])


def test_standby_replaces_all_voters_and_keeps_a_prefix_of_the_writes(
    tmp_path: Path, record_property: Callable[[str, object], None]
) -> None:
    add_standby, fail_over, grow = re.findall(r"```bash\n(.*?)```", GUIDE, re.DOTALL)
    output = tmp_path / "worker.log"
    with Regions(tmp_path) as regions, ExitStack() as stack:
        voters = regions.voters
        standby = regions.standby
        regions.start_joining()
        regions.follow(add_standby)
        for peer in (*voters, standby):
            regions.wait_healthy(peer)

        endpoints = ",".join(peer.service_address for peer in (*voters, standby))
        producer = Producer(endpoints)
        client = stack.enter_context(producer.app.client)
        wait_for(lambda: find_voters(client) == {peer.name for peer in voters})
        for peer in voters:
            delayed = run_cli(
                "z4t", "-t", endpoints, "fault", "delay", peer.name, LINK_DELAY, "--from=standby"
            )
            assert delayed.returncode == 0, delayed.stderr

        worker = stack.enter_context(run_standby_worker(endpoints, output))
        load = stack.enter_context(ThreadPoolExecutor(1)).submit(producer.run)
        stack.callback(producer.stop.set)
        wait_for(lambda: len(read_runs(output)) > 200 and is_serving_sql(standby.ports.sql))
        series = re.findall(r'`(z4_\w+{member="standby"})`', GUIDE)
        assert series
        wait_for(lambda: set(series) <= {one for peer in voters for one in read_metrics(peer.ports.metrics)})

        for peer in voters:
            peer.send_signal(signal.SIGKILL)
        lost_s = time.monotonic()
        for peer in voters:
            peer.kill()
        wait_for(lambda: read_lag_ms(standby) > 0, description="the standby reports that it is stale")
        assert standby.stop() == 0
        stopped_s = time.monotonic()

        regions.follow(fail_over)
        wait_for(lambda: producer.writes[-1].acknowledged_s > stopped_s, "a write after the failover")
        producer.stop.set()
        load.result()

        before = [write for write in producer.writes if write.acknowledged_s < stopped_s]
        after = producer.writes[len(before) :]
        surviving = [write for write in before if exists(client, write)]
        lost = before[len(surviving) :]
        assert surviving
        assert surviving == before[: len(surviving)]
        # The sequence number in an ID comes from the log index, as do lease tokens.
        _, first_new_sequence = parse_id(after[0].task_id)
        _, last_old_sequence = parse_id(before[-1].task_id)
        assert first_new_sequence > last_old_sequence

        regions.follow(grow)
        wait_for(lambda: find_voters(client) == {"standby", "peer4", "peer5"}, "three new voters")
        grown_s = time.monotonic()

        # The old voters are a quorum of their cluster, and they have writes that the new cluster lacks.
        for peer in voters:
            peer.start()
        while any(peer.is_running() for peer in voters):
            assert time.monotonic() - grown_s < 240, "the old voters must exit"
            # An application that starts meanwhile must not fail because of them.
            with Client(endpoints.split(",")) as restarted:
                restarted.cluster_info()
            time.sleep(0.05)
        assert all("was replaced by cluster" in peer.log_text() for peer in voters)
        assert not any(exists(client, write) for write in lost)

        expected = {write.number for write in surviving + after}
        wait_for(lambda: expected <= dict(read_runs(output)).keys(), "all surviving tasks have run")
        due_s = {write.number: write.due_s for write in producer.writes}
        runs = read_runs(output)
        assert not [(number, at_s) for number, at_s in runs if at_s < due_s.get(number, 0)]
        wait_for(lambda: run_cli("z4t", "-t", standby.service_address, "check").returncode == 0)
        wait_for(lambda: read_lag_ms(standby) == 0, description="SQL follows the new cluster")
        assert worker.poll() is None

        standby.kill()
        with Client(
            [peer.service_address for peer in regions.spares], rpc_timeout=HANG_TIMEOUT_S
        ) as remaining:
            remaining.create("mail")
            assert all(exists(remaining, write) for write in surviving + after)

    lost_window_s = lost_s - lost[0].acknowledged_s if lost else 0
    figures = {
        "acknowledged_writes": len(before),
        "lost_writes": len(lost),
        "lost_window_ms": round(lost_window_s * 1000),
        "repeated_runs": len(runs) - len(dict(runs)),
        "until_first_write_s": round(after[0].acknowledged_s - lost_s, 1),
        "until_three_voters_s": round(grown_s - lost_s, 1),
    }
    print(figures)
    for name, value in figures.items():
        record_property(name, value)


@pytest.mark.scenario
def test_peer_starts_with_its_tasks_after_recovery_is_interrupted(tmp_path: Path) -> None:
    """A recovery advances the state and the log separately, and can be killed before either step."""
    with LocalCluster(tmp_path, free_ports(1), sql=False) as cluster:
        cluster.form()
        (peer,) = cluster.peers
        for owner, step in ((TaskMachine, "skip_to"), (RocksLogStore, "install")):
            with Client(peer.service_address) as client:
                task_id = client.create("mail")
            peer.kill()
            with patch.object(owner, step, side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
                create_single_peer_cluster(peer.directory / "db", peer.directory / "peer", peer.peer_address)
            peer.start()
            cluster.wait_healthy(peer)
            with Client(peer.service_address) as client:
                assert client.get("mail", task_id, linearizable=True).id == task_id
