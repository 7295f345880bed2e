"""Whoever archives finished tasks gets each finish once, in order, whatever happens to tasks meanwhile."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from tests.tasks.audit import audit
from tests.tasks.life_history import NAMESPACES, History
from tests.tasks.task_log import opened
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.archives import SET
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.reader import TaskReader
from z4sql.tasks.record import FINISHED

pytestmark = pytest.mark.fast

Finished = tuple[str, int]
"""The id of a task, and when it finished."""


def finished(machine: TaskMachine, namespace: str) -> set[Finished]:
    tasks = TaskReader(machine.store).page(namespace, 0, (1 << 63) - 1, limit=10_000).tasks
    return {(task.id, task.finished_at_us or 0) for task in tasks if task.state in FINISHED}


def archive(history: History, machine: TaskMachine, namespace: str, limit: int) -> list[Finished]:
    """Archive at most ``limit`` more tasks, as `z4sql.archive.archiver` does."""
    reader = TaskReader(machine.store)
    known = reader.archive(namespace) or pb.Archive()
    # Later stamps than those of all that has finished.
    history.log.now_us += 1
    touched = history.log.builder.set_archive(namespace, known.revision, pb.Archive(after=known.after))
    assert history.log.carry_out(machine, touched) == SET
    assert history.log.carry_out(machine, touched) != SET, "somebody else had changed it"
    found, end = reader.finishes(namespace, known.after, limit)
    if found:
        now = reader.archive(namespace)
        assert now is not None
        moved = pb.Archive(after=end or found[-1].position)
        assert history.log.carry_out(machine, history.log.builder.set_archive(namespace, now.revision, moved))
    return [(one.task.id, one.task.finished_at_us or 0) for one in found]


@pytest.mark.parametrize("seed", range(4))
def test_each_finish_is_archived_once_and_in_order(tmp_path: Path, seed: int) -> None:
    """Replay one: pytest tests/tasks/test_archives.py -k 'order[SEED]'"""
    machine = opened(tmp_path / "state")
    history = History(seed, machine, commands_max=1)
    archived: dict[str, list[Finished]] = {name: [] for name in NAMESPACES}
    expected: dict[str, set[Finished]] = {name: set() for name in NAMESPACES}
    for name in NAMESPACES:
        archive(history, machine, name, 1)
    for _ in range(220):
        before = {name: finished(machine, name) for name in NAMESPACES}
        history.log.now_us += 1
        history.grow(1)
        for name in NAMESPACES:
            expected[name] |= finished(machine, name)
            for gone in before[name] - finished(machine, name):
                if TaskReader(machine.store).get(name, gone[0]) is None and gone not in archived[name]:
                    # Somebody removed it before: retention does not.
                    expected[name].discard(gone)
        if history.random.random() < 0.2:
            name = history.random.choice(NAMESPACES)
            archived[name] += archive(history, machine, name, history.random.choice((1, 2, 100)))
    for name in NAMESPACES:
        archived[name] += archive(history, machine, name, 10_000)
        assert [at for _, at in archived[name]] == sorted(at for _, at in archived[name])
        assert Counter(archived[name]) == Counter(expected[name])
    assert sum(map(len, archived.values())) > 10
    assert not audit(machine.store)
    # A copy that starts from here, and the state after a restart, stand where this one does.
    machine.close()
    machine.open()
    for name in NAMESPACES:
        assert not archive(history, machine, name, 10_000)
    machine.close()


def test_a_redriven_task_that_waits_for_its_archive_leaves_nothing_behind(tmp_path: Path) -> None:
    machine = opened(tmp_path / "state")
    history = History(1, machine, commands_max=1)
    archive(history, machine, "a", 1)
    history.grow(200)
    archive(history, machine, "a", 10_000)
    history.log.now_us += 1
    state = TaskReader(machine.store).archive("a")
    assert state is not None
    assert history.log.carry_out(machine, history.log.builder.set_archive("a", state.revision, None)) == SET
    assert TaskReader(machine.store).archive("a") is None
    assert not list(machine.store.keys(b"k", b"l"))
    machine.close()
