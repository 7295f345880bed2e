"""Counts the tasks of a batch, so that other tasks can wait for it.

A batch has a lane, which counts the batch's tasks (`BatchProgress`) but does not hold them. Its queues hold
the *callbacks*, which are the tasks that wait for the batch to finish. When the batch has no unfinished
tasks, a lease command moves each callback out of this lane (`LaneTable.release`), and the callback becomes an
ordinary task.
"""

import struct
from dataclasses import dataclass, field
from typing import Final

from z4sql.proto.fields import Extra
from z4sql.tasks.formats.keys import namespace_prefix
from z4sql.tasks.formats.model import BatchResult
from z4sql.tasks.formats.record import FINISHED, Record, State, encode_lane

_PROGRESS: Final = struct.Struct("<QQqq?4Q")
"""The binary layout of a batch's `BatchProgress` counters."""
PROGRESS_BYTES: Final = _PROGRESS.size
UNREPORTED_BATCH_US: Final = 86_400_000_000
"""How long to keep a batch's counters after all of its tasks are deleted, in microseconds.

The period starts at the batch's last change. A client may still create a task that waits for the batch, and
that task needs the counters.
"""


@dataclass(slots=True)
class BatchProgress:
    """The counters that track how many tasks of a batch have finished.

    Attributes:
        unfinished: The number of the batch's tasks that are scheduled or leased.
        stored: The number of the batch's tasks that have not been deleted, including tasks from earlier
            batches with the same name.
        started_at_us: The monotonic time at which ``finished`` was last reset.
        changed_at_us: The monotonic time of the last change to the counts, or 0 if there was none.
        is_reported: True if every task that waited for the batch has received its result, and no task was
            added since. The next added task then starts a new batch under the same name.
        finished: The number of finished tasks by final state. Deleting a finished task does not change it.
    """

    unfinished: int = 0
    stored: int = 0
    started_at_us: int = 0
    changed_at_us: int = 0
    is_reported: bool = False
    finished: dict[int, int] = field(default_factory=lambda: dict.fromkeys(sorted(FINISHED), 0))

    @classmethod
    def decode(cls, value: bytes) -> BatchProgress:
        unfinished, stored, started_at_us, changed_at_us, is_reported, *counts = _PROGRESS.unpack(value)
        finished: dict[int, int] = dict(zip(sorted(FINISHED), counts, strict=True))
        return cls(unfinished, stored, started_at_us, changed_at_us, is_reported, finished)

    def encode(self) -> bytes:
        return _PROGRESS.pack(
            self.unfinished,
            self.stored,
            self.started_at_us,
            self.changed_at_us,
            self.is_reported,
            *self.result,
        )

    @property
    def result(self) -> BatchResult:
        return BatchResult(*self.finished.values())

    @property
    def size(self) -> int:
        """The number of members, which is also the sum of the counts that a callback will receive."""
        return self.unfinished + sum(self.finished.values())

    def add_member(self, monotonic_us: int) -> None:
        """Update the counters for a task that was just added to the batch.

        Batch names can be reused. If the previous batch has finished and its result was delivered, the counts
        of finished tasks are reset.
        """
        if not self.changed_at_us or (self.is_reported and not self.unfinished):
            self.finished = dict.fromkeys(self.finished, 0)
            self.started_at_us = monotonic_us

        self.unfinished += 1
        self.stored += 1
        self.changed_at_us = monotonic_us
        self.is_reported = False

    def update_member(self, record: Record, monotonic_us: int) -> None:
        """Update the batch's counters for a task that has just finished or has been redriven."""
        if record.state in FINISHED:
            self.unfinished -= 1
            self.finished[record.state] += 1
        else:
            self.unfinished += 1
            # A member that finished during an earlier use of the name is not in the counts.
            if record.was_at_us >= self.started_at_us and self.finished[record.was_state]:
                self.finished[record.was_state] -= 1
        self.changed_at_us = monotonic_us

    def remove_member(self, record: Record, monotonic_us: int, *, is_replaced: bool) -> None:
        """Update the batch's counters for a task that is being deleted.

        An unfinished task is counted as canceled, unless another task replaces it.
        """
        self.stored -= 1
        if record.was_state in FINISHED:
            return

        self.unfinished -= 1
        if not is_replaced:
            self.finished[State.CANCELED] += 1
        self.changed_at_us = monotonic_us

    def is_obsolete(self, monotonic_us: int) -> bool:
        """Return True if the counters can be deleted, provided that no task waits for the batch.

        All tasks of the batch must be deleted. In addition, the batch's result must have been delivered, or
        `UNREPORTED_BATCH_US` must have passed since its last change.
        """
        return not self.stored and (
            self.is_reported or monotonic_us - self.changed_at_us >= UNREPORTED_BATCH_US
        )


def batch_lane(batch: bytes, scope: bytes) -> bytes:
    """Encode the name of a batch in the form that storage keys use."""
    return encode_lane(Extra.AFTER_BATCH, batch, scope)


def locate_batch(ns_prefix: bytes, member: Record) -> tuple[bytes, bytes]:
    """Return the key prefix and the name of the lane that counts ``member``, a task of ``ns_prefix``."""
    scope = member.scope
    owner = namespace_prefix(scope) if scope else ns_prefix
    return owner, batch_lane(member.extras[Extra.BATCH], scope)
