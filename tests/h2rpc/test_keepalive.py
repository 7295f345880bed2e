"""Tests the default keepalive timeouts of a connection, under a virtual clock."""

import asyncio
from unittest.mock import Mock

import pytest

from h2rpc.connection import Http2Connection
from h2rpc.read_scheduler import Share
from tests.server.delivery.world import run


@pytest.mark.parametrize(
    ("state", "aborted_s"),
    [("idle", 900), ("unauthenticated", 15), ("open stream", 15), ("unsent data", 15), ("client side", 15)],
)
def test_silent_connection_survives_a_freeze_only_if_its_client_is_idle_and_authenticated(
    state: str, aborted_s: int
) -> None:
    async def measure_s() -> float:
        loop, aborted = asyncio.get_running_loop(), asyncio.Event()
        accept, share = Mock(), Share(is_authenticated=state != "unauthenticated")
        connection = Http2Connection(None if state == "client side" else accept, share=share)
        started_s = loop.time()
        connection.connection_made(Mock(asyncio.Transport, is_closing=aborted.is_set, abort=aborted.set))
        if state == "open stream":
            connection.on_headers(1, (), False)
        elif state == "unsent data":
            connection.pause_writing()
        await asyncio.wait_for(aborted.wait(), 3_600)
        return loop.time() - started_s

    assert round(run(measure_s())) == aborted_s
