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

_POLLING: Final = "_poll_wrapper"
"""The function that gRPC's asyncio polling thread runs. The thread exists as long as any channel does."""
_NATIVE: Final = frozenset(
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
_THREADS: Final = Path("/proc/self/task")
_HOLD_TIMEOUT_S: Final = 2.0
_END_TIMEOUT_S: Final = 1.0
_COLLECTED_TIMEOUT_S: Final = 0.1
_POLL_S: Final = 0.001


class Forked(Protocol):
    """A client that remains usable after a fork."""

    def hold(self) -> threading.Event:
        """Close the channels and suspend calls until `go_on`. Return an event that signals completion."""
        ...

    def go_on(self) -> None:
        """Resume calls in the parent process."""
        ...

    def begin_anew(self) -> None:
        """Reset the client for use in the child process."""
        ...


def has_channel() -> bool:
    """Return True if this process has an asyncio gRPC channel."""
    return any(_POLLING in thread.name for thread in threading.enumerate())


def _has_native_threads() -> bool:
    """Return True if any of gRPC's native threads is running."""
    for thread in _THREADS.iterdir():
        with suppress(OSError):  # The thread has exited.
            if (thread / "comm").read_text(errors="replace").strip() in _NATIVE:
                return True
    return False


class _Forks:
    """The fork hooks of this process, and the state that it inherited from its own fork."""

    def __init__(self) -> None:
        self.clients: WeakSet[Forked] = WeakSet()
        self.forking = threading.RLock()
        """The lock that is held during a fork, so that creating a client waits until the fork is complete."""
        self.is_used = False
        """Whether a client of this process has ever had a channel."""
        self.is_cut_off = False
        """Whether gRPC was running when this process was forked, which makes it unusable here."""
        self._held: list[Forked] = []
        self._at_work = False

    def before(self) -> None:
        """Suspend all clients before a fork, and record whether gRPC's threads are still running."""
        self.forking.acquire()
        self._held = list(self.clients)
        for held in [client.hold() for client in self._held]:
            held.wait(_HOLD_TIMEOUT_S)
        self._at_work = self._stays_at_work()

    def _stays_at_work(self) -> bool:
        """Wait briefly for gRPC's threads to exit, and return True if some may still be running."""
        if not _THREADS.is_dir():
            # Threads can be listed only on Linux. Elsewhere, assume that they run if gRPC was ever used.
            return self.is_used or has_channel()
        # Wait only if a z4 client started the threads. Those of another library will not exit.
        deadline = time.monotonic() + (_END_TIMEOUT_S if self.is_used else 0.0)
        if has_channel():
            # The channel may belong to a finished event loop and be kept alive only by reference cycles.
            gc.collect()
            collected_s = time.monotonic() + _COLLECTED_TIMEOUT_S
            while has_channel() and time.monotonic() < collected_s:
                time.sleep(_POLL_S)
        while not has_channel():
            if not _has_native_threads():
                return False
            if time.monotonic() >= deadline:
                break
            time.sleep(_POLL_S)
        return True

    def in_parent(self) -> None:
        """Resume the clients in the parent after a fork."""
        for client in self._held:
            client.go_on()
        self._held = []
        self.forking.release()

    def in_child(self) -> None:
        """Reset the clients in the child after a fork."""
        self.is_cut_off = self.is_cut_off or self._at_work
        for client in self._held:
            client.begin_anew()
        self._held = []
        self.forking = threading.RLock()


_forks = _Forks()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_forks.before, after_in_parent=_forks.in_parent, after_in_child=_forks.in_child
    )


def take_across(client: Forked) -> None:
    """Register `client` to be suspended before every fork, until it is garbage-collected."""
    with _forks.forking:
        _forks.clients.add(client)


def check_process(maker: int) -> None:
    """Check that this process can use a connection that the process with the ID `maker` created.

    Raises:
        Closed: `maker` is another process, or this process was forked while gRPC was running.
    """
    if _forks.is_cut_off:
        raise Closed(
            "this process was forked while gRPC was at work in its parent, and gRPC does not outlive that: "
            "close AsyncClient and other users of gRPC before the fork, or start processes with "
            "multiprocessing's 'spawn'"
        )
    if maker != os.getpid():
        raise Closed("this client was made before a fork: make one in the new process")
    _forks.is_used = True
