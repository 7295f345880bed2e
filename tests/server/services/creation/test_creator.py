"""Tests that a request has the same outcome whether or not it shares a command with other requests."""

import asyncio
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftcore import NotLeader, OutcomeUnknown
from tests.server.delivery.world import run
from tests.server.services.contexts import build_context, build_rejection_log
from tests.tasks.task_log import START_US, TaskLog, opened
from tests.waiting import HANG_TIMEOUT_S
from z4sql.proto import z4_pb2 as pb
from z4sql.server.rpc.clients import encode_client
from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.forwarding import FORWARDED, LeaderResponse
from z4sql.server.rpc.methods import LocalCall
from z4sql.server.rpc.write_window import WINDOW_ITEMS
from z4sql.server.services import create_tasks
from z4sql.server.services.create_tasks import TaskCreates
from z4sql.server.services.creation import admission, forwarder, resends
from z4sql.server.services.creation.creator import MAX_GATHERED_TASKS, Creator
from z4sql.server.services.creation.request import convert_batch, convert_task
from z4sql.server.services.creation.stream_order import Position, StreamOrder
from z4sql.tasks._pb.command_pb2 import Command
from z4sql.tasks.formats.keys import parse_id
from z4sql.tasks.formats.record import State
from z4sql.tasks.tables.requests import WINDOW_US

