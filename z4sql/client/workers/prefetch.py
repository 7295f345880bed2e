"""Holds the tasks that a handler has leased in advance, until it has a free slot."""

from __future__ import annotations

from collections import OrderedDict

from z4sql.client.consumer.leases import Delivery, LeaseRenewer


class PrefetchBuffer:
    """A queue of deliveries that have not started, whose leases are renewed while they wait."""

    def __init__(self) -> None:
        self._waiting: OrderedDict[Delivery, LeaseRenewer] = OrderedDict()

    def add(self, delivery: Delivery) -> None:
        """Queue a delivery. It is released if its lease is revoked or cannot be confirmed."""
        self._waiting[delivery] = LeaseRenewer(delivery, _Waiter(self, delivery))

    def take(self) -> Delivery | None:
        """Remove and return the oldest delivery whose lease is certain to be valid, or None."""
        while self._waiting:
            delivery, renewer = self._waiting.popitem(last=False)
            renewer.stop()
            if not delivery.lost.is_set():
                return delivery
            delivery.leases.release(delivery)
        return None

    def release(self, delivery: Delivery) -> None:
        """Return a waiting task to the cluster, without using an attempt."""
        self._waiting.pop(delivery).stop()
        delivery.leases.release(delivery)

    def release_all(self) -> None:
        """Return all waiting tasks to the cluster."""
        for delivery in list(self._waiting):
            self.release(delivery)


class _Waiter:
    """The holder of a waiting task's lease."""

    def __init__(self, buffer: PrefetchBuffer, delivery: Delivery) -> None:
        self._buffer = buffer
        self._delivery = delivery

    def on_lease_lost(self, _reason: str, /) -> None:
        self._buffer.release(self._delivery)
