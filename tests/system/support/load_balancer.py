"""A TCP load balancer without health checks, behind which the peers' own addresses are unreachable."""

import select
import socket
import threading
from collections.abc import Sequence
from contextlib import suppress
from itertools import cycle
from socketserver import BaseRequestHandler, ThreadingTCPServer
from typing import Any

HIDDEN_HOST = "127.0.0.3"
"""The host that replaces 127.0.0.1 in responses, so that only the peers can use the advertised addresses."""
_POLL_S = 0.02


class LoadBalancer(ThreadingTCPServer):
    """Forwards each new connection to the next of `ports`."""

    request_queue_size = 128

    def __init__(self, ports: Sequence[int]) -> None:
        super().__init__(("127.0.0.1", 0), BaseRequestHandler)
        self.address = f"127.0.0.1:{self.server_address[1]}"
        self.ports = cycle(ports)
        self.hides_addresses = True
        self.connections: list[socket.socket] = []
        threading.Thread(target=self.serve_forever, args=(_POLL_S,)).start()

    def process_request(self, request: Any, client_address: Any) -> None:
        self.connections.append(request)
        super().process_request(request, client_address)

    def finish_request(self, request: Any, client_address: Any) -> None:
        with suppress(OSError), socket.create_connection(("127.0.0.1", next(self.ports))) as peer:
            for side in (request, peer):
                side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while True:
                readable, _, _ = select.select([request, peer], [], [])
                source = readable[0]
                data = source.recv(1 << 16)
                if not data:
                    return

                if source is peer and self.hides_addresses:
                    data = data.replace(b"127.0.0.1:", f"{HIDDEN_HOST}:".encode())
                destination = request if source is peer else peer
                destination.sendall(data)

    def disconnect_all(self) -> None:
        """Close the connections of all clients."""
        while self.connections:
            with suppress(OSError):
                self.connections.pop().shutdown(socket.SHUT_RDWR)

    def server_close(self) -> None:
        self.shutdown()
        self.disconnect_all()
        super().server_close()
