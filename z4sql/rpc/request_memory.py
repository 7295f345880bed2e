"""Memory that requests of many callers take together: beyond its limit the slowest of them gives way."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

from z4sql.rpc.errors import CallError


class RequestMemory:
    """Counts what requests, or streams of them, hold, and what they still have to give back."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._held_bytes = 0
        self._yielding: set[Holder] = set()

    @property
    def is_crowded(self) -> bool:
        """Half of it is in use: who has much of it should take no more."""
        return self._held_bytes > self._bytes_max // 2

    @contextmanager
    def holder(self) -> Iterator[Holder]:
        """All that it holds is given back when the context ends."""
        holder = Holder(self)
        try:
            yield holder
        finally:
            holder.leave()

    def count(self, more_bytes: int) -> None:
        self._held_bytes += more_bytes
        while more_bytes > 0 and self._held_bytes > self._bytes_max and self._make_room():
            continue

    def _make_room(self) -> bool:
        """Whether there was any; of no use are those who hold next to nothing."""
        holders = [one for one in self._yielding if one.held_bytes]
        if not holders:
            return False
        little_bytes = sum(one.held_bytes for one in holders) / len(holders) / 2
        large = [one for one in holders if one.held_bytes >= little_bytes]
        min(large, key=lambda one: one.progress_s).give_way()
        return True

    def may_ask(self, holder: Holder, *, is_asked: bool) -> None:
        """Whether ``holder`` may be asked to give way."""
        (self._yielding.add if is_asked else self._yielding.discard)(holder)


class Holder:
    """A request, or a stream of them, that takes memory."""

    def __init__(self, memory: RequestMemory) -> None:
        self.memory = memory
        self.held_bytes = 0
        self.progress_s = 0.0
        """When it last went on."""
        self.gives_way = False
        self._has_left = False
        self._patience = asyncio.timeout(None)

    def hold(self, more_bytes: int) -> None:
        """Fewer when negative. Without effect once it has given way, or left."""
        if not self._has_left:
            if not self.held_bytes:
                self.goes_on()
            self.held_bytes += more_bytes
            self.memory.count(more_bytes)

    def goes_on(self) -> None:
        self.progress_s = time.monotonic()

    @asynccontextmanager
    async def yielding(self, refusal: CallError, patience_s: float | None = None) -> AsyncIterator[None]:
        """Work that is broken off when others need the room: ``refusal`` is raised then.

        :raises TimeoutError: it took longer than ``patience_s``.
        """
        self._patience = asyncio.timeout(patience_s)
        self.memory.may_ask(self, is_asked=True)
        try:
            async with self._patience:
                yield
        except TimeoutError:
            if not self.gives_way:
                raise
        finally:
            self.memory.may_ask(self, is_asked=False)
        if self.gives_way:
            raise refusal

    def give_way(self) -> None:
        self.gives_way = True
        self.leave()
        self.memory.may_ask(self, is_asked=False)
        if not self._patience.expired():
            self._patience.reschedule(0.0)

    def leave(self) -> None:
        self._has_left = True
        self.memory.count(-self.held_bytes)
        self.held_bytes = 0
