"""Network partition scenarios for three peers.

Run ``python -m tests.system.support.partitions NAME DIRECTORY`` in a new network namespace. See
`tests.system.support.network`.
"""

import sys
import time
from pathlib import Path

import grpc
from grpc import StatusCode

from tests.system.support.acknowledged import Ledger, Writer, task_of
from tests.system.support.network import NetworkCluster
from tests.system.support.peers import FaultyPeer, info_of, read_leader_name
from tests.waiting import wait_for

REJECTION_S = 2.0
REJECTION_CODES = {StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED, StatusCode.RESOURCE_EXHAUSTED}


def term_of(peer: FaultyPeer) -> int:
    return wait_for(lambda: info_of(peer), f"a response from {peer.name}").term


def symmetric(cluster: NetworkCluster, ledger: Ledger) -> None:
    """Isolate the leader, and check that the majority elects a new one and accepts writes.

    The old leader must reject writes, and follow the new leader once the partition heals.
    """
    old = cluster.leader()
    majority = cluster.others(old)
    with Writer(ledger, cluster.members, attempt_s=0.5) as writer:
        writer.wait_acknowledged(20)
        cluster.part(old, majority)
    with Writer(ledger, majority, attempt_s=0.5) as writer:
        writer.wait_acknowledged(1)
        cluster.leader(majority)
        assert_rejected(old, ledger)
        writer.wait_acknowledged(20)
        cluster.heal()
        new = cluster.leader(majority)
        wait_for(lambda: read_leader_name(old) == new.name, "the old leader follows")
        writer.wait_acknowledged(20)


def follower_apart(cluster: NetworkCluster, ledger: Ledger) -> None:
    """Isolate a follower, and check that no election occurs during or after the partition."""
    leader = cluster.leader()
    apart = cluster.others(leader)[0]
    before = term_of(leader)
    with Writer(ledger, cluster.others(apart), attempt_s=0.5) as writer:
        cluster.part(apart, cluster.others(apart))
        writer.wait_acknowledged(20)
        assert_rejected(apart, ledger)
        cluster.heal()
        writer.wait_acknowledged(20)
        wait_for(lambda: read_leader_name(apart) == leader.name, "it follows again")
    assert term_of(leader) == before


def one_way(cluster: NetworkCluster, ledger: Ledger) -> None:
    """Drop the leader's inbound traffic and then its outbound traffic, and check that writes resume.

    The cluster may hold only a few elections in the meantime.
    """
    before = term_of(cluster.leader())
    with Writer(ledger, cluster.members, attempt_s=0.5) as writer:
        writer.wait_acknowledged(20)
        for deaf in (True, False):
            leader = cluster.leader()
            others = cluster.others(leader)
            if deaf:
                cluster.cut(*((other, leader) for other in others))
            else:
                cluster.cut(*((leader, other) for other in others))
            cluster.leader(others)
            writer.wait_acknowledged(10)
            cluster.heal()
            cluster.leader()
            writer.wait_acknowledged(10)
    assert term_of(cluster.leader()) <= before + 6


def bridge(cluster: NetworkCluster, ledger: Ledger) -> None:
    """Cut the link between the leader and one follower, and check that writes continue.

    The third peer reaches both of them, and leadership must remain stable.
    """
    leader = cluster.leader()
    third, other = cluster.others(leader)
    before = term_of(leader)
    with Writer(ledger, [third], attempt_s=0.5) as writer:
        writer.wait_acknowledged(20)
        cluster.cut((leader, other), (other, leader))
        for _ in range(4):
            writer.wait_acknowledged(10)
            time.sleep(0.5)
        assert term_of(third) <= before + 2, f"terms went from {before} to {term_of(third)}"
        cluster.heal()
        writer.wait_acknowledged(20)


def assert_rejected(peer: FaultyPeer, ledger: Ledger) -> None:
    """Assert that a write to a peer without a quorum fails."""
    request_id = ledger.new_request()
    # Use raw gRPC, because the client would follow the peer's redirect to the leader.
    with grpc.insecure_channel(peer.service_address) as channel:
        try:
            data = task_of(request_id)._to_request().SerializeToString()
            channel.unary_unary("/z4.Collection/CreateTask")(data, timeout=REJECTION_S)
        except grpc.RpcError as error:
            assert error.code() in REJECTION_CODES, error
        else:
            raise AssertionError(f"{peer.name} acknowledged a write without a majority")


SCENARIOS = {one.__name__: one for one in (symmetric, follower_apart, one_way, bridge)}


def main(names: list[str], directory: Path) -> None:
    ledger = Ledger()
    with NetworkCluster(directory) as cluster:
        cluster.heal()
        cluster.form()
        for name in names:
            print(f"{time.strftime('%T')} {name}", flush=True)
            SCENARIOS[name](cluster, ledger)
            ledger.verify_cluster(cluster.members)


if __name__ == "__main__":
    main(sys.argv[1].split(","), Path(sys.argv[2]))
