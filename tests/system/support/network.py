"""Runs peers in separate network namespaces on one bridge, with control over their traffic.

This module must run in a new network namespace (``unshare --net``), which holds the bridge. Everything that
it creates disappears with the process, so no cleanup is needed and the machine's network is unaffected.
"""

import fcntl
import os
import struct
import subprocess
from pathlib import Path

from tests.system.support.peers import FaultyCluster, FaultyPeer, namespace_of
from tests.waiting import wait_for
from z4sql.cli.dev.local_cluster import PeerPorts, PeerProcess

SUBNET = "10.77.0"
CLIENT = 254
"""The last byte of the address of this process."""
_TUNSETIFF = 0x400454CA
_IFF_TUN_NO_PI = 0x1001
_PORTS = PeerPorts(6355, 6356, 3306, 2112)
_FRESH_NAMESPACE = ["unshare", "--net", "sh", "-c", 'read -r _ < "$0"; exec "$@"']


class NetworkPeer(FaultyPeer):
    """A peer at 10.77.0.N in its own network namespace, where it listens on all addresses."""

    def __init__(self, name: str, number: int, directory: Path) -> None:
        super().__init__(name, _PORTS, directory, bootstrap=number == 1)
        self.number = number
        self.environment |= {"Z4_INSECURE": "true"}

    @property
    def host(self) -> str:
        return f"{SUBNET}.{self.number}"

    def command(self) -> list[str]:
        return [*_FRESH_NAMESPACE, str(self._gate), *super().command()]

    @property
    def _gate(self) -> Path:
        return self.directory / "network-ready"

    def start(self) -> None:
        """Start the peer, connecting its namespace to the bridge before the server runs."""
        self.directory.mkdir(parents=True, exist_ok=True)
        self._gate.unlink(missing_ok=True)
        run_program("mkfifo", str(self._gate))
        super().start()
        pid = self.pid or 0
        own = namespace_of(None)
        wait_for(lambda: namespace_of(pid) not in (own, "") or None, "a namespace")
        inside = f"in{self.number}"
        self.add_device(inside, pid)
        enter = ["nsenter", "--target", str(pid), "--net"]
        run_program(*enter, "ip", "address", "add", f"{self.host}/24", "dev", inside)
        run_program(*enter, "ip", "link", "set", inside, "up")
        run_program(*enter, "ip", "link", "set", "lo", "up")
        self._gate.write_text("\n")

    def add_device(self, name: str, pid: int) -> None:
        """Give the namespace of the process `pid` a network device that leads to the bridge."""
        outside = f"out{self.number}"
        subprocess.run(["ip", "link", "delete", outside], capture_output=True, check=False)
        run_program("ip", "link", "add", outside, "type", "veth", "peer", "name", name, "netns", str(pid))
        run_program("ip", "link", "set", outside, "master", "bridge", "up")


class NetworkCluster(FaultyCluster):
    """A cluster of three peers in separate network namespaces, between which a test can drop traffic.

    The test process can always reach every peer.
    """

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, 0)
        run_program("ip", "link", "set", "lo", "up")
        run_program("ip", "link", "add", "bridge", "type", "bridge")
        run_program("ip", "address", "add", f"{SUBNET}.{CLIENT}/24", "dev", "bridge")
        run_program("ip", "link", "set", "bridge", "up")
        self.members = [NetworkPeer(f"peer{n}", n, directory / f"peer{n}") for n in (1, 2, 3)]
        self.peers: list[PeerProcess] = list(self.members)
        for peer in self.members:
            peer.environment["TMPDIR"] = str(self.temporary)

    def cut(self, *directions: tuple[FaultyPeer, FaultyPeer]) -> None:
        """Drop the traffic of each (source, target) pair, replacing any earlier rules."""
        rules = [
            f"add rule bridge cuts forward ip saddr {source.host} ip daddr {target.host} drop"
            for source, target in directions
        ]
        lines = [
            "table bridge cuts",
            "delete table bridge cuts",
            "table bridge cuts {",
            "chain forward { type filter hook forward priority 0; policy accept; }",
            "}",
            *rules,
        ]
        subprocess.run(["nft", "-f", "-"], input="\n".join(lines) + "\n", text=True, check=True)

    def part(self, one: FaultyPeer, others: list[FaultyPeer]) -> None:
        """Drop all traffic between `one` and `others`, in both directions."""
        self.cut(*((one, other) for other in others), *((other, one) for other in others))

    def heal(self) -> None:
        """Restore all links between the peers."""
        self.cut()


def open_tun(name: str) -> int:
    """Create a virtual network device, and return the file descriptor that carries its IP packets."""
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _IFF_TUN_NO_PI))
    return device


def run_program(*words: str) -> None:
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{' '.join(words)}: {done.stderr}"
