"""Reads the Prometheus metrics of a real peer."""

from __future__ import annotations

import time
from urllib.request import urlopen

from tests.waiting import HANG_TIMEOUT_S, wait_for


def read_metrics(port: int) -> dict[str, float]:
    """Return the current value of each series, by its name with labels.

    Use this function to poll, and for values that change with each event. Otherwise, use `sample_metrics`.
    """
    with urlopen(f"http://127.0.0.1:{port}/metrics", timeout=HANG_TIMEOUT_S) as response:
        lines = response.read().decode().splitlines()
    return {
        name: float(value) for name, _, value in (line.rpartition(" ") for line in lines if line[0] != "#")
    }


def sample_metrics(port: int, *, sql: bool = False) -> dict[str, float]:
    """Return the metrics from a sample that the peer takes after this call.

    The gauges of disks and of namespaces are not part of every sample, so poll for their expected values.

    Args:
        sql: Whether to wait for a sample of the SQL process too.
    """
    called_s = time.time()
    for process in ("peer", "sql") if sql else ("peer",):
        series = f'z4_last_sample_timestamp_seconds{{process="{process}"}}'
        wait_for(lambda series=series: read_metrics(port).get(series, 0) > called_s, f"a new {series}")
    # A scrape is not atomic, so the one that had the new time may also have had older values.
    return read_metrics(port)
