"""Tests for the limits on pending requests in task creation streams, and for how often waiting calls poll."""

import asyncio
from collections.abc import Callable
from itertools import pairwise
from typing import Any

import grpc
import pytest

from tests.server.services.contexts import build_rejection_log
from tests.waiting import HANG_TIMEOUT_S
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.server.rpc.errors import OUTCOME_UNKNOWN, CallError
from z4sql.server.rpc.methods import LocalCall, Methods
from z4sql.server.rpc.ordered_responses import STREAM_SHARE
from z4sql.server.services import create_tasks
from z4sql.server.services.create_tasks import STREAMS_WINDOW, TaskCreates
from z4sql.server.services.creation.request import CreateRequest
from z4sql.server.services.read_tasks import poll_interval_s


class Creator:
    """A fake task creator that holds each request in ``pending`` until the test completes it."""

    def __init__(self) -> None:
        self.pending: list[Any] = []

    def create(self, request: CreateRequest) -> None:
        assert request.position is not None
        self.pending.append((request.tasks[0].namespace, request.finish))

    def count(self, namespace: str) -> int:
        return sum(one == namespace for one, _ in self.pending)


class Sender:
    """A client that sends ``left`` create requests, which by default is practically unlimited."""

    def __init__(self, namespace: str, left: int = 1_000_000, payload: bytes = b"") -> None:
        self._item = pb.CreateTaskRequest(namespace=namespace, payload=payload).SerializeToString()
        self._left = left
        self.response_count = 0

    async def read(self) -> object:
        self._left -= 1
        if self._left % 16 == 0:  # Yield to other streams periodically, as the server does.
            await asyncio.sleep(0)
        return self._item if self._left >= 0 else grpc.aio.EOF

    def invocation_metadata(self) -> tuple[()]:
        return ()

    def peer(self) -> str:
        return "client"

    async def write(self, _answer: bytes) -> None:
        self.response_count += 1


StartStream = Callable[[Sender], asyncio.Task[None]]


def build_creates(creator: Any) -> TaskCreates:
    return TaskCreates(
        creator,
        lambda *_: None,
        lambda *_: None,
        on_stream=lambda _: lambda _: None,
        wall_us=lambda: 0,
        rejections=build_rejection_log(),
    )


@pytest.fixture
def creator() -> Creator:
    return Creator()


@pytest.fixture
def start_stream(creator: Creator) -> StartStream:
    """Return a function that starts a create stream for a sender."""
    creates = build_creates(creator)
    return lambda sender: asyncio.create_task(creates.create_task_stream(sender))  # type: ignore[arg-type]


async def run_pending_callbacks() -> None:
    for _ in range(200):
        await asyncio.sleep(0)


@pytest.mark.slow
async def test_streams_share_in_flight_window_fairly(creator: Creator, start_stream: StartStream) -> None:
    """Streams that create tasks get fair shares of the limit on pending requests.

    A stream that is alone may use the whole limit, so that its tasks are committed in as few batches as
    possible.
    """
    streams = [start_stream(Sender("0"))]
    await run_pending_callbacks()
    assert creator.count("0") == STREAMS_WINDOW
    streams += [start_stream(Sender(str(number))) for number in range(1, 16)]
    for _ in range(40):
        await run_pending_callbacks()
        pending, creator.pending = creator.pending, []
        for _, done in pending:
            done(pb.CreateTasksResponse(results=[{"task_id": "0" * 26}]))
    await run_pending_callbacks()
    counts = [creator.count(str(number)) for number in range(16)]
    assert sum(counts) <= STREAMS_WINDOW + 16 * STREAM_SHARE
    assert min(counts) >= STREAMS_WINDOW // 16 // 2
    for stream in streams:
        stream.cancel()
    await asyncio.gather(*streams, return_exceptions=True)


async def test_few_large_tasks_are_in_flight_per_stream(creator: Creator, start_stream: StartStream) -> None:
    stream = start_stream(Sender("large", payload=bytes(1 << 20)))
    await run_pending_callbacks()
    assert creator.count("large") == STREAM_SHARE
    stream.cancel()
    await asyncio.gather(stream, return_exceptions=True)


