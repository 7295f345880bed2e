"""Keeps the backlog of a client's writes out of the queues in which all later writes would wait for it."""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from google.protobuf.message import Message

from z4sql.proto import z4_pb2 as pb
from z4sql.server.rpc.clients import get_tenant
from z4sql.server.rpc.errors import CallError, buffer_full

WINDOW_ITEMS: Final = 128
"""The weight of the writes in flight, which is divided equally among the clients that are writing."""
MIN_CLIENT_ITEMS: Final = 4
LARGE_ITEMS: Final = 16
"""The weight from which a write also waits for the large writes of other clients."""
_ITEM_BYTES: Final = 16 << 10
"""The size that counts as one write. A window then holds one full log entry and the next one."""
_MAX_WAIT_S: Final = 10.0
_ABANDONED_S: Final = 0.25
"""How long a canceled write still counts, in seconds. Canceling a call does not withdraw its command."""


def weigh(size_bytes: int, request: Message | None = None) -> int:
    """Return the number of small writes that cost about as much as a request of `size_bytes`."""
    if isinstance(request, pb.EndLeaseRequest):
        return WINDOW_ITEMS  # Each of these needs a separate log entry.

    writes = 1
    if isinstance(request, pb.WriteKeysRequest):
        writes = max(len(request.operations) + len(request.conditions), 1)
    elif isinstance(request, pb.ChangeTaskRequest):
        writes += len(request.further_tasks)
    return writes + size_bytes // _ITEM_BYTES


@dataclass(slots=True)
class _Writer:
    """The weight of one client's writes in flight, and the weight of each of its waiting writes."""

    items: int = 0
    waiting: OrderedDict[asyncio.Future[None], int] = field(default_factory=OrderedDict)


class WriteWindow:
    """Limits the writes that each client has in flight. A write waits only for those of its own client."""

    def __init__(self) -> None:
        self._writers: dict[Hashable, _Writer] = {}

    async def run[T](
        self, client: Hashable, items: int, write: Callable[[], Awaitable[T]], wait_s: float = _MAX_WAIT_S
    ) -> T:
        """Call `write`, whose weight is `items`, once `client` has capacity, and return its result.

        Raises:
            CallError: RESOURCE_EXHAUSTED if the write could not start within `wait_s` seconds.
        """
        writer = self._writers.get(client)
        if writer is None:
            # A client's only write always starts, however large it is.
            self._writers[client] = _Writer(items)
        elif not writer.waiting and self._has_capacity(writer):
            writer.items += items
        else:
            await self._wait(client, items, wait_s)

        try:
            result = await write()
        except asyncio.CancelledError:
            asyncio.get_running_loop().call_later(_ABANDONED_S, self._release, client, items)
            raise
        except Exception:
            self._release(client, items)
            raise
        self._release(client, items)
        return result

    def _has_capacity(self, writer: _Writer) -> bool:
        return writer.items < max(MIN_CLIENT_ITEMS, WINDOW_ITEMS // len(self._writers))

    async def _wait(self, client: Hashable, items: int, wait_s: float) -> None:
        """Wait until `_release` admits the write, which also adds its weight to the client's."""
        loop = asyncio.get_running_loop()
        waiting = self._writers[client].waiting
        turn = loop.create_future()
        waiting[turn] = items

        # Most writes of a busy client wait, and `asyncio.timeout` would cost more than all the rest.
        timer = loop.call_later(wait_s, _reject, turn)
        try:
            await turn
        except asyncio.CancelledError, CallError:
            # If the write has already left the queue, its weight was added and must be released.
            was_admitted = waiting.pop(turn, None) is None
            if was_admitted:
                self._release(client, items)
            raise
        finally:
            timer.cancel()

    def _release(self, client: Hashable, items: int) -> None:
        """Subtract the weight of a write, and admit the client's waiting writes in order of arrival."""
        writer = self._writers[client]
        writer.items -= items

        while writer.waiting and self._has_capacity(writer):
            turn, next_items = writer.waiting.popitem(last=False)
            writer.items += next_items
            if not turn.done():
                turn.set_result(None)

        if not writer.items:
            del self._writers[client]


def _reject(turn: asyncio.Future[None]) -> None:
    if not turn.done():
        turn.set_exception(buffer_full())


class LargeWrites:
    """Limits the large writes that all clients together have in flight, and lets tenants take turns.

    A `WriteWindow` admits one write of any size per client, so it does not bound those of many connections.
    The large writes of one kind together get one window.
    """

    def __init__(self) -> None:
        self._by_tenant = WriteWindow()
        self._total = WriteWindow()

    async def run[T](self, client: str, kind: Hashable, items: int, write: Callable[[], Awaitable[T]]) -> T:
        """Call `write`, whose weight is `items`, in turn with the other large writes of the same `kind`.

        Raises:
            CallError: RESOURCE_EXHAUSTED if the write could not start in time.
        """
        admit = partial(self._total.run, kind, items, write)
        return await self._by_tenant.run((get_tenant(client), kind), items, admit)
