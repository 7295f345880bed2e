"""Holds the tasks that a handler has leased in advance, until it has a free slot."""

import math
from collections import OrderedDict
from typing import NamedTuple

from z4sql.client.consumer.leases import AsyncDelivery, LeaseRenewer, LeaseTable
from z4sql.client.lease_loss import lease_clock_s


class _Entry(NamedTuple):
    """The state of a waiting delivery. Its times are measured by `lease_clock_s`."""

    renewer: LeaseRenewer
    added_s: float
    expires_s: float
    """The time at which the task expires."""


class PrefetchBuffer:
    """A queue of deliveries that have not started, whose leases are renewed while they wait."""

    def __init__(self, leases: LeaseTable) -> None:
        self._leases = leases
        self._waiting: OrderedDict[AsyncDelivery, _Entry] = OrderedDict()

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def longest_wait_s(self) -> float:
        """How long the oldest delivery has been waiting, or 0 if the buffer is empty."""
        oldest = next(iter(self._waiting.values()), None)
        return 0.0 if oldest is None else lease_clock_s() - oldest.added_s

    def add(self, delivery: AsyncDelivery) -> None:
        """Queue a delivery. It is released if its lease is revoked or cannot be confirmed."""
        task = delivery.task
        now_s = lease_clock_s()

        expires_s = math.inf
        if task.expire_at is not None and task.last_attempt_at is not None:
            # The leader's clock applies to both timestamps, so clock skew does not affect the difference.
            expires_s = now_s + (task.expire_at - task.last_attempt_at).total_seconds()

        renewer = LeaseRenewer(delivery, _Waiter(self, delivery))
        self._waiting[delivery] = _Entry(renewer, now_s, expires_s)

    def take(self) -> AsyncDelivery | None:
        """Remove and return the oldest delivery that is known to be leased and has not expired, or None."""
        while self._waiting:
            delivery, (renewer, _, expires_s) = self._waiting.popitem(last=False)
            renewer.stop()

            is_leased = self._leases.has_recent_contact and not delivery.lost.is_set()
            if is_leased and lease_clock_s() < expires_s:
                return delivery
            self._leases.release(delivery)
        return None

    def release(self, delivery: AsyncDelivery) -> None:
        """Return a waiting task to the cluster, without using an attempt."""
        entry = self._waiting.pop(delivery)
        entry.renewer.stop()
        self._leases.release(delivery)

    def release_all(self) -> None:
        """Return all waiting tasks to the cluster."""
        for delivery in list(self._waiting):
            self.release(delivery)


class _Waiter:
    """The holder of a waiting task's lease."""

    def __init__(self, buffer: PrefetchBuffer, delivery: AsyncDelivery) -> None:
        self._buffer = buffer
        self._delivery = delivery

    def on_lease_lost(self, _reason: str, /) -> None:
        self._buffer.release(self._delivery)
