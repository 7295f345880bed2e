"""Peers and clusters for fault injection, with configurable wrappers, variables and directories."""

import functools
import http.client
import json
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path

import grpc
import pytest

from tests.system.support.acknowledged import Ledger
from tests.waiting import EXPIRING_TIMEOUT_S, HANG_TIMEOUT_S, wait_for
from z4sql.cli.dev.local_cluster import LocalCluster, PeerPorts, PeerProcess, free_ports
from z4sql.proto import z4_pb2 as pb

# These probes are polled, and their peer may be frozen or partitioned.
_INFO_TIMEOUT_S = 1
_READINESS_TIMEOUT_S = 5

SYNCS = "fdatasync,fsync"

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


class FaultyPeer(PeerProcess):
    """A peer process that can run under a wrapper command such as strace, given in `prefix`."""

    def __init__(self, name: str, ports: PeerPorts, directory: Path, *, bootstrap: bool) -> None:
        super().__init__(name, ports, directory, bootstrap=bootstrap)
        self.prefix: list[str] = []
        self.program: list[str] = super().command()
        self.last_code = 0
        """The exit code of the last process that exited on its own."""

    def command(self) -> list[str]:
        flags = ["--exit-on-stdin-close"] if self.exits_with_parent else []
        return [*self.prefix, *self.program, *flags]

    def kill(self) -> None:
        """Kill the peer's whole process group with SIGKILL.

        If the server runs under strace, killing only the strace process would leave the server running.
        """
        if self.is_running():
            os.killpg(self.pid or 0, signal.SIGKILL)
        super().kill()

    def send_signal(self, number: signal.Signals) -> None:
        """Send the signal `number` to the server process itself, because strace would not pass it on."""
        if not self.is_running():
            return

        own_pid = self.pid or 0
        server_pids = children_of(own_pid) if self.prefix else [own_pid]
        for pid in server_pids:
            os.kill(pid, number)

    @property
    def server_pid(self) -> int:
        """Return the process ID of the server. If it runs under strace, this is the child of strace."""
        assert self.pid is not None
        if not self.prefix:
            return self.pid
        return wait_for(lambda: next(iter(children_of(self.pid or 0)), None), "a traced server")

    def log_text(self) -> str:
        """Return everything that the peer has logged, across restarts."""
        return self.log.read_text(errors="replace") if self.log.exists() else ""

    def wait_ended(self) -> int:
        """Wait until the process exits on its own, and return its exit code."""
        assert self._process is not None
        self.last_code = self._process.wait(HANG_TIMEOUT_S)
        self.kill()
        return self.last_code


class FaultyCluster(LocalCluster):
    """A cluster of `FaultyPeer`s. Their SQL servers are enabled only if `sql` is True."""

    def __init__(self, directory: Path, count: int = 3, *, sql: bool = False) -> None:
        super().__init__(directory, [], sql=sql)
        self.ledger = Ledger()
        """The record of all test writes to this cluster."""
        self.restored_clock_offset = timedelta(0)
        """The result of `read_clock_offset` in the cluster whose backup this one was restored from."""
        self.members = [
            FaultyPeer(f"peer{number}", ports, directory / f"peer{number}", bootstrap=number == 1)
            for number, ports in enumerate(free_ports(count), start=1)
        ]
        self.peers = list(self.members)
        self.temporary = Path(tempfile.mkdtemp(prefix="z4f-"))
        for peer in self.members:
            peer.environment |= {"TMPDIR": str(self.temporary), "Z4_SQL_ENABLED": str(sql).lower()}

    def wait_sql(self, peer: PeerProcess, timeout_s: float = HANG_TIMEOUT_S) -> None:
        """Do nothing. These tests read tasks through gRPC, so they need not wait for the SQL server."""

    def stop(self) -> None:
        for peer in self.members:
            peer.kill()
        shutil.rmtree(self.temporary, ignore_errors=True)

    def leader(self, among: Sequence[FaultyPeer] | None = None) -> FaultyPeer:
        """Wait until the peers in `among` (default: all) agree that one of them is the leader; return it."""
        targets = list(among or self.members)

        def agreed() -> FaultyPeer | None:
            named = {read_leader_name(peer) for peer in targets}
            return next((peer for peer in targets if named == {peer.name}), None)

        return wait_for(agreed, f"a leader among {[peer.name for peer in targets]}")

    def revive(self) -> None:
        """Start all stopped peers, and wait until every peer knows a leader."""
        for peer in self.members:
            peer.prefix = []
            if not peer.is_running():
                peer.kill()
                peer.start()
        for peer in self.members:
            self.wait_healthy(peer)

    def read_clock_offset(self) -> timedelta:
        """Return the sum of the steps of the cluster's wall clock that the leaders have logged.

        Steps occur even with correct clocks, because each new leader can lag by the delay of a message. A
        step moves the displayed end of every running delay.
        """
        lines = (line for peer in self.members for line in peer.log_text().splitlines())
        steps_s = (json.loads(line)["by_s"] for line in lines if '"clock_set"' in line)
        return self.restored_clock_offset + timedelta(seconds=sum(steps_s))

    def others(self, *apart: FaultyPeer) -> list[FaultyPeer]:
        """Return all peers except those in `apart`."""
        return [peer for peer in self.members if peer not in apart]


