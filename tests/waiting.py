"""Polling helpers, and the timeout that guards against a hang."""

import asyncio
import time
from collections.abc import Callable

HANG_TIMEOUT_S = 120
"""The timeout of every wait that only guards against a hang, in seconds."""
EXPIRING_TIMEOUT_S = 3
"""The timeout of a call that is expected to time out, or whose failure the test tolerates, in seconds."""
UNREACHED_TIMEOUT_S = 3600
"""A timeout or a delay that never elapses, in seconds. A test that waited for it would fail as a hang."""


def wait_for[T](
    probe: Callable[[], T | None], description: str = "the condition", *, timeout_s: float = HANG_TIMEOUT_S
) -> T:
    """Poll `probe` until it returns a truthy value, and return that value.

    Args:
        description: A description of the awaited condition, for the failure message.
        timeout_s: The timeout in seconds. Pass it only if the test depends on its value.

    Raises:
        AssertionError: If the timeout expires.
    """
    started_s = time.monotonic()
    while not (found := probe()):
        time.sleep(_choose_pause_s(time.monotonic() - started_s, timeout_s, description))
    return found


async def until[T](
    probe: Callable[[], T | None], description: str = "the condition", *, timeout_s: float = HANG_TIMEOUT_S
) -> T:
    """Poll like `wait_for`, but on the event loop and by its clock, which may be virtual."""
    loop = asyncio.get_running_loop()
    started_s = loop.time()
    while not (found := probe()):
        await asyncio.sleep(_choose_pause_s(loop.time() - started_s, timeout_s, description))
    return found


def _choose_pause_s(waited_s: float, timeout_s: float, description: str) -> float:
    """Check the timeout, and return a pause that grows with the wait, because many probes are RPCs."""
    assert waited_s < timeout_s, f"timed out after {waited_s:g} s waiting for: {description}"
    return min(0.005 + waited_s / 20, 0.05)
