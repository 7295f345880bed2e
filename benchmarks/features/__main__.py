"""Times each feature at a usual size and at ten times that, and prints the worst gaps first."""

import argparse
import os
import pickle
import random
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from benchmarks.features import section
from benchmarks.features.table import CONDITION_SECTION, ROWS, SECTIONS, SQL_SECTION, Row
from benchmarks.features.trial import Peer, Sample
from benchmarks.support.releases import CURRENT, Release, add_release_argument
from benchmarks.support.report import Report, format_range, print_environment
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.server.config import without_settings

_COMPARED_FIGURES = ("cpu_us", "client_us", "peer_us", "elapsed_us")


class Results:
    """The samples of the rows that have succeeded."""

    def __init__(self, scale: float) -> None:
        self.report = Report()
        self.failures: set[tuple[str, Release]] = set()
        """The names of the rows that have failed in any pass, with their releases."""
        self._scale = scale

    def add(self, name: str, release: Release, outcome: section.Outcome) -> None:
        if isinstance(outcome, str):
            print(f"{name!r} failed on {release.name}:\n{outcome}", file=sys.stderr)
            self.failures.add((name, release))
            return

        for size, sample in outcome.items():
            self.report.record(f"{name}, size {size}", release.name, sample._asdict())

    def print_gaps(self, rows: Sequence[Row]) -> None:
        print("\nCPU microseconds per item, as client + peer. The other columns describe the large size.")
        print("The gap is the ratio of the total CPU time to that of the baseline.\n")
        print("| Feature | Size | Usual | Large | Elapsed | Peak MiB | Baseline | Gap |")
        print("|---|--:|--:|--:|--:|--:|---|--:|")

        gaps = {row: self._compute_gap(row) for row in rows if (row.name, CURRENT) not in self.failures}
        for row in sorted(gaps, key=gaps.__getitem__, reverse=True):
            usual, large = map(_find_medians, self._list_samples(row, CURRENT))
            cells = (
                row.name,
                "; ".join(f"{size:,}" for size in section.list_sizes(row, self._scale) if size),
                f"{usual.client_us:,.0f} + {usual.peer_us:,.0f}",
                f"{large.client_us:,.0f} + {large.peer_us:,.0f}",
                f"{large.elapsed_us:,.0f}",
                f"{large.client_mib:.0f} + {large.peer_mib:.0f}",
                row.baseline,
                f"{gaps[row]:.2f}" if gaps[row] else "",
            )
            print(f"| {' | '.join(cells)} |")

    def print_comparison(self, rows: Sequence[Row], release: Release) -> None:
        print(f"\nTimes relative to {release.name}. All columns but the first describe the large size.\n")
        print("| Feature | CPU, usual | CPU | Client | Peer | Elapsed |\n|---|--:|--:|--:|--:|--:|")

        for row in rows:
            if {(row.name, CURRENT), (row.name, release)} & self.failures:
                continue

            usual, large = self._list_samples(row, CURRENT)
            old_usual, old_large = self._list_samples(row, release)
            cells = [_compare(usual, old_usual, "cpu_us")]
            cells += [_compare(large, old_large, figure) for figure in _COMPARED_FIGURES]
            print(f"| {row.name} | {' | '.join(cells)} |")

    def _compute_gap(self, row: Row) -> float:
        """Return the gap at the large size, or 0 if the row has no baseline."""
        if not row.baseline or (row.baseline, CURRENT) in self.failures:
            return 0
        _, large = self._list_samples(row, CURRENT)
        _, baseline = self._list_samples(ROWS[row.baseline], CURRENT)
        return _find_medians(large).cpu_us / _find_medians(baseline).cpu_us

    def _list_samples(self, row: Row, release: Release) -> tuple[list[Sample], list[Sample]]:
        """Return the sample of each pass, at the usual and at the large size."""
        by_size = []
        for size in section.list_sizes(row, self._scale):
            load = f"{row.name}, size {size}"
            columns = [self.report.get_samples(load, figure, release.name) for figure in Sample._fields]
            by_size.append(list(map(Sample, *columns, strict=True)))
        return by_size[0], by_size[-1]


