"""Clusters whose peers each have a network namespace. Call `leave_host_network` before you create one."""

import os
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from benchmarks.support import delay
from tests.system.support.network import CLIENT, SUBNET, NetworkCluster, NetworkPeer, run_program
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess

_IS_ISOLATED: Final = "BENCHMARK_IS_ISOLATED"


def leave_host_network() -> None:
    """Start this program again in a new network namespace, so that the machine's network is unaffected."""
    if _IS_ISOLATED not in os.environ:
        as_root = [] if os.geteuid() == 0 else ["--map-root-user"]
        command = ["unshare", "--net", *as_root, sys.executable, *sys.orig_argv[1:]]
        os.execvpe("unshare", command, os.environ | {_IS_ISOLATED: "1"})
    run_program("ip", "link", "set", "lo", "up")


class BridgedCluster(NetworkCluster):
    """Three peers that can be cut off from each other or from this process."""

    wait_sql = LocalCluster.wait_sql

    @contextmanager
    def cut_off_clients(self) -> Iterator[None]:
        """Drop the packets from this process and its workers to the service port of each peer."""
        port = self.members[0].ports.service
        rule = f"type filter hook output priority 0; tcp dport {port} drop;"
        run_program("nft", f"table ip clients {{ chain output {{ {rule} }}; }}")
        yield
        run_program("nft", "delete table ip clients")


class _DistantPeer(NetworkPeer):
    def add_device(self, name: str, pid: int) -> None:
        run_program("ip", "link", "set", name, "mtu", str(delay.MTU), "netns", str(pid))


class DistantCluster(LocalCluster):
    """Three peers with a round trip of about 1 ms to each other and to this process.

    Attributes:
        switch: The process that delays the packets.
    """

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, [])
        numbers = (1, 2, 3)
        self.peers = [
            _DistantPeer(f"peer{number}", number, directory / f"peer{number}") for number in numbers
        ]

        command = [sys.executable, "-m", delay.__name__, *map(str, (*numbers, CLIENT))]
        self.switch = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self.switch.stdout is not None
        self.switch.stdout.readline()
        run_program("ip", "address", "add", f"{SUBNET}.{CLIENT}/24", "dev", f"in{CLIENT}")
        run_program("ip", "link", "set", f"in{CLIENT}", "mtu", str(delay.MTU), "up")

    def stop(self) -> None:
        # A peer's device disappears with the peer, which the switch must not see.
        self.switch.communicate()
        for peer in self.peers:
            peer.kill()


def measure_round_trip_ms(peer: PeerProcess) -> float:
    """Return the median time of a TCP handshake with `peer`."""
    times_ms = []
    for _ in range(20):
        started_s = time.perf_counter()
        with socket.create_connection((peer.host, peer.ports.metrics)):
            times_ms.append((time.perf_counter() - started_s) * 1e3)
    return statistics.median(times_ms)
