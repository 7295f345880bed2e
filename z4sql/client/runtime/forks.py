"""Determines whether gRPC can run in this process.

gRPC hangs if gevent has replaced threads, and in the child of a fork during which its threads were running.
Clients then make their unary calls over HTTP, and streams fail immediately.
"""

import _thread  # noqa: PLC2701 - This is a documented module.
import gc
import os
import select
import threading
import time
from contextlib import suppress
from inspect import isbuiltin
from pathlib import Path
from typing import Final

from z4sql.client.errors import Closed

_POLLER_THREAD_NAME: Final = "_poll_wrapper"
"""The text that identifies gRPC's asyncio polling thread by name. The thread runs while any channel
exists.
"""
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
"""The names of gRPC's native threads, truncated to Linux's limit of 15 characters.

These threads exit soon after the last channel is closed.
"""
_THREADS_DIRECTORY: Final = Path("/proc/self/task")
_THREAD_EXIT_TIMEOUT_S: Final = 1.0
_GC_TIMEOUT_S: Final = 0.1
_POLL_S: Final = 0.001


def _has_channel() -> bool:
    """Return True if this process has an asyncio gRPC channel."""
    return any(_POLLER_THREAD_NAME in thread.name for thread in threading.enumerate())


def _has_native_threads() -> bool:
    """Return True if any of gRPC's native threads is running."""
    for thread in _THREADS_DIRECTORY.iterdir():
        with suppress(OSError):  # The thread has exited.
            name = (thread / "comm").read_text(errors="replace").strip()
            if name in _NATIVE_THREAD_NAMES:
                return True
    return False


class _ForkHooks:
    """Tracks the process in which gRPC's threads were started."""

    def __init__(self) -> None:
        self.grpc_pid = 0
        """The ID of the process that has used gRPC, or 0 if none has.

        A child that is forked without running Python's fork hooks inherits the value.
        """
        self._child_grpc_pid: int | None = None

    def before_fork(self) -> None:
        """Record whether gRPC's threads are running at the time of the fork."""
        if self.grpc_pid not in (0, os.getpid()):
            return  # This process has itself inherited a running gRPC, and so will its child.

        self._child_grpc_pid = os.getpid() if self._is_grpc_still_running() else 0

    def _is_grpc_still_running(self) -> bool:
        """Wait briefly for gRPC's threads to exit, and return True if some may still be running."""
        if not _THREADS_DIRECTORY.is_dir():
            # Threads can be listed only on Linux. Elsewhere, assume that they run if gRPC was ever used.
            return bool(self.grpc_pid) or _has_channel()

        # Wait only if a z4 client started the threads. Those of another library will not exit.
        timeout_s = _THREAD_EXIT_TIMEOUT_S if self.grpc_pid else 0.0
        deadline_s = time.monotonic() + timeout_s

        if _has_channel():
            # The channel may belong to a finished event loop and be kept alive only by reference cycles.
            gc.collect()
            gc_deadline_s = time.monotonic() + _GC_TIMEOUT_S
            while _has_channel() and time.monotonic() < gc_deadline_s:
                time.sleep(_POLL_S)

        # The native threads exit only after the last channel is closed.
        while not _has_channel():
            if not _has_native_threads():
                return False
            if time.monotonic() >= deadline_s:
                break
            time.sleep(_POLL_S)
        return True

    def after_fork_in_parent(self) -> None:
        """Discard the result of `before_fork`, which is valid for one fork only."""
        self._child_grpc_pid = None

    def after_fork_in_child(self) -> None:
        """Record in the child whether gRPC was running at the time of the fork.

        Some servers call this hook without having called `before_fork`.
        """
        if self._child_grpc_pid is not None:
            self.grpc_pid = self._child_grpc_pid
            self._child_grpc_pid = None


_hooks = _ForkHooks()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_hooks.before_fork,
        after_in_parent=_hooks.after_fork_in_parent,
        after_in_child=_hooks.after_fork_in_child,
    )


def has_native_threading() -> bool:
    """Return False if gevent or a similar library has replaced threads or `select`."""
    return isbuiltin(_thread.start_new_thread) and isbuiltin(select.select)


def can_use_grpc() -> bool:
    """Return True if gRPC can run in this process."""
    return _hooks.grpc_pid in (0, os.getpid()) and has_native_threading()


def check_threads() -> None:
    """Raise `RuntimeError` if threads are monkey-patched into greenlets, which would make gRPC hang."""
    if not has_native_threading():
        raise RuntimeError(
            "cannot open a gRPC stream because threads or select are monkey-patched; call "
            "gevent.monkey.patch_all(thread=False, select=False), or run this part in another process"
        )


def claim_grpc() -> None:
    """Record that this process is about to use gRPC.

    Raises:
        RuntimeError: Threads are monkey-patched.
        Closed: This process was forked while gRPC was running.
    """
    check_threads()
    if not can_use_grpc():
        raise Closed(
            "cannot open a gRPC stream because this process was forked while gRPC threads were running; "
            "close the clients and other gRPC channels before the fork, or use the 'spawn' start method "
            "of multiprocessing"
        )
    _hooks.grpc_pid = os.getpid()
