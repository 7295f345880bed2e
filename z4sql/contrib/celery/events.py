"""Sends Celery's monitoring events in the background, so that a worker does not wait for z4 to store them."""

import logging
import threading
from collections import deque
from collections.abc import Sequence
from itertools import groupby
from operator import itemgetter
from typing import Final, Protocol

from z4sql.client.errors import Z4Error
from z4sql.contrib.celery.envelopes import Envelope

_MAX_PENDING: Final = 10_000
"""The number of unsent messages beyond which the oldest are dropped. Events are not guaranteed to arrive."""
_MAX_BATCH: Final = 100

_log = logging.getLogger(__name__)


def is_event(message: Envelope) -> bool:
    """Return True if `message` is a transient message with the headers of Celery's event dispatcher."""
    is_transient: bool = message["properties"].get("delivery_mode") == 1
    return is_transient and list(message["headers"]) == ["hostname"]


class Router(Protocol):
    """The interface through which `EventSender` publishes Celery's monitoring events to an exchange."""

    def route(self, exchange: str, messages: Sequence[Envelope]) -> None: ...


class EventSender:
    """Queues Celery's monitoring events and sends them from a background thread.

    The thread runs only while events are queued. The process waits for the thread before exiting.
    """

    def __init__(self, router: Router) -> None:
        self._router = router
        self._lock = threading.Lock()
        self._pending: deque[tuple[str, Envelope]] = deque(maxlen=_MAX_PENDING)
        self._thread: threading.Thread | None = None

    def add(self, exchange: str, message: Envelope) -> None:
        with self._lock:
            self._pending.append((exchange, message))
            if self._thread is None:
                thread = threading.Thread(target=self._run, name="z4 events", daemon=False)
                thread.start()
                self._thread = thread

    def flush(self) -> None:
        """Wait until all events have been sent or dropped."""
        thread = self._thread  # The thread clears the attribute when it exits.
        if thread is not None:
            thread.join()

    def _run(self) -> None:
        while batch := self._take_batch():
            try:
                for exchange, items in groupby(batch, itemgetter(0)):
                    self._router.route(exchange, [message for _, message in items])
            except Z4Error as error:
                _log.warning("dropped up to %d event messages: %s", len(batch) + len(self._pending), error)
                with self._lock:
                    self._pending.clear()

    def _take_batch(self) -> list[tuple[str, Envelope]]:
        with self._lock:
            if not self._pending:
                self._thread = None

            count = min(len(self._pending), _MAX_BATCH)
            return [self._pending.popleft() for _ in range(count)]
