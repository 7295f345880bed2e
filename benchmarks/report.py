"""Collects the results of several passes, and prints their medians, ranges and ratios."""

from __future__ import annotations

import os
import platform
import statistics
import subprocess
import sys
import sysconfig
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence

from benchmarks.processes import CpuMeter


def print_environment(*version_commands: Sequence[str]) -> None:
    """Print the interpreter, the number of cores, and the version of z4 and of each other system."""
    has_pgo = "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or "")
    print(
        f"{platform.python_implementation()} {platform.python_version()} "
        f"{'with' if has_pgo else 'without'} profile-guided optimization, {os.cpu_count()} cores"
    )
    for command in ((sys.executable, "-m", "z4sql.cli.z4", "--version"), *version_commands):
        print(subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()[0])


def format_range(values: Sequence[float], spec: str = ",.0f") -> str:
    """Return the median of `values`, followed by their minimum and maximum."""
    return f"{statistics.median(values):{spec}} ({min(values):{spec}} to {max(values):{spec}})"


def format_cpu(cpu_us: Mapping[str, float]) -> str:
    """Return the CPU microseconds per task of all processes together, and of each process."""
    parts = ", ".join(f"{name} {used_us:.0f}" for name, used_us in cpu_us.items())
    return f"CPU {sum(cpu_us.values()):.0f} us per task ({parts})"


class Report:
    """The rates and CPU times of each system under each load, with one sample per pass."""

    def __init__(self) -> None:
        self._rates: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
        self._cpu_us: dict[tuple[str, str], list[Mapping[str, float]]] = defaultdict(list)

    def add(self, load: str, system: str, per_second: float, cpu_us: Mapping[str, float]) -> None:
        """Record the result of one pass."""
        self._rates[load][system].append(per_second)
        self._cpu_us[load, system].append(cpu_us)

    def measure(self, load: str, system: str, cpu: CpuMeter, count: int, run: Callable[[], object]) -> None:
        """Time `run`, which processes `count` tasks, and record the result as one pass."""
        cpu.wait_until_idle()
        cpu.take_us()
        started_s = time.perf_counter()
        run()
        per_second = count / (time.perf_counter() - started_s)
        self.add(load, system, per_second, cpu.take_us(count))
        print(f"{system:<28} {load:<34} {per_second:>9,.0f}/s", flush=True)

    def print_summary(self, baseline: str) -> None:
        """Print each result, with its ratio to that of the system `baseline` in the same pass."""
        print("\nMedians, with the range over all passes in parentheses:")
        for load, systems in self._rates.items():
            print(f"\n{load}")
            for system, rates in systems.items():
                line = f"  {system:<28} {format_range(rates)}/s"
                if system != baseline and baseline in systems:
                    ratios = [rate / other for rate, other in zip(rates, systems[baseline], strict=True)]
                    line += f"   ratio to {baseline}: {format_range(ratios, '.2f')}"
                samples = self._cpu_us[load, system]
                cpu_us = {name: statistics.median(sample[name] for sample in samples) for name in samples[0]}
                print(f"{line}\n    {format_cpu(cpu_us)}")
