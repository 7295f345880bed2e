"""Waiting for conditions in virtual time."""

import asyncio
from collections.abc import Callable

from tests.simulation.virtual.clock import CLOCK

RECOVERY_S = 60.0
"""How long a cluster without faults may take to reach any goal."""


async def poll(condition: Callable[[], object], limit_s: float, interval_s: float = 0.1) -> bool:
    """Wait until ``condition`` holds, and return False if it does not within ``limit_s``."""
    deadline_s = CLOCK.now_s + limit_s
    while not condition():
        if CLOCK.now_s >= deadline_s:
            return False
        await asyncio.sleep(interval_s)
    return True


async def wait_until_resolved(find_problem: Callable[[], str]) -> None:
    """Wait until ``find_problem`` returns an empty string, or fail with the problem after `RECOVERY_S`."""
    assert await poll(lambda: not find_problem(), RECOVERY_S, interval_s=0.5), find_problem()


def describe_wait(task: asyncio.Task[object]) -> str:
    """Return the chain of coroutines in which ``task`` is suspended."""
    names, coroutine = [], task.get_coro()
    while hasattr(coroutine, "cr_code"):
        names.append(coroutine.cr_code.co_qualname)
        coroutine = coroutine.cr_await
    return " > ".join(names) or type(coroutine).__name__
