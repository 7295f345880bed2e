"""The blocking versions of a consumer and its deliveries."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from types import TracebackType
from typing import Self

from z4sql.client.blocking import Blocking, LoopThread, blocking_call
from z4sql.client.consumer.consumer import Consumer
from z4sql.client.consumer.leases import Delivery
from z4sql.client.errors import Closed


class BlockingDelivery(Blocking[Delivery]):
    """The blocking version of `Delivery`: a leased task that must be settled exactly once."""

    def __init__(self, delivery: Delivery, thread: LoopThread) -> None:
        super().__init__(delivery, thread)
        self.task = delivery.task
        self.lost = delivery.lost
        """An event that is set while the lease has ended or may have ended.

        Check it with `lost.is_set()`, because `lost.wait()` requires asyncio.
        """

    @property
    def revocation(self) -> str:
        """Why the task was taken from this consumer, or an empty string. See `Delivery.revocation`."""
        return self._inner.revocation

    report_start = blocking_call(Delivery.report_start)
    ack = blocking_call(Delivery.ack)
    nack = blocking_call(Delivery.nack)
    dead = blocking_call(Delivery.dead)
    release = blocking_call(Delivery.release)
    snooze = blocking_call(Delivery.snooze)
    extend = blocking_call(Delivery.extend)
    report_progress = blocking_call(Delivery.report_progress)
    store_step = blocking_call(Delivery.store_step)
    sleep = blocking_call(Delivery.sleep)


class BlockingConsumer:
    """The blocking version of `Consumer`: a context manager and an iterator of deliveries."""

    def __init__(self, consumer: Consumer, thread: LoopThread) -> None:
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

    def __iter__(self) -> Iterator[BlockingDelivery]:
        for delivery in self._thread.iterate(self._consumer):
            yield BlockingDelivery(delivery, self._thread)

    def drain(self) -> None:
        """Stop receiving new tasks.

        Tasks already received can still be acked or nacked. This method is thread-safe.
        """
        self._thread.wait(self._consumer.drain())

    def close(self) -> None:
        """Wait up to 5 seconds for the responses to pending requests, then close the stream."""
        with suppress(Closed):
            self._thread.wait(self._consumer.close())
