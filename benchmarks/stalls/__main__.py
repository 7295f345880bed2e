"""Runs the scenarios, and prints one line for each."""

import argparse
import asyncio
import json
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from subprocess import PIPE, Popen
from typing import Final, NamedTuple

import grpc

from benchmarks import stalls
from benchmarks.stalls.scenarios import SCENARIOS, Caller, Scenario
from benchmarks.stalls.schedules import ManySchedules
from raftcore.core.config import CoreConfig
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.proto import z4_pb2 as pb
from z4sql.testing.clock import Clock

MAX_WAIT_MS: Final = 300
MAX_ITERATION_MS: Final = 2 * CoreConfig().heartbeat_interval_us / 1000


class ProbedPeer(PeerProcess):
    """A peer that records how long its loop iterations take."""

    def __init__(self, plain: PeerProcess, flags: list[str]) -> None:
        super().__init__(plain.name, plain.ports, plain.directory, bootstrap=plain.bootstrap)
        self.environment = plain.environment
        self._options = flags

    def command(self) -> list[str]:
        script = Path(__file__).with_name("probe.py")
        return [sys.executable, str(script), str(self.directory / "iterations"), *self._options]

    def take_longest(self) -> tuple[int, str]:
        """Return the CPU milliseconds and the profile of the longest iteration since the last call."""
        with (self.directory / "iterations").open("r+") as file:
            lines = [line.strip().partition(" ") for line in file]
            file.truncate(0)
        return max(((int(ms), profile) for ms, _, profile in lines), default=(0, ""))


class Wait(NamedTuple):
    """One wait of the other tenant."""

    elapsed_ms: float
    cpu_ms: list[float]
    """The CPU time that each peer's event loop used during the wait."""


class Outcome(NamedTuple):
    """The result of a scenario."""

    elections: int
    """The number of elections that the scenario did not request."""
    problem: str
    leaders: set[str]
    """The service addresses of the leaders at the start and at the end."""


def _take_waits(victim: Popen[str]) -> list[Wait]:
    assert victim.stdout is not None
    print(file=victim.stdin, flush=True)
    return [Wait(elapsed_ms, cpu_ms) for elapsed_ms, *cpu_ms in json.loads(victim.stdout.readline())]


async def _run_scenario(scenario: Scenario, address: str) -> Outcome:
    """Run a scenario on the leader."""
    async with grpc.aio.insecure_channel(address) as control:
        get_info = control.unary_unary("/z4.Admin/GetClusterInfo", None, pb.ClusterInfo.FromString)
        before: pb.ClusterInfo = await get_info(b"")
        caller, problem = Caller(before.leader_service_address or address), ""
        try:
            async with caller.channel:
                await scenario(caller)
        except grpc.aio.AioRpcError as error:
            problem = f"failed: {error.details()}"
        except TimeoutError:
            problem = "failed: the bulk work did not finish"
        # Wait so that the measurement includes background work, such as audit logging and stream cleanup.
        await asyncio.sleep(1.2)
        after: pb.ClusterInfo = await get_info(b"")

    leaders = {info.leader_service_address or address for info in (before, after)}
    return Outcome(after.term - before.term - caller.leader_moves, problem, leaders)


def main() -> int:
    parser = argparse.ArgumentParser(description=stalls.__doc__, epilog=f"Scenarios: {', '.join(SCENARIOS)}")
    parser.add_argument("--peers", type=int, default=3, help="number of peers (default: 3)")
    parser.add_argument("--profile", action="store_true", help="print a profile of each longest iteration")
    selection = parser.add_mutually_exclusive_group()
    selection.add_argument(
        "--schedules", type=int, metavar="N", help="create, fire, read and delete N schedules instead"
    )
    selection.add_argument("scenarios", nargs="*", default=SCENARIOS, help="scenarios to run (default: all)")
    options = parser.parse_args()
    if unknown := [name for name in options.scenarios if name not in SCENARIOS]:
        parser.error(f"unknown scenario {unknown[0]!r}. Pass --help to list the scenarios")
    has_failed = False
    with (
        tempfile.TemporaryDirectory() as directory,
        LocalCluster(Path(directory), free_ports(options.peers), sql=bool(options.schedules)) as cluster,
    ):
        flags = ["--profile"] if options.profile else []
        scenarios = [(name, SCENARIOS[name]) for name in options.scenarios]
        if options.schedules:
            flags.append("--clock")
            schedules = ManySchedules(cluster, Clock(Path(directory) / "clock"), options.schedules)
            scenarios = list(schedules.list_scenarios().items())
        peers = [ProbedPeer(peer, flags) for peer in cluster.peers]
        cluster.peers[:] = peers
        cluster.form()
        addresses = [peer.service_address for peer in peers]
        arguments = [f"{peer.pid}@{peer.service_address}" for peer in peers]
        command = [sys.executable, "-m", "benchmarks.stalls.victim", *arguments]
        with Popen(command, stdin=PIPE, stdout=PIPE, text=True) as victim:
            _take_waits(victim)
            for peer in peers:
                peer.take_longest()
            print(f"{'':22}{'elapsed time':>26}{'CPU time of the leader':>28}")
            print(f"{'':20}{'  longest wait   median wait' * 2}   elections   longest iteration   duration")
            for name, scenario in scenarios:
                start_s = time.monotonic()
                elections, problem, leaders = asyncio.run(_run_scenario(scenario, addresses[0]))
                waits = _take_waits(victim)
                positions = [addresses.index(leader) for leader in leaders]
                elapsed_ms = [wait.elapsed_ms for wait in waits]
                cpu_ms = [max(wait.cpu_ms[position] for position in positions) for wait in waits]
                iteration_ms, profile = max(peer.take_longest() for peer in peers)
                print(
                    f"{name:22}{max(elapsed_ms):9.0f} ms{median(elapsed_ms):11.0f} ms"
                    f"{max(cpu_ms):11.0f} ms{median(cpu_ms):11.0f} ms{elections:12}"
                    f"{iteration_ms:17} ms{time.monotonic() - start_s:9.0f} s",
                    problem,
                    profile and f"\n    {profile}",
                    flush=True,
                )
                has_failed |= bool(elections or problem)
                has_failed |= max(cpu_ms) > MAX_WAIT_MS or iteration_ms > MAX_ITERATION_MS
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
