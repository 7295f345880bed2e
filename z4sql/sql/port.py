"""The peer's MySQL port, which stays open while the SQL process starts or restarts."""

import asyncio
import socket
import struct
from contextlib import suppress

from h2rpc.sockets import listening_sockets
from z4sql.mysql.errors.codes import ErrorCode


class SqlPort:
    """The listening sockets that the SQL process inherits.

    While no process accepts connections, clients wait in the kernel's backlog, unless `reject_clients` is in
    effect.

    Attributes:
        number: The port number. If 0 was requested, it is the actual port after `open`.
    """

    def __init__(self, host: str, number: int) -> None:
        self.number = number
        self._host = host
        self._listeners: list[socket.socket] = []

    @property
    def fds(self) -> tuple[int, ...]:
        """The file descriptors of the sockets, or an empty tuple if the port is not open."""
        return tuple(listener.fileno() for listener in self._listeners)

    def open(self) -> None:
        """Start listening.

        Raises:
            CannotListen: If the address cannot be bound.
        """
        self._listeners = listening_sockets(self._host, self.number)
        address = self._listeners[0].getsockname()
        self.number = address[1]

    def close(self) -> None:
        """Close this process's copies of the sockets."""
        self.stop_rejecting()
        while self._listeners:
            self._listeners.pop().close()

    def reject_clients(self, reason: str) -> None:
        """Send error 3168 with ``reason`` to all waiting and future clients, until `stop_rejecting`."""
        code = ErrorCode.SERVER_ISNT_AVAILABLE
        message = f"{code.template}: {reason}. Read the peer's log, or use another peer"

        # This ERR packet replaces the greeting, so it has the sequence number 0 and no SQLSTATE.
        payload = struct.pack("<BH", 0xFF, code) + message.encode()
        packet = struct.pack("<I", len(payload)) + payload

        for listener in self._listeners:
            asyncio.get_running_loop().add_reader(listener.fileno(), _reject_client, listener, packet)

    def stop_rejecting(self) -> None:
        """Leave all further connections to the SQL process."""
        for fd in self.fds:
            asyncio.get_running_loop().remove_reader(fd)


def _reject_client(listener: socket.socket, packet: bytes) -> None:
    # The client may have disconnected, or the SQL process may have accepted it.
    with suppress(OSError), listener.accept()[0] as client:
        client.send(packet)