def info_of(peer: PeerProcess) -> pb.ClusterInfo | None:
    """Return the peer's `GetClusterInfo` response, or None if the call fails."""
    with grpc.insecure_channel(peer.service_address) as channel:
        try:
            return pb.ClusterInfo.FromString(
                channel.unary_unary("/z4.Admin/GetClusterInfo")(b"", timeout=_INFO_TIMEOUT_S)
            )
        except grpc.RpcError:
            return None


def read_leader_name(peer: PeerProcess) -> str:
    """Return the leader that the peer reports, or an empty string if it knows none or is unreachable."""
    info = info_of(peer)
    return "" if info is None else info.leader_id


def readiness(peer: PeerProcess) -> str:
    """Return the body of the peer's `/readyz` response, or an empty string if it is unreachable."""
    connection = http.client.HTTPConnection("127.0.0.1", peer.ports.metrics, timeout=_READINESS_TIMEOUT_S)
    try:
        connection.request("GET", "/readyz")
        return connection.getresponse().read().decode()
    except OSError:
        return ""
    finally:
        connection.close()


def namespace_of(pid: int | None) -> str:
    """Return the network namespace of process `pid` (None for this one), or "" if it has exited."""
    try:
        return os.readlink(f"/proc/{pid or 'self'}/ns/net")
    except OSError:
        return ""


def children_of(pid: int) -> list[int]:
    """Return the IDs of the child processes of `pid`, or an empty list if it has exited."""
    path = Path(f"/proc/{pid}/task/{pid}/children")
    return [int(one) for one in path.read_text().split()] if path.exists() else []


@functools.cache
def _missing_tracer() -> str:
    """Return the reason why strace(1) cannot inject faults here, or an empty string if it can."""
    words = ["strace", "-qq", "-o", "/dev/null", "-e", "inject=fsync:error=EIO", "true"]
    try:
        done = subprocess.run(words, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        return "strace is not installed"
    return f"strace cannot inject faults here: {done.stderr.strip()}" if done.returncode else ""


def strace(*injected: str, path: Path | None = None) -> list[str]:
    """Return a command prefix that injects faults into system calls. See "inject" in strace(1).

    The test is skipped if strace cannot inject faults on this machine.
    """
    if reason := _missing_tracer():
        pytest.skip(reason)
    calls = sorted({one.split(":", 1)[0] for one in injected})
    words = ["strace", "-f", "-qq", "-o", "/dev/null", "-e", f"trace={','.join(calls)}"]
    for one in injected:
        words += ["-e", f"inject={one}"]
    if path is not None:
        words += ["-P", str(path)]
    return words


def _is_traced(pid: int) -> bool:
    """Return True if strace is attached to process `pid`, or if the process has already been killed."""
    status = Path(f"/proc/{pid}/status").read_text()
    return "TracerPid:\t0\n" not in status or "State:\tZ" in status


@contextmanager
def injected(pid: int, fault: str, path: Path | None = None) -> Iterator[None]:
    """Use strace to inject `fault` into the system calls of process `pid` during the ``with`` block.

    If `path` is given, only system calls on that file are affected.
    """
    words = [*strace(fault, path=path), "-p", str(pid)]
    tracer = subprocess.Popen(words, stderr=subprocess.PIPE)
    try:
        wait_for(lambda: _is_traced(pid), f"a tracer on process {pid}")
        yield
    finally:
        tracer.send_signal(signal.SIGINT)
        try:
            tracer.wait(EXPIRING_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            tracer.kill()
            tracer.wait()
        assert tracer.stderr is not None
        tracer.stderr.close()
