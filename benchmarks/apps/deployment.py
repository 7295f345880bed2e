"""The producers and the worker of one application, and the loads that they run."""

from __future__ import annotations

import os
import select
import signal
import struct
import subprocess
import sys
import tempfile
import time
from contextlib import closing, suppress
from dataclasses import dataclass

from benchmarks.apps import DESCRIPTOR_VARIABLE, INSTANCE_VARIABLE, START, URL_VARIABLE
from benchmarks.apps.roles import LATENCY, ORDER, WARM_UP_TASKS
from benchmarks.releases import CURRENT, Release
from benchmarks.report import describe_latencies
from z4sql.server.config import without_settings

_TIMEOUT_S = 120.0
_PAUSE_S = 0.015
"""The mean pause between the tasks whose time to the handler is measured. Each finds an idle worker."""
_MAX_BACKLOG = 200
"""The number of tasks that may be ordered but not started while the sustained rate is measured."""
_PERCENTS = (50, 95, 99)


class ProcessFailed(Exception):
    """A producer or a worker exited, or stopped making progress. The message includes its output."""


@dataclass(frozen=True)
class Application:
    """One row of the results.

    Attributes:
        name: The name under which the results are reported.
        library: The suffix of the ``on_*`` module.
        release: The release of z4 that the producers and the worker import.
        worker_arguments: Further arguments for the worker's command.
    """

    name: str
    library: str
    release: Release = CURRENT
    worker_arguments: tuple[str, ...] = ()


@dataclass(frozen=True)
class Sizes:
    """The sizes of the loads.

    Attributes:
        tasks: The size of the backlog. One producer enqueues half of it, and a tenth as many tasks are used
            for the time to the handler.
        seconds: The duration of the measurement of the sustained rate.
        producers: The number of producer processes.
    """

    tasks: int
    seconds: float
    producers: int


class _Process:
    """A process group that runs `benchmarks.apps.roles`, and the pipe on which it reports."""

    def __init__(self, application: Application, url: str, report: struct.Struct, *arguments: str) -> None:
        self._name = f"{application.name}: {arguments[0]}"
        self._report = report
        self._output = tempfile.TemporaryFile()  # noqa: SIM115 - closed by `close`
        self._reports, writing = os.pipe()
        environment = without_settings(os.environ) | application.release.environment
        environment |= {URL_VARIABLE: url, DESCRIPTOR_VARIABLE: str(writing), "C_FORCE_ROOT": "1"}
        environment[INSTANCE_VARIABLE] = str(abs(hash(application)))
        self._process = subprocess.Popen(
            [sys.executable, "-m", "benchmarks.apps.roles", application.library, *arguments],
            env=environment,
            cwd=application.release.source,
            stdin=subprocess.PIPE,
            stdout=self._output,
            stderr=self._output,
            bufsize=0,
            pass_fds=[writing],
            process_group=0,
        )
        os.close(writing)

    def write(self, data: bytes) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(data)

    def read(self) -> list[tuple[float, ...]]:
        """Wait for at least one report."""
        deadline_s = time.monotonic() + _TIMEOUT_S
        while self._process.poll() is None and time.monotonic() < deadline_s:
            if select.select([self._reports], [], [], 1)[0] and (data := os.read(self._reports, 1 << 16)):
                return list(self._report.iter_unpack(data))
        self._output.seek(0)
        output = self._output.read()[-3000:].decode(errors="replace")
        raise ProcessFailed(f"{self._name} exited or timed out:\n{output}")

    def close(self) -> None:
        self._process.terminate()
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(_TIMEOUT_S)
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.communicate()
        os.close(self._reports)
        self._output.close()


class Deployment:
    """The blocking producers of an application, which stay connected between passes."""

    def __init__(self, application: Application, url: str, sizes: Sizes) -> None:
        self.application = application
        self._url = url
        self._sizes = sizes
        self._producers = _Process(application, url, LATENCY, "produce", str(sizes.producers))
        self._backlog = WARM_UP_TASKS * sizes.producers
        """The number of tasks that were ordered and have not started."""
        self._unreported = self._backlog
        """The number of enqueues whose latency is still to be read."""

    def close(self) -> None:
        self._producers.close()

    def wait_for_producers(self) -> list[float]:
        """Wait until all reported orders are finished, and return the latencies of their enqueues."""
        latencies_s: list[float] = []
        while len(latencies_s) < self._unreported:
            latencies_s += (latency_s for (latency_s,) in self._producers.read())
        self._unreported = 0
        return latencies_s

    def measure(self) -> dict[str, float]:
        """Run all loads once, with a new worker, and return the figures for `Report.record`."""
        tasks, producers = self._sizes.tasks, self._sizes.producers
        self.wait_for_producers()
        self._order(tasks // 2)
        figures = describe_latencies("Enqueue", self.wait_for_producers(), *_PERCENTS)
        for _ in range(producers):
            self._order(tasks // 2 // producers)
        self.wait_for_producers()
        arguments = self.application.worker_arguments
        with closing(_Process(self.application, self._url, START, "work", *arguments)) as worker:
            backlog_per_second = compute_rate([started_s for _, started_s in self._drain(worker)])
            sustained_per_second = self._sustain(worker)
            self._order(tasks // 10, pause_s=_PAUSE_S)
            delays_s = [started_s - enqueued_s for enqueued_s, started_s in self._drain(worker)]
        figures |= describe_latencies("To handler", delays_s, *_PERCENTS)
        return figures | {
            "Worker, per second": backlog_per_second,
            "Sustained, per second": sustained_per_second,
        }

    def _order(self, count: int, *, pause_s: float = 0, is_reported: bool = True) -> None:
        self._producers.write(ORDER.pack(count, pause_s, is_reported))
        self._backlog += count
        self._unreported += count * is_reported

    def _read_starts(self, worker: _Process) -> list[tuple[float, ...]]:
        starts = worker.read()
        self._backlog -= len(starts)
        return starts

    def _drain(self, worker: _Process) -> list[tuple[float, ...]]:
        """Wait until all ordered tasks have started, and return their reports."""
        starts = []
        while self._backlog > 0:
            starts += self._read_starts(worker)
        assert self._backlog == 0 and len(dict(starts)) == len(starts), "a task ran twice"
        return starts

    def _sustain(self, worker: _Process) -> float:
        """Return the rate of tasks that are enqueued singly and run, while the backlog is bounded.

        Without the bound, the producers would take the CPU from the worker, and build a backlog.
        """
        seconds = self._sizes.seconds
        from_s = time.monotonic() + seconds / 4
        starts = []
        while time.monotonic() < from_s + seconds:
            while self._backlog < min(_MAX_BACKLOG, self._sizes.tasks):
                self._order(1, is_reported=False)
            starts += self._read_starts(worker)
        starts += self._drain(worker)
        return sum(from_s <= started_s < from_s + seconds for _, started_s in starts) / seconds


def compute_rate(starts_s: list[float]) -> float:
    """Return the starts per second, without the first tenth, during which the worker warms up."""
    steady_s = sorted(starts_s)[len(starts_s) // 10 :]
    return (len(steady_s) - 1) / (steady_s[-1] - steady_s[0])
