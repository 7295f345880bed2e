"""Tests the leader's maintenance of the search index with its production periods, under a virtual clock."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.server.delivery.world import run
from tests.server.services.contexts import build_context
from tests.tasks.task_log import TaskLog, opened
from z4sql.server import index_keeper
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats import runs
from z4sql.tasks.formats.model import NewTask, id_key
from z4sql.tasks.reading.search import count_pending
from z4sql.tasks.transitions.changes import ChangeKind, TaskChange

RUN_SLOTS = 16


@pytest.fixture(autouse=True)
def virtual_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the work of threads inline, because a virtual clock does not wait for them."""
    monkeypatch.setattr(asyncio, "to_thread", lambda work, *arguments: asyncio.sleep(0, work(*arguments)))
    clock = SimpleNamespace(monotonic=lambda: asyncio.get_running_loop().time())
    monkeypatch.setattr(index_keeper, "time", clock)
    monkeypatch.setattr(runs, "RUN_SLOTS", RUN_SLOTS)


class Leader:
    """A state machine with a running `IndexKeeper`."""

    def __init__(self, path: Path, rewrite_interval_s: float = 0) -> None:
        self.log, self.machine = TaskLog(), opened(path)
        self.pause_reason = ""
        self.repacked: list[int] = []
        context = build_context(
            state=SimpleNamespace(store=lambda: self.machine.store),
            builder=self.log.builder,
            forwarding=SimpleNamespace(is_ready_leader=True, execute=self._execute),
            host=SimpleNamespace(config=SimpleNamespace(name="peer1", rewrite_interval_s=rewrite_interval_s)),
            reports=SimpleNamespace(of=lambda _: True, describe_indexing_pause=lambda: self.pause_reason),
        )
        self._running = asyncio.create_task(index_keeper.IndexKeeper(context).run())

    async def _execute(self, build: Callable[[], bytes], _timeout_s: float) -> None:
        if (command := pb.Command.FromString(data := build())).HasField("repack_run"):
            self.repacked.append(command.repack_run)
        self.log.execute_command(self.machine, data)

    async def fill_runs(self, count: int) -> list[str]:
        await asyncio.sleep(1.5)
        return self.log.create(self.machine, [NewTask("n", {"k": "v"})] * (count * RUN_SLOTS)).ids

    def change(self, task_id: str, kind: ChangeKind) -> None:
        change = TaskChange(id_key("n", task_id), kind, metadata={})
        self.log.execute_command(self.machine, LifecycleCommands(self.log.builder).change_task(change))


@pytest.mark.parametrize(("rewrite_interval_s", "period_s"), [(0, 600), (86_400, 86), (30 * 86_400, 600)])
def test_entries_of_deleted_tasks_are_erased_periodically_and_oldest_first(
    tmp_path: Path, rewrite_interval_s: int, period_s: int
) -> None:
    async def check() -> None:
        leader = Leader(tmp_path, rewrite_interval_s)
        ids = await leader.fill_runs(3)
        for number in (1, 2, 0):
            leader.change(ids[number * RUN_SLOTS], ChangeKind.REMOVE)
        deleted = leader.machine.applied_index
        assert leader.machine.has_erased(deleted - 3)
        await asyncio.sleep(period_s - 5)
        assert not leader.machine.has_erased(deleted - 2)
        await asyncio.sleep(10)
        assert leader.repacked == [1, 2, 0]
        assert leader.machine.has_erased(deleted)

    run(check())


def test_run_is_packed_again_early_only_if_it_has_lost_over_a_quarter(tmp_path: Path) -> None:
    async def check() -> None:
        leader = Leader(tmp_path)
        ids = await leader.fill_runs(2)
        for task_id in ids[RUN_SLOTS - 4 : RUN_SLOTS + 5]:
            leader.change(task_id, ChangeKind.REMOVE)
        await asyncio.sleep(5)
        assert leader.repacked == [1]

    run(check())


def test_pending_tasks_are_indexed_once_the_disks_have_space(tmp_path: Path) -> None:
    async def check() -> None:
        leader = Leader(tmp_path)
        ids = await leader.fill_runs(1)
        leader.pause_reason = "peer2 is low on disk space"
        leader.change(ids[0], ChangeKind.UPDATE)
        await asyncio.sleep(60)
        assert count_pending(leader.machine.store) == {"n": 1}
        leader.pause_reason = ""
        await asyncio.sleep(2)
        assert not count_pending(leader.machine.store)

    run(check())
