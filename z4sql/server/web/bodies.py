"""Reads HTTP request bodies within a shared memory limit. At the limit, the slowest upload is aborted."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from grpc import StatusCode
from starlette.requests import ClientDisconnect, Request

from z4sql.server.rpc.errors import TOO_LARGE, CallError, buffer_full, malformed
from z4sql.server.rpc.request_memory import RequestMemory, Reservation

MAX_TOTAL_BYTES: Final = 64 << 20
_READ_TIMEOUT_S: Final = 60.0
"""Timeout for receiving a request body, in seconds."""
_PROGRESS_BYTES: Final = 64 << 10
_LENGTH_DIGITS: Final = 20
"""Number of digits of ``Content-Length`` that are parsed. A malicious header could have thousands."""


class BodyReader:
    """Reads HTTP request bodies, and limits their combined memory use to `max_total_bytes`."""

    def __init__(self, max_total_bytes: int = MAX_TOTAL_BYTES) -> None:
        self._memory = RequestMemory(max_total_bytes)

    @asynccontextmanager
    async def read(self, request: Request, max_bytes: int) -> AsyncIterator[bytes]:
        """Read the whole body of `request`. It counts against the memory limit until the context exits.

        Raises:
            CallError: If the body exceeds `max_bytes`, arrives too slowly or is evicted to free memory, or if
                the client disconnects.
        """
        content_length = request.headers.get("content-length", "")
        if content_length.isdecimal() and int(content_length[:_LENGTH_DIGITS]) > max_bytes:
            raise too_large(max_bytes)
        with self._memory.holder() as holder:
            yield await _receive_body(request, holder, max_bytes)


async def _receive_body(request: Request, holder: Reservation, max_bytes: int) -> bytes:
    data = bytearray()
    try:
        async with holder.evictable(buffer_full(), _READ_TIMEOUT_S):
            async for chunk in request.stream():
                previous_bytes = len(data)
                data += chunk
                holder.hold(len(chunk))

                # Only whole blocks count as progress, so an upload that trickles still appears slow.
                if previous_bytes // _PROGRESS_BYTES < len(data) // _PROGRESS_BYTES:
                    holder.record_progress()

                if len(data) > max_bytes:
                    raise too_large(max_bytes)
                if holder.is_evicted:
                    break
    except TimeoutError:
        raise malformed(f"timed out reading the request body after {_READ_TIMEOUT_S:.0f} s") from None
    except ClientDisconnect:
        raise client_disconnected_error() from None
    return bytes(data)


def too_large(max_bytes: int) -> CallError:
    """Return the error for a request body that exceeds `max_bytes`."""
    return CallError(
        StatusCode.RESOURCE_EXHAUSTED,
        f"request body exceeds the limit of {max_bytes} bytes; split it into smaller requests",
        reason=TOO_LARGE,
    )


def client_disconnected_error() -> CallError:
    """Return the CANCELLED error for a request whose client has disconnected."""
    return CallError(StatusCode.CANCELLED, "the client disconnected")
