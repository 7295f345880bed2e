"""Runs a cluster of real peer processes on loopback for the demo, benchmarks and tests."""

import io
import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import redirect_stdout
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Self
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

from z4sql.cli import z4t
from z4sql.proto.rpcs import Rpc
from z4sql.server.config import without_settings
from z4sql.testing import ClusterFailed
from z4sql.testing.ports import free_ports as free_port_numbers
from z4sql.testing.ports import lock_port

_READY_TIMEOUT_S = 120.0
_STOP_TIMEOUT_S = 30.0
_PROBE_TIMEOUT_S = 5.0
_DIRECT_OPENER = build_opener(ProxyHandler({}))
"""A URL opener that ignores proxy environment variables, because a proxy cannot reach loopback."""


@dataclass(slots=True, frozen=True)
class PeerPorts:
    """The TCP ports of one peer."""

    service: int
    peer: int
    sql: int
    metrics: int


class PeerProcess:
    """One ``z4 server`` process, its ports, its directory and its log."""

    def __init__(self, name: str, ports: PeerPorts, directory: Path, *, bootstrap: bool) -> None:
        self.name = name
        self.ports = ports
        self.directory = directory
        self.bootstrap = bootstrap
        self.log = directory / "log"
        self.environment: dict[str, str] = {}
        """Additional settings, as ``Z4_*`` environment variables."""
        self.exits_with_parent = False
        """If True, the peer stops when this process exits for any reason."""
        self._process: subprocess.Popen[bytes] | None = None
        self._output: IO[bytes] | None = None

    @property
    def host(self) -> str:
        return "127.0.0.1"

    @property
    def service_address(self) -> str:
        return f"{self.host}:{self.ports.service}"

    @property
    def peer_address(self) -> str:
        return f"{self.host}:{self.ports.peer}"

    @property
    def pid(self) -> int | None:
        return self._process.pid if self._process else None

    def command(self) -> list[str]:
        """Return the command line with which `start` runs the peer."""
        flags = ["--exit-on-stdin-close"] if self.exits_with_parent else []
        return [sys.executable, "-P", "-m", "z4sql.cli.z4", "server", *flags]

    def start(self) -> None:
        """Start the peer process without waiting for it to be ready. Its output is appended to `log`."""
        self.directory.mkdir(parents=True, exist_ok=True)
        environment = without_settings(os.environ) | {
            "Z4_PEER_ID": self.name,
            "Z4_PEER_ADVERTISE_ADDR": self.peer_address,
            "Z4_PEER_PORT": str(self.ports.peer),
            "Z4_SERVICE_PORT": str(self.ports.service),
            "Z4_SQL_PORT": str(self.ports.sql),
            "Z4_METRICS_PORT": str(self.ports.metrics),
            "Z4_DB_DATA_DIR": str(self.directory / "db"),
            "Z4_PEER_DATA_DIR": str(self.directory / "peer"),
            "Z4_BOOTSTRAP_CLUSTER": "true" if self.bootstrap else "false",
            # These peers store little data, and many of them may share one disk.
            "Z4_DISK_RESERVE": "32MB",
            **self.environment,
        }

        self._output = self.log.open("ab")
        self._process = subprocess.Popen(  # noqa: S603 - the command line is trusted
            self.command(),
            env=environment,
            stdin=subprocess.PIPE if self.exits_with_parent else subprocess.DEVNULL,
            stdout=self._output,
            stderr=self._output,
            start_new_session=True,
        )

    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def check_ready(self) -> str:
        """Return the reason why the peer's ``/readyz`` fails, or an empty string if the peer is ready."""
        url = f"http://{self.host}:{self.ports.metrics}/readyz"
        try:
            with _DIRECT_OPENER.open(url, timeout=_PROBE_TIMEOUT_S):
                return ""
        except HTTPError as response:
            with response:
                return response.read().decode().strip()
        except OSError:
            return "it is not responding"

    def kill(self) -> None:
        """Kill the peer with SIGKILL to simulate a crash. Its SQL process exits with it."""
        self._signal(signal.SIGKILL)

    def send_signal(self, number: signal.Signals) -> None:
        if self._process is not None:
            self._process.send_signal(number)

    def stop(self) -> int | None:
        """Stop the peer with SIGTERM and return its exit code, or None if there is no process.

        The peer is killed if it does not exit within 30 seconds.
        """
        return self._signal(signal.SIGTERM)

    def _signal(self, number: signal.Signals) -> int | None:
        """Send a signal, wait for the process to exit, close its files, and return its exit code."""
        process = self._process
        self._process = None
        if process is None:
            return None

        if process.poll() is None:
            process.send_signal(number)
            try:
                process.wait(_STOP_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

        for file in (process.stdin, self._output):
            if file is not None:
                file.close()
        return process.returncode


class LocalCluster:
    """A set of peer processes that share a parent directory. Leaving the context stops them all."""

    def __init__(self, directory: Path, ports: list[PeerPorts], *, sql: bool = True) -> None:
        """Define one peer per entry of `ports`, without starting it. `sql` enables the SQL server."""
        self.sql = sql
        self.peers = [
            PeerProcess(f"peer{number}", peer_ports, directory / f"peer{number}", bootstrap=number == 1)
            for number, peer_ports in enumerate(ports, start=1)
        ]
        for peer in self.peers:
            peer.environment["Z4_SQL_ENABLED"] = str(sql).lower()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def form(self) -> None:
        """Start all peers, add them to the first peer's cluster, and wait until they are ready.

        Every peer then votes in every built-in shard, unless it is meant to be a learner.

        Raises:
            ClusterFailed: If a peer exits, cannot be added or is not ready in time.
        """
        for peer in self.peers:
            peer.start()

        first = self.peers[0]
        self.wait_healthy(first)
        for peer in self.peers[1:]:
            # add-peer waits only briefly for the new peer, which may still be starting.
            self.wait_healthy(peer, leaderless=True)
            arguments = ["-t", first.service_address, "-p", peer.peer_address, "-id", peer.name]
            # The command's confirmation would appear without context in the caller's output.
            with redirect_stdout(io.StringIO()):
                exit_code = z4t.main([*arguments, "add-peer"])
            if exit_code != 0:
                raise ClusterFailed(f"cannot add {peer.name} to the cluster: see {peer.log}")

        self.wait_ready()
        if self.sql:
            for peer in self.peers:
                self.wait_sql(peer)

    def start_joining(self, *peers: PeerProcess) -> None:
        """Start `peers` (default: all) with ``Z4_JOIN`` set, so that they form a cluster automatically."""
        for peer in peers or self.peers:
            peer.bootstrap = False
            peer.environment["Z4_JOIN"] = ",".join(other.peer_address for other in self.peers)
            peer.start()

    def stop(self) -> None:
        # Signal all peers before waiting for any, so that they shut down concurrently.
        for peer in self.peers:
            peer.send_signal(signal.SIGTERM)
        for peer in self.peers:
            peer.stop()

    def wait_ready(self) -> None:
        """Wait until every peer reports that it is ready.

        Raises:
            ClusterFailed: If a peer exits or is not ready in time.
        """
        for peer in self.peers:
            deadline = time.monotonic() + _READY_TIMEOUT_S
            while reason := peer.check_ready():
                self._check(peer, deadline, reason)
                time.sleep(0.02)

    def wait_healthy(
        self, peer: PeerProcess, timeout_s: float = _READY_TIMEOUT_S, *, leaderless: bool = False
    ) -> None:
        """Wait until the peer reports that it knows a leader.

        Args:
            peer: The peer to poll.
            timeout_s: The maximum time to wait, in seconds.
            leaderless: Also accept a peer that responds but has no leader.

        Raises:
            ClusterFailed: If the peer exits or the wait times out.
        """
        import grpc

        from z4sql.client.transports.grpc import dial_blocking

        deadline = time.monotonic() + timeout_s
        with dial_blocking(peer.service_address) as channel:
            check = channel.unary_unary(Rpc.CHECK_HEALTH)
            while True:
                try:
                    check(b"", timeout=1.0, wait_for_ready=True)
                    return
                except grpc.RpcError as error:
                    # A peer that is running but knows no leader responds with INTERNAL.
                    if leaderless and error.code() is grpc.StatusCode.INTERNAL:
                        return
                    self._check(peer, deadline, f"not healthy: {error.details()}")
                    time.sleep(0.02)

    def wait_sql(self, peer: PeerProcess, timeout_s: float = _READY_TIMEOUT_S) -> None:
        """Wait until the peer's MySQL port sends its handshake.

        Raises:
            ClusterFailed: If the peer exits or `timeout_s` seconds pass.
        """
        deadline = time.monotonic() + timeout_s
        while not is_serving_sql(peer.ports.sql, peer.host):
            self._check(peer, deadline, "its SQL port is not responding")
            time.sleep(0.02)

    def _check(self, peer: PeerProcess, deadline: float, problem: str) -> None:
        """Raise `ClusterFailed` if further waiting is pointless. `problem` is why the peer is not ready."""
        if not peer.is_running():
            raise ClusterFailed(f"{peer.name} stopped: see {peer.log}")
        if time.monotonic() > deadline:
            raise ClusterFailed(f"{peer.name}: {problem}: see {peer.log}")


def is_serving_sql(port: int, host: str = "127.0.0.1") -> bool:
    """Return True if a MySQL port accepts a connection and sends its handshake."""
    try:
        with socket.create_connection((host, port), timeout=1.0) as connection:
            # The four bytes of the header are followed by the protocol version, or by 0xFF for an error.
            return connection.recv(5)[4:] == b"\x0a"
    except OSError:
        return False


def free_ports(count: int) -> list[PeerPorts]:
    """Return unused ports for `count` peers."""
    numbers = free_port_numbers(4 * count)
    return [PeerPorts(*numbers[at : at + 4]) for at in range(0, 4 * count, 4)]


def default_ports(count: int) -> list[PeerPorts]:
    """Return the documented ports for `count` peers: 6355, 6455, ... (gRPC) and 3306, 3307, ... (SQL)."""
    return [
        PeerPorts(service=6355 + 100 * index, peer=6356 + 100 * index, sql=3306 + index, metrics=2112 + index)
        for index in range(count)
    ]


def find_busy_ports(ports: list[PeerPorts]) -> list[int]:
    """Return the port numbers in `ports` that are already in use on loopback."""
    busy = []
    for number in _list_port_numbers(ports):
        with socket.socket() as listener, socket.socket() as client:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                listener.bind(("127.0.0.1", number))
            except OSError:
                busy.append(number)
                continue

            # On macOS, the bind succeeds even if another program listens on all interfaces.
            listener.close()
            client.settimeout(1.0)
            if client.connect_ex(("127.0.0.1", number)) == 0:
                busy.append(number)
    return busy


def reserve_ports(ports: list[PeerPorts]) -> list[int]:
    """Reserve `ports` for this process's peers, and return the port numbers that are unavailable.

    A port is unavailable if it is in use or reserved by another process. Without a reservation, two processes
    that start concurrently would both find the same ports free.
    """
    busy = find_busy_ports(ports)
    unavailable: list[int] = []
    for number in _list_port_numbers(ports):
        is_locked = lock_port(number)
        if not is_locked or number in busy:
            unavailable.append(number)
    return unavailable


def _list_port_numbers(ports: list[PeerPorts]) -> list[int]:
    return [port for peer in ports for port in (peer.service, peer.peer, peer.sql, peer.metrics)]
