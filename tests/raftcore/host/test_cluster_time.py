"""Tests for how hosts agree on cluster time and exchange clock readings."""

import asyncio
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcore.core.types import Member, Membership, NodeId
from raftcore.host.cluster_time import MAX_GAP_US, STEP_US, ClockReading, ClusterTime, HostClocks
from raftcore.host.host import Host
from tests.raftcore.host.led_host import config_of
from tests.waiting import HANG_TIMEOUT_S

HOUR_US = 3_600_000_000
ERRORS = st.integers(-100 * HOUR_US, 100 * HOUR_US)
START_US = 1_000 * HOUR_US


class Voter:
    """A host whose clocks change only when the test sets them."""

    def __init__(self) -> None:
        self.uptime_us, self.wall_us = 0, START_US
        self.time = ClusterTime(HostClocks(lambda: self.uptime_us, lambda: self.wall_us))

    def advance(self, by_us: int) -> None:
        self.uptime_us += by_us
        self.wall_us += by_us


def compare(voters: list[Voter], *, unreachable_count: int = 0, send_time: bool = False) -> int:
    """Let the first voter compare the clocks without a network delay, and return the step of the offset."""
    leader, names = voters[0], [str(number) for number in range(len(voters))]
    leader.time.now_us()
    responses = {
        name: leader.time.decode_response(
            voter.time.respond(leader.time.encode_request(name, send_time=send_time)), leader.uptime_us
        )
        for name, voter in list(zip(names, voters, strict=True))[1 : len(voters) - unreachable_count]
    }
    return leader.time.correct("0", responses, names, offset_us=0, last_write_us=0).offset_us


def form(count: int) -> list[Voter]:
    voters = [Voter() for _ in range(count)]
    compare(voters)
    compare(voters, send_time=True)
    for voter in voters:
        voter.advance(HOUR_US)
    return voters


@given(st.integers(3, 7), st.data(), st.booleans())
def test_minority_of_wrong_clocks_cannot_advance_time_when_any_majority_responds(
    count: int, data: st.DataObject, is_new_leader: bool
) -> None:
    voters = form(count)
    for voter in data.draw(st.permutations(voters))[: (count - 1) // 2]:
        voter.uptime_us += data.draw(ERRORS)
        voter.wall_us += data.draw(ERRORS)
    if is_new_leader:
        voters[0].time.stop_leading()
    unreachable_count = data.draw(st.integers(0, (count - 1) // 2))
    step_us = compare(voters, unreachable_count=unreachable_count)
    now_us = voters[0].time.now_us()
    assert now_us <= START_US + HOUR_US and now_us + step_us <= START_US + HOUR_US
    if is_new_leader and not unreachable_count:
        assert (now_us, step_us) == (START_US + HOUR_US, 0)


@given(st.integers(1, 5), ERRORS.filter(lambda by_us: abs(by_us) > STEP_US))
def test_step_of_all_clocks_changes_the_offset_or_counts_as_elapsed_time(count: int, by_us: int) -> None:
    running, restarted = form(count), [Voter() for _ in range(count)]
    for voter in (*running, *restarted):
        voter.wall_us += by_us
    assert compare(running) == by_us and running[0].time.now_us() == START_US + HOUR_US
    assert compare(restarted) == 0 and restarted[0].time.now_us() == START_US + by_us


@given(ERRORS)
def test_slower_clock_of_two_voters_prevails(by_us: int) -> None:
    voters = form(2)
    voters[1].advance(by_us)
    compare(voters)
    assert voters[0].time.now_us() == START_US + max(0, HOUR_US + min(by_us, 0))


@pytest.mark.parametrize(("round_trip_us", "step_us"), [(400_000, 0), (0, 400_000)])
def test_slow_response_is_not_treated_as_a_clock_step(round_trip_us: int, step_us: int) -> None:
    leader = form(3)[0].time
    leader.now_us()
    slow = ClockReading(HOUR_US - round_trip_us, HOUR_US, HOUR_US, START_US + HOUR_US - 400_000, None)
    result = leader.correct("0", {"1": slow, "2": slow}, "012", offset_us=0, last_write_us=0)
    assert result.offset_us == -step_us


@given(ERRORS)
def test_follower_with_a_wrong_clock_returns_to_the_time_of_the_leader(by_us: int) -> None:
    voters = form(3)
    voters[1].advance(by_us)
    for _ in range(2):
        compare(voters, send_time=True)
    assert abs(voters[1].time.now_us() - START_US - HOUR_US) <= STEP_US
    assert voters[2].time.skewed_clocks == ({"1": by_us} if abs(by_us) > STEP_US else {})


def test_small_lag_behind_the_wall_clocks_is_corrected_gradually() -> None:
    voters, gained = form(3), []
    for voter in voters:
        voter.wall_us += 120
    for _ in range(4):
        assert compare(voters) == 0
        gained.append(voters[0].time.now_us() - START_US - HOUR_US)
    assert gained == [50, 100, 120, 120]


def test_gap_between_two_readings_is_reported_in_both_directions() -> None:
    voter, gaps = Voter(), []
    voter.time.on_gap = lambda: gaps.append(voter.uptime_us)
    for by_us in (MAX_GAP_US, MAX_GAP_US + 1, 0, -HOUR_US):
        voter.advance(by_us)
        voter.time.now_us()
    assert gaps == [2 * MAX_GAP_US + 1, voter.uptime_us]


@pytest.mark.parametrize("question", [b"", b"[]", b"{", b'{"count_us": "x"}', b'{"count_us": null}', b"7"])
def test_malformed_clock_request_is_rejected(question: bytes) -> None:
    with pytest.raises(ValueError, match="."):
        ClusterTime(HostClocks()).respond(question)


def test_host_clocks_are_consistent_with_the_wall_clock() -> None:
    clocks = HostClocks()
    assert abs(clocks.wall_ahead_us() + clocks.uptime_us() - time.time_ns() // 1000) < 1_000_000


async def test_new_leader_does_not_wait_for_the_clock_of_a_dead_host(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    members = tuple(Member(NodeId(node), f"peer{node}", "") for node in (1, 2, 3))
    status = SimpleNamespace(node=1, membership=Membership(frozenset({1, 2, 3}), members=members))
    response = ClockReading(0, 0, 0, 0, 0)

    async def read_clock(member: Member, timeout_s: float, _send_time: object) -> ClockReading | None:
        if member.name == "peer2":
            return response
        await asyncio.sleep(timeout_s)
        return None

    host = Host(config_of(tmp_path), lambda *_: None)  # type: ignore[arg-type,return-value]  # never asked
    monkeypatch.setattr(host, "status", lambda _shard: status)
    monkeypatch.setattr(host, "cluster_members", lambda: members)
    monkeypatch.setattr(host, "_request_clock", read_clock)
    async with asyncio.timeout(HANG_TIMEOUT_S):
        assert await host.request_clocks(60, send_time=lambda: False, urgent=True) == {"peer2": response}
