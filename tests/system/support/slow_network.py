"""A test scenario for three peers on a network that delays every packet by 200 ms in each direction.

Run ``python -m tests.system.support.slow_network DIRECTORY`` in a new network namespace. The peers use TLS,
whose handshake takes the most round trips. Clients connect through loopback, without a delay.
"""

import asyncio
import os
import subprocess
import sys
import threading
import time
from datetime import timedelta
from pathlib import Path

from tests.system.support.acknowledged import NAMESPACE
from tests.system.support.network import open_tun
from tests.system.support.peers import FaultyCluster, FaultyPeer
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.access.certificates import create_certificates
from z4sql.cli import z4t
from z4sql.client import Client, Tls

DELAY_S = 0.2
_LOCAL = "10.78.0.1"
_DISTANT = "10.78.0.2"


def start_mirror() -> None:
    """Set up `_DISTANT` as an IP address that reaches this machine with a delay of `DELAY_S` per packet.

    Packets for that address go to a virtual network interface (a TUN device). A background thread sends each
    packet back after the delay, with its source and destination addresses swapped. The swap leaves the
    checksums valid.

    Unlike a TCP proxy, this method also delays TCP handshakes. It does not need the kernel's network
    emulator, netem.
    """
    device = open_tun("mirror")
    for command in ("link set lo up", f"address add {_LOCAL}/24 dev mirror", "link set mirror up"):
        subprocess.run(["ip", *command.split()], check=True)
    loop = asyncio.new_event_loop()

    def reflect() -> None:
        packet = os.read(device, 65_536)
        if packet[0] >> 4 == 4:
            loop.call_later(
                DELAY_S, os.write, device, packet[:12] + packet[16:20] + packet[12:16] + packet[20:]
            )

    loop.add_reader(device, reflect)
    threading.Thread(target=loop.run_forever, daemon=True).start()


class DistantCluster(FaultyCluster):
    """Three peers with different election timeouts, whose traffic to each other is delayed by `DELAY_S`."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        certificates = directory / "certificates"
        create_certificates(certificates, [peer.name for peer in self.members], ["127.0.0.1", _DISTANT])
        self.ca_file = certificates / "ca.crt"
        addresses = [f"{_DISTANT}:{peer.ports.peer}" for peer in self.members]
        for peer, address, timeout in zip(self.members, addresses, ("3s", "4s", "5s"), strict=True):
            peer.bootstrap = False
            peer.environment |= {
                "Z4_JOIN": ",".join(addresses),
                "Z4_PEER_ADVERTISE_ADDR": address,
                "Z4_INSECURE": "true",
                "Z4_HEARTBEAT_INTERVAL": "400ms",
                "Z4_ELECTION_TIMEOUT": timeout,
                "Z4_TLS_CERT_FILE": str(certificates / f"{peer.name}.crt"),
                "Z4_TLS_KEY_FILE": str(certificates / f"{peer.name}.key"),
                "Z4_TLS_CA_FILE": str(self.ca_file),
            }

    def connect(self, peer: FaultyPeer) -> Client:
        return Client(peer.service_address, tls=Tls(ca_file=self.ca_file), rpc_timeout=HANG_TIMEOUT_S)

    def run_z4t(self, peer: FaultyPeer, *arguments: str) -> int:
        return z4t.main(["-t", peer.service_address, "--ca", str(self.ca_file), "-timeout", "1m", *arguments])


def report(step: str) -> None:
    print(f"{time.strftime('%T')} {step}", flush=True)


def run(cluster: DistantCluster) -> None:
    """Start the cluster, and check that it works despite the network delay.

    The checks cover writes, leases, a crash of the leader, a restart and membership changes.
    """
    first, second, third = cluster.members
    report("form the cluster")
    for peer in cluster.members:
        peer.start()
    cluster.wait_ready()
    report("move the leadership")
    wait_for(lambda: cluster.run_z4t(second, "leader", "move", first.name) == 0, "a transfer")
    with cluster.connect(second) as client:
        report("write through a follower")
        started_s = time.monotonic()
        cluster.ledger.write(client, 3)
        assert time.monotonic() - started_s >= 3 * 2 * DELAY_S, "the network must delay each commit"
        client.keys.set("mode", "slow")
        task_id = client.create("work")
        with client.consume("work", ack_deadline=timedelta(minutes=2), limit=1) as deliveries:
            for delivery in deliveries:
                report("kill the leader during a lease")
                first.kill()
                cluster.ledger.write(client, 1)
                report("acknowledge the task with the new leader")
                delivery.ack("finished")
        task = client.get("work", task_id, linearizable=True)
        assert (task.state, task.attempts) == ("done", 1), task
        mode = client.keys.get("mode")
        assert mode is not None
        assert mode.value == b"slow"
    report("restart the old leader")
    first.start()
    cluster.wait_ready()
    for peer in cluster.members:
        with cluster.connect(peer) as client:
            for task_id in cluster.ledger.acknowledged.values():
                client.get(NAMESPACE, task_id, linearizable=True)
    assert cluster.run_z4t(first, "check") == 0
    report("remove a peer")
    assert cluster.run_z4t(first, "remove_node", third.name) == 0
    for peer in cluster.members:
        log = peer.log_text()
        assert "clock_quorum_timed_out" not in log
        assert "peer_clock_differs" not in log
    report("finished")


if __name__ == "__main__":
    start_mirror()
    with DistantCluster(Path(sys.argv[1])) as distant:
        run(distant)