Task = pb.CreateTaskRequest
TASKS = (
    Task(namespace="a"),
    Task(namespace="b", payload=b"p", metadata={"k": "v"}),
    Task(namespace="a", tts_seconds=5),
    Task(namespace="a", deliver_at={"seconds": START_US // 1_000_000 + 60}),
    Task(namespace="a", payload=bytes(5_000), priority=3),
    Task(namespace="a", request_id="own"),
    Task(namespace="a", request_id="own", payload=b"different"),
    Task(namespace="a", unique_key="k"),
    Task(namespace="a", unique_key="k", on_existing="refuse"),
    Task(namespace="a", unique_key="k", on_existing="replace", tts_seconds=9),
    Task(namespace="full"),
    Task(namespace="not valid*"),
)


def create_task(
    creator: Creator,
    task: Task,
    done: Callable[..., None],
    client: str = "",
    position: Position | None = None,
) -> None:
    creator.create(convert_task(task, task.ByteSize(), done, client, position=position))


def create_batch(
    creator: Creator, data: bytes, done: Callable[..., None], author: str | None, client: str = ""
) -> None:
    """Submit a batch. `author` is None if a peer has forwarded it."""
    request = convert_batch(data, done, client, creator=author or "", is_from_peer=author is None)
    request.start_timer(HANG_TIMEOUT_S)
    creator.create(request)


class Call(NamedTuple):
    """A CreateTasks call, or a CreateTask call if `batch_id` is None."""

    tasks: tuple[int, ...]
    batch_id: str | None
    with_etags: bool = False


class Round(NamedTuple):
    """Concurrent calls, and the time that passes before them."""

    calls: list[Call]
    after_us: int = 1_000


class Leader:
    """A real `Creator` and state machine, joined by a log that commits when the test says so."""

    def __init__(self, path: Path) -> None:
        self.log, self.machine = TaskLog(), opened(path)
        self.log.execute_command(self.machine, self.log.builder.set_quota("full", max_tasks=2))
        self.commands = 0
        self._proposed: list[tuple[bytes, Callable[[Any], None]]] = []
        dispatcher: Any = SimpleNamespace(propose_create=lambda *item: self._proposed.append(item))
        host = SimpleNamespace(on_apply=lambda _: None)
        forwarding = SimpleNamespace(is_ready_leader=True)
        self.creator = Creator(
            build_context(host=host, builder=self.log.builder, forwarding=forwarding), dispatcher
        )
        self._numbers: dict[str, int] = {"": -1}

    async def run(self, calls: Sequence[Call]) -> list[object]:
        """Submit the calls concurrently, and return their outcomes in a form that is free of log indexes."""
        results: dict[int, pb.CreateTasksResponse | CallError] = {}
        for at, call in enumerate(calls):

            def done(result: pb.CreateTasksResponse | CallError, at: int = at) -> None:
                assert at not in results
                results[at] = result

            tasks = [TASKS[number] for number in call.tasks]
            if call.batch_id is None:
                create_task(self.creator, tasks[0], done)
            else:
                batch = pb.CreateTasksRequest(
                    tasks=tasks, request_id=call.batch_id, with_etags=call.with_etags
                )
                create_batch(self.creator, batch.SerializeToString(), done, None)
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while len(results) < len(calls):
                await asyncio.sleep(0)
                self.commit()
        return [self._describe(results[at], call) for at, call in enumerate(calls)]

    def commit(self) -> None:
        """Apply all proposed commands as one log entry."""
        proposed, self._proposed = self._proposed, []
        self.commands += len(proposed)
        if proposed:
            (applied,) = self.machine.apply([self.log.add(*(command for command, _ in proposed))])
            for (_, ended), result in zip(proposed, applied, strict=True):
                ended(result)

    def _describe(self, result: pb.CreateTasksResponse | CallError, call: Call) -> object:
        if isinstance(result, CallError):
            return result.reason, result.field
        etag = result.results[0].etag if call.batch_id is None else ""
        return [(self._number(item.task_id), item.reason, item.field) for item in result.results], etag

    def _number(self, task_id: str) -> tuple[int, int]:
        """Return how many different tasks appeared before this one, and its due time."""
        return self._numbers.setdefault(task_id, len(self._numbers)), parse_id(task_id)[0] if task_id else 0


async def compare(rounds: Sequence[Round]) -> None:
    with tempfile.TemporaryDirectory() as directory:
        merging, separate = Leader(Path(directory, "merging")), Leader(Path(directory, "separate"))
        try:
            for calls, after_us in rounds:
                merging.log.wall_us = separate.log.wall_us = separate.log.wall_us + after_us
                expected = [outcome for call in calls for outcome in await separate.run([call])]
                assert await merging.run(calls) == expected
            for namespace in ("a", "b", "full"):
                assert merging.machine.counts(namespace) == separate.machine.counts(namespace)
        finally:
            merging.machine.close()
            separate.machine.close()


@st.composite
def draw_rounds(draw: st.DrawFn) -> list[Round]:
    """Draw rounds from a few distinct calls, so that most calls are retries or conflicts."""
    numbers = st.integers(0, len(TASKS) - 1)
    tasks = st.tuples(numbers) | st.tuples(numbers) | st.tuples(numbers, numbers)
    batch_ids = st.sampled_from(("x", "y", "z", "own", "", "l" * 2_000, None))
    known = draw(st.lists(st.builds(Call, tasks, batch_ids, st.booleans()), min_size=2, max_size=6))
    calls = st.lists(st.sampled_from(known), min_size=1, max_size=8)
    delays = st.sampled_from((1_000, 7_000_000, WINDOW_US))
    return draw(st.lists(st.builds(Round, calls, delays), min_size=2, max_size=5))


EVERY_TASK = [Call((number,), f"id {number}") for number in range(len(TASKS))]


@pytest.mark.slow
@given(draw_rounds())
@example([Round(EVERY_TASK), Round(EVERY_TASK), Round(EVERY_TASK[:4])])
@example([Round(EVERY_TASK * 2), *(Round([call]) for call in EVERY_TASK)])
@example([Round(EVERY_TASK[:4] * 2), Round(EVERY_TASK)])
def test_concurrent_calls_have_the_outcomes_of_separate_commands(rounds: list[Round]) -> None:
    """A call that runs alone has a command without merged batches, which is the reference for every retry."""
    asyncio.run(compare(rounds))


async def test_batches_of_one_task_share_a_command(tmp_path: Path) -> None:
    leader = Leader(tmp_path)
    outcomes = await leader.run([Call((1,), "first"), *[Call((0,), f"id {at // 2}") for at in range(40)]])
    assert leader.commands == 2
    assert outcomes[1::2] == outcomes[2::2]
    assert leader.machine.counts("a")[State.SCHEDULED] == 20
    leader.machine.close()


@pytest.mark.parametrize("task", [Task(), Task(namespace="a")], ids=["invalid", "valid"])
@pytest.mark.parametrize("size", [1, 2, 100, 400])
async def test_buffer_is_limited_by_its_tasks_instead_of_its_requests(task: Task, size: int) -> None:
    """The buffered tasks are converted in one step of the event loop, which no client is charged for."""
    handled: list[object] = []
    log, forwarding = TaskLog(), SimpleNamespace(is_ready_leader=True)
    host = SimpleNamespace(on_apply=lambda _: None)

    def propose(data: bytes, _: object) -> None:
        handled.extend([data] * (len(Command.FromString(data).create_tasks.records) // size))

    dispatcher: Any = SimpleNamespace(propose_create=propose)
    creator = Creator(build_context(host=host, builder=log.builder, forwarding=forwarding), dispatcher)
    create_task(creator, TASKS[0], handled.append)
    handled.clear()
    for sent in range(1, 2_000 // size):
        create_batch(
            creator,
            pb.CreateTasksRequest(tasks=[task] * size).SerializeToString(),
            handled.append,
            None,
            f"client{sent}",
        )
        assert (sent - len(handled)) * size < MAX_GATHERED_TASKS


async def test_large_batches_wait_outside_the_log_and_connections_take_turns(tmp_path: Path) -> None:
    leader, finished = Leader(tmp_path), list[str]()
    for name, size in {"a1": 500, "a2": 500, "a3": 500, "a4": 1, "b1": 500, "c1": 1}.items():
        batch = pb.CreateTasksRequest(tasks=[Task(namespace="a", group="g")] * size).SerializeToString()
        create_batch(leader.creator, batch, lambda _, name=name: finished.append(name), None, name[0])
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while len(finished) < 6:
            assert (
                sum(len(Command.FromString(data).create_tasks.records) for data, _ in leader._proposed) <= 501
            )
            leader.commit()
            await asyncio.sleep(0)
    assert finished == ["a1", "c1", "a2", "b1", "a3", "a4"]


async def test_clients_of_one_follower_have_separate_turns(tmp_path: Path) -> None:
    leader, finished = Leader(tmp_path), list[str]()
    service = TaskCreates(
        leader.creator,
        print,
        print,
        on_stream=lambda _: print,
        wall_us=int,
        rejections=build_rejection_log(),
    )

    async def call_leader(
        _: str, data: bytes, left_s: float, metadata: Any = (), **__: Any
    ) -> LeaderResponse:
        response = asyncio.get_running_loop().create_future()
        service.create_tasks(
            data, LocalCall(((FORWARDED, "1"), *metadata), left_s, "peer"), response.set_result
        )
        return LeaderResponse(await response, "leader")

    forwarding = SimpleNamespace(is_ready_leader=False, call_leader=call_leader)
    host: Any = SimpleNamespace(on_apply=print, propose_create=None)
    follower = Creator(build_context(host=host, builder=leader.log.builder, forwarding=forwarding), host)
    for name, size in {"a1": 500, "a2": 500, "a3": 1, "b1": 1}.items():
        batch = pb.CreateTasksRequest(tasks=[Task(namespace="a", group="g")] * size).SerializeToString()
        create_batch(follower, batch, lambda _, name=name: finished.append(name), "", name[0])
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while len(finished) < 4:
            leader.commit()
            await asyncio.sleep(0)
    assert finished == ["a1", "b1", "a2", "a3"]


async def test_responses_with_many_invalid_tasks_are_encoded_in_separate_iterations(tmp_path: Path) -> None:
    leader, responses = Leader(tmp_path), list[object]()
    data = pb.CreateTasksRequest(tasks=[TASKS[0], *[Task()] * MAX_GATHERED_TASKS]).SerializeToString()
    for _ in range(3):
        create_batch(leader.creator, data, responses.append, None)
    leader.commit()
    for expected in (1, 2, 3):
        assert len(responses) == expected
        await asyncio.sleep(0)


def build_follower(sent: list[Sequence[Task]]) -> Creator:
    """Return a follower's creator, whose leader records each batch and takes one iteration to respond."""

    async def call_leader(_: str, data: bytes, *__: object, **___: object) -> LeaderResponse:
        sent.append(tasks := pb.CreateTasksRequest.FromString(data).tasks)
        await asyncio.sleep(0)
        results = [{"task_id": "0" * 26}] * len(tasks)
        return LeaderResponse(pb.CreateTasksResponse(results=results).SerializeToString(), "leader")

    forwarding = SimpleNamespace(is_ready_leader=False, call_leader=call_leader)
    host: Any = SimpleNamespace(on_apply=lambda _: None, propose_create=None)
    return Creator(build_context(host=host, builder=TaskLog().builder, forwarding=forwarding), host)


@pytest.mark.parametrize("flooder", ["@one", "user@{}"], ids=["connection", "user"])
@pytest.mark.parametrize(
    ("module", "limit"),
    [
        (create_tasks, "MAX_CREATE_BUFFER_BYTES"),
        (admission, "_MAX_WAITING_BYTES"),
        (forwarder, "_MAX_QUEUED_BYTES"),
    ],
)
async def test_tenant_cannot_fill_a_buffer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, module: object, limit: str, flooder: str
) -> None:
    task, results = Task(namespace="a", payload=bytes(500_000)), list[object]()
    monkeypatch.setattr(module, limit, 4 << 20)
    leader = Leader(tmp_path)
    creator = build_follower([]) if module is forwarder else leader.creator
    service = TaskCreates(
        creator, print, print, on_stream=lambda _: print, wall_us=int, rejections=build_rejection_log()
    )

    def is_accepted(client: str) -> bool:
        call = LocalCall(((FORWARDED, "1"), *encode_client(client)), None, "peer")
        try:
            if module is create_tasks:
                service.create_tasks(
                    pb.CreateTasksRequest(tasks=[task]).SerializeToString(), call, results.append
                )
            else:
                service.create_task(task.SerializeToString(), call, results.append)
            if results and isinstance(rejection := results[-1], CallError):
                results.pop()
                raise rejection
        except CallError as error:
            assert error.reason == "BUSY"
            return False
        return True

    accepted = sum(is_accepted(flooder.format(number)) for number in range(40))
    assert 6 <= accepted < 40 and is_accepted("other@one")
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while len(results) <= accepted:
            leader.commit()
            await asyncio.sleep(0)
    assert all(is_accepted(flooder.format(number)) for number in range(6))
    await creator.close()
    leader.machine.close()


@pytest.mark.parametrize("is_batch", [False, True])
@pytest.mark.parametrize(
    ("size_bytes", "connections"), [(1 << 20, 1), (1 << 20, 50), (50_000, 1), (50_000, 10)]
)
async def test_payloads_cannot_fill_the_queue_of_the_log(
    tmp_path: Path, size_bytes: int, connections: int, is_batch: bool
) -> None:
    leader, task = Leader(tmp_path), Task(namespace="a", payload=bytes(size_bytes))
    data = (pb.CreateTasksRequest(tasks=[task]) if is_batch else task).SerializeToString()
    for number in range((50 << 20) // size_bytes):
        if is_batch:
            create_batch(leader.creator, data, print, None, f"@{number % connections}")
        else:
            create_task(leader.creator, task, print, f"@{number % connections}")
    assert sum(len(command) for command, _ in leader._proposed) < 12 << 20
    leader.machine.close()


async def test_small_task_waits_only_for_the_large_ones_of_its_client(tmp_path: Path) -> None:
    leader, finished = Leader(tmp_path), list[int]()
    large = Task(namespace="a", payload=bytes(1 << 20))
    for at, (client, task) in enumerate([*[("@a", large)] * 13, ("@a", TASKS[0]), ("@b", TASKS[0])]):
        create_task(leader.creator, task, lambda _, at=at: finished.append(at), client)
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while len(finished) < 15:
            leader.commit()
            await asyncio.sleep(0)
    assert finished == [*range(2), 14, *range(2, 14)]
    leader.machine.close()


async def test_large_streamed_creates_finish_when_their_follower_becomes_the_leader(tmp_path: Path) -> None:
    """They follow the forwarded request before them, and so pass admission twice on the same peer."""
    leader, order, results = Leader(tmp_path), StreamOrder(), list[Any]()
    forwarding: Any = leader.creator._forwarding
    forwarding.is_ready_leader, forwarding.call_leader = False, lambda *_, **__: asyncio.sleep(0)
    for task in [TASKS[0], *[Task(namespace="a", payload=bytes(1 << 20))] * 6]:
        position = order.append()

        def done(result: object, position: Position = position) -> None:
            results.append(result)
            position.finish()

        create_task(leader.creator, task, done, "@a", position)
        forwarding.is_ready_leader = True
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while len(results) < 7:
            leader.commit()
            await asyncio.sleep(0)
    assert [result.results[0].status for result in results] == [0] * 7
    leader.machine.close()


@pytest.mark.parametrize("is_batch", [False, True])
async def test_follower_forwards_a_create_ahead_of_the_backlog_of_another_client(is_batch: bool) -> None:
    sent, results = list[Sequence[Task]](), list[object]()
    follower = build_follower(sent)
    for name in "a" * 600 + "b":
        task = Task(namespace=name)
        if is_batch:
            data = pb.CreateTasksRequest(tasks=[task]).SerializeToString()
            create_batch(follower, data, results.append, "", name)
        else:
            create_task(follower, task, results.append, name)
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while len(results) < 601:
            await asyncio.sleep(0)
    names = [task.namespace for tasks in sent for task in tasks]
    assert len(names) == 601 and names.index("b") <= WINDOW_ITEMS


@pytest.mark.parametrize("is_leader_again", [False, True])
async def test_streamed_create_does_not_overtake_an_undecided_one(is_leader_again: bool) -> None:
    """A former leader learns that its last entry was lost only after it has rejected later requests."""
    proposed, sent, order = list[Callable[[object], None]](), list[Sequence[Task]](), StreamOrder()
    creator = build_follower(sent)
    forwarding: Any = creator._forwarding
    creator._batch._propose = lambda _, done: proposed.append(done)  # type: ignore[assignment]
    for name, is_leader in (("a", True), ("b", False), ("c", is_leader_again)):
        forwarding.is_ready_leader = is_leader
        task, position = Task(namespace=name), order.append()
        create_task(creator, task, lambda _, at=position: at.finish(), "client", position)
        creator._batch.end()
        await asyncio.sleep(0)
    assert not sent
    (fail_first,) = proposed
    fail_first(NotLeader())
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while order.diverted_count:
            await asyncio.sleep(0)
    assert [task.namespace for tasks in sent for task in tasks] == ["a", "b", "c"]


def encode_large_batch(request_id: str = "id", namespace: str = "a", count: int = 10) -> bytes:
    tasks = [Task(namespace=namespace, payload=bytes(3_000))] * count
    return pb.CreateTasksRequest(request_id=request_id, tasks=tasks).SerializeToString()


@pytest.mark.parametrize(
    ("first", "second", "resent_s", "commands"),
    [
        pytest.param(encode_large_batch(), None, 3, 1, id="in progress"),
        pytest.param(encode_large_batch(count=1), None, 3, 1, id="one task"),
        pytest.param(encode_large_batch(), None, 5, 1, id="just finished"),
        pytest.param(encode_large_batch(), None, 5 + resends.RETENTION_S, 2, id="finished long ago"),
        pytest.param(encode_large_batch(namespace="full"), None, 5, 2, id="rejected"),
        pytest.param(encode_large_batch(""), None, 3, 2, id="no request ID"),
        pytest.param(encode_large_batch(), encode_large_batch(namespace="b"), 3, 2, id="other content"),
    ],
)
def test_batch_that_is_resent_through_a_follower_is_not_proposed_again(
    tmp_path: Path, first: bytes, second: bytes | None, resent_s: float, commands: int
) -> None:
    async def check() -> None:
        leader, results, loop = Leader(tmp_path), list[Any](), asyncio.get_running_loop()
        create_batch(leader.creator, first, results.append, "ada", "@1")
        forwarded = (second or first) + forwarder.encode_creators(["ada"])
        loop.call_later(resent_s, create_batch, leader.creator, forwarded, results.append, None, "@2")
        for _ in range(5):
            await asyncio.sleep(4)
            leader.commit()
        assert leader.commands == commands
        assert [type(result) for result in results] == [pb.CreateTasksResponse] * 2
        assert commands == 2 or results[0] == results[1]

    run(check())


async def test_resent_batch_shares_an_unknown_outcome_and_can_be_retried(tmp_path: Path) -> None:
    leader, results = Leader(tmp_path), list[Any]()
    for _ in range(2):
        create_batch(leader.creator, encode_large_batch(), results.append, None)
    leader._proposed.pop()[1](OutcomeUnknown())
    assert [result.reason for result in results] == ["OUTCOME_UNKNOWN"] * 2
    create_batch(leader.creator, encode_large_batch(), results.append, None)
    leader.commit()
    assert [item.status for item in results[2].results] == [0] * 10
