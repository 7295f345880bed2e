"""Matches consumers that have credit with the delivery queues that are waiting for a consumer.

Consumers and queues never refer to each other directly. They meet in one `Pool` per subscribed name or
pattern, so that the leader's work is not the product of the number of consumers and of namespaces.
"""

import asyncio
from collections import OrderedDict
from itertools import islice
from typing import Protocol

from z4sql.server.delivery.consumers.consumer import Consumer


class PooledQueue(Protocol):
    """The delivery queue of a namespace. `z4sql.server.delivery.queues.due_queue.DueQueue` implements it."""

    last_command: int
    """The number of the queue's latest lease command, among the commands of all queues."""

    def wake(self) -> None:
        """Schedule the queue to check for due tasks soon."""


class Pool:
    """The consumers that subscribe to the namespace or pattern ``name``, and the queues that match it.

    Attributes:
        queues: The matching queues by namespace.
        consumer_count: The number of registered consumers.
        ready: The consumers that have credit. An entry is removed only when it is found to have none.
        starved: The queues that may have due tasks but found no consumer, the longest waiting first.
        expiry: The timer that closes the pool, if it has no consumers.
    """

    __slots__ = ("consumer_count", "expiry", "name", "queues", "ready", "starved")

    def __init__(self, name: str) -> None:
        self.name = name
        self.queues: dict[str, PooledQueue] = {}
        self.consumer_count = 0
        self.ready: OrderedDict[Consumer, None] = OrderedDict()
        self.starved: OrderedDict[PooledQueue, None] = OrderedDict()
        self.expiry: asyncio.TimerHandle | None = None

    def has_credit(self) -> bool:
        """Return True if a consumer can accept a task."""
        while self.ready:
            first = next(iter(self.ready))
            if first.wants:
                return True
            del self.ready[first]
        return False

    def wake_next(self) -> None:
        """Wake the queue that has waited longest for a consumer, if there is one with credit."""
        if self.starved and self.has_credit():
            longest_waiting = next(iter(self.starved))
            longest_waiting.wake()

    def sample(self, count: int) -> list[Consumer]:
        """Return at most ``count`` consumers with credit. Successive calls rotate through all of them."""
        must_rotate = len(self.ready) > count
        found = []
        for consumer in list(islice(self.ready, count)):
            if not consumer.wants:
                del self.ready[consumer]
                continue

            found.append(consumer)
            if must_rotate:
                self.ready.move_to_end(consumer)
        return found
