"""Runs the rows that arrive on standard input. It is a separate program, so that it can use any release."""

import asyncio
import inspect
import multiprocessing
import os
import pickle
import sys
import tempfile
import traceback
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from pathlib import Path

from benchmarks.features.table import ROWS, Row
from benchmarks.features.trial import Peer, Sample, Trial

Outcome = dict[int, Sample] | str
"""The samples of a row by size, or the traceback of its failure."""


def list_sizes(row: Row, scale: float) -> list[int]:
    """Return the usual size of a row and ten times that, or only 0 if it has no size."""
    if not row.size:
        return [0]
    return sorted({max(2, round(factor * row.size * scale)) for factor in (1, 10)})


def _serve() -> None:
    """Read the arguments of `_run_row` and write its outcome, until the input ends."""
    while sys.stdin.buffer.peek():
        arguments = pickle.load(sys.stdin.buffer)

        # Each row has its own process, so that it inherits neither the memory nor the caches of another.
        with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
            outcome = pool.submit(_run_row, *arguments).result()

        pickle.dump(outcome, sys.stdout.buffer)
        sys.stdout.buffer.flush()


def _run_row(name: str, peer: Peer, seed: int, scale: float) -> Outcome:
    os.environ["Z4_ENDPOINT"] = peer.address
    row = ROWS[name]
    sizes = list_sizes(row, scale)
    if scale:
        # The first call loads modules and opens connections, and the second replaces its sample.
        sizes = [sizes[0], *sizes]

    samples: dict[int, Sample] = {}
    try:
        with (
            tempfile.TemporaryDirectory(prefix="z4-bench-") as directory,
            closing(Trial(peer, Path(directory), seed, scale)) as trial,
        ):
            for number, size in enumerate(sizes):
                trial.size = size
                trial.namespace = f"trial-{os.getpid()}-{number}"
                samples[size] = _call(row, trial)
    except Exception:
        return traceback.format_exc()
    return samples


def _call(row: Row, trial: Trial) -> Sample:
    trial.sample = None
    result = row.function(trial, *row.args)
    if inspect.iscoroutine(result):
        asyncio.run(result)

    assert trial.sample is not None, "the row has timed nothing"
    return trial.sample


if __name__ == "__main__":
    _serve()
