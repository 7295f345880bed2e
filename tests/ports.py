"""Reserves addresses for the servers that tests and benchmarks start, and connects to them."""

import socket
import time

from tests.waiting import HANG_TIMEOUT_S
from z4sql.testing.ports import free_ports


def free_address() -> str:
    """Return the address of a newly reserved port, as ``127.0.0.1:PORT``."""
    (port,) = free_ports(1)
    return f"127.0.0.1:{port}"


def connect_when_listening(port: int) -> socket.socket:
    """Connect to a loopback port, and retry while its server starts."""
    deadline_s = time.monotonic() + HANG_TIMEOUT_S
    while True:
        try:
            connection = socket.create_connection(("127.0.0.1", port))
        except OSError:
            if time.monotonic() > deadline_s:
                raise
            time.sleep(0.02)
        else:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return connection
