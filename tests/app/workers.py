"""Runs the worker of an application inside the test process."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import timedelta

from tests.waiting import HANG_TIMEOUT_S
from z4sql.app import App

PATIENCE = timedelta(seconds=HANG_TIMEOUT_S)


@asynccontextmanager
async def working(app: App, import_path: str = "") -> AsyncIterator[None]:
    """Run a worker of `app` on the test's event loop until the block exits."""
    worker = asyncio.create_task(app.run_worker_async(import_path=import_path))
    try:
        yield
    finally:
        worker.cancel()
        with suppress(asyncio.CancelledError):
            await worker
