"""The surroundings in which one row runs: its peer, its inputs, its programs and its meter."""

import os
import random
import resource
import signal
import statistics
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from benchmarks.support.processes import read_tree_cpu_s
from z4sql.client import Client, NewTask, TaskFailed

TIMEOUT_S = 120.0
Z4 = ("-m", "z4sql.cli.z4")
Z4T = ("-m", "z4sql.cli.z4t")
_POLL_S = 0.01


class Peer(NamedTuple):
    """A running peer that is the leader of its own cluster."""

    pid: int
    address: str
    sql_port: int


class Sample(NamedTuple):
    """The times of one item, and the peak memory of the largest process on each side."""

    client_us: float
    peer_us: float
    elapsed_us: float
    client_mib: float
    peer_mib: float

    @property
    def cpu_us(self) -> float:
        return self.client_us + self.peer_us


class Trial:
    """The argument of a row's function, which prepares its inputs, times the feature and checks the result.

    The function is called several times with the same trial, whose `size` changes.

    Attributes:
        size: The size of the inputs. Each row defines its unit.
        namespace: A name that no other call uses.
        directory: The working directory of the programs, which is deleted after the row.
        sample: The result of the last timed section.
    """

    def __init__(self, peer: Peer, directory: Path, seed: int, scale: float) -> None:
        self.peer = peer
        self.directory = directory
        self.seed = seed
        self.random = random.Random(seed)
        self.client = Client(peer.address, rpc_timeout=TIMEOUT_S)
        self.size = 0
        self.namespace = ""
        self.sample: Sample | None = None
        self._scale = scale
        self._program_mib = 0.0
        self._worker: subprocess.Popen[bytes] | None = None

    def scale(self, count: int) -> range:
        """Return the range of a number of repetitions, to which ``--scale`` applies as it does to sizes."""
        return range(max(2, round(count * self._scale)))

    def close(self) -> None:
        self._stop_worker()
        self.client.close()

    @contextmanager
    def time(self, items: int, *, only_programs: bool = False) -> Iterator[None]:
        """Measure the context, which handles `items` items.

        The client is this process with its descendants. With `only_programs`, it is only the descendants.
        """
        for pid in (*read_tree_cpu_s(os.getpid()), *read_tree_cpu_s(self.peer.pid)):
            _reset_peak(pid)
        self._program_mib = 0.0

        peer_before_s = read_tree_cpu_s(self.peer.pid)
        client_before_s = _read_client_cpu_s(only_programs)
        started_s = time.perf_counter()
        yield
        elapsed_s = time.perf_counter() - started_s
        client_s = _read_client_cpu_s(only_programs) - client_before_s
        peer_after_s = read_tree_cpu_s(self.peer.pid)

        peer_s = sum(used_s - peer_before_s.get(pid, 0) for pid, used_s in peer_after_s.items())
        self._observe_programs()
        own_mib = 0 if only_programs else _read_peak_mib(os.getpid())
        self.sample = Sample(
            client_us=client_s / items * 1e6,
            peer_us=peer_s / items * 1e6,
            elapsed_us=elapsed_s / items * 1e6,
            client_mib=max(own_mib, self._program_mib),
            peer_mib=max(map(_read_peak_mib, peer_after_s)),
        )

    def time_calls[Input, Output](
        self, call: Callable[[Input], Output], inputs: Sequence[Input]
    ) -> list[Output]:
        """Measure one call for each input, and return the results. The elapsed time is the calls' median."""
        results = []
        elapsed_s = []
        with self.time(len(inputs)):
            for value in inputs:
                started_s = time.perf_counter()
                results.append(call(value))
                elapsed_s.append(time.perf_counter() - started_s)

        self.sample = self.sample._replace(elapsed_us=statistics.median(elapsed_s) * 1e6)
        return results

    def time_program(self, items: int, *arguments: str) -> str:
        """Measure Python with these arguments from its start to its exit, and return its output."""
        with self.time(items, only_programs=True):
            return self.run_program(*arguments)

    def run_program(self, *arguments: str, until: str = "") -> str:
        """Run Python with these arguments, and return its output. Interrupt it once it prints `until`."""
        output = self.directory / "output"
        deadline_s = time.monotonic() + TIMEOUT_S
        with self._start(arguments, output) as process:
            try:
                while process.poll() is None:
                    assert time.monotonic() < deadline_s, f"the program hangs: {output.read_text()[-2_000:]}"
                    self._observe_programs()
                    if until and until in output.read_text():
                        process.terminate()
                        until = ""
                    time.sleep(_POLL_S)
            finally:
                process.kill()

        assert process.returncode == 0, output.read_text()[-2_000:]
        return output.read_text()

    def start_worker(self, *arguments: str) -> None:
        """Run Python with these arguments until the row ends. It replaces a worker with other arguments."""
        if self._worker is None or self._worker.args[1:] != list(arguments):
            self._stop_worker()
            self._worker = self._start(arguments, self.directory / "worker.log")

    def time_backlog(self, tasks: Sequence[NewTask], *, state: str = "done", items: int = 0) -> list[str]:
        """Measure how the worker brings a backlog into `state`, and return the IDs of its tasks."""
        # The first task shows that the worker has started.
        first, *backlog = tasks
        self.wait_for_task(first.namespace, self.client.create_many([first])[0])

        namespaces = {task.namespace for task in backlog}
        expected = self.count_tasks(namespaces) + Counter({state: len(backlog)})

        # A stopped worker lets the backlog build up without a call for each namespace.
        self._worker.send_signal(signal.SIGSTOP)
        try:
            task_ids = self.client.create_many(backlog)
            with self.time(items or len(backlog), only_programs=True):
                self._worker.send_signal(signal.SIGCONT)
                self.wait_for_task(backlog[-1].namespace, task_ids[-1])
                self.wait_for_counts(namespaces, expected)
        finally:
            self._worker.send_signal(signal.SIGCONT)
        return task_ids

    def wait_for_task(self, namespace: str, task_id: str) -> None:
        """Wait until a task has finished in any state."""
        try:
            with suppress(TaskFailed):
                self.client.wait(namespace, task_id, timeout=TIMEOUT_S)
        except TimeoutError as error:
            error.add_note((self.directory / "worker.log").read_text()[-2_000:])
            raise

    def wait_for_counts(self, namespaces: Iterable[str], expected: Counter[str]) -> None:
        """Wait until no task of the namespaces is unfinished, and check the number of tasks in each state."""
        deadline_s = time.monotonic() + TIMEOUT_S
        counts = self.count_tasks(namespaces)
        while (counts["scheduled"] or counts["leased"]) and time.monotonic() < deadline_s:
            time.sleep(_POLL_S)
            counts = self.count_tasks(namespaces)
        assert counts == expected, f"expected {expected}, got {counts}"

    def count_tasks(self, namespaces: Iterable[str]) -> Counter[str]:
        """Return the number of tasks in each state."""
        counts: Counter[str] = Counter()
        for namespace in self.client.namespaces.list(page_size=1_000):
            if namespace.name in namespaces:
                counts += Counter(namespace.tasks)
        return counts

    def check_tasks(self, **expected: int) -> None:
        """Check the number of tasks in each state of the trial's namespace."""
        counts = self.count_tasks([self.namespace])
        assert counts == Counter(expected), f"expected {expected}, got {counts}"

    def _start(self, arguments: Sequence[str], output: Path) -> subprocess.Popen[bytes]:
        with output.open("wb") as file:
            command = [sys.executable, *arguments]
            return subprocess.Popen(
                command, cwd=self.directory, stdin=subprocess.DEVNULL, stdout=file, stderr=file
            )

    def _stop_worker(self) -> None:
        if self._worker is not None:
            self._worker.terminate()
            self._worker.wait()

    def _observe_programs(self) -> None:
        # A child's ``ru_maxrss`` starts at its parent's memory, so its peak is read while it runs.
        for pid in read_tree_cpu_s(os.getpid()).keys() - {os.getpid()}:
            self._program_mib = max(self._program_mib, _read_peak_mib(pid))


def _read_client_cpu_s(only_programs: bool) -> float:
    used_s = read_tree_cpu_s(os.getpid())
    if only_programs:
        del used_s[os.getpid()]

    exited = resource.getrusage(resource.RUSAGE_CHILDREN)
    return sum(used_s.values()) + exited.ru_utime + exited.ru_stime


def _reset_peak(pid: int) -> None:
    with suppress(FileNotFoundError, ProcessLookupError):  # The process has exited.
        Path(f"/proc/{pid}/clear_refs").write_text("5")


def _read_peak_mib(pid: int) -> float:
    with suppress(FileNotFoundError, ProcessLookupError):  # The process has exited.
        for line in Path(f"/proc/{pid}/status").read_text().splitlines():
            if line.startswith("VmHWM:"):
                return int(line.split()[1]) / 1024
    return 0
