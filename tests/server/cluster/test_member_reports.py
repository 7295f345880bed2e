"""Tests for how leaders and followers detect and handle low disk space."""

import asyncio
import errno
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftcore.core.types import Member, Membership, NodeId, Role
from tests.waiting import wait_for
from z4sql.proto import z4_pb2 as pb
from z4sql.server.cluster import member_reports
from z4sql.server.cluster.disks import Disks
from z4sql.server.cluster.member_reports import MemberReports


class Follower:
    """A fake host that is a follower. It also simulates the leader's reply that other peers have disk
    space.
    """

    is_disk_full = False
    stall = ""
    config = SimpleNamespace(name="peer2")

    def __init__(self) -> None:
        self.leader = 1
        self.is_held = False

    def status(self) -> Any:
        return SimpleNamespace(role=Role.FOLLOWER, leader=self.leader)

    def created_shards(self) -> Any:
        return ()

    def damage(self) -> Any:
        return {}

    def set_space_saving(self, *, saving: bool) -> None: ...

    def hold_log(self, *, held: bool) -> None:
        self.is_held = held

    async def call_leader(self, *_: object, **__: object) -> Any:
        return SimpleNamespace(data=pb.MemberReportResponse(others_have_disk_space=True).SerializeToString())


class Leader(Follower):
    """A fake leader of three peers whose log cannot be written for lack of space."""

    is_disk_full = True
    config = SimpleNamespace(name="peer1")

    def __init__(self) -> None:
        super().__init__()
        self.successors: list[str] = []

    def draining(self) -> set[str]:
        return set()

    def status(self) -> Any:
        members = [Member(NodeId(number), f"peer{number}", "") for number in (1, 2, 3)]
        membership = Membership(frozenset(member.id for member in members), members=tuple(members))
        return SimpleNamespace(role=Role.LEADER, leader=1, membership=membership, match={3: 7})

    async def transfer_leadership(self, heir: str, *_: object) -> None:
        self.successors.append(heir)


def build_reports(host: Any, disks: Disks) -> MemberReports:
    """Create a `MemberReports` for a peer whose SQL process is not running.

    The fake `host` also stands in for the peer's leader and for the cluster registry.
    """
    peer: Any = SimpleNamespace(latest=None, state="", expiry_us=0, problem="", describe=tuple, running=False)
    return MemberReports(
        host,
        host,
        host,
        disks=disks,
        host_monitor=peer,
        health=peer,
        certificates=peer,
        faults=peer,
        sql=peer,
    )


async def test_leader_transfers_leadership_when_log_is_full_despite_free_space(tmp_path: Path) -> None:
    leader: Any = Leader()
    reports = build_reports(leader, Disks(tmp_path, tmp_path, reserve_bytes=0))
    running = asyncio.create_task(reports.run())
    await asyncio.to_thread(wait_for, lambda: leader.successors == ["peer3"], "who is furthest leads")
    report = reports.of("peer1")
    assert report is not None and report.disk_low and "quota" in report.disk_error
    assert report.sql_down
    running.cancel()


@pytest.mark.linux
def test_failed_ballast_allocation_is_not_retried_immediately(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tried = []

    def reject(*words: int) -> None:
        tried.append(words)
        raise OSError(errno.EDQUOT, "Disk quota exceeded")

    monkeypatch.setattr(os, "posix_fallocate", reject)
    disks = Disks(tmp_path, tmp_path, reserve_bytes=4096)
    for _ in range(3):
        disks.allocate_ballast()
    assert len(tried) == 1 and not list(tmp_path.iterdir())


def test_disk_is_low_when_inodes_run_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disks = Disks(tmp_path, tmp_path, reserve_bytes=1000)
    for inodes, left, is_low, lacks_inodes in (
        (0, 0, False, False),
        (100_000, 1_000, False, False),
        (100_000, 900, True, True),
        (100_000, 0, True, True),
        (100, 5, False, False),
        (100, 4, True, True),
    ):
        disk_stats = {"f_frsize": 1, "f_blocks": 10**9, "f_bfree": 10**9, "f_bavail": 10**9}
        disk_stats |= {"f_files": inodes, "f_favail": left}
        monkeypatch.setattr(os, "statvfs", lambda _, disk_stats=disk_stats: SimpleNamespace(**disk_stats))
        free_space = disks.tightest()
        assert (free_space.is_low, free_space.lacks_inodes) == (is_low, lacks_inodes), (inodes, left)


async def test_low_disk_follower_resumes_writing_when_there_is_no_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(member_reports, "_VALID_S", 1e9)
    follower: Any = Follower()
    reports = build_reports(follower, Disks(tmp_path, tmp_path, reserve_bytes=1 << 60))
    running = asyncio.create_task(reports.run())
    await asyncio.to_thread(wait_for, lambda: follower.is_held, "its log is held")
    follower.leader = 0
    await asyncio.to_thread(wait_for, lambda: not follower.is_held, "it writes again")
    running.cancel()


@pytest.mark.parametrize(
    ("is_low", "free_mib", "reserve_mib", "is_paused"),
    [
        (False, 200, 100, False),
        (False, 199, 100, True),
        (True, 200, 100, True),
        (False, 6_024, 5_000, False),
        (False, 6_023, 5_000, True),
    ],
)
async def test_indexing_pauses_when_one_member_lacks_a_second_reserve(
    is_low: bool, free_mib: int, reserve_mib: int, is_paused: bool
) -> None:
    unused: Any = None
    reports = build_reports(Leader(), unused)
    sizes = {"disk_free_bytes": free_mib << 20, "disk_reserve_bytes": reserve_mib << 20}
    await reports.report_member(pb.MemberReport(member_id="peer2", disk_free_bytes=1 << 40), unused)
    await reports.report_member(pb.MemberReport(member_id="peer3", disk_low=is_low, **sizes), unused)
    assert reports.describe_indexing_pause().partition(" ")[0] == ("peer3" if is_paused else "")
