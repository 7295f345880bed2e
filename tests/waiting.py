"""Polling helpers, with timeouts that tolerate a busy machine."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")

BUSY_TIMES = 4
"""The factor by which timeouts are multiplied to allow for a busy machine."""
HANG_TIMEOUT_S = 80
"""The timeout of every wait that only guards against a hang, in seconds."""


def wait_for(probe: Callable[[], T | None], timeout_s: float = 20, description: str = "the condition") -> T:
    """Poll `probe` until it returns a truthy value, and return that value.

    Args:
        timeout_s: The timeout for an idle machine, in seconds. It is multiplied by `BUSY_TIMES`.
        description: A description of the awaited condition, for the failure message.

    Raises:
        AssertionError: If the timeout expires.
    """
    started_s = time.monotonic()
    while not (found := probe()):
        time.sleep(_choose_pause_s(time.monotonic() - started_s, timeout_s, description))
    return found


async def until(
    probe: Callable[[], T | None], timeout_s: float = 20, description: str = "the condition"
) -> T:
    """Poll like `wait_for`, but on the event loop and by its clock, which may be virtual."""
    loop = asyncio.get_running_loop()
    started_s = loop.time()
    while not (found := probe()):
        await asyncio.sleep(_choose_pause_s(loop.time() - started_s, timeout_s, description))
    return found


def _choose_pause_s(waited_s: float, timeout_s: float, description: str) -> float:
    """Check the timeout, and return a pause that grows with the wait, because many probes are RPCs."""
    assert waited_s < BUSY_TIMES * timeout_s, f"timed out after {waited_s:g} s waiting for: {description}"
    return min(0.005 + waited_s / 20, 0.05)
