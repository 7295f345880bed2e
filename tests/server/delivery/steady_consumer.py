"""A simulated consumer that works at a constant rate."""

import asyncio

from tests.server.delivery.world import DeliveryWorld, Listener
from z4sql.server.delivery.consumers.consumer import Consumer


class SteadyConsumer:
    """A consumer that acks its tasks in order, and requests one more task for each one that it acks."""

    def __init__(self, world: DeliveryWorld, namespaces: list[str], credit: int) -> None:
        self.received_tasks: list[str] = []
        self._wake = asyncio.Event()
        self._consumer: Consumer = world.dispatcher.register(
            namespaces,
            "steady",
            credit=credit,
            listener=Listener(on_ready=self._wake.set),
        )

    def request_tasks(self, count: int) -> None:
        self._consumer.add_credit(count)

    async def wait_for_tasks(self, count: int) -> list[str]:
        """Wait for at least ``count`` deliveries and return their namespaces."""
        while len(self.received_tasks) < count:
            await self._wake.wait()
            self._wake.clear()
            for delivery in self._consumer.take(100, 1 << 20):
                self.received_tasks.append(delivery.namespace)
                self._consumer.acknowledge([delivery.token], lambda *_: self._consumer.add_credit(1))
        return self.received_tasks