async def test_new_stream_makes_progress_despite_many_flooding_streams(
    creator: Creator, start_stream: StartStream
) -> None:
    first = start_stream(Sender("first"))
    await run_pending_callbacks()
    floods = [first, *(start_stream(Sender("flood")) for _ in range(60))]
    await run_pending_callbacks()
    assert len(creator.pending) <= STREAMS_WINDOW + 60 * STREAM_SHARE
    late = Sender("late", 10)
    stream = start_stream(late)
    await run_pending_callbacks()
    assert creator.count("late") == STREAM_SHARE
    for _ in range(10):
        pending, creator.pending = creator.pending, []
        for _, done in pending:
            done(pb.CreateTasksResponse(results=[{"task_id": "0" * 26}]))
        await run_pending_callbacks()
    async with asyncio.timeout(HANG_TIMEOUT_S):
        await stream
    assert late.response_count == 10
    for flood in floods:
        flood.cancel()
    await asyncio.gather(*floods, return_exceptions=True)


class Batches:
    """A fake creator that responds immediately, with responses as large as the requests."""

    def create(self, request: CreateRequest) -> None:
        response = pb.CreateTasksResponse(results=[{"message": "x" * len(request.data)}])
        asyncio.get_running_loop().call_soon(request.finish, response)


def encode_batch(payload: bytes) -> bytes:
    return pb.CreateTasksRequest(tasks=[{"payload": payload}]).SerializeToString()


class BatchSender(Sender):
    """A client that sends batches of one task."""

    def __init__(self, left: int = 1_000_000, payload: bytes = b"") -> None:
        super().__init__("", left)
        self._item = encode_batch(payload)


class StalledReader(BatchSender):
    """A client that sends requests but never reads a response."""

    async def write(self, response: bytes) -> None:
        await super().write(response)
        await asyncio.Event().wait()


async def test_stream_starts_one_batch_per_loop_iteration() -> None:
    """A batch of few bytes can hold 1,000 tasks, so several of them at once would delay the heartbeats."""
    sender = BatchSender(15)
    stream = asyncio.create_task(build_creates(Batches()).create_tasks_stream(sender))  # type: ignore[arg-type]
    counts = [0]
    while not stream.done():
        await asyncio.sleep(0)
        counts.append(sender.response_count)
    assert counts[-1] == 15
    assert max(after - before for before, after in pairwise(counts)) <= 2


async def test_batch_streams_share_one_memory_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """All streams that create batches of tasks share one memory limit.

    At the limit, the server closes streams whose clients do not read their responses, unless a stream uses
    very little memory.
    """
    # Like the real limit, this one exceeds the 4 MiB that a single stream may hold.
    monkeypatch.setattr(create_tasks, "MAX_CREATE_BUFFER_BYTES", 10_000_000)
    batches = build_creates(Batches())

    def start_stream(sender: Sender) -> asyncio.Task[None]:
        return asyncio.create_task(batches.create_tasks_stream(sender))  # type: ignore[arg-type]

    small = start_stream(StalledReader(1))
    await run_pending_callbacks()
    stalled_readers = [StalledReader(payload=bytes(100_000)) for _ in range(60)]
    streams = [start_stream(stalled_reader) for stalled_reader in stalled_readers]
    await run_pending_callbacks()
    ended = [stream for stream in streams if stream.done()]
    assert 40 <= len(ended) < 60
    for stream in ended:
        problem = stream.exception()
        assert isinstance(problem, CallError) and problem.reason == OUTCOME_UNKNOWN
    reader = BatchSender(100, payload=bytes(100_000))
    async with asyncio.timeout(HANG_TIMEOUT_S):
        await start_stream(reader)
    methods = Methods()
    batches.register(methods)
    create = methods.unary_calls[Rpc.CREATE_TASKS]
    with pytest.raises(CallError) as rejected:
        await create(bytes(15_000_000), LocalCall((), None))
    assert rejected.value.code is grpc.StatusCode.RESOURCE_EXHAUSTED
    for _ in range(30):
        assert await create(encode_batch(bytes(100_000)), LocalCall((), None))
    assert reader.response_count == 100 and not small.done()
    for stream in (small, *streams):
        stream.cancel()
    await asyncio.gather(small, *streams, return_exceptions=True)


def test_total_polling_rate_is_bounded_for_many_waiters() -> None:
    assert poll_interval_s(0.0, 1) == 0.002
    assert poll_interval_s(2.0, 1) == pytest.approx(0.2)
    assert poll_interval_s(50.0, 1) == 1.0
    for waiting in (1_000, 10_000):
        assert all(waiting / poll_interval_s(waited_s, waiting) <= 2_000 for waited_s in (0.0, 2.0, 50.0))
