"""Tests that a peer that may be lagging never reports recently acknowledged data as not found."""

from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any, cast

import pytest
from grpc import StatusCode

from raftcore.core.errors import NotLeader, RaftError, ReadFailed
from raftcore.host.host import Host
from tests.server.services.contexts import build_context
from tests.tasks.stores import add_tasks, open_machine
from z4sql.proto import z4_pb2 as pb
from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.forwarding import Forwarding
from z4sql.server.rpc.methods import Context, LocalCall
from z4sql.server.services.namespaces import Namespaces
from z4sql.server.services.read_tasks import TaskReads
from z4sql.server.services.schedules import Schedules
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.reading.reader import TaskReader

NOW_US = 1_700_000_000_000_000
Find = Callable[[Any, Context], Awaitable[Any]]


class Follower:
    """A fake `Host` for a follower that may be behind the leader.

    When a read waits for the follower to catch up, the host calls ``catches_up``. The test sets that function
    to apply the missing log entries or to raise an error.
    """

    def __init__(self, machine: TaskMachine) -> None:
        self.machine = machine
        self.catches_up: Callable[[], object] = lambda: None

    async def barrier(self, _timeout_s: float) -> None:
        self.catches_up()


@pytest.fixture
def follower(tmp_path: Path) -> Iterator[Follower]:
    machine = open_machine(tmp_path / "state")
    yield Follower(machine)
    machine.close()


def build_lookups(follower: Follower) -> dict[str, tuple[Find, object]]:
    """Return each RPC handler that looks up an item by name or ID, with a request for a nonexistent item."""
    forwarding = Forwarding(cast("Host", follower), None)  # type: ignore[arg-type]  # nothing is forwarded
    reader = TaskReader(follower.machine.store)
    context = build_context(forwarding=forwarding, reader=reader, now_us=NOW_US)
    reads, schedules, namespaces = TaskReads(context), Schedules(context), Namespaces(context)
    task = pb.GetTaskRequest(namespace="mail", task_id="400SHNE50V6H6G0000000S0000")
    return {
        "task": (reads.get_task, task),
        "schedule": (schedules.get, pb.GetScheduleRequest(namespace="mail")),
        "namespace": (namespaces.get, pb.GetNamespaceRequest(namespace="mail")),
    }


@pytest.mark.parametrize("kind", ["task", "schedule", "namespace"])
async def test_lookup_is_unavailable_instead_of_not_found_without_leader(
    follower: Follower, kind: str
) -> None:
    """A lookup of a missing item fails with UNAVAILABLE, not NOT_FOUND, if the peer cannot reach a leader.

    Without a leader, as during an election or a network partition, the peer cannot know whether the item
    exists in log entries that it has not yet received.
    """
    find, request = build_lookups(follower)[kind]

    async def get_error_code() -> StatusCode:
        with pytest.raises(CallError) as rejection:
            await find(request, LocalCall((), 10))
        return rejection.value.code

    for problem in (NotLeader(), ReadFailed("no leader confirmed the read in time")):

        def fail(error: RaftError = problem) -> None:
            raise error

        follower.catches_up = fail
        assert await get_error_code() is StatusCode.UNAVAILABLE
    follower.catches_up = lambda: None
    assert await get_error_code() is StatusCode.NOT_FOUND


async def test_lookup_waits_for_follower_to_catch_up(follower: Follower) -> None:
    find, request = build_lookups(follower)["namespace"]
    follower.catches_up = lambda: add_tasks(follower.machine, [NewTask("mail", {}, b"", NOW_US)])
    found = await find(request, LocalCall((), 10))
    assert found.tasks["scheduled"] == 1
