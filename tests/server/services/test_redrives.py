"""The leader rejects a redrive that could fill a disk, and delivers no redriven task early."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from grpc import StatusCode

from tests.server.services.contexts import build_context
from tests.tasks.task_log import TaskLog, opened
from z4sql.proto import z4_pb2 as pb
from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.methods import LocalCall
from z4sql.server.services.change_tasks import TaskChanges
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats.model import NewTask, id_key
from z4sql.tasks.ordering.due import Due
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables.namespaces import SettingsChange
from z4sql.tasks.transitions.leasing import lease_outcome
from z4sql.tasks.transitions.settlement import SettleKind, Settlement


class Leader:
    """The handlers of changes, and a state machine with a dead, a due and a future task."""

    def __init__(self, path: Path, **components: Any) -> None:
        self.log, self.machine = TaskLog(), opened(path)
        self.reader, commands = TaskReader(self.machine.store), LifecycleCommands(self.log.builder)
        forwarding = SimpleNamespace(
            execute_change=lambda build, *_: asyncio.sleep(0, self.execute(build())),
            catch_up=lambda _: asyncio.sleep(0),
        )
        self.service = TaskChanges(
            build_context(reader=self.reader, builder=self.log.builder, forwarding=forwarding, **components)
        )
        tasks = [NewTask("n"), NewTask("n"), NewTask("n", tts_seconds=86_400)]
        self.dead, self.due, self.future = self.log.create(self.machine, tasks).ids
        key, monotonic_us = id_key("n", self.dead), self.log.monotonic_us
        (token,) = lease_outcome(
            self.execute(commands.lease("w", monotonic_us, [Due(key, monotonic_us, 0, None)]))
        )
        self.execute(commands.settle([Settlement(key, token, SettleKind.DEAD)]))
        self.log.wall_us += 5_000_000

    def execute(self, command: bytes) -> bytes:
        return self.log.execute_command(self.machine, command)

    async def change(self, change: str = "redrive", **fields: Any) -> int | str:
        """Return the number of changed tasks, or the reason of the error."""
        call = LocalCall((), None, "client")
        try:
            if "task_id" in fields:
                await self.service.change_task(
                    pb.ChangeTaskRequest(namespace="n", redrive={}, **fields), call
                )
                return 1
            request = pb.ChangeTasksRequest(namespace="n", change=change, **fields)
            return (await self.service.change_tasks(request, call)).changed
        except CallError as error:
            return error.reason


async def test_redriven_task_waits_for_its_time_if_it_was_canceled(tmp_path: Path) -> None:
    leader = Leader(tmp_path)
    assert await leader.change("cancel", all_tasks=True) == 2
    assert await leader.change(task_id=leader.future) == 1
    task = leader.reader.get("n", leader.future)
    assert task.next_attempt_at_us == task.deliver_at_us > leader.log.wall_us


async def test_redrive_needs_disk_space_only_if_it_permits_another_hook(tmp_path: Path) -> None:
    def reject() -> None:
        raise CallError(StatusCode.RESOURCE_EXHAUSTED, "the disks are full", reason="DISK_LOW")

    leader = Leader(tmp_path, reports=SimpleNamespace(check_disk_space=reject))
    leader.execute(leader.log.builder.set_namespace("n", SettingsChange(on_dead=True)))
    for selection in ({"task_id": leader.dead}, {"task_ids": [leader.dead]}, {"all_tasks": True}):
        assert await leader.change(**selection) == "DISK_LOW"
    await leader.change("cancel", all_tasks=True)
    assert await leader.change(all_tasks=True, states=["canceled"]) == 2
    leader.execute(leader.log.builder.set_namespace("n", SettingsChange(on_dead=False)))
    assert await leader.change(all_tasks=True) == 1
