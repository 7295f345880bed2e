"""A single-peer cluster for tests, with its own process, temporary directory, ports and adjustable clock."""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from datetime import timedelta
from pathlib import Path
from types import TracebackType
from typing import IO, Final, NamedTuple, NoReturn, Self

from z4sql.client import AsyncClient, Client
from z4sql.proto.rpcs import Rpc
from z4sql.server.config import without_settings
from z4sql.testing.clock import Clock
from z4sql.testing.ports import free_ports

_MAX_START_ATTEMPTS: Final = 3
_READY_TIMEOUT_S: Final = 60.0
_STOP_TIMEOUT_S: Final = 10.0


class _Ports(NamedTuple):
    """The ports of the peer, in the order in which `z4sql.testing.peer` takes them."""

    service: int = 0
    peer: int = 0
    sql: int = 0
    metrics: int = 0


class ClusterFailed(Exception):
    """A peer failed to start or exited unexpectedly.

    The message includes the cause, the peer's log or the path of that log.
    """


class TestCluster:
    """A new, empty cluster of one real peer that runs in a child process.

    ```python
    with TestCluster() as cluster:
        cluster.client.create("emails", delay=timedelta(hours=3))
        cluster.clock.advance(hours=3)
        with cluster.client.consume("emails") as tasks:
            next(iter(tasks)).ack()
    ```
    """

    __test__ = False
    """Prevents pytest from collecting this class because of its name."""

    def __init__(self, *, rpc_timeout: timedelta | float = 10.0, sql: bool = True) -> None:
        """Create the temporary directory. The peer starts with `start` or when the context is entered.

        Args:
            rpc_timeout: The call timeout of `client` and `async_client` (default: 10 seconds).
            sql: Whether to start the SQL process (default: True). Tests that run no queries start faster
                without it.
        """
        self._rpc_timeout = rpc_timeout
        self._sql = sql
        self._directory = Path(tempfile.mkdtemp(prefix="z4-test-"))
        self._process: subprocess.Popen[bytes] | None = None
        self._log: IO[bytes] | None = None
        self._client: Client | None = None
        self._ports = _Ports()
        self.clock = Clock(self._directory / "clock", self._on_advance)
        """The cluster's adjustable clock. Network timeouts and elections still use real time."""

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.stop()

    @property
    def address(self) -> str:
        """The ``HOST:PORT`` address to which clients connect."""
        return f"127.0.0.1:{self._ports.service}"

    @property
    def sql_port(self) -> int:
        """The MySQL port on 127.0.0.1. A connection waits until the SQL process has started.

        Raises:
            ClusterFailed: The cluster was created with ``sql=False``.
        """
        if not self._sql:
            raise ClusterFailed("this cluster has no SQL port; create it without sql=False")
        return self._ports.sql

    @property
    def client(self) -> Client:
        """A blocking client, which is created on first use and closed with the cluster."""
        if self._client is None:
            self._client = Client(self.address, rpc_timeout=self._rpc_timeout, token="", tls=False)
        return self._client

    def async_client(self) -> AsyncClient:
        """Return a new asyncio client for the cluster. The caller must close it."""
        return AsyncClient(self.address, rpc_timeout=self._rpc_timeout, token="", tls=False)

    def start(self) -> None:
        """Start the peer, and wait until it accepts calls.

        Raises:
            ClusterFailed: The peer exited, was not ready within 60 seconds, or could not bind its ports.
        """
        # Another program can take a free port before the peer binds it.
        for _ in range(_MAX_START_ATTEMPTS):
            self._ports = _Ports(*free_ports(len(self._ports)))
            if self._start_once():
                return
        self._raise_start_error()

    def restart(self, *, crash: bool = False) -> None:
        """Restart the peer with its data and addresses unchanged. Existing clients reconnect automatically.

        Args:
            crash: Whether to kill the peer with SIGKILL instead of stopping it gracefully (default: False).

        Raises:
            ClusterFailed: The peer did not start again, for example because another program took one of its
                ports.
        """
        self._stop_process(crash=crash)
        if not self._start_once():
            self._raise_start_error()

    def stop(self) -> None:
        """Close `client`, stop the peer and delete its directory."""
        client = self._client
        self._client = None
        if client is not None:
            client.close()

        self._stop_process()
        shutil.rmtree(self._directory, ignore_errors=True)

    def _start_once(self) -> bool:
        """Start the peer, and wait until it is ready. Return False if it exits instead."""
        self._log = (self._directory / "log").open("ab")
        self._process = subprocess.Popen(  # noqa: S603 - our own interpreter and our own module
            [sys.executable, "-P", "-m", "z4sql.testing.peer", str(self._directory), *map(str, self._ports)],
            env=without_settings(os.environ) | {"Z4_SQL_ENABLED": str(self._sql).lower()},
            stdin=subprocess.PIPE,
            stdout=self._log,
            stderr=self._log,
            start_new_session=True,
        )
        if self._wait_ready():
            return True

        if self._process.poll() is None:
            # The peer is running but not ready, so other ports would not help.
            self._raise_start_error()
        self._stop_process()
        return False

    def _raise_start_error(self) -> NoReturn:
        text = (self._directory / "log").read_text(errors="replace")
        self.stop()
        raise ClusterFailed(f"the peer failed to start; its log ends with:\n{text[-4000:]}")

    def _wait_ready(self) -> bool:
        import grpc

        process = self._process
        deadline = time.monotonic() + _READY_TIMEOUT_S
        options = [
            ("grpc.enable_http_proxy", 0),
            ("grpc.initial_reconnect_backoff_ms", 50),
            ("grpc.max_reconnect_backoff_ms", 50),
        ]

        with grpc.insecure_channel(self.address, options=options) as channel:
            check = channel.unary_unary(Rpc.CHECK_HEALTH)
            while process is not None and process.poll() is None and time.monotonic() < deadline:
                try:
                    check(b"", timeout=1.0, wait_for_ready=True)
                except grpc.RpcError:
                    time.sleep(0.02)
                else:
                    return True
        return False

    def _stop_process(self, *, crash: bool = False) -> None:
        process = self._process
        self._process = None
        if process is not None:
            process.send_signal(signal.SIGKILL if crash else signal.SIGTERM)
            try:
                process.wait(_STOP_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
            if process.stdin is not None:
                process.stdin.close()

        if self._log is not None:
            self._log.close()
            self._log = None

    def _on_advance(self) -> None:
        """Make the leader check for due tasks immediately, by sending an empty update to each namespace."""
        if self._process is None:
            return
        for namespace in self.client.namespaces.list():
            self.client.namespaces.set(namespace.name)
