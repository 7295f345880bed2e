"""Tests in which the wall clock of one of three peers jumps by hours.

The cluster must report that peer, keep its timestamps correct, hold no election and lose no task.
"""

from __future__ import annotations

import random
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.samples import first_seed
from tests.system.acknowledged import Ledger, Writer, tasks_of
from tests.system.clocked_server import OFFSET, OFFSET_FILE
from tests.system.peers import FaultyCluster, PeerProcess, info_of
from tests.waiting import wait_for

pytestmark = pytest.mark.system

ROOT = Path(__file__).resolve().parents[2]
HOUR_S = 3600


class JumpingClock:
    """A controllable wall clock for one peer."""

    def __init__(self, file: Path) -> None:
        self._file = file
        file.write_bytes(OFFSET.pack(0))

    @property
    def environment(self) -> dict[str, str]:
        return {OFFSET_FILE: str(self._file), "PYTHONPATH": str(ROOT)}

    def jump(self, offset_s: float) -> None:
        """Set the clock to `offset_s` seconds ahead of the real time."""
        with self._file.open("r+b", buffering=0) as file:
            file.write(OFFSET.pack(int(offset_s * 1e9)))


def jumps(directory: Path, offsets_s: list[float]) -> None:
    """Apply each offset to the leader's clock under load, fail over, and check the timestamps."""
    ledger = Ledger()
    started_ns = time.time_ns()
    with FaultyCluster(directory) as cluster:
        clocks = {}
        for peer in cluster.members:
            clocks[peer.name] = JumpingClock(directory / f"clock-{peer.name}")
            peer.environment |= clocks[peer.name].environment
            peer.program = [sys.executable, "-m", "tests.system.clocked_server"]
        cluster.form()
        leader = cluster.leader()
        before = wait_for(lambda: info_of(leader), "an answer").term
        with Writer(ledger, cluster.members, attempt_s=1) as writer:
            writer.wait_acknowledged(10)
            for offset_s in offsets_s:
                clocks[leader.name].jump(offset_s)
                writer.wait_acknowledged(30)
            wait_for(lambda: differing(cluster.members) == {leader.name}, "all peers name the wrong one")
            assert wait_for(lambda: info_of(leader), "an answer").term == before
            clocks[leader.name].jump(max(offsets_s))
            writer.wait_acknowledged(10)
            leader.kill()
            cluster.leader(cluster.others(leader))
            writer.wait_acknowledged(10)
            leader.start()
            cluster.wait_healthy(leader)
        ledger.verify_cluster(cluster.members)
        created_at = {task.metadata["request"]: task.created_at.ToNanoseconds() for task in tasks_of(leader)}
    # There is one sequential writer, so the writes were acknowledged in log order.
    moments = [created_at[request_id] for request_id in ledger.acknowledged]
    assert moments == sorted(moments), "created_at ran backwards"
    assert started_ns - 1e9 < moments[0] and moments[-1] < time.time_ns() + 1e9, (
        "the wrong clock was believed"
    )


def differing(members: Sequence[PeerProcess]) -> set[str] | None:
    """Return the names of the peers reported as having clock skew, or None unless all reports agree."""
    reported = [info_of(peer) for peer in members]
    found = {
        frozenset(member.id for member in info.members if member.clock_ahead_ms) for info in reported if info
    }
    return set(found.pop()) if len(found) == 1 and None not in reported else None


@pytest.mark.scenario
def test_cluster_is_unaffected_when_the_leader_clock_jumps_by_hours(tmp_path: Path) -> None:
    jumps(tmp_path, [HOUR_S, -2 * HOUR_S])


@pytest.mark.randomized
@pytest.mark.scenario
def test_cluster_is_unaffected_when_the_leader_clock_jumps_randomly(tmp_path: Path) -> None:
    seed = first_seed()
    print(f"seed {seed}")
    generator = random.Random(seed)
    jumps(tmp_path, [HOUR_S, *(generator.uniform(-24, 24) * HOUR_S for _ in range(40))])
