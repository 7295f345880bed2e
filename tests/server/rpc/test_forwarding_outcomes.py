"""Tests that a write that the leader may have applied is never reported as "not executed"."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from grpc import StatusCode

from tests.server.delivery import world
from tests.server.rpc.fake_leadership import FakeLeadership, forwarding_to
from tests.server.services.contexts import build_context
from tests.waiting import HANG_TIMEOUT_S
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.server.rpc.errors import OUTCOME_UNKNOWN, CallError, buffer_full, no_leader
from z4sql.server.rpc.forwarding import leadership_moved
from z4sql.server.rpc.methods import LocalCall
from z4sql.server.services.change_tasks import TaskChanges
from z4sql.server.services.creation.forwarder import CreateForwarder
from z4sql.server.services.creation.request import convert_batch, convert_task
from z4sql.tasks.commands.builder import CommandBuilder
from z4sql.tasks.transitions.changes import RangeChangeResult, range_result
from z4sql.versions import NEWEST

Lead = Callable[[bytes], Awaitable[bytes]]


async def start_closing_server() -> asyncio.Server:
    """Start a server that accepts a call and then closes the connection."""

    async def take(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Send an empty HTTP/2 SETTINGS frame. The client sends its call after its own settings.
        writer.write(b"\0\0\0\4\0\0\0\0\0")
        while b"z4.Collection" not in await reader.read(1 << 16):
            pass
        writer.close()

    return await asyncio.start_server(take, "127.0.0.1", 0)


def address_of(server: asyncio.Server) -> str:
    return f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def hang(_: bytes) -> bytes:
    await asyncio.Event().wait()
    return b""


async def reject_without_leader(_: bytes) -> bytes:
    raise no_leader()


async def fail_with_unknown_outcome(_: bytes) -> bytes:
    raise CallError(StatusCode.DEADLINE_EXCEEDED, "outcome unknown", reason=OUTCOME_UNKNOWN)


async def send(known: FakeLeadership, lead: Lead, *, tried: bool = False) -> CallError:
    forwarder = CreateForwarder(forwarding_to(known), lead)
    with pytest.raises(CallError) as ended:
        await forwarder.send(b"", 0.5, was_attempted=tried)
    for channel in known.channels:
        await channel.close()
    return ended.value


@pytest.mark.parametrize(
    ("lead", "tried", "code"),
    [
        (reject_without_leader, False, StatusCode.UNAVAILABLE),
        (reject_without_leader, True, StatusCode.DEADLINE_EXCEEDED),
        (hang, False, StatusCode.DEADLINE_EXCEEDED),
        (fail_with_unknown_outcome, False, StatusCode.DEADLINE_EXCEEDED),
    ],
)
@pytest.mark.usefixtures("stall_free_clock")
async def test_local_create_reports_unknown_outcome_only_if_it_may_have_applied(
    lead: Lead, tried: bool, code: StatusCode
) -> None:
    error = await send(FakeLeadership(local=True), lead, tried=tried)
    assert error.code is code
    assert (error.reason == OUTCOME_UNKNOWN) == (code is StatusCode.DEADLINE_EXCEEDED)


def test_create_fails_as_unavailable_when_leader_is_unreachable() -> None:
    assert asyncio.run(send(FakeLeadership(), hang)).code is StatusCode.UNAVAILABLE
    leaderless = FakeLeadership("127.0.0.1:1")
    assert asyncio.run(send(leaderless, hang)).code is StatusCode.UNAVAILABLE, "the connection is refused"


@pytest.mark.parametrize("timeout_s", [0.5, 3, 10])
@pytest.mark.parametrize("kind", ["task", "batch", "change"])
def test_missing_leader_is_reported_well_before_the_deadline(kind: str, timeout_s: float) -> None:
    async def write() -> CallError:
        forwarding, ended = forwarding_to(FakeLeadership()), asyncio.Future()
        if kind == "change":
            with pytest.raises(CallError) as raised:
                await forwarding.call_leader(Rpc.CHANGE_TASK, b"", timeout_s)
            return raised.value

        if kind == "task":
            request = convert_task(pb.CreateTaskRequest(), 0, ended.set_result, "")
        else:
            request = convert_batch(
                pb.CreateTasksRequest(tasks=[{}]).SerializeToString(), ended.set_result, ""
            )
        request.start_timer(timeout_s)
        CreateForwarder(forwarding, hang).forward(request)
        return await ended

    async def scenario() -> None:
        async with asyncio.timeout(timeout_s - 0.2):
            assert (await write()).reason == "NO_LEADER"

    world.run(scenario())


@pytest.mark.usefixtures("stall_free_clock")
async def test_withdrawn_create_is_never_sent() -> None:
    """A request to create a task is never forwarded if its caller gives up while there is no leader.

    The other requests that were waiting for a leader are still forwarded.
    """
    sent: list[str] = []
    ended: dict[str, Any] = {}

    async def lead(data: bytes) -> bytes:
        tasks = pb.CreateTasksRequest.FromString(data).tasks
        sent.extend(task.namespace for task in tasks)
        return pb.CreateTasksResponse(results=[{"task_id": "x"} for _ in tasks]).SerializeToString()

    known = FakeLeadership()
    forwarder = CreateForwarder(forwarding_to(known), lead)
    for name in ("early", "left", "retried", "stays"):
        request = convert_task(pb.CreateTaskRequest(namespace=name), 0, partial(ended.__setitem__, name), "")
        request.was_attempted = name == "retried"
        request.start_timer(0 if name in ("left", "retried") else HANG_TIMEOUT_S)
        forwarder.forward(request)
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while len(ended) < 4:
            known.local = "retried" in ended
            await asyncio.sleep(0.01)
    assert sent == ["early", "retried", "stays"]
    assert (ended["left"].reason, ended["retried"].reason) == ("NO_LEADER", OUTCOME_UNKNOWN)


async def test_create_that_times_out_after_it_was_sent_has_an_unknown_outcome() -> None:
    async def lead(data: bytes) -> bytes:
        request.start_timer(0)
        return await hang(data)

    forwarder, ended = CreateForwarder(forwarding_to(FakeLeadership(local=True)), lead), asyncio.Future[Any]()
    request = convert_task(pb.CreateTaskRequest(), 0, ended.set_result, "")
    forwarder.forward(request)
    assert (await ended).reason == OUTCOME_UNKNOWN
    await forwarder.close()


async def test_rejection_of_a_shared_call_does_not_deny_an_earlier_attempt() -> None:
    async def lead(_: bytes) -> bytes:
        raise buffer_full()

    forwarder, ended = CreateForwarder(forwarding_to(FakeLeadership(local=True)), lead), asyncio.Queue[Any]()
    for was_attempted in (False, True, False):
        request = convert_task(pb.CreateTaskRequest(), 0, ended.put_nowait, "")
        request.was_attempted = was_attempted
        forwarder.forward(request)
    assert [(await ended.get()).reason for _ in range(3)] == ["BUSY", OUTCOME_UNKNOWN, "BUSY"]


def test_create_outcome_is_unknown_when_connection_breaks() -> None:
    async def run() -> CallError:
        server = await start_closing_server()
        async with server:
            return await send(FakeLeadership(address_of(server)), hang)

    error = asyncio.run(run())
    assert (error.code, error.reason) == (StatusCode.DEADLINE_EXCEEDED, OUTCOME_UNKNOWN), error.message


def test_change_outcome_is_unknown_when_connection_breaks() -> None:
    async def run() -> None:
        server = await start_closing_server()
        async with server:
            known = FakeLeadership(address_of(server))
            with pytest.raises(CallError) as ended:
                await forwarding_to(known).unary("/z4.Collection/ChangeTask", b"", LocalCall((), 1.0))
            await known.channels[0].close()
        assert (ended.value.code, ended.value.reason) == (StatusCode.DEADLINE_EXCEEDED, OUTCOME_UNKNOWN)

    asyncio.run(run())


@pytest.mark.parametrize(("rpc", "timeout_s"), [(Rpc.CHANGE_TASK, 10), (Rpc.CHANGE_TASKS, 600)])
async def test_forwarded_call_has_declared_timeout_and_names_the_leader(rpc: Rpc, timeout_s: float) -> None:
    remaining_s: list[float] = []

    async def change(_data: bytes, context: grpc.aio.ServicerContext) -> bytes:
        remaining_s.append(context.time_remaining())
        return b""

    server = grpc.aio.server()
    handlers = {rpc.rpartition("/")[2]: grpc.unary_unary_rpc_method_handler(change)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("z4.Collection", handlers),))
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    known = FakeLeadership(address)
    await server.start()
    response = await forwarding_to(known).forward(rpc, b"", LocalCall((), None))
    await known.channels[0].close()
    await server.stop(0)
    assert response is not None and pb.ChangeTaskResponse.FromString(response).forwarded_to == address
    assert timeout_s - 10 < remaining_s[0] < timeout_s * 1.1


def test_forwarded_stream_is_unavailable_when_leader_aborts_during_write() -> None:
    """A forwarded stream fails with UNAVAILABLE if the leader aborts it while the follower is writing to it.

    In that case, gRPC reports INTERNAL and drops the leader's status. UNAVAILABLE tells the client to retry.
    """

    class EndlessSender(LocalCall):
        async def read(self) -> bytes:
            await asyncio.sleep(0)
            return b"more"

    async def reject(_: object, context: grpc.aio.ServicerContext) -> None:
        await context.read()
        await context.abort_with_status(leadership_moved().to_status())

    async def run() -> None:
        server = grpc.aio.server()
        handlers = {"Consume": grpc.stream_stream_rpc_method_handler(reject)}
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("z4.Queue", handlers),))
        known = FakeLeadership(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}")
        await server.start()
        reasons = set()
        for _ in range(30):
            with pytest.raises(CallError) as ended:
                await forwarding_to(known).stream("/z4.Queue/Consume", EndlessSender((), None))  # type: ignore[arg-type]
            assert ended.value.code is StatusCode.UNAVAILABLE, ended.value
            reasons.add(ended.value.reason)
        assert reasons <= {"LEADERSHIP_MOVED", "LEADER_LOST"}
        await known.channels[0].close()
        await server.stop(0)

    asyncio.run(run())


@pytest.mark.parametrize("steps", [0, 1, 3])
def test_interrupted_range_change_reports_number_of_changed_tasks(steps: int) -> None:
    class FailingForwarding:
        """A fake forwarding layer that applies ``steps`` commands and then loses leadership."""

        left = steps

        async def unary(self, *_: object, **__: object) -> None:
            return None

        async def execute_change(self, make: Callable[[], bytes], *_: object, **__: object) -> bytes:
            make()
            if not self.left:
                raise no_leader()
            self.left -= 1
            return range_result(RangeChangeResult(1000, 1000, b"\1n" + bytes(16)))

    async def run() -> CallError:
        removed: list[tuple[str, str, int]] = []
        changing = TaskChanges(
            build_context(
                forwarding=FailingForwarding(),
                builder=CommandBuilder(lambda: 1, lambda: 0, lambda: NEWEST),
                reader=SimpleNamespace(count_fitting=lambda *_: 1000),
                metrics=SimpleNamespace(record_removed=lambda *one: removed.append(one)),
            )
        )
        request = pb.ChangeTasksRequest(namespace="n", change="purge", all_tasks=True)
        with pytest.raises(CallError) as ended:
            await changing.change_tasks(request, LocalCall((), 1.0))
        assert sum(count for _, _, count in removed) == steps * 1000
        return ended.value

    error = asyncio.run(run())
    if steps:
        assert (error.code, error.reason) == (StatusCode.DEADLINE_EXCEEDED, OUTCOME_UNKNOWN)
        assert f"{steps * 1000} tasks" in error.message and "nothing" not in error.message
    else:
        assert error.code is StatusCode.UNAVAILABLE
