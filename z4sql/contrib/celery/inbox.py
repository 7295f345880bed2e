"""Passes messages from the background threads to the thread that runs the consumers' callbacks."""

import socket
import threading
from collections import defaultdict, deque
from contextlib import suppress
from typing import Any

from z4sql.contrib.celery.envelopes import Envelope


class Inbox:
    """Holds a connection's in-memory queues, and wakes the consuming thread when a message arrives."""

    def __init__(self) -> None:
        self.queues: defaultdict[str, deque[Envelope]] = defaultdict(deque)
        self._has_news = threading.Event()
        self._sockets: tuple[socket.socket, socket.socket] | None = None
        self._hub: Any = None

    def wake(self) -> None:
        """Notify the consuming thread that it may have messages to deliver."""
        self._has_news.set()
        sockets = self._sockets  # Another thread may call `detach`.
        if sockets is not None:
            _, writer = sockets
            with suppress(OSError):
                writer.send(b".")

    def wait(self, timeout_s: float | None) -> bool:
        """Block until another thread calls `wake`. Return True if it did, or False on timeout."""
        return self._has_news.wait(timeout_s)

    def reset(self) -> None:
        """Clear the notifications from earlier `wake` calls. Call this before reading `queues`."""
        self._has_news.clear()
        if self._sockets is not None:
            reader, _ = self._sockets
            with suppress(BlockingIOError):
                reader.recv(4096)

    def attach(self, hub: Any) -> socket.socket:
        """Return a socket for kombu's event loop `hub` to poll. Each `wake` call makes it readable."""
        self.detach()

        reader, writer = socket.socketpair()
        self._hub = hub
        self._sockets = reader, writer
        reader.setblocking(False)
        writer.setblocking(False)

        self.wake()
        return reader

    def detach(self) -> None:
        """Close the socket that `attach` created, after removing it from the event loop."""
        sockets = self._sockets
        self._sockets = None
        if sockets is None:
            return

        reader, writer = sockets
        self._hub.remove(reader)
        reader.close()
        writer.close()
