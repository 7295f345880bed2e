"""Observes the server processes under test: their CPU time, memory, children and ports."""

import os
import subprocess
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

_IDLE_TIMEOUT_S = 180.0
_IDLE_CORES = 0.15


class CpuMeter:
    """Measures the user and system CPU time of named processes, and of the load client."""

    def __init__(self, pids: Mapping[str, int]) -> None:
        self._pids = {**pids, "client": os.getpid()}
        self._previous_s = self._read_s()

    def read_total_s(self) -> float:
        """Return the CPU seconds that all processes except the client have used since they started."""
        return sum(used_s for name, used_s in self._read_s().items() if name != "client")

    def take_us(self, units: int = 1) -> dict[str, float]:
        """Return each process's CPU microseconds per unit since the previous call."""
        before_s, self._previous_s = self._previous_s, self._read_s()
        return {name: (used_s - before_s[name]) / units * 1e6 for name, used_s in self._previous_s.items()}

    def wait_until_idle(self) -> None:
        """Wait up to three minutes for background work, such as compaction, to finish."""
        deadline_s = time.monotonic() + _IDLE_TIMEOUT_S
        while time.monotonic() < deadline_s:
            before_s = self.read_total_s()
            time.sleep(0.5)
            if self.read_total_s() - before_s < 0.5 * _IDLE_CORES:
                return
        print(f"warning: the servers are still busy after {_IDLE_TIMEOUT_S:.0f} s")

    def _read_s(self) -> dict[str, float]:
        return {name: _read_cpu_s(pid) for name, pid in self._pids.items()}


def _read_cpu_s(pid: int) -> float:
    # This is Linux's clock_getcpuclockid. The times in /proc have a resolution of only 10 ms.
    return time.clock_gettime(~pid << 3 | 2)


def read_tree_cpu_s(pid: int) -> dict[int, float]:
    """Return the CPU seconds of a process and of each of its live descendants, by process ID."""
    used_s = {}
    with suppress(OSError):
        used_s[pid] = _read_cpu_s(pid)
        for child in list_children(pid):
            used_s |= read_tree_cpu_s(child)
    return used_s


def read_resident_mib(pid: int) -> float:
    """Return the resident memory of a process, in MiB."""
    return int(Path(f"/proc/{pid}/status").read_text().split("VmRSS:")[1].split()[0]) / 1024


def list_children(pid: int) -> list[int]:
    """Return the IDs of a process's children."""
    children: list[int] = []
    for path in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(FileNotFoundError, ProcessLookupError):  # The thread has exited.
            children += map(int, path.read_text().split())
    return children


def can_start_session() -> bool:
    """Return whether a child of this process can leave its session, which ``one_session.c`` prevents."""
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=True) as child:
        return os.getsid(child.pid) != os.getsid(0)
