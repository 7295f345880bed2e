"""Tests that the CheckState RPC stops its work when its caller gives up."""

import asyncio
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from tests.server.services.contexts import build_context
from tests.waiting import until
from z4sql.proto import z4_pb2 as pb
from z4sql.server.rpc.methods import LocalCall
from z4sql.server.services.state_check import StateCheck
from z4sql.tasks.reading.reader import TaskReader


async def test_canceled_call_stops_hashing_the_state(tmp_path: Path) -> None:
    started, stopped = threading.Event(), threading.Event()

    def scan_endlessly(*_: bytes) -> Iterator[tuple[bytes, bytes]]:
        started.set()
        try:
            while not stopped.is_set():
                yield b"key", b"value"
        finally:
            stopped.set()

    store: Any = SimpleNamespace(scan=scan_endlessly)
    state = SimpleNamespace(reader=lambda: TaskReader(store), applied_index=lambda: 0)
    service = StateCheck(build_context(state=state), tmp_path)
    call = asyncio.create_task(service.check_state(pb.CheckStateRequest(), LocalCall((), None)))
    try:
        await until(started.is_set)
        call.cancel()
        await until(stopped.is_set)
    finally:
        stopped.set()
