"""Runs the workers of the application in ``failing_shop``."""

from __future__ import annotations

import subprocess
import sys
from contextlib import AbstractContextManager
from pathlib import Path

from tests.worker_processes import run_worker

SHOP = Path(__file__).with_name("failing_shop")
WHERE = "WHERE namespace = %s AND deliver_at >= '1970-01-01'"


def run_shop_worker(
    address: str, *arguments: str, **variables: str
) -> AbstractContextManager[subprocess.Popen[bytes]]:
    variables = {"Z4_ENDPOINT": address, "Z4_APP_RELEASE": "v7", **variables}
    return run_worker([sys.executable, "-B", "-m", *arguments], directory=SHOP, variables=variables)
