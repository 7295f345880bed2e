"""Observes the SQL process, its template and its engine processes through /proc."""

import os
from contextlib import suppress
from pathlib import Path

from z4sql.runtime.memory import measure_children_bytes, measure_private_bytes


def list_descendants(pid: int) -> list[int]:
    """Return the IDs of a process's descendants, with each parent before its children."""
    children: list[int] = []
    with suppress(OSError):
        for task in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):
                children += map(int, (task / "children").read_text().split())
    return children + [descendant for child in children for descendant in list_descendants(child)]


def _read_stat(folder: Path) -> list[str]:
    """Return the fields of ``stat`` from the state onward, or no fields if the process is gone."""
    with suppress(OSError):
        return (folder / "stat").read_text().rpartition(")")[2].split()
    return []


def has_exited(pid: int) -> bool:
    return _read_stat(Path(f"/proc/{pid}"))[:1] in ([], ["Z"], ["X"])


def is_computing(pid: int) -> bool:
    """Return whether any thread of a process or of its descendants is runnable."""
    for member in (pid, *list_descendants(pid)):
        with suppress(OSError):
            if any(_read_stat(task)[:1] == ["R"] for task in Path(f"/proc/{member}/task").iterdir()):
                return True
    return False


def measure_cpu_s(pid: int) -> float:
    """Return the CPU time of a process and its descendants, including those that have been reaped."""
    ticks = 0
    for member in (pid, *list_descendants(pid)):
        # The fields are utime, stime, cutime and cstime.
        ticks += sum(map(int, _read_stat(Path(f"/proc/{member}"))[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


def measure_anonymous_bytes(pid: int) -> int:
    """Return the memory of a process and its descendants, without files. A shared page counts once."""
    return measure_private_bytes(pid) + measure_children_bytes(pid, list_descendants(pid))


def list_descriptors(pid: int) -> dict[int, str]:
    """Return the target of each open descriptor of a process, such as ``socket:[123]``."""
    targets = {}
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            targets[int(link.name)] = os.readlink(link)
    return targets
