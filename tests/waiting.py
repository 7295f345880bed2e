"""A polling helper for waiting on other processes, with timeouts that tolerate a busy machine."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")

BUSY_TIMES = 4
"""The factor by which timeouts are multiplied to allow for a busy machine."""


def wait_for(probe: Callable[[], T | None], timeout_s: float, description: str) -> T:
    """Poll `probe` until it returns a truthy value, and return that value.

    Args:
        timeout_s: The timeout for an idle machine, in seconds. It is multiplied by `BUSY_TIMES`.
        description: A description of the awaited condition, for the failure message.

    Raises:
        AssertionError: If the timeout expires.
    """
    deadline_s = time.monotonic() + BUSY_TIMES * timeout_s
    while not (found := probe()):
        assert time.monotonic() < deadline_s, f"within {BUSY_TIMES * timeout_s:g} s: {description}"
        time.sleep(0.01)
    return found
