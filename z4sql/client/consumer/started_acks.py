"""Tracks the acks that a blocking consumer has started without waiting for their outcomes."""

import asyncio
import threading
from itertools import islice
from typing import Final

from z4sql.client.blocking import LoopThread
from z4sql.client.consumer.leases import AsyncDelivery
from z4sql.client.consumer.outbox import Outcome
from z4sql.client.errors import Closed, Z4Error
from z4sql.client.model import encode_result

_MAX_LISTED_TASKS: Final = 10


class StartedAcks:
    """The acks of one consumer that are in flight or have failed. Any thread may start one."""

    def __init__(self, thread: LoopThread) -> None:
        self._thread = thread
        self._lock = threading.RLock()
        """A reentrant lock, because a signal handler may close the consumer in the thread that holds it."""
        self._is_finishing = False
        self._unconfirmed: dict[tuple[str, str, int], str] = {}
        """The outcome so far of each ack that is not confirmed, by its namespace, task ID and lease."""
        self._running: set[asyncio.Task[object]] = set()

    def start(self, delivery: AsyncDelivery, result: bytes | str) -> None:
        """Send an ack in the background. A mistake of the caller raises immediately, as it does in `ack`."""
        content = encode_result(result)
        key = (delivery.task.namespace, delivery.task.id, delivery.token)

        # The lock orders each ack before `finish`, which would otherwise not wait for it.
        with self._lock:
            if self._is_finishing:
                raise Closed("cannot start an ack, because the consumer is closed")
            if key in self._unconfirmed or delivery.is_settled:
                raise RuntimeError(f"{delivery!r} is already settled; a delivery can be settled only once")

            self._unconfirmed[key] = Outcome.UNKNOWN.value
            self._thread.submit(self._ack(key, delivery, content))

    def finish(self) -> None:
        """Reject further acks, and wait until each one has an outcome, which the client's timeout bounds."""
        with self._lock:
            self._is_finishing = True
        self._thread.wait(self._wait_for_outcomes())

    def take_problem(self) -> str | None:
        """Return an error message about the unconfirmed acks, or None. Each ack is reported only once."""
        unconfirmed = self._unconfirmed.copy()
        self._unconfirmed.clear()
        if not unconfirmed:
            return None

        first = islice(unconfirmed.items(), _MAX_LISTED_TASKS)
        listed = ", ".join(f"{namespace}/{task_id} ({outcome})" for (namespace, task_id, _), outcome in first)
        return (
            f"the cluster did not confirm {len(unconfirmed)} of the started acks, including {listed}. "
            "These tasks may be delivered again. An ack is stale if its task was canceled or deleted, or if "
            "its lease expired, which a longer ack_deadline prevents"
        )

    async def _ack(self, key: tuple[str, str, int], delivery: AsyncDelivery, result: bytes) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._running.add(task)
        try:
            outcome = await delivery.ack(result)
        except (Z4Error, RuntimeError) as error:
            self._unconfirmed[key] = str(error)
            return
        finally:
            self._running.remove(task)

        if outcome is Outcome.DONE:
            self._unconfirmed.pop(key, None)
        else:
            self._unconfirmed[key] = outcome.value

    async def _wait_for_outcomes(self) -> None:
        # The loop starts its coroutines in order, so every earlier ack has been added.
        if self._running:
            await asyncio.wait(self._running)
