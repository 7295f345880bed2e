"""Tests of the work that explanations need, and of when they wait for the leader."""

from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.tasks.task_log import TaskLog, opened
from z4sql.access.users import EVERYTHING
from z4sql.server.services.explanations import Explainer
from z4sql.server.services.live_tables import LiveRows
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats.model import NewTask, id_key
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.transitions.changes import ChangeKind, TaskChange


class Follower:
    """A peer that has applied the creation of three tasks, but not yet their cancellation."""

    def __init__(self, directory: Path) -> None:
        self.log, self.machine = TaskLog(), opened(directory / "follower")
        with closing(opened(directory / "leader")) as leader:
            self.ids = self.log.create(leader, [NewTask("a")] * 3).ids
            self.machine.apply(self.log.entries)
            for task_id in self.ids:
                change = TaskChange(id_key("a", task_id), ChangeKind.CANCEL)
                self.log.execute_command(leader, LifecycleCommands(self.log.builder).change_task(change))
        self.host = SimpleNamespace(stall="", contact_gap_us=lambda: 0)
        self.consumers: LiveRows | None = LiveRows([])

    def applied_index(self) -> int:
        return self.machine.applied_index

    def reader(self) -> TaskReader:
        return TaskReader(self.machine.store)

    async def catch_up(self, _call: object) -> None:
        self.machine.apply([entry for entry in self.log.entries if entry.index > self.applied_index()])

    async def rows(self, _table: str, _patterns: Sequence[str]) -> LiveRows | None:
        return self.consumers

    async def explain(self, read_index: int) -> str:
        """Return the first line of the first task's explanation."""
        clock = SimpleNamespace(wall_us=lambda: self.log.wall_us)
        context: Any = SimpleNamespace(host=self.host, state=self, clock=clock, forwarding=self)
        live: Any = self
        found = await Explainer(context, live).list_rows([("a", self.ids[0])], EVERYTHING, read_index)
        return str(found.rows[0]["explanation"])


@pytest.fixture
def follower(tmp_path: Path) -> Iterator[Follower]:
    created = Follower(tmp_path)
    with closing(created.machine):
        yield created


async def test_row_is_explained_without_a_linearizable_read(follower: Follower) -> None:
    assert "has been due" in await follower.explain(follower.applied_index())


async def test_peer_catches_up_when_the_sql_replica_is_ahead(follower: Follower) -> None:
    assert "was canceled" in await follower.explain(follower.applied_index() + 1)


async def test_peer_catches_up_when_the_query_has_not_read_the_task(follower: Follower) -> None:
    assert "was canceled" in await follower.explain(0)


@pytest.mark.parametrize(("gap_us", "stall"), [(None, ""), (1_000_000, ""), (0, "its disk hangs")])
async def test_peer_consults_the_leader_when_it_may_be_out_of_date(
    follower: Follower, gap_us: int | None, stall: str
) -> None:
    follower.host = SimpleNamespace(stall=stall, contact_gap_us=lambda: gap_us)
    assert "was canceled" in await follower.explain(follower.applied_index())


async def test_explanation_warns_when_the_leader_has_just_failed(follower: Follower) -> None:
    follower.consumers = None
    assert "cannot reach a leader" in await follower.explain(follower.applied_index())
