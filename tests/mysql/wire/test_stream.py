"""Tests the packet stream on uvloop, which raises an error for a write to a closed connection."""

import asyncio
import socket

import pytest
import uvloop

from tests.waiting import HANG_TIMEOUT_S
from z4sql.mysql.result import StallClock
from z4sql.mysql.wire.packets import frame
from z4sql.mysql.wire.stream import WRITE_BUFFER_BYTES, ClientLost, PacketStream


def test_every_write_after_a_disconnect_reports_the_lost_client() -> None:
    async def write_after_disconnect() -> None:
        server, client = socket.socketpair()
        reader, writer = await asyncio.open_connection(sock=server)
        stream = PacketStream(reader, writer, read_timeout_s=HANG_TIMEOUT_S, write_timeout_s=HANG_TIMEOUT_S)
        client.close()
        stream.put(b"columns")
        with pytest.raises(ClientLost):
            await stream.write_frames(frame(bytes(WRITE_BUFFER_BYTES), stream.sequence), StallClock())
        stream.put(b"error")
        with pytest.raises(ClientLost):
            await stream.flush()
        await stream.linger(HANG_TIMEOUT_S)

    uvloop.run(write_after_disconnect())
