"""Tests for the verdict that `z4t check` derives from the members' responses."""

import pytest

from tests.cli.cluster.stub_peer import responding
from tests.waiting import UNREACHED_TIMEOUT_S
from z4sql.cli.cluster.check import (
    DIFFERENT,
    EQUAL,
    NOT_COMPARED,
    MemberState,
    check,
    compare_states,
    format_states,
)
from z4sql.proto import z4_pb2 as pb

A9, B9, A8 = MemberState("a", 9, "x"), MemberState("b", 9, "x"), MemberState("a", 8, "w")
OTHER, UNREACHABLE = MemberState("c", 9, "y"), MemberState("c", problem="c: cannot reach nowhere:1")
KEYS_A, KEYS_B = MemberState("a", 4, "k", shard="keys"), MemberState("b", 4, "k", shard="keys")
KEYS_OTHER, KEYS_LATE = MemberState("b", 4, "l", shard="keys"), MemberState("b", 3, "m", shard="keys")


@pytest.mark.parametrize(
    ("responses", "verdict"),
    [
        ([A9], EQUAL),
        ([A9, B9], EQUAL),
        ([A9, OTHER], DIFFERENT),
        ([A9, B9, UNREACHABLE], NOT_COMPARED),
        ([A8, B9], NOT_COMPARED),
        ([A9, OTHER, UNREACHABLE], DIFFERENT),
        ([A8, A9, OTHER], DIFFERENT),
        ([UNREACHABLE], NOT_COMPARED),
        ([A9, B9, KEYS_A, KEYS_B], EQUAL),
        ([A9, B9, KEYS_A, KEYS_OTHER], DIFFERENT),
        ([A9, KEYS_A, KEYS_LATE], NOT_COMPARED),
        ([], NOT_COMPARED),
    ],
)
def test_states_are_equal_only_when_all_members_match_at_the_same_index(
    responses: list[MemberState], verdict: int
) -> None:
    assert compare_states(responses) == verdict


def test_table_shows_the_state_or_error_of_each_member() -> None:
    rows = [line.split(maxsplit=2) for line in format_states([A9, UNREACHABLE]).splitlines()]
    assert rows == [["MEMBER", "APPLIED", "STATE"], ["a", "9", "x"], ["c", "-", UNREACHABLE.problem]]


def test_check_distinguishes_a_missing_shard_from_concurrent_writes(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("z4sql.cli.cluster.check._fetch_all_states", lambda *_: [A9, B9, KEYS_A])
    assert check("127.0.0.1:1", 0) == NOT_COMPARED
    assert "shard keys has no replica on b" in capsys.readouterr().err
    monkeypatch.setattr("z4sql.cli.cluster.check._fetch_all_states", lambda *_: [A8, B9])
    assert check("127.0.0.1:1", 0) == NOT_COMPARED
    assert "stop all writes" in capsys.readouterr().err


@pytest.mark.system
def test_check_does_not_retry_an_internal_error(capsys: pytest.CaptureFixture[str]) -> None:
    info = pb.ClusterInfo(server_id="peer1", cluster_id="ours")
    with responding(info, CheckState="internal error 7") as target:
        assert check(target, UNREACHED_TIMEOUT_S) == NOT_COMPARED
    assert "internal error 7" in capsys.readouterr().err


@pytest.mark.system
def test_member_has_the_whole_timeout_to_hash_a_large_state(capsys: pytest.CaptureFixture[str]) -> None:
    info = pb.ClusterInfo(server_id="peer1", cluster_id="ours")
    state = pb.CheckStateResponse(applied_index=9, state_hash="x").SerializeToString()
    with responding(info, slow_s=500, CheckState=state) as target:
        assert check(target, 600) == EQUAL
        assert check(target, 1) == NOT_COMPARED
    assert "increase -timeout" in capsys.readouterr().err


@pytest.mark.system
def test_check_does_not_wait_for_a_peer_that_lost_its_membership(capsys: pytest.CaptureFixture[str]) -> None:
    """`z4t check` immediately reports a listed peer that no longer considers itself a member.

    This happens if the peer's data was moved away and the peer has not been added to the cluster again.
    """
    lost = pb.ClusterInfo(server_id="peer2", not_member_reason="waiting to be added to a cluster")
    with responding(lost) as emptied:
        info = pb.ClusterInfo(server_id="peer1", cluster_id="ours")
        info.members.add(id="peer2", service_address=emptied)
        with responding(info) as target:
            assert check(target, UNREACHED_TIMEOUT_S) == NOT_COMPARED
    assert "peer2 is not a cluster member" in capsys.readouterr().err
