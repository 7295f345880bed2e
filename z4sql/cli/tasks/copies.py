"""The rules for copies of tasks that depend on other tasks, in ``z4t produce`` and ``z4t namespace restore``.

The copy of a callback must wait for the same members as its original, and the copy of a task in a group must
not overtake its predecessors. `z4sql.cli.tasks.task_lines` has the rules that concern only one task.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from z4sql.client import NewTask
from z4sql.proto import z4_pb2 as pb


@dataclass(slots=True, frozen=True)
class Callback(NewTask):
    """The copy of a waiting callback, which the leader rejects unless its batch has the original's size.

    Only the leader knows that size, because a batch also counts the members that have been deleted.
    """

    after_batch_size: int = 0

    def _to_request(self) -> pb.CreateTaskRequest:
        request = super()._to_request()
        request.after_batch_size = self.after_batch_size
        return request


def split_requests(tasks: Sequence[NewTask]) -> Iterator[Sequence[NewTask]]:
    """Divide tasks into consecutive requests, so that the members of a `Callback` exist when it is sent."""
    start = 0
    batches: set[str] = set()
    for position, task in enumerate(tasks):
        if isinstance(task, Callback) and task.after_batch in batches:
            yield tasks[start:position]
            start = position
            batches.clear()
        batches.add(task.batch)
    yield tasks[start:]


class RejectedCopies:
    """The batches and the groups of which an exported task has been rejected."""

    def __init__(self) -> None:
        self._batches: set[tuple[str, str]] = set()
        self._groups: set[tuple[str, str]] = set()

    @contextmanager
    def track(self, fields: Mapping[str, object]) -> Iterator[None]:
        """Run a block that converts the line `fields`, and remember the line if the block rejects it.

        Raises:
            ValueError: The line is an exported task that follows a rejected one.
        """
        if "id" not in fields:
            yield
            return

        try:
            yield
            self._check(fields)
        except ValueError:
            if fields.get("batch"):
                self._batches.add(_qualify(fields, "batch"))
            # A finished task delays no other task of its group.
            if fields.get("group") and not fields.get("finished_at"):
                self._groups.add(_qualify(fields, "group"))
            raise

    def _check(self, fields: Mapping[str, object]) -> None:
        if _qualify(fields, "after_batch") in self._batches:
            raise ValueError(
                f"after_batch: a member of batch {fields['after_batch']!r} was not copied, so the callback "
                "would receive other counts than its original. To accept that, remove after_batch_size and "
                "the lines of such members."
            )
        if _qualify(fields, "group") in self._groups:
            raise ValueError(
                f"group: an earlier task of group {fields['group']!r} was not copied, and this one would "
                "overtake it. Correct or remove that task's line."
            )


def _qualify(fields: Mapping[str, object], name: str) -> tuple[str, str]:
    """Return the group or the batch in the field `name`, with its scope or namespace."""
    owner = fields.get("scope") or fields.get("namespace")
    return str(owner), str(fields.get(name) or "")
