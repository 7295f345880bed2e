"""Lets a long loop share the event loop with Raft and with other calls."""

import asyncio
import time
from collections.abc import Iterable
from typing import Final, Self

SLICE_S: Final = 0.002
"""How long a loop runs before it yields to the event loop, in seconds."""


class TimeSliced[T]:
    """An asynchronous iterator over `items` that yields to the event loop every `SLICE_S` seconds.

    The time includes the body of the loop. The replica can change between any two items.
    """

    def __init__(self, items: Iterable[T]) -> None:
        self._items = iter(items)
        self._yield_at_s = time.perf_counter() + SLICE_S

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        if time.perf_counter() >= self._yield_at_s:
            await asyncio.sleep(0)
            self._yield_at_s = time.perf_counter() + SLICE_S
        for item in self._items:
            return item
        raise StopAsyncIteration
