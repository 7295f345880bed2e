"""Simulate whole peers: search new seeds, or replay the given seeds and scripted cases."""

import argparse
import gc
import os
import sys
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from time import monotonic as read_real_clock_s

from tests.simulation.virtual.clock import replace_system_clocks


def generate_seeds(first: int, duration_s: float) -> Iterator[str]:
    deadline_s = read_real_clock_s() + duration_s
    for seed in count(first):
        yield str(seed)
        if read_real_clock_s() >= deadline_s:
            return


def main() -> int:
    # The order of sets, and the moments at which finalizers run, must be the same in every replay.
    if os.environ.get("PYTHONHASHSEED") != "0":
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    gc.disable()
    replace_system_clocks()
    from tests.simulation.cases import CASES
    from tests.simulation.runner import Runner
    from z4sql.times import parse_duration

    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"a seed, or one of: {', '.join(CASES)}")
    parser.add_argument("--first", type=int, default=0, help="first seed of a search (default: 0)")
    parser.add_argument(
        "--duration", type=parse_duration, default="2m", help="length of a search (default: 2m)"
    )
    parser.add_argument(
        "--logs",
        type=Path,
        default="build/simulation",
        help="directory for the logs of failures and replays (default: %(default)s)",
    )
    options = parser.parse_args()
    if unknown := [name for name in options.names if not name.isdecimal() and name not in CASES]:
        parser.error(f"unknown case {unknown[0]!r}; --help lists the cases")
    names = options.names or generate_seeds(options.first, options.duration.total_seconds())
    # RocksDB really syncs its files, which takes no time in memory.
    with TemporaryDirectory(
        prefix="z4-", dir="/dev/shm" if os.access("/dev/shm", os.W_OK) else None
    ) as scratch:
        runner = Runner(Path(scratch), options.logs, logs_passes=bool(options.names))
        results = [runner.run(name) for name in names]
    print(f"{sum(results)} of {len(results)} runs passed")
    if not options.names:
        print(f"continue with: make sim-peers SEED={options.first + len(results)}")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
