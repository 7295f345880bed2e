"""A held task is deleted only after a consumer has confirmed its end."""

from pathlib import Path

import pytest

from tests.tasks.task_log import TaskLog, opened
from z4sql.proto.fields import HOLD_KEY
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.errors import TaskHeld
from z4sql.tasks.formats.model import NewTask, id_key
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.transitions.changes import ChangeKind, TaskChange, change_outcome


class Queue:
    def __init__(self, path: Path, metadata: dict[str, str]) -> None:
        self.log, self.machine = TaskLog(), opened(path)
        self._id = self.log.create(self.machine, [NewTask("n", metadata), NewTask("other")]).ids[0]

    def change(self, kind: ChangeKind, request_id: str = "") -> None:
        change = TaskChange(id_key("n", self._id), kind)
        command = LifecycleCommands(self.log.builder).change_task(change, request_id)
        assert change_outcome(self.log.execute_command(self.machine, command)).problem is None

    def confirm_everything(self, namespace: str) -> None:
        self.log.wall_us += 1
        self.log.execute_command(self.machine, self.log.builder.confirm_finished(namespace, b"\xff" * 8))


def test_confirmation_releases_neither_later_endings_nor_other_namespaces(tmp_path: Path) -> None:
    queue = Queue(tmp_path / "a", {"a": "", HOLD_KEY: ""})
    for kind in (ChangeKind.CANCEL, ChangeKind.REDRIVE, ChangeKind.CANCEL):
        queue.change(kind)
        queue.confirm_everything("other")
        with pytest.raises(TaskHeld):
            queue.change(ChangeKind.REMOVE, "repeated")
        queue.confirm_everything("n")
    queue.machine.close()
    queue.machine.open()
    queue.change(ChangeKind.REMOVE, "repeated")
    (replica := opened(tmp_path / "b")).apply(queue.log.entries)
    assert TaskReader(replica.store).state_hash() == TaskReader(queue.machine.store).state_hash()


def test_text_that_resembles_the_key_holds_no_task(tmp_path: Path) -> None:
    metadata = {f' "{HOLD_KEY}': HOLD_KEY, "a": f'{{"{HOLD_KEY}": ""}}'}
    Queue(tmp_path, metadata).change(ChangeKind.REMOVE)
