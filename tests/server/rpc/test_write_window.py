"""Tests that a client's backlog of writes waits outside the Raft log."""

import asyncio
import random
from functools import partial

import pytest
from google.protobuf.message import Message

from tests.server.delivery.world import run
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.methods import Context, LocalCall, Methods
from z4sql.server.rpc.write_window import MIN_CLIENT_ITEMS, WINDOW_ITEMS, LargeWrites, WriteWindow

_SMALL_WRITES = (
    *(Rpc.SET_LIMIT, Rpc.CHANGE_TASK, Rpc.UPDATE_NAMESPACE, Rpc.DELETE, Rpc.SET_SCHEDULE),
    *(Rpc.CONFIRM_FINISHED, Rpc.READ_FINISHED, Rpc.SET_KEY, Rpc.KEEP_LEASE),
)


@pytest.mark.slow_after(8)
@pytest.mark.parametrize(
    ("rpc", "message", "connections", "ahead"),
    [
        *((rpc, pb.SetKeyRequest(), 1, WINDOW_ITEMS) for rpc in _SMALL_WRITES),
        (Rpc.SET_KEY, pb.SetKeyRequest(), 8, WINDOW_ITEMS),
        (Rpc.SET_KEY, pb.SetKeyRequest(), 50, 50 * MIN_CLIENT_ITEMS),
        (Rpc.SET_KEY, pb.SetKeyRequest(value=bytes(50_000)), 1, WINDOW_ITEMS // 4),
        (Rpc.WRITE_KEYS, pb.WriteKeysRequest(operations=[{}] * 64), 1, 2),
        (Rpc.END_LEASE, pb.EndLeaseRequest(), 1, 1),
        (Rpc.WRITE_KEYS, pb.WriteKeysRequest(operations=[{}] * 1_000), 40, 1),
        (Rpc.SET_KEY, pb.SetKeyRequest(value=bytes(1 << 20)), 100, 2),
    ],
)
def test_write_overtakes_the_flood_of_another_client(
    rpc: Rpc, message: Message, connections: int, ahead: int
) -> None:
    log: list[str] = []

    async def commit(_request: Message, context: Context) -> bytes:
        log.append(context.peer())
        return await asyncio.sleep(0.01, b"")

    async def play() -> None:
        methods, data = Methods(), message.SerializeToString()
        methods.add(rpc, commit)
        call = methods.unary_calls[rpc]
        flood = (call(data, LocalCall((), None, str(number % connections))) for number in range(300))
        await asyncio.gather(*flood, call(b"", LocalCall((), None, "other")))

    run(play())
    assert (len(log), log.index("other")) == (301, ahead)


def test_user_gains_no_turns_for_large_writes_by_opening_connections() -> None:
    writes, log = LargeWrites(), list[str]()

    async def commit(client: str) -> None:
        log.append(client)
        await asyncio.sleep(0.01)

    async def play() -> None:
        clients = [*(f"flood@{number}" for number in range(40)), "other@1"]
        await asyncio.gather(*(writes.run(name, None, 1_000, partial(commit, name)) for name in clients))

    run(play())
    assert (len(log), log.index("other@1")) == (41, 1)


def test_canceled_write_still_counts_and_a_rejected_write_does_not_start() -> None:
    async def play() -> None:
        window = WriteWindow()
        first = asyncio.create_task(window.run("a", WINDOW_ITEMS, asyncio.Event().wait))
        await asyncio.sleep(1)
        first.cancel()
        with pytest.raises(CallError) as rejection:
            await window.run("a", 1, pytest.fail, 0.1)
        assert rejection.value.reason == "BUSY"
        assert await window.run("a", 1, partial(asyncio.sleep, 0, "written"))

    run(play())


@pytest.mark.parametrize("seed", range(5))
def test_failures_timeouts_and_cancellations_leak_no_capacity(seed: int) -> None:
    window, draw = WriteWindow(), random.Random(seed).randint

    async def write() -> None:
        await asyncio.sleep(draw(0, 2))
        if not draw(0, 3):
            raise TimeoutError

    async def play() -> None:
        calls = [
            asyncio.create_task(window.run(draw(0, 2), draw(1, 60), write, draw(0, 40))) for _ in range(300)
        ]
        for call in calls[::2]:
            asyncio.get_running_loop().call_later(draw(0, 40), call.cancel)
        results = await asyncio.gather(*calls, return_exceptions=True)
        assert set(map(type, results)) == {type(None), TimeoutError, CallError, asyncio.CancelledError}
        await asyncio.sleep(1)

    run(play())
    assert not window._writers
