"""Tests that any host can send commands and queries to any shard, even without a local replica."""

import asyncio
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from raftcore.cluster.bus import Bus
from raftcore.core.errors import NotAccepted, OutcomeUnknown
from raftcore.core.types import ShardId
from tests.ports import free_address
from tests.raftcore.host.led_host import call_leader, is_leader, names
from tests.raftcore.host.parent_shard import CHILD, FAILOVER, Parent, cluster, create, hand_over, total
from tests.waiting import HANG_TIMEOUT_S, until

ROOT = Path(__file__).resolve().parents[3]


class Total(Parent):
    def query(self, data: bytes) -> bytes:
        return self.table.get(data) or b""


@pytest.mark.slow
async def test_closed_shard_rejects_proposals_from_every_host(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2) as hosts:
        buses = [Bus(host, closed=(ShardId(1),)) for host in hosts]
        for bus in buses:
            with pytest.raises(NotAccepted, match="shard 1 does not accept requests"):
                await bus.propose(ShardId(1), b"no number", 20)
        assert await total(hosts[1], ShardId(1)) is None


@pytest.mark.slow
async def test_every_host_can_propose_to_and_query_every_shard(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Parent, "query", Total.query, raising=False)
    async with cluster(tmp_path, 3, last_core=FAILOVER) as hosts:
        buses = [Bus(host, {"totals": CHILD}) for host in hosts]
        await create(hosts)
        await call_leader(
            hosts,
            lambda leader: leader.remove_member("peer3", 20, shard=CHILD),
            CHILD,
            is_done=lambda leader: "peer3" not in names(leader, CHILD),
        )
        await until(lambda: hosts[2].status(CHILD) is None)
        for number, bus in enumerate(buses, 1):
            assert await bus.propose(CHILD, b"2", 20) == b"%d" % (2 * number)
            assert await bus.query(CHILD, b"total", 20) == b"%d" % (2 * number)
        assert await buses[2].query("totals", b"total", 20, linearizable=False) in (b"2", b"4", b"6")
        assert await buses[2].query("totals", b"total", 20) == b"6"
        with pytest.raises(NotAccepted, match="unknown shard 'total' .known shards: totals"):
            await buses[0].propose("total", b"2", 20)
        # Each bus tries the last known leader first. Change the leader while the proposals are in flight.
        proposals = asyncio.gather(*(bus.propose(CHILD, b"1", 20) for bus in buses))
        await hand_over(hosts, hosts[0] if is_leader(hosts[1], CHILD) else hosts[1], CHILD)
        assert len(await proposals) == 3
        # If the deadline passes while another host is being asked, the bus cannot know the outcome.
        with pytest.raises((NotAccepted, OutcomeUnknown), match="timed out"):
            await buses[0].propose(ShardId(9), b"1", 0.3)


@pytest.mark.slow
async def test_other_members_are_tried_when_a_redirect_is_out_of_date(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with cluster(tmp_path, 2) as hosts:
        _, bus = map(Bus, hosts)
        outdated = replace(hosts[0].leader(), address=free_address())
        monkeypatch.setattr(hosts[1], "leader", lambda _shard: outdated)
        assert await bus.propose(ShardId(1), b"2", HANG_TIMEOUT_S) == b"2"


@pytest.mark.system
def test_bus_example_runs() -> None:
    ran = subprocess.run(
        [sys.executable, "examples/bus.py"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=HANG_TIMEOUT_S,
        check=False,
    )
    assert ran.returncode == 0, ran.stderr
    assert "proposal on a follower: b'2'" in ran.stdout
    assert "read on another follower: b'2'" in ran.stdout
