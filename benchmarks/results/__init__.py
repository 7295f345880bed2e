"""The published results of the benchmarks, from which the plots and the advice on sizing are derived.

Each JSON file is the output of one benchmark's option ``--json``. ``docs/benchmarks.md`` names the machine,
the commit and the commands.
"""

from pathlib import Path

from benchmarks.support.report import Report


def load_results(benchmark: str) -> Report:
    """Return the published samples of a benchmark, which is named like its module or its subject."""
    report = Report()
    report.load(Path(__file__).with_name(f"{benchmark}.json"))
    return report
