"""Tests for how a starting host decides to form a cluster, join one or wait.

The host decides from the responses of the hosts on its join list, the addresses that it is configured to
contact.
"""

from dataclasses import replace

import pytest

from raftcore.host.joining import (
    FormCluster,
    ProbeResult,
    RequestJoin,
    Step,
    Wait,
    conflict,
    duplicated,
    next_step,
    superseded,
)
from raftcore.transport.base import HostInfo

LIST = ("a:1", "b:1", "c:1")
A, B, C = (
    HostInfo(name=f"peer{number}", cluster_id="", address=address, process=f"life{number}", join=LIST)
    for number, address in enumerate(LIST, 1)
)
MEMBER = replace(B, cluster_id="x", leader="c:1")


def step(own: HostInfo, *hosts: HostInfo, at: tuple[str, ...] = LIST) -> Step:
    return next_step(own, [ProbeResult(address, host) for address, host in zip(at, hosts, strict=False)])


def test_exactly_one_new_host_forms_the_cluster_regardless_of_order() -> None:
    assert step(A, A, B, C) == step(A, C, B, A) == FormCluster()
    shuffled = replace(A, join=("C:1", "a:1", "b:1"))
    assert step(shuffled, shuffled, B, C) == FormCluster()
    for other in (B, C):
        assert step(other, A, B, C) == Wait("waiting for peer1 at a:1 to form the cluster")


def test_reader_does_not_form_a_cluster() -> None:
    reader = replace(A, is_reader=True)
    assert step(B, reader, B, C) == FormCluster()
    assert step(reader, reader, B, C) == Wait("waiting for peer2 at b:1 to form the cluster")


def test_existing_cluster_is_joined_even_when_some_hosts_are_unreachable() -> None:
    assert next_step(
        A, [ProbeResult("a:1", A), ProbeResult("b:1", MEMBER), ProbeResult("c:1", None, "?")]
    ) == RequestJoin(("c:1",))
    assert step(A, A, replace(MEMBER, leader="")) == Wait("the cluster of peer2 has no leader")


def test_host_that_was_reset_joins_a_cluster_with_data_but_forms_no_empty_one():
    reset = replace(C, was_reset=True)
    for own in (A, B, reset):
        assert "no peer has data, because it was set aside on peer3" in step(own, A, B, reset).reason

    assert step(reset, A, MEMBER, reset) == RequestJoin(("c:1",))
    restored = replace(reset, has_seed=True)
    assert step(restored, replace(A, was_reset=True), B, restored) == FormCluster()


def test_host_with_restored_state_forms_the_cluster() -> None:
    restored = replace(C, has_seed=True)
    assert step(restored, A, B, restored) == FormCluster()
    assert step(A, A, B, restored) == Wait("waiting for peer3 at c:1 to form the cluster")


@pytest.mark.parametrize(
    ("hosts", "reason"),
    [
        ((A, MEMBER, replace(C, cluster_id="y")), "b:1 belongs to x and peer3 at c:1 belongs to y"),
        ((A, B, B), "b:1 and c:1 are the same peer"),
        ((A, B, replace(C, name="peer1")), "2 peers are named peer1"),
        ((A, B, replace(C, join=("c:1",))), "peer3 at c:1 has a different join list: c:1"),
        ((A, B, replace(C, join=())), "peer3 at c:1 has no join list"),
        ((A, B, replace(C, cluster_id="x", is_removed=True)), "peer3 at c:1 was removed from cluster x"),
        ((replace(A, has_seed=True), replace(B, has_seed=True), C), "restored data: peer1 and peer2"),
        (
            tuple(replace(host, address=f"10.0.0.{host.name[-1]}:1") for host in (A, B, C)),
            "do not match the join list",
        ),
        (tuple(replace(host, is_reader=True) for host in (A, B, C)), "all peers are readers"),
        (
            (replace(A, is_reader=True, has_seed=True), B, C),
            "restored data is a reader (peer1)",
        ),
    ],
)
def test_hosts_wait_when_forming_could_create_two_clusters(hosts: tuple[HostInfo, ...], reason: str) -> None:
    responses = [step(own, *hosts) for own in hosts if not own.cluster_id]
    assert all(isinstance(response, Wait) for response in responses)
    assert reason in responses[0].reason


