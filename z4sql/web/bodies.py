"""Reads HTTP request bodies within a shared memory limit, rejecting the slowest upload when it is full."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from grpc import StatusCode
from starlette.requests import ClientDisconnect, Request

from z4sql.rpc.errors import TOO_LARGE, CallError, buffer_full, malformed
from z4sql.rpc.request_memory import RequestMemory, Reservation

HELD_BYTES_MAX: Final = 64 << 20
_PATIENCE_S: Final = 60.0
"""Timeout for receiving a request body, in seconds."""
_PROGRESS_BYTES: Final = 64 << 10
_LENGTH_DIGITS: Final = 20
"""Number of digits of ``Content-Length`` that are parsed. A malicious header could have thousands."""


class Bodies:
    """Reads the request bodies of one listener, which together may use `held_bytes_max` of memory."""

    def __init__(self, held_bytes_max: int = HELD_BYTES_MAX) -> None:
        self._memory = RequestMemory(held_bytes_max)

    @asynccontextmanager
    async def read(self, request: Request, bytes_max: int) -> AsyncIterator[bytes]:
        """Read the whole body of `request`. It counts against the memory limit until the context exits.

        Raises:
            CallError: If the body exceeds `bytes_max`, arrives too slowly or is evicted to free memory, or if
                the client disconnects.
        """
        announced = request.headers.get("content-length", "")
        if announced.isdecimal() and int(announced[:_LENGTH_DIGITS]) > bytes_max:
            raise too_large(bytes_max)
        with self._memory.holder() as holder:
            yield await _arrived(request, holder, bytes_max)


async def _arrived(request: Request, holder: Reservation, bytes_max: int) -> bytes:
    data = bytearray()
    try:
        async with holder.yielding(buffer_full(), _PATIENCE_S):
            async for part in request.stream():
                before = len(data)
                data += part
                holder.hold(len(part))
                if before // _PROGRESS_BYTES < len(data) // _PROGRESS_BYTES:
                    holder.goes_on()
                if len(data) > bytes_max:
                    raise too_large(bytes_max)
                if holder.gives_way:
                    break
    except TimeoutError:
        raise malformed(f"the request did not arrive within {_PATIENCE_S:.0f} s") from None
    except ClientDisconnect:
        raise client_left() from None
    return bytes(data)


def too_large(bytes_max: int) -> CallError:
    """Return the error for a request body that exceeds `bytes_max`."""
    return CallError(
        StatusCode.RESOURCE_EXHAUSTED,
        f"the request has more than {bytes_max} bytes: split it",
        reason=TOO_LARGE,
    )


def client_left() -> CallError:
    """Return the CANCELLED error for a request whose client has disconnected."""
    return CallError(StatusCode.CANCELLED, "the client went away")
