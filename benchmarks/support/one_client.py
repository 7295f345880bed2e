"""One caller of the real `Client.create`. It runs in a separate process, so that it can use any release."""

import os
import pickle
import subprocess
import sys
import time

from benchmarks.support.load import Measurement
from benchmarks.support.releases import Release
from benchmarks.support.workload import CONTENT
from z4sql.client import Client


def run_one_client(
    release: Release, address: str, namespace: str, seconds: float
) -> tuple[Measurement, float]:
    """Return the measurement, and the CPU seconds that the client used for it."""
    command = [sys.executable, "-m", __name__, address, namespace, str(seconds)]
    return pickle.loads(subprocess.check_output(command, env=os.environ | release.environment))


def _create_continuously(address: str, namespace: str, seconds: float) -> tuple[Measurement, float]:
    with Client(address) as client:
        measurement, cpu_s = Measurement(seconds), time.process_time()
        while True:
            started_s = time.perf_counter()
            client.create(namespace, **CONTENT)
            if not measurement.record(started_s):
                return measurement, time.process_time() - cpu_s


if __name__ == "__main__":
    pickle.dump(_create_continuously(sys.argv[1], sys.argv[2], float(sys.argv[3])), sys.stdout.buffer)