def _find_medians(samples: Sequence[Sample]) -> Sample:
    return Sample(*map(statistics.median, zip(*samples, strict=True)))


def _compare(samples: Sequence[Sample], old_samples: Sequence[Sample], figure: str) -> str:
    """Return the median and the range of a figure's ratio within each pass."""
    # An idle side still uses a little CPU time, whose ratio would mean nothing.
    if any(getattr(old, figure) < old.cpu_us / 20 for old in old_samples):
        return ""

    pairs = zip(samples, old_samples, strict=True)
    return format_range([getattr(new, figure) / getattr(old, figure) for new, old in pairs], ".2f")


def _select_rows(patterns: Sequence[str]) -> list[Row]:
    """Return the rows whose names match a pattern, and their baselines."""
    names: set[str] = set()
    for pattern in patterns:
        matches = {name for name in ROWS if re.search(pattern, name)}
        if not matches:
            sys.exit(f"no row matches {pattern!r}; see benchmarks/features/table.py")
        names |= matches

    # A baseline is printed too, with the gap to its own baseline.
    while missing := {ROWS[name].baseline for name in names} - names - {""}:
        names |= missing
    return [row for row in ROWS.values() if row.name in names]


@contextmanager
def _start_release(
    release: Release, options: argparse.Namespace, *, sql: bool
) -> Iterator[Callable[[Row], section.Outcome]]:
    """Start a peer and a client of a release, and yield a function that runs a row on them."""

    def run(row: Row) -> section.Outcome:
        address = Peer(peer.pid, peer.service_address, peer.ports.sql)
        pickle.dump((row.name, address, options.seed, options.scale), client.stdin)
        client.stdin.flush()
        return pickle.load(client.stdout)

    command = [sys.executable, "-m", section.__name__]
    environment = without_settings(os.environ) | release.environment
    with (
        tempfile.TemporaryDirectory(prefix="z4-bench-") as directory,
        LocalCluster(Path(directory), free_ports(1), sql=sql) as cluster,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment) as client,
    ):
        (peer,) = cluster.peers
        peer.environment |= release.environment
        peer.exits_with_parent = True
        cluster.form()
        yield run


def _run_section(rows: Sequence[Row], results: Results, options: argparse.Namespace, *, sql: bool) -> None:
    """Run all passes of some rows. The releases take turns at each row, because a machine's speed drifts."""
    releases = [CURRENT, *options.releases]
    for _ in range(options.passes):
        with ExitStack() as stack:
            runners = {one: stack.enter_context(_start_release(one, options, sql=sql)) for one in releases}
            for row in rows:
                for release in releases:
                    results.add(row.name, release, runners[release](row))
        releases.reverse()


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark, and return 1 if a row has failed on the working tree."""
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("rows", nargs="*", default=[""], metavar="PATTERN", help="regular expression of rows (default: all)")
    add("--seed", type=int, default=random.randrange(10**6), help="seed of the inputs (default: random)")
    add("--passes", type=int, default=1, help="number of runs, whose median is printed (default: 1)")
    add("--scale", type=float, default=1.0, help="factor for all sizes; 0 only checks the rows (default: 1)")
    add("--json", type=Path, metavar="FILE", help="file to which all samples are written")
    add_release_argument(parser)
    options = parser.parse_args(arguments)
    rows = _select_rows(options.rows)

    print_environment()
    print(f"Seed {options.seed}\n", flush=True)
    results = Results(options.scale)
    for title, members in SECTIONS.items():
        if selected := [row for row in members if row in rows]:
            started_s = time.monotonic()
            _run_section(selected, results, options, sql=title in (SQL_SECTION, CONDITION_SECTION))
            print(f"{title}: {time.monotonic() - started_s:.0f} s", flush=True)

    results.print_gaps(rows)
    for release in options.releases:
        results.print_comparison(rows, release)
    results.report.save(options.json)
    return int(any(release is CURRENT for _, release in results.failures))


if __name__ == "__main__":
    sys.exit(main())
