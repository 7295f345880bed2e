"""Reads bodies of HTTP requests within one limit of memory for all; beyond it the slowest is refused."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from grpc import StatusCode
from starlette.requests import ClientDisconnect, Request

from z4sql.rpc.errors import TOO_LARGE, CallError, busy, malformed
from z4sql.rpc.request_memory import Holder, RequestMemory

HELD_BYTES_MAX: Final = 64 << 20
_PATIENCE_S: Final = 60.0
"""For a body to arrive."""
_PROGRESS_BYTES: Final = 64 << 10
_LENGTH_DIGITS: Final = 20
"""Of an announced length that are read: it may have thousands."""


class Bodies:
    """The request bodies of one listener."""

    def __init__(self, held_bytes_max: int = HELD_BYTES_MAX) -> None:
        self._memory = RequestMemory(held_bytes_max)

    @asynccontextmanager
    async def read(self, request: Request, bytes_max: int) -> AsyncIterator[bytes]:
        """The whole body, which counts as held until the context ends.

        :raises CallError: it is too large or too slow, others need the room, or the client left.
        """
        announced = request.headers.get("content-length", "")
        if announced.isdecimal() and int(announced[:_LENGTH_DIGITS]) > bytes_max:
            raise too_large(bytes_max)
        with self._memory.holder() as holder:
            yield await _arrived(request, holder, bytes_max)


async def _arrived(request: Request, holder: Holder, bytes_max: int) -> bytes:
    data = bytearray()
    try:
        async with holder.yielding(busy(), _PATIENCE_S):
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
    return CallError(
        StatusCode.RESOURCE_EXHAUSTED,
        f"the request has more than {bytes_max} bytes: split it",
        reason=TOO_LARGE,
    )


def client_left() -> CallError:
    return CallError(StatusCode.CANCELLED, "the client went away")
