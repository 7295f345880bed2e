"""Reads the Prometheus metrics of a real peer."""

import time
from urllib.request import urlopen

from tests.waiting import HANG_TIMEOUT_S, wait_for


def read_metrics(port: int) -> dict[str, float]:
    """Return the current value of each series, by its name with labels.

    Use this function to poll, and for values that change with each event. Otherwise, use `sample_metrics`.
    """
    with urlopen(f"http://127.0.0.1:{port}/metrics", timeout=HANG_TIMEOUT_S) as response:
        lines = response.read().decode().splitlines()

    values = {}
    for line in lines:
        if not line.startswith("#"):
            series, _, value = line.rpartition(" ")
            values[series] = float(value)
    return values


def sample_metrics(port: int, *, sql: bool = False) -> dict[str, float]:
    """Return the metrics from a sample that the peer takes after this call.

    The gauges of disks and of namespaces are not part of every sample, so poll for their expected values.

    Args:
        sql: Whether to wait for a sample of the SQL process too.
    """
    called_s = time.time()
    _wait_for_sample(port, "peer", called_s)
    if sql:
        _wait_for_sample(port, "sql", called_s)

    # A scrape is not atomic, so the one that had the new time may also have had older values.
    return read_metrics(port)


def _wait_for_sample(port: int, process: str, after_s: float) -> None:
    series = f'z4_last_sample_timestamp_seconds{{process="{process}"}}'
    wait_for(lambda: read_metrics(port).get(series, 0) > after_s, f"a new {series}")
