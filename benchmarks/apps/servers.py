"""PostgreSQL and RabbitMQ on loopback. Like z4, they confirm a write after a majority has called fsync."""

import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import psycopg

from benchmarks.apps.deployment import Servers
from benchmarks.support.releases import RIVALS
from z4sql.testing.ports import free_ports

PROGRAMS = RIVALS.resolve() / "bin"
_TIMEOUT_S = 600.0


class PostgresCluster:
    """A primary and its standbys in a temporary directory. It has no servers until `add_server` is called.

    Args:
        is_synchronous: Whether any one standby must sync each commit.

    Attributes:
        urls: The URL of each server, starting with the primary.
        pids: The ID of each server's main process.
    """

    def __init__(self, *, is_synchronous: bool) -> None:
        self._stack = ExitStack()
        self.directory = Path(self._stack.enter_context(tempfile.TemporaryDirectory(prefix="z4-bench-")))
        self.urls: list[str] = []
        self.pids: list[int] = []
        self._ports: list[int] = []
        self._primary = self._stack.enter_context(ExitStack())
        self._settings = ["-c", "synchronous_standby_names=ANY 1 (*)"] if is_synchronous else []
        self._options: dict[str, Any] = {"cwd": self.directory}
        if os.geteuid() == 0:
            # PostgreSQL refuses to run as root.
            self._options["user"] = "nobody"
            shutil.chown(self.directory, "nobody")

    def close(self) -> None:
        self._stack.close()

    def add_server(self) -> None:
        """Start the primary, or else a standby from a base backup, and wait until it replicates."""
        number, (port,) = len(self.urls), free_ports(1)
        self._ports.append(port)
        self.urls.append(f"postgresql://postgres@127.0.0.1:{port}/postgres")
        create: list[str | Path]
        if number == 0:
            create = [PROGRAMS / "initdb", "--username=postgres", "--auth=trust", "--encoding=UTF8"]
        else:
            create = [PROGRAMS / "pg_basebackup", "-d", self.urls[0], "-R", "--checkpoint=fast"]
        subprocess.run([*create, "-D", str(number)], check=True, stdout=subprocess.DEVNULL, **self._options)
        self.pids.append(self._start(number))

    def restart_primary(self) -> None:
        """Stop the primary as in a crash, and wait until it has recovered and its standbys are connected."""
        self._primary.close()
        self.pids[0] = self._start(0)

    def _start(self, number: int) -> int:
        command: list[str | Path] = [
            PROGRAMS / "postgres",
            "-D",
            str(number),
            "-p",
            str(self._ports[number]),
            "-k",
            "",
        ]
        log = self.directory / f"{number}.log"
        server = _run_server([*command, "-N", "200", *self._settings], log, signal.SIGQUIT, **self._options)
        process = (self._stack if number else self._primary).enter_context(server)
        _wait_until(self._has_standbys, process, log)
        return process.pid

    def _has_standbys(self) -> bool:
        with suppress(psycopg.OperationalError), psycopg.connect(self.urls[0]) as connection:
            rows = connection.execute("SELECT 1 FROM pg_stat_replication WHERE sync_state = 'quorum'")
            return len(rows.fetchall()) == len(self.urls) - 1
        return False


@contextmanager
def start_postgresql(size: int) -> Iterator[Servers]:
    """Run a primary with `size` - 1 standbys, of which any one must sync each commit."""
    with closing(PostgresCluster(is_synchronous=size > 1)) as cluster:
        for _ in range(size):
            cluster.add_server()
        yield Servers(cluster.urls[0], cluster.pids)


@contextmanager
def start_rabbitmq(size: int) -> Iterator[Servers]:
    """Run a cluster of `size` nodes. A quorum queue has a member on each."""
    mapper_port, *ports = free_ports(1 + 2 * size)
    with tempfile.TemporaryDirectory(prefix="z4-bench-") as name, ExitStack() as stack:
        directory, pids = Path(name), []
        shared = os.environ | {
            "HOME": name,
            "PATH": f"{PROGRAMS}:{os.environ['PATH']}",
            "ERL_EPMD_PORT": str(mapper_port),
            "ERL_EPMD_ADDRESS": "127.0.0.1",
        }
        # Otherwise, the first node would start Erlang's port mapper as a daemon that outlives the benchmark.
        stack.enter_context(
            _run_server([PROGRAMS / "epmd"], directory / "epmd.log", signal.SIGKILL, env=shared)
        )
        (directory / "plugins").write_text("[].")
        logs = [directory / f"{number}.log" for number in range(size)]
        for number, log in enumerate(logs):
            (directory / f"{number}.conf").write_text(
                f"listeners.tcp.1 = 127.0.0.1:{ports[number]}\n"
                "distribution.listener.interface = 127.0.0.1\n"
                "cluster_formation.peer_discovery_backend = classic_config\n"
                "cluster_formation.classic_config.nodes.1 = node0@localhost\n"
            )
            settings = {
                "NODENAME": f"node{number}@localhost",
                "DIST_PORT": str(ports[size + number]),
                "CONFIG_FILE": f"{directory}/{number}.conf",
                "ENABLED_PLUGINS_FILE": f"{directory}/plugins",
                "MNESIA_BASE": name,
                "LOG_BASE": name,
                "LOGS": "-",
            }
            environment = shared | {f"RABBITMQ_{key}": value for key, value in settings.items()}
            server = _run_server(
                [PROGRAMS / "rabbitmq-server"], log, signal.SIGKILL, env=environment, cwd=name
            )
            process = stack.enter_context(server)
            pids.append(process.pid)
            _wait_until(lambda: "startup complete" in log.read_text(), process, log)  # noqa: B023
        yield Servers(f"amqp://127.0.0.1:{ports[0]}//", pids)
        assert all("queue 'benchmark" in log.read_text() for log in logs), "the queue was not replicated"


@contextmanager
def _run_server(
    command: Sequence[str | Path], log: Path, stop: signal.Signals, **options: Any
) -> Iterator[subprocess.Popen[bytes]]:
    with (
        log.open("wb") as output,
        subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, process_group=0, **options
        ) as process,
    ):
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, stop)


def _wait_until(is_ready: Callable[[], bool], process: subprocess.Popen[bytes], log: Path) -> None:
    deadline_s = time.monotonic() + _TIMEOUT_S
    while not is_ready():
        if process.poll() is not None or time.monotonic() > deadline_s:
            raise RuntimeError(f"cannot start {process.args}:\n{log.read_text()[-3000:]}")
        time.sleep(0.1)
