"""Notices the timeouts that expire in a handler, because they can change which steps it runs."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from z4sql.client.workers.branches import Branch, current_branch

_CALLBACKS: Final = frozenset({"_on_timeout", "_handle_timeout", "_release_waiter", "_timeout", "cancel"})
"""The names of the timer callbacks with which asyncio, AnyIO and async-timeout implement timeouts."""


def watch_timeouts(on_timeout: Callable[[Branch, float], None]) -> None:
    """Make the running loop report each expired timeout, in the context that has set it.

    asyncio has no hook for this, and a timeout that the handler catches leaves no other trace.

    Args:
        on_timeout: Receives the branch that the timeout interrupts, and its length in seconds.
    """
    loop = asyncio.get_running_loop()
    if type(loop.call_at) is partial:
        return

    def expire(branch: Branch, started_s: float, callback: Any, *args: object) -> None:
        on_timeout(_find_target(branch), loop.time() - started_s)
        callback(*args)

    def schedule(original: Any, /, *args: Any, **options: Any) -> Any:
        if len(args) > 1 and getattr(args[1], "__name__", "") in _CALLBACKS:
            args = (args[0], expire, current_branch(), loop.time(), *args[1:])
        return original(*args, **options)

    with suppress(AttributeError):  # The loop is an extension type.
        for name in ("call_at", "call_later"):
            setattr(loop, name, partial(schedule, getattr(loop, name)))


def _find_target(branch: Branch) -> Branch:
    """Return `branch`, or the task that it is waiting for in `asyncio.wait_for`."""
    coroutine: Any = branch.get_coro() if isinstance(branch, asyncio.Task) else None
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        if frame.f_code is asyncio.wait_for.__code__ and isinstance(
            task := frame.f_locals.get("fut"), asyncio.Task
        ):
            return task
        coroutine = coroutine.cr_await
    return branch


def find_handled_timeout() -> BaseException | None:
    """Return the exception that the caller is handling if it is a timeout of any library."""
    error = sys.exception()
    return error if any("Timeout" in kind.__name__ for kind in type(error).__mro__) else None
