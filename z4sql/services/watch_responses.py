"""Sends changes of keys to many watchers, with one encoding and a bound on the memory of unsent responses."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Final
from weakref import WeakValueDictionary

from grpc import StatusCode

from raftcore.kv._pb import kv_pb2 as kv
from z4sql.proto import z4_pb2 as pb
from z4sql.rpc.errors import CallError
from z4sql.rpc.methods import Context
from z4sql.rpc.request_memory import RequestMemory

MAX_UNSENT_BYTES: Final = 128 << 20
"""The total size of large responses that wait for their clients."""
MAX_CONCURRENT_WRITES: Final = 8
"""The number of large responses that are written to one connection concurrently."""
_LARGE_BYTES: Final = 64 << 10
_SLOT_TIMEOUT_S: Final = 0.25
"""The time after which an unread response stops delaying the other watches of its connection."""
_MESSAGE_BYTES: Final = 1 << 20
"""With one more change, a message stays below the 4 MiB that gRPC clients accept by default."""


class WatchResponses:
    """The responses of all watches of a peer."""

    def __init__(self, max_unsent_bytes: int = MAX_UNSENT_BYTES) -> None:
        self._memory = RequestMemory(max_unsent_bytes)
        self._slots: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        self._latest: tuple[kv.Changes | None, list[bytes]] = None, []

    def encode(self, changes: kv.Changes, store: int) -> list[bytes]:
        """Return ``changes`` as encoded responses. Consecutive watchers of one message share the result.

        Args:
            changes: A message of a watch.
            store: The identity of its store.
        """
        if self._latest[0] is not changes:
            head = pb.WatchKeysResponse(store=store).SerializeToString()
            self._latest = changes, [head + part.SerializeToString() for part in _split(changes)]
        return self._latest[1]

    async def write(self, response: bytes, context: Context) -> None:
        """Write a response to a watch.

        Large responses of one connection take turns, so that they are buffered only as fast as they are read.

        Raises:
            CallError: UNAVAILABLE if the unsent responses exceed their limit and this one is the oldest.
        """
        if len(response) < _LARGE_BYTES:
            await context.write(response)
            return
        slots = self._slots.setdefault(context.peer(), asyncio.Semaphore(MAX_CONCURRENT_WRITES))
        await slots.acquire()
        writing = asyncio.get_running_loop().create_future()
        writing.add_done_callback(lambda _: slots.release())
        timer = asyncio.get_running_loop().call_later(_SLOT_TIMEOUT_S, writing.cancel)
        try:
            with self._memory.holder() as holder:
                async with holder.evictable(_slow_watcher()):
                    holder.hold(len(response))
                    await context.write(response)
        finally:
            timer.cancel()
            writing.cancel()


def _slow_watcher() -> CallError:
    return CallError(
        StatusCode.UNAVAILABLE,
        "watch closed: the server's buffer is full and this client is not reading responses. "
        "Resume from the last index that was received",
        reason="SLOW_WATCHER",
        retry_ms=1_000,
    )


def _split(changes: kv.Changes) -> Iterator[kv.Changes]:
    """Yield ``changes`` in messages that every client accepts. Only the last one carries the index."""
    if changes.ByteSize() <= 2 * _MESSAGE_BYTES:
        yield changes
        return
    part, size_bytes = kv.Changes(), 0
    for change in changes.changes:
        if size_bytes >= _MESSAGE_BYTES:
            yield part
            part, size_bytes = kv.Changes(), 0
        part.changes.append(change)
        size_bytes += change.ByteSize()
    part.index = changes.index
    yield part
