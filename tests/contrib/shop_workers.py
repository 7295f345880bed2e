"""Runs the workers of the application in ``failing_shop``."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

SHOP = Path(__file__).with_name("failing_shop")
WHERE = "WHERE namespace = %s AND deliver_at >= '1970-01-01'"


@contextmanager
def run_worker(address: str, *arguments: str, **variables: str) -> Iterator[subprocess.Popen[bytes]]:
    environment = os.environ | {"Z4_ENDPOINT": address, "Z4_APP_RELEASE": "v7", **variables}
    command = [sys.executable, "-B", "-m", *arguments]
    with subprocess.Popen(command, cwd=SHOP, env=environment, start_new_session=True) as worker:
        try:
            yield worker
        finally:
            with suppress(ProcessLookupError):
                os.killpg(worker.pid, signal.SIGKILL)
