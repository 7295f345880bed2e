"""A WSGI and an ASGI application that create tasks with clients that were created at import time."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from typing import Any

from z4sql.client import AsyncClient, Client

HANG_TIMEOUT_S = 120  # This program cannot import `tests.waiting`.

NAMESPACE = os.environ["NAMESPACE"]
client, async_client = Client(rpc_timeout=HANG_TIMEOUT_S), AsyncClient(rpc_timeout=HANG_TIMEOUT_S)
# With preloading, the workers inherit this call's connection.
client.create(NAMESPACE)


def wsgi(environ: dict[str, Any], start_response: Callable[..., object]) -> list[bytes]:
    """Create a task. The path ``/wait`` first polls a key until a request for ``/resume`` deletes it."""
    if environ["PATH_INFO"] == "/wait":
        client.keys.set(NAMESPACE, "waiting")
        while client.keys.get(NAMESPACE) is not None:
            pass  # Other greenlets run only if the client yields to them.
    elif environ["PATH_INFO"] == "/resume":
        client.keys.delete(NAMESPACE)
    task_id = client.create(NAMESPACE)
    start_response("200 OK", [("content-length", str(len(task_id)))])
    return [task_id.encode()]


async def asgi(scope: dict[str, Any], _receive: object, send: Callable[..., Awaitable[None]]) -> None:
    """Create a task with each client, and respond with both IDs."""
    if scope["type"] == "http":
        ids = await async_client.create(NAMESPACE), await asyncio.to_thread(client.create, NAMESPACE)
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": " ".join(ids).encode()})
