"""Runs peers in separate network namespaces on one bridge, with control over their traffic.

This module must run in a new network namespace (``unshare --net``), which holds the bridge. Everything that
it creates disappears with the process, so no cleanup is needed and the machine's network is unaffected.
"""

import subprocess
from pathlib import Path

from tests.system.support.peers import FaultyCluster, FaultyPeer, namespace_of
from tests.waiting import wait_for
from z4sql.cli.dev.local_cluster import PeerPorts, PeerProcess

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
        return f"10.77.0.{self.number}"

    @property
    def service_address(self) -> str:
        return f"{self.host}:{self.ports.service}"

    @property
    def peer_address(self) -> str:
        return f"{self.host}:{self.ports.peer}"

    def command(self) -> list[str]:
        return [*_FRESH_NAMESPACE, str(self._gate), *super().command()]

    @property
    def _gate(self) -> Path:
        return self.directory / "network-ready"

    def start(self) -> None:
        """Start the peer, connecting its namespace to the bridge before the server runs."""
        self.directory.mkdir(parents=True, exist_ok=True)
        self._gate.unlink(missing_ok=True)
        _run("mkfifo", str(self._gate))
        super().start()
        pid = self.pid or 0
        own = namespace_of(None)
        wait_for(lambda: namespace_of(pid) not in (own, "") or None, "a namespace")
        inside = f"in{self.number}"
        outside = f"out{self.number}"
        subprocess.run(["ip", "link", "delete", outside], capture_output=True, check=False)
        _run("ip", "link", "add", outside, "type", "veth", "peer", "name", inside, "netns", str(pid))
        _run("ip", "link", "set", outside, "master", "bridge", "up")
        enter = ["nsenter", "--target", str(pid), "--net"]
        _run(*enter, "ip", "address", "add", f"{self.host}/24", "dev", inside)
        _run(*enter, "ip", "link", "set", inside, "up")
        _run(*enter, "ip", "link", "set", "lo", "up")
        self._gate.write_text("\n")


class NetworkCluster(FaultyCluster):
    """A cluster of three peers in separate network namespaces, between which a test can drop traffic.

    The test process can always reach every peer.
    """

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, 0)
        _run("ip", "link", "set", "lo", "up")
        _run("ip", "link", "add", "bridge", "type", "bridge")
        _run("ip", "address", "add", "10.77.0.254/24", "dev", "bridge")
        _run("ip", "link", "set", "bridge", "up")
        self.members = [NetworkPeer(f"peer{n}", n, directory / f"peer{n}") for n in (1, 2, 3)]
        self.peers: list[PeerProcess] = list(self.members)
        for peer in self.members:
            peer.environment["TMPDIR"] = str(self.temporary)

    def cut(self, *directions: tuple[FaultyPeer, FaultyPeer]) -> None:
        """Drop the traffic of each (source, target) pair, replacing any earlier rules."""
        rules = [
            f"add rule bridge cuts forward ip saddr {_host(source)} ip daddr {_host(target)} drop"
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


def _host(peer: FaultyPeer) -> str:
    assert isinstance(peer, NetworkPeer)
    return peer.host


def _run(*words: str) -> None:
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{' '.join(words)}: {done.stderr}"
