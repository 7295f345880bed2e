"""Sends key-value changes to watching clients.

Each change is encoded only once for all clients, and the memory of unsent responses is limited.
"""

import asyncio
from collections.abc import Iterator
from typing import Final
from weakref import WeakValueDictionary

from grpc import StatusCode

from raftcore.kv._pb import kv_pb2 as kv
from raftcore.kv.watches import hold_slot
from z4sql.proto import z4_pb2 as pb
from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.methods import Context
from z4sql.server.rpc.request_memory import RequestMemory

MAX_UNSENT_BYTES: Final = 128 << 20
"""Maximum total size of the large watch responses that clients have not read yet, in bytes."""
MAX_CONCURRENT_WRITES: Final = 8
"""Maximum number of large watch responses that are written to one connection concurrently."""
_LARGE_BYTES: Final = 64 << 10
_SLOT_TIMEOUT_S: Final = 0.25
"""How long an unread response may delay the other watches on the same connection, in seconds."""
_MESSAGE_BYTES: Final = 1 << 20
"""Target size of one watch response, in bytes.

A response can exceed this size by one change and still fit into gRPC's default message limit of 4 MiB.
"""


class WatchResponses:
    """Encodes and sends the responses of all key-value watches on a peer, within a shared memory limit."""

    def __init__(self, max_unsent_bytes: int = MAX_UNSENT_BYTES) -> None:
        self._memory = RequestMemory(max_unsent_bytes)
        self._slots: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        self._latest_changes: kv.Changes | None = None
        self._latest_responses: list[bytes] = []

    def encode(self, changes: kv.Changes, store: int) -> list[bytes]:
        """Encode a set of key changes as one or more WatchKeysResponse messages.

        The latest result is cached, so changes that go to many watchers are encoded only once.

        Args:
            changes: The changes to send.
            store: The ID of the key-value store in which the changes occurred.
        """
        if changes is not self._latest_changes:
            # Concatenating encoded protobuf messages merges their fields, and a WatchKeysResponse has the
            # fields of `kv.Changes` under the same numbers.
            head = pb.WatchKeysResponse(store=store).SerializeToString()
            self._latest_responses = [head + part.SerializeToString() for part in _split(changes)]
            self._latest_changes = changes
        return self._latest_responses

    async def write(self, response: bytes, context: Context) -> None:
        """Send an encoded response to a watching client.

        Only a few large responses are written to a connection at a time, so that the peer does not buffer
        them faster than the client reads them.

        Raises:
            CallError: UNAVAILABLE if unsent responses exceed their memory limit and this response is the
                oldest.
        """
        if len(response) < _LARGE_BYTES:
            await context.write(response)
            return

        slots = self._slots.setdefault(context.peer(), asyncio.Semaphore(MAX_CONCURRENT_WRITES))
        async with hold_slot(slots, _SLOT_TIMEOUT_S):
            with self._memory.holder() as holder:
                async with holder.evictable(_slow_watcher()):
                    holder.hold(len(response))
                    await context.write(response)


def _slow_watcher() -> CallError:
    return CallError(
        StatusCode.UNAVAILABLE,
        "watch closed: the server's buffer is full and this client is not reading responses. "
        "Resume from the last index that was received",
        reason="SLOW_WATCHER",
        retry_ms=1_000,
    )


def _split(changes: kv.Changes) -> Iterator[kv.Changes]:
    """Split `changes` into messages that fit into gRPC's default size limit.

    Only the last message includes the log index from which a client can resume.
    """
    if changes.ByteSize() <= 2 * _MESSAGE_BYTES:
        yield changes
        return

    part = kv.Changes()
    size_bytes = 0
    for change in changes.changes:
        if size_bytes >= _MESSAGE_BYTES:
            yield part
            part = kv.Changes()
            size_bytes = 0
        part.changes.append(change)
        size_bytes += change.ByteSize()

    part.index = changes.index
    yield part
