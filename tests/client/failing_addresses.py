"""Addresses at which connections fail in different ways."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager


@contextmanager
def failing_address(failure: str) -> Iterator[str]:
    """Yield an address that refuses connections, drops them, or accepts them and never responds."""
    with ExitStack() as stack:
        listener = stack.enter_context(socket.socket())
        listener.bind(("127.0.0.1", 0))
        if failure != "refused":
            listener.listen(0 if failure == "black-holed" else 100)
        if failure == "black-holed":
            # The kernel ignores further connection requests while the backlog is full.
            stack.enter_context(socket.create_connection(listener.getsockname()))
        yield f"127.0.0.1:{listener.getsockname()[1]}"
