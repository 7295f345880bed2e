"""Distinguishes the code that continues after a step's exception from code that merely runs concurrently.

A *branch* is an asyncio task or a thread. While the exception of one branch is on its way to the handler, its
siblings may start further steps, and that does not mean that the task has caught it. If in doubt, the code
counts as continuing, because a repeated step does more harm than a task that fails.
"""

from __future__ import annotations

import asyncio
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import CodeType, FrameType
from typing import Any, Final

from z4sql.client.errors import flatten_errors

Branch = asyncio.Task[Any] | threading.Thread
_CARRIERS: Final = ("asyncio.", "concurrent.futures.", "z4sql.")
"""The packages that pass an exception from one branch to another."""
_JOINS: Final = ("wait", "wait_for", "_wait_for_one", "__aexit__")
_REACTION_ITERATIONS: Final = 16
"""The loop iterations in which a task reacts to a step. Each level of ``gather`` or ``wait`` takes two."""
_MAX_REACTION_S: Final = 1.0


def current_branch() -> Branch:
    """Return the running asyncio task, or else the current thread."""
    with suppress(RuntimeError):  # This thread has no running loop.
        return asyncio.current_task() or threading.current_thread()
    return threading.current_thread()


def cancel_branch(branch: Branch | None) -> bool:
    """Cancel `branch` from any thread, and return True if it is an asyncio task."""
    if not isinstance(branch, asyncio.Task):
        return False
    with suppress(RuntimeError):  # The loop is closed.
        branch.get_loop().call_soon_threadsafe(branch.cancel)
    return True


def count_cancellations(branch: Branch) -> int:
    """Return the number of pending requests to cancel `branch`."""
    return branch.cancelling() if isinstance(branch, asyncio.Task) else 0


class ReplayOrder:
    """Lets the stored steps of concurrent branches finish in their original order, which a race depends on.

    A step waits only for steps that have been called, because new code may never call a stored step.
    """

    def __init__(self) -> None:
        self.has_timed_out = False
        """Whether a stored step was canceled by something other than the outcome of an earlier step."""
        self._finished_count = 0
        self._waiting: dict[asyncio.AbstractEventLoop, dict[tuple[int, int], asyncio.Event]] = {}

    async def wait(self, rank: tuple[int, int], *, defers_cancel: bool = False) -> None:
        """Wait until the task has reacted to the steps with a lower `rank`.

        With `defers_cancel`, a cancellation ends the wait, and is raised by the caller's next ``await``. A
        task group then still collects all the steps that failed before it could cancel them.
        """
        waiting = self._waiting.setdefault(asyncio.get_running_loop(), {})
        waiting[rank] = finished = asyncio.Event()
        started_at_s, first_count = time.monotonic(), self._finished_count
        try:
            while True:
                count = self._finished_count
                for _ in range(_REACTION_ITERATIONS):
                    await asyncio.sleep(0)
                if earlier := [other for other in waiting if other < rank]:
                    await waiting[max(earlier)].wait()
                elif count == self._finished_count:
                    self._finished_count += 1
                    return
        except asyncio.CancelledError:
            if not (defers_cancel and (task := asyncio.current_task())):
                is_late = time.monotonic() - started_at_s > _MAX_REACTION_S
                self.has_timed_out |= is_late or self._finished_count == first_count
                raise
            task.uncancel()
            task.cancel()
        finally:
            del waiting[rank]
            finished.set()


class RaisedError:
    """An exception, and the branches that existed when it was raised."""

    def __init__(self, error: BaseException, branch: Branch, root: Branch) -> None:
        """Record that `branch` has raised `error`, in an attempt whose handler runs in `root`."""
        self.error = error
        self.branch = branch
        self._root = root
        owner = self.branch if isinstance(self.branch, asyncio.Task) else root
        tasks = asyncio.all_tasks(owner.get_loop()) if isinstance(owner, asyncio.Task) else set()
        self._siblings = {task for task in tasks if task is not self.branch and not _is_joining(task)}

    def is_passed(self) -> bool:
        """Return True unless the current branch is a sibling that cannot have seen the exception."""
        branch, handled = current_branch(), sys.exception()
        if branch is self._root or (handled is not None and self.error in flatten_errors(handled)):
            return True
        frames = [frame for frame, _ in traceback.walk_tb(self.error.__traceback__)]
        if isinstance(branch, asyncio.Task):
            if branch not in self._siblings or getattr(branch.get_coro(), "cr_frame", None) in frames:
                return True
            if isinstance(origin := self.branch, asyncio.Task):
                if origin.done():
                    return not origin.cancelled() and origin.exception() is None
                return all(code.co_name != "__aexit__" for code in _list_awaited(origin))
        if not frames or frames[0].f_globals.get("__name__", "").startswith(_CARRIERS):
            return False
        # The handler has received the exception, and may be leaving the ``with`` block of a thread pool.
        return not any(frame.f_code is ThreadPoolExecutor.shutdown.__code__ for frame in _walk(self._root))


def _is_joining(task: asyncio.Task[Any]) -> bool:
    """Return True if `task` waits for other tasks, so that it may receive their exceptions as values."""
    if not hasattr(task, "_fut_waiter") or type(task._fut_waiter) not in (asyncio.Future, type(None)):
        return True
    return any(
        code.co_name in _JOINS and code.co_filename.endswith(("tasks.py", "taskgroups.py"))
        for code in _list_awaited(task)
    )


def _list_awaited(task: asyncio.Task[Any]) -> list[CodeType]:
    codes: list[CodeType] = []
    coroutine: object = task.get_coro()
    while (code := getattr(coroutine, "cr_code", None)) is not None:
        codes.append(code)
        coroutine = getattr(coroutine, "cr_await", None)
    return codes


def _walk(branch: Branch) -> list[FrameType]:
    top = sys._current_frames().get(branch.ident or 0) if isinstance(branch, threading.Thread) else None
    return [] if top is None else [frame for frame, _ in traceback.walk_stack(top)]
