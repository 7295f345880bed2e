"""The blocking versions of a consumer and its deliveries."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from types import TracebackType
from typing import Self

from z4sql.client.blocking import Blocking, LoopThread, blocking_call
from z4sql.client.consumer.consumer import AsyncConsumer
from z4sql.client.consumer.leases import AsyncDelivery
from z4sql.client.errors import Closed


class Delivery(Blocking[AsyncDelivery]):
    """The blocking version of `AsyncDelivery`: a leased task that must be settled exactly once."""

    def __init__(self, delivery: AsyncDelivery, thread: LoopThread) -> None:
        super().__init__(delivery, thread)
        self.task = delivery.task
        """The `Task` as it was when the leader granted the lease."""
        self.lost = delivery.lost
        """An event that is set while the lease has ended or may have ended.

        Check it with `lost.is_set()`, because `lost.wait()` requires asyncio.
        """

    @property
    def revocation(self) -> str:
        """Why the task was taken from this consumer, or an empty string. See `AsyncDelivery.revocation`."""
        return self._inner.revocation

    report_start = blocking_call(AsyncDelivery.report_start)
    ack = blocking_call(AsyncDelivery.ack)
    nack = blocking_call(AsyncDelivery.nack)
    dead = blocking_call(AsyncDelivery.dead)
    release = blocking_call(AsyncDelivery.release)
    snooze = blocking_call(AsyncDelivery.snooze)
    extend = blocking_call(AsyncDelivery.extend)
    report_progress = blocking_call(AsyncDelivery.report_progress)
    store_step = blocking_call(AsyncDelivery.store_step)
    sleep = blocking_call(AsyncDelivery.sleep)


class Consumer:
    """The blocking version of `AsyncConsumer`: a context manager and an iterator of deliveries."""

    def __init__(self, consumer: AsyncConsumer, thread: LoopThread) -> None:
        self._consumer = consumer
        self._thread = thread

    def __enter__(self) -> Self:
        self._thread.wait(self._consumer.__aenter__())
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def __iter__(self) -> Iterator[Delivery]:
        for delivery in self._thread.iterate(self._consumer):
            yield Delivery(delivery, self._thread)

    def drain(self) -> None:
        """Stop receiving new tasks.

        Tasks already received can still be acked or nacked. This method is thread-safe.
        """
        self._thread.wait(self._consumer.drain())

    def close(self) -> None:
        """Wait up to 5 seconds for the responses to pending requests, then close the stream."""
        with suppress(Closed):
            self._thread.wait(self._consumer.close())