def test_only_one_of_two_clusters_on_a_join_list_continues() -> None:
    many = replace(MEMBER, members=(1, 2))
    alone, less = (
        replace(host, cluster_id=host.name, members=(1,), commit=commit) for host, commit in ((A, 7), (C, 3))
    )
    assert conflict(alone, many) and not conflict(many, alone)
    assert not conflict(alone, many, is_listed=False), "a host at its former address is no conflict"
    assert conflict(less, alone) and not conflict(alone, less)
    recovered = replace(alone, former_cluster_ids=("w", "x"), replaced_cluster_ids=("x",))
    assert conflict(many, recovered) and not conflict(recovered, many)
    assert step(C, replace(recovered, leader="a:1"), replace(many, leader="b:1"), C) == RequestJoin(("a:1",))
    assert not conflict(alone, B) and not conflict(alone, replace(many, is_removed=True))


def test_host_with_restored_state_waits_instead_of_joining_a_cluster() -> None:
    restored = replace(A, has_seed=True)
    response = step(restored, restored, MEMBER)
    assert isinstance(response, Wait) and "peer1 has restored data" in response.reason


def test_load_balancer_address_does_not_let_a_host_form_a_cluster() -> None:
    """A host does not form a cluster if it reaches itself through the address of a load balancer.

    Otherwise every host behind the load balancer could form a separate cluster.
    """
    for own in (replace(A, join=("z4:1",)), replace(B, join=("z4:1",))):
        assert isinstance(step(own, own, at=("z4:1",)), Wait)


def test_restored_copy_neither_stops_nor_replaces_the_original_cluster() -> None:
    """A cluster that was restored from a backup neither stops nor replaces the running original.

    The two can meet when an operator tests a restore at the address of a member that is down.
    """
    original = replace(MEMBER, members=(1, 2))
    copy = replace(C, cluster_id="y", members=(1,), commit=9, leader="c:1", former_cluster_ids=("x",))
    alone = replace(original, members=(1,), commit=3)
    for member in (original, alone):
        assert not conflict(member, copy) and not conflict(copy, member)
    response = step(A, A, original, copy)
    assert isinstance(response, Wait) and "more than one cluster" in response.reason


def test_restored_copy_yields_when_original_on_its_join_list_has_a_leader() -> None:
    """A cluster that was restored from a backup gives way to the original cluster if that has a leader.

    This applies only if the original is at one of the addresses that the restored host is configured to join.
    It happens when the original members return after a backup was restored to replace them.
    """
    copy = replace(A, cluster_id="y", members=(1,), commit=9, leader="a:1", former_cluster_ids=("x",))
    for members in ((1, 2, 3), (2,)):
        original = replace(MEMBER, members=members)
        assert conflict(copy, original) and not conflict(original, copy)
        assert not conflict(copy, original, is_listed=False)
        assert not conflict(copy, replace(original, leader=""))
        assert not conflict(replace(copy, replaced_cluster_ids=("x",)), original), "it was recovered"


def test_host_with_old_data_is_superseded_when_a_backup_replaced_its_cluster() -> None:
    copy = replace(A, cluster_id="y", members=(1,), leader="a:1", former_cluster_ids=("x",))
    old, other = replace(MEMBER, leader=""), replace(C, cluster_id="x")
    assert "peer1 at a:1 has restored a backup of it as cluster y" in superseded(old, [copy, other])
    assert not superseded(replace(old, leader="c:1"), [copy, other])
    assert not superseded(old, [copy, replace(other, leader="c:1")]), "its own cluster is alive"
    assert not superseded(old, [replace(copy, leader="")])
    assert not superseded(replace(old, join=("b:1", "c:1")), [copy, other]), "it is a copy elsewhere"
    drill = replace(copy, join=())
    assert not superseded(old, [drill, other], ["b:1", "c:1"]), "it runs on a spare machine"
    assert superseded(old, [drill, other], ["a:1", "b:1", "c:1"]), "it runs in the place of a member"
    assert not superseded(A, [copy]) and not superseded(copy, [old, other])


def test_copied_member_data_is_detected_when_the_original_is_running() -> None:
    original = replace(MEMBER, replica=7, members=(1, 7))
    copy = replace(original, address="d:1", process="another life")
    assert "peer2 is already running at b:1" in duplicated(copy, original)
    assert not duplicated(copy, copy), "it is reached at its former address, too"
    assert not duplicated(copy, replace(original, replica=1)), "another member took the address over"
    assert not duplicated(copy, replace(original, replica=0, cluster_id=""))
    assert not duplicated(replace(copy, members=(7,)), original), "a cluster of one, tried elsewhere"
