"""Collects the results of several passes, and prints their medians, ranges and ratios."""

import json
import math
import os
import platform
import re
import statistics
import subprocess
import sys
import sysconfig
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from benchmarks.support.load import find_percentile_ms
from benchmarks.support.processes import can_start_session

_RATE_SUFFIX = "per second"


def print_environment(*version_commands: Sequence[str]) -> None:
    """Print the interpreter, the CPU, and the version of z4 and of each other system.

    Raises:
        SystemExit: A server could get a larger share of the processors than its rival.
    """
    if can_start_session():
        sys.exit("cannot share the processors equally without one_session.c. Run this benchmark with make.")

    has_pgo = "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or "")
    print(
        f"{platform.python_implementation()} {platform.python_version()} "
        f"{'with' if has_pgo else 'without'} profile-guided optimization, "
        f"{os.cpu_count()} cores of {_read_cpu_model()}"
    )
    for command in ((sys.executable, "-m", "z4sql.cli.z4", "--version"), *version_commands):
        print(subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()[0])


def _read_cpu_model() -> str:
    with suppress(OSError):  # Only Linux has this file.
        if model := re.search(r"^model name\s*: (.+)", Path("/proc/cpuinfo").read_text(), re.MULTILINE):
            return model[1]
    return platform.machine()


def format_range(values: Sequence[float], spec: str = ",.0f") -> str:
    """Return the median of `values`, followed by their minimum and maximum if there are several."""
    if len(values) == 1:
        return f"{values[0]:{spec}}"
    return f"{statistics.median(values):{spec}} ({min(values):{spec}} to {max(values):{spec}})"


def format_cpu(cpu_us: Mapping[str, float]) -> str:
    """Return the CPU microseconds per task of all processes together, and of each process."""
    parts = ", ".join(f"{name} {used_us:.0f}" for name, used_us in cpu_us.items())
    return f"CPU {sum(cpu_us.values()):.0f} us per task ({parts})"


def describe_latencies(name: str, latencies_s: Sequence[float], *percents: float) -> dict[str, float]:
    """Return percentiles of `latencies_s` as figures for `Report.record`."""
    return {
        f"{name} p{percent:g}, ms": find_percentile_ms(latencies_s, percent / 100) for percent in percents
    }


def rotate[Item](systems: Sequence[Item], passes: int) -> list[Item]:
    """Return `systems` once for each pass. The passes start at evenly spaced systems."""
    order: list[Item] = []
    for number in range(passes):
        first = number * len(systems) // passes
        order += systems[first:]
        order += systems[:first]
    return order


class Report:
    """The figures of each system under each load, with one sample per pass.

    A figure whose name ends in "per second" is a rate. For all other figures, lower is better.
    """

    def __init__(self) -> None:
        self._samples: dict[str, dict[str, dict[str, list[float]]]] = defaultdict(
            lambda: defaultdict(lambda: defaultdict(list))
        )
        """The samples by load, system and figure."""
        self._cpu_us: dict[tuple[str, str], list[Mapping[str, float]]] = defaultdict(list)

    def record(self, load: str, system: str, figures: Mapping[str, float]) -> None:
        """Record figures of one pass."""
        for figure, value in figures.items():
            self._samples[load][system][figure].append(value)

    def add(self, load: str, system: str, per_second: float, cpu_us: Mapping[str, float]) -> None:
        """Record the rate of one pass, and the CPU microseconds per task of each process."""
        self.record(load, system, {"Tasks per second": per_second, "CPU per task, us": sum(cpu_us.values())})
        self._cpu_us[load, system].append(cpu_us)

    def get_samples(self, load: str, figure: str, system: str) -> list[float]:
        """Return the samples of a figure in the order of their recording.

        Raises:
            KeyError: The figure has no sample.
        """
        samples = self._samples.get(load, {}).get(system, {}).get(figure)
        if not samples:
            raise KeyError(f"no sample of {figure!r} for {system!r} under the load {load!r}")
        return samples

    def compute_ratios(self, load: str, figure: str, system: str, baseline: str) -> list[float]:
        """Return the ratio of each pass. A ratio above 1 means that `system` is better than `baseline`."""
        own, other = (self.get_samples(load, figure, name) for name in (system, baseline))
        pairs = (
            zip(own, other, strict=True) if figure.endswith(_RATE_SUFFIX) else zip(other, own, strict=True)
        )
        return [dividend / divisor if divisor else math.nan for dividend, divisor in pairs]

    def print_summary(
        self, *baselines: str, pairs: Iterable[tuple[str, str]] = (), omitted: Collection[str] = ()
    ) -> None:
        """Print a Markdown table for each load.

        Args:
            *baselines: The systems with which all other systems are compared.
            pairs: Further comparisons, each as a system and its baseline.
            omitted: The loads that get no table, because their samples do not correspond to passes.
        """
        print("\nMedians, with the range over all passes in parentheses. In a row of ratios, a value above 1")
        print("means that the first system was better than the second in the same pass.")
        further = list(pairs)
        for load, systems in self._samples.items():
            if load in omitted:
                continue

            figures = list(next(iter(systems.values())))
            print(f"\n### {load}\n\n| System | {' | '.join(figures)} |\n|---|{'--:|' * len(figures)}")
            for system, samples in systems.items():
                cells = (
                    format_range(samples[name], ".2f" if name.endswith("ms") else ",.0f") for name in figures
                )
                print(f"| {system} | {' | '.join(cells)} |")
            compared = [
                (system, baseline)
                for number, baseline in enumerate(baselines, 1)
                for system in systems
                if system not in baselines[:number]
            ]
            for pair in compared + further:
                if systems.keys() >= set(pair):
                    cells = (format_range(self.compute_ratios(load, name, *pair), ".2f") for name in figures)
                    print(f"| Ratio: {' / '.join(pair)} | {' | '.join(cells)} |")
            self._print_cpu(load)

    def save(self, path: Path | None) -> None:
        """Write all samples to `path` as JSON, by load, system and figure. Do nothing if it is None."""
        if path is not None:
            path.write_text(json.dumps(self._samples, indent=1))

    def load(self, path: Path) -> None:
        """Append the samples of a file that `save` has written."""
        for load, systems in json.loads(path.read_text()).items():
            for system, figures in systems.items():
                for figure, values in figures.items():
                    self._samples[load][system][figure] += values

    def _print_cpu(self, load: str) -> None:
        print()
        for system in self._samples[load]:
            if samples := self._cpu_us[load, system]:
                cpu_us = {name: statistics.median(sample[name] for sample in samples) for name in samples[0]}
                print(f"- {system}: {format_cpu(cpu_us)}")
