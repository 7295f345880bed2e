"""Draws the plots of the performance page, and prints the figures of the sizing guide."""

import statistics
from collections import defaultdict
from typing import Final

from matplotlib import rcParams
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator, NullFormatter

from benchmarks.far_ahead.phases import CAPACITY_STEPS
from benchmarks.results import load_results, sizing
from tests.git_history import ROOT

_Z4_COLOR: Final = "#3f51b5"
_RIVAL_COLOR: Final = "#b4b9c4"
_TEXT_COLOR: Final = "#1f2430"
_WIDTH_INCHES: Final = 4.4
"""The width at which the labels are still legible on a phone."""
_LABELS: Final = {
    "z4": "Typed tasks on z4",
    "Awa, canonical storage": "Awa, canonical storage",
    "Awa": "Awa, queue storage",
    "PgQueuer": "PgQueuer",
    "Celery on z4": "Celery on z4",
    "Celery on RabbitMQ": "Celery on RabbitMQ",
}
"""The label of each system of `make bench-apps`, from top to bottom."""


def _draw_throughput(axes: Axes) -> None:
    """Draw the median rate of each system at peak load, with the range of its passes."""
    report = load_results("apps")
    for system, label in _LABELS.items():
        rates = report.get_samples(sizing.PEAK_LOAD, "Tasks per second", system)
        median = statistics.median(rates)
        spread = [[median - min(rates)], [max(rates) - median]]
        color = _Z4_COLOR if "z4" in system else _RIVAL_COLOR
        axes.barh(label, median, xerr=spread, color=color, ecolor=_TEXT_COLOR, capsize=3)
        axes.annotate(f"{median:,.0f}", (max(rates), label), (5, 0), textcoords="offset points", va="center")

    axes.invert_yaxis()
    axes.margins(x=0.25)
    axes.set_xlabel("Tasks per second")


def _draw_create_times(axes: Axes) -> None:
    """Draw the median create of each step of each run, and a line through the rates that all runs tried."""
    report = load_results("far_ahead")
    for system, color, marker in (("z4", _Z4_COLOR, "o"), ("PostgreSQL", _TEXT_COLOR, "s")):
        rates = report.get_samples(CAPACITY_STEPS, "Operations per second", system)
        times_ms = report.get_samples(CAPACITY_STEPS, "Create p50, ms", system)
        axes.scatter(rates, times_ms, s=14, color=color, marker=marker, alpha=0.6, label=system)

        times_by_rate_ms = defaultdict(list)
        for rate, time_ms in sorted(zip(rates, times_ms, strict=True)):
            times_by_rate_ms[rate].append(time_ms)
        run_count = len(report.get_samples("capacity", "Operations per second", system))
        common = [rate for rate, samples_ms in times_by_rate_ms.items() if len(samples_ms) == run_count]
        axes.plot(common, [statistics.median(times_by_rate_ms[rate]) for rate in common], color=color)

    axes.set(xscale="log", yscale="log", xlabel="Operations per second", ylabel="Median create, ms")
    axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    for axis in (axes.xaxis, axes.yaxis):
        axis.set_major_formatter("{x:,g}")
        axis.set_minor_formatter(NullFormatter())
    axes.grid(color=_RIVAL_COLOR, alpha=0.4)
    axes.legend(frameon=False)


def main() -> None:
    # Without the salt and with a date, each run would write different files.
    rcParams.update({"svg.hashsalt": "z4", "axes.spines.top": False, "axes.spines.right": False})
    for name, title, draw in (
        ("throughput", "Throughput with 64 producers", _draw_throughput),
        ("create-times", "The time of a create, by load", _draw_create_times),
    ):
        figure = Figure(figsize=(_WIDTH_INCHES, 3.2), layout="constrained")
        figure.suptitle(title)
        draw(figure.add_subplot())
        metadata = {"Title": title, "Date": None, "Creator": None}
        figure.savefig(ROOT / "docs" / "diagrams" / f"{name}.svg", metadata=metadata)

    print(f"Typed tasks per second: {sizing.plan_task_rate('z4'):,}")
    print(f"Celery tasks per second: {sizing.plan_task_rate('Celery on z4'):,}")
    print(f"Operations per second with a million tasks: {sizing.plan_operation_rate():,}")
    print(f"GiB of disk for each million tasks: {sizing.plan_disk_gib()}")


if __name__ == "__main__":
    main()
