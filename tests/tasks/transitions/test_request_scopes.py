"""Tests that different namespaces can use the same request ID independently.

These tests cover request IDs that identify a whole command, as opposed to one task in a command.
"""

from pathlib import Path

import pytest

from tests.tasks.task_log import TaskLog, opened
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats.model import NewTask, id_key
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables.namespaces import SettingsChange
from z4sql.tasks.transitions.changes import ChangeKind, TaskChange

KINDS = ("batch", "mixed batch", "change", "settings")


def send(log: TaskLog, machine: TaskMachine, kind: str, namespace: str, content: int) -> tuple[bytes, bool]:
    """Apply a request of the given ``kind`` with the request ID "nightly" to ``namespace``.

    Return the request's result, and whether the request changed the namespace's tasks or settings.
    """
    reader = TaskReader(machine.store)

    def read() -> object:
        return reader.page(namespace, 0, 1 << 62, limit=9).tasks, reader.settings(namespace)

    if kind == "settings":
        command = log.builder.set_namespace(namespace, SettingsChange(max_attempts=content), "nightly")
    elif kind == "change":
        task_key = id_key(namespace, reader.page(namespace, 0, 1 << 62, limit=1).tasks[0].id)
        life = LifecycleCommands(log.builder)
        command = life.change_task(TaskChange(task_key, ChangeKind.UPDATE, payload=bytes(content)), "nightly")
    else:
        names = [namespace] if kind == "batch" else ["shared", namespace]
        tasks = [NewTask(name, payload=bytes(content)) for name in names]
        command = log.builder.create_tasks(tasks, "nightly").data or b""
    before = read()
    result = log.execute_command(machine, command)
    log.wall_us += 1
    return result, read() != before


@pytest.mark.parametrize("kind", KINDS)
def test_request_id_is_applied_once_and_does_not_affect_other_namespaces(tmp_path: Path, kind: str) -> None:
    log, machine = TaskLog(), opened(tmp_path / "state")
    log.create(machine, [NewTask(name) for name in ("a", *KINDS)])
    result, changed = send(log, machine, kind, "a", 1)
    assert changed
    for other in KINDS:
        others_result, changed = send(log, machine, other, other, 1)
        assert changed, f"a {kind} of another tenant blocked a {other}"
        assert send(log, machine, other, other, 1) == (others_result, False)
        conflict, changed = send(log, machine, other, other, 2)
        assert conflict != others_result and not changed
    assert send(log, machine, kind, "a", 1) == (result, False)
    machine.close()
