"""Tests for how hosts agree on cluster time and exchange clock readings."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcore.core.types import Member, Membership, NodeId
from raftcore.host.cluster_time import STEP_US, ClockCorrection, ClockReading, ClusterTime, HostClocks, agree
from raftcore.host.host import Host
from tests.raftcore.host.led_host import config_of
from tests.waiting import HANG_TIMEOUT_S

HOUR_US = 3_600_000_000
ERRORS = st.integers(-100 * HOUR_US, 100 * HOUR_US)
OFFSETS = st.integers(-HOUR_US, HOUR_US)


@given(st.lists(ERRORS, min_size=3, max_size=7), st.data(), OFFSETS)
def test_minority_of_wrong_clocks_is_ignored_when_any_majority_responds(
    errors: list[int], data: st.DataObject, offset_us: int
) -> None:
    wrong = (len(errors) - 1) // 2
    clocks = [ClockReading(0, offset_us + (error if at < wrong else 0)) for at, error in enumerate(errors)]
    reachable = data.draw(st.permutations(clocks))[
        : data.draw(st.integers(len(clocks) // 2 + 1, len(clocks)))
    ]
    assert agree(reachable, len(clocks) - len(reachable), offset_us) == ClockCorrection(0, 0)


@given(st.integers(1, 5), ERRORS, OFFSETS)
def test_step_of_all_clocks_changes_the_offset_or_counts_as_elapsed_time(
    count: int, by_us: int, offset_us: int
) -> None:
    set_by = [ClockReading(0, offset_us + by_us)] * count
    if abs(by_us) <= STEP_US:
        assert agree(set_by, 0, offset_us) == ClockCorrection(max(by_us, 0), 0)
    else:
        assert agree(set_by, 0, offset_us) == ClockCorrection(0, by_us)
    # No host has received the monotonic cluster time, as after a restart of the whole cluster.
    untold = [response._replace(is_synchronized=False) for response in set_by]
    if by_us > 0:
        assert agree(untold, 0, offset_us) == ClockCorrection(by_us, 0)


def test_slow_response_is_not_treated_as_a_clock_step() -> None:
    slow = ClockReading(0, 400_000, uncertainty_us=380_000)
    assert agree([slow] * 3, 0, 0).offset_us == 0
    assert agree([slow._replace(uncertainty_us=0)] * 3, 0, 0).offset_us == 400_000


def test_host_continues_from_the_cluster_time_it_received() -> None:
    uptime_us = [5_000]
    ours = ClusterTime(HostClocks(lambda: 70_000 + uptime_us[0], lambda: 9_000_000 + uptime_us[0]))
    theirs = ClusterTime(HostClocks(lambda: uptime_us[0], lambda: 1_000_000 + uptime_us[0]))
    ours.advance_to(8_000_000)
    ours.skewed_clocks = {"b": 77}
    sent_us = ours.monotonic_us()
    response = ours.decode_response(theirs.respond(ours.encode_request(send_time=False)), sent_us)
    assert not theirs.is_synchronized and response == ClockReading(
        -8_000_000, -6_995_000, is_synchronized=False
    )
    theirs.respond(ours.encode_request(send_time=True))
    assert theirs.is_synchronized and theirs.skewed_clocks == {"b": 77}
    uptime_us[0] += 10
    assert theirs.monotonic_us() == ours.monotonic_us() == 8_000_010
    theirs.advance_to(3)
    assert theirs.monotonic_us() == 8_000_010, "it never runs backwards"


def test_small_lag_is_corrected_gradually_and_a_pause_makes_time_uncertain() -> None:
    uptime_us, wall_us = [0], [0]
    count = ClusterTime(HostClocks(lambda: uptime_us[0], lambda: wall_us[0]))
    assert count.is_uncertain, "nobody told it"
    count.confirm()
    count.slew(5_000)
    readings = []
    for _ in range(8):
        readings.append(count.monotonic_us() - uptime_us[0])
        uptime_us[0] += 10_000_000
        wall_us[0] += 10_000_000
    assert readings == [0, 1_000, 2_000, 3_000, 4_000, 5_000, 5_000, 5_000]
    assert not count.is_uncertain
    wall_us[0] += 60_000
    assert count.is_uncertain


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
    response = ClockReading(0, 0)

    async def read_clock(member: Member, timeout_s: float, _is_notifying: bool) -> ClockReading | None:
        if member.name == "peer2":
            return response
        await asyncio.sleep(timeout_s)
        return None

    host = Host(config_of(tmp_path), lambda *_: None)  # type: ignore[arg-type,return-value]  # never asked
    monkeypatch.setattr(host, "status", lambda _shard: status)
    monkeypatch.setattr(host, "_request_clock", read_clock)
    async with asyncio.timeout(HANG_TIMEOUT_S):
        assert await host.request_clocks(60, send_time=False, urgent=True) == {"peer2": response}
