"""Keeps blocking clients usable across ``os.fork()``, with separate connections in parent and child.

gRPC works in the child only if none of its threads was running at the time of the fork. Blocking clients
therefore close their channels first, and the fork waits until those threads have exited. If the threads keep
running, because the application's event loop or another library uses gRPC, calls in the child fail
immediately.
"""

from __future__ import annotations

import gc
import os
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, Protocol
from weakref import WeakSet

from z4sql.client.errors import Closed

_POLLER_THREAD_NAME: Final = "_poll_wrapper"
"""The function that gRPC's asyncio polling thread runs. The thread exists as long as any channel does."""
_NATIVE_THREAD_NAMES: Final = frozenset(
    {
        "default-executo",
        "event_engine",
        "grpc_global_tim",
        "grpc_shutdown",
        "lifeguard",
        "resolver-execut",
        "timer_manager",
    }
)
"""The names of gRPC's native threads, cut to Linux's 15 characters. They exit soon after the last channel."""
_THREADS_DIRECTORY: Final = Path("/proc/self/task")
_SUSPEND_TIMEOUT_S: Final = 2.0
_THREAD_EXIT_TIMEOUT_S: Final = 1.0
_GC_TIMEOUT_S: Final = 0.1
_POLL_S: Final = 0.001


class ForkParticipant(Protocol):
    """A client that remains usable after a fork."""

    def _suspend_for_fork(self) -> threading.Event:
        """Close the channels and suspend calls. Return an event that signals completion."""
        ...

    def _resume_after_fork(self) -> None:
        """Resume calls in the parent process."""
        ...

    def _reset_after_fork(self) -> None:
        """Reset the client for use in the child process."""
        ...


def has_channel() -> bool:
    """Return True if this process has an asyncio gRPC channel."""
    return any(_POLLER_THREAD_NAME in thread.name for thread in threading.enumerate())


def _has_native_threads() -> bool:
    """Return True if any of gRPC's native threads is running."""
    for thread in _THREADS_DIRECTORY.iterdir():
        with suppress(OSError):  # The thread has exited.
            if (thread / "comm").read_text(errors="replace").strip() in _NATIVE_THREAD_NAMES:
                return True
    return False


class _ForkHooks:
    """The fork hooks of this process, and the state that it inherited from its own fork."""

    def __init__(self) -> None:
        self.clients: WeakSet[ForkParticipant] = WeakSet()
        self.lock = threading.RLock()
        """The lock that is held during a fork, so that creating a client waits until the fork is complete."""
        self.is_used = False
        """Whether a client of this process has ever had a channel."""
        self.is_grpc_unusable = False
        """Whether gRPC was running when this process was forked, which makes it unusable here."""
        self._suspended: list[ForkParticipant] = []
        self._was_grpc_running = False

    def before_fork(self) -> None:
        """Suspend all clients before a fork, and record whether gRPC's threads are still running."""
        self.lock.acquire()
        self._suspended = list(self.clients)
        for ready in [client._suspend_for_fork() for client in self._suspended]:
            ready.wait(_SUSPEND_TIMEOUT_S)
        self._was_grpc_running = self._is_grpc_still_running()

    def _is_grpc_still_running(self) -> bool:
        """Wait briefly for gRPC's threads to exit, and return True if some may still be running."""
        if not _THREADS_DIRECTORY.is_dir():
            # Threads can be listed only on Linux. Elsewhere, assume that they run if gRPC was ever used.
            return self.is_used or has_channel()
        # Wait only if a z4 client started the threads. Those of another library will not exit.
        deadline = time.monotonic() + (_THREAD_EXIT_TIMEOUT_S if self.is_used else 0.0)
        if has_channel():
            # The channel may belong to a finished event loop and be kept alive only by reference cycles.
            gc.collect()
            gc_deadline_s = time.monotonic() + _GC_TIMEOUT_S
            while has_channel() and time.monotonic() < gc_deadline_s:
                time.sleep(_POLL_S)
        while not has_channel():
            if not _has_native_threads():
                return False
            if time.monotonic() >= deadline:
                break
            time.sleep(_POLL_S)
        return True

    def after_fork_in_parent(self) -> None:
        """Resume the clients in the parent after a fork."""
        for client in self._suspended:
            client._resume_after_fork()
        self._suspended = []
        self.lock.release()

    def after_fork_in_child(self) -> None:
        """Reset the clients in the child after a fork."""
        self.is_grpc_unusable = self.is_grpc_unusable or self._was_grpc_running
        for client in self._suspended:
            client._reset_after_fork()
        self._suspended = []
        self.lock = threading.RLock()


_hooks = _ForkHooks()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_hooks.before_fork,
        after_in_parent=_hooks.after_fork_in_parent,
        after_in_child=_hooks.after_fork_in_child,
    )


def register_fork_participant(client: ForkParticipant) -> None:
    """Register `client` to be suspended before every fork, until it is garbage-collected."""
    with _hooks.lock:
        _hooks.clients.add(client)


def check_process(creator_pid: int) -> None:
    """Check that this process can use a connection that the process with the ID `creator_pid` created.

    Raises:
        Closed: `creator_pid` is another process, or this process was forked while gRPC was running.
    """
    if _hooks.is_grpc_unusable:
        raise Closed(
            "cannot use gRPC in this process because it was forked while gRPC threads were running; "
            "close AsyncClient and other gRPC channels before the fork, or use the 'spawn' start method "
            "of multiprocessing"
        )
    if creator_pid != os.getpid():
        raise Closed("cannot use a client that was created before a fork; create one in the child process")
    _hooks.is_used = True
