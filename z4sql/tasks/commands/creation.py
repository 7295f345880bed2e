"""Converts the result of a command that creates tasks into an ID or an error for each requested task."""

import json
from collections.abc import Sequence, Set
from dataclasses import dataclass, field

import numpy as np

from z4sql.tasks.errors import InvalidTask, QuotaExceeded
from z4sql.tasks.formats.keys import ID_CHARACTERS, decode_suffix, format_id, format_ids
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.formats.results import CREATED, ITEM_BYTES, OVER_QUOTA_ITEM, CreateOutcome, ItemOutcome

_KNOWN = int(ItemOutcome.KNOWN)


@dataclass(slots=True, frozen=True)
class CreateResult:
    """The result of a create request: an ID or an error for each requested task."""

    ids: list[str]
    """The ID of each requested task. The ID is empty if the task has an error in ``problems``."""
    problems: dict[int, CreateError]
    etags: list[str] = field(default_factory=list)
    """The etag of each task, if etags were requested. The etag is empty if this request did not create it."""
    existing: Set[int] = field(default=frozenset(), compare=False)
    """The positions of the valid tasks that this request did not create."""


@dataclass(slots=True, frozen=True)
class Conflict:
    """A rejection because the request ID was already used for a different request.

    ``task_id`` is the task that the earlier request created, or empty if that is unknown.
    """

    task_id: str


@dataclass(slots=True, frozen=True)
class UniqueKeyHeld:
    """A rejection because the task ``task_id`` already holds the unique key."""

    task_id: str


CreateError = InvalidTask | Conflict | UniqueKeyHeld | QuotaExceeded
"""Why a task was not created."""


class CreateCommand:
    """An encoded command that creates tasks, with the information needed to decode its result."""

    __slots__ = ("_accepted", "_etags", "_tasks", "_wall_us", "data", "invalid")

    def __init__(
        self,
        data: bytes | None,
        tasks: Sequence[NewTask],
        accepted: list[int],
        invalid: dict[int, InvalidTask],
        *,
        etags: Sequence[str] = (),
        wall_us: int = 0,
    ) -> None:
        """Store the command and the requested tasks.

        Args:
            data: The encoded command, or None if no task is valid.
            tasks: All requested tasks.
            accepted: The positions in ``tasks`` of the tasks that the command contains.
            invalid: The validation errors of the other tasks, by position.
            etags: The etags of the accepted tasks, if they were requested.
            wall_us: The wall-clock time from which delays are measured.
        """
        self.data = data
        """The encoded command, or None if no task is valid and there is nothing to propose."""
        self.invalid = invalid
        self._tasks = tasks
        self._accepted = accepted
        self._etags = etags
        self._wall_us = wall_us

    def outcome(self, result: bytes | None) -> CreateResult:
        """Decode the state machine's result into task IDs and errors. Pass None if nothing was proposed."""
        ids = [""] * (len(self._accepted) + len(self.invalid))
        problems: dict[int, CreateError] = dict(self.invalid)
        if result is None:
            return CreateResult(ids, problems)

        outcome, first_sequence, wall_us = CREATED.unpack_from(result)
        if outcome == CreateOutcome.CONFLICT:
            problems |= {position: Conflict("") for position in self._accepted}
        elif outcome == CreateOutcome.MIXED:
            self._read_items(result, ids, problems)
        else:
            # All valid tasks were created. Their IDs are not in the result, but follow from it.
            new_ids = _format_new_ids(self._list_delivery_times(wall_us), first_sequence)
            if self.invalid:
                for position, task_id in zip(self._accepted, new_ids, strict=True):
                    ids[position] = task_id
            else:
                ids = new_ids

        existing = self._find_existing(outcome, wall_us, result)
        return CreateResult(ids, problems, self._list_etags(existing), existing)

    def _list_delivery_times(self, wall_us: int) -> Sequence[int]:
        """Return the delivery time of each valid task, with delays measured from ``wall_us``."""
        return [self._tasks[position].due_us(wall_us) for position in self._accepted]

    def _find_existing(self, outcome: int, wall_us: int, result: bytes) -> Set[int]:
        """Return the positions of the accepted tasks that this command did not create."""
        # A result with another time belongs to an earlier attempt of the request, which created the tasks.
        if outcome == CreateOutcome.CONFLICT or wall_us != self._wall_us:
            return set(self._accepted)
        if outcome == CreateOutcome.DONE:
            return frozenset()

        outcomes = result[CREATED.size :: ITEM_BYTES]
        return {
            position
            for position, item in zip(self._accepted, outcomes, strict=False)
            if item != ItemOutcome.CREATED
        }

    def _list_etags(self, existing: Set[int]) -> list[str]:
        """Return the etags of the new tasks. An `existing` one may have changed, so its etag is unknown."""
        if not self._etags:
            return []

        etags = [""] * (len(self._accepted) + len(self.invalid))
        for position, etag in zip(self._accepted, self._etags, strict=True):
            if position not in existing:
                etags[position] = etag
        return etags

    def _read_items(self, result: bytes, ids: list[str], problems: dict[int, CreateError]) -> None:
        """Store the ID or the error of each accepted task, given a result of `CreateOutcome.MIXED`."""
        # The entries of the tasks are followed by the list of `ExceededLimits`, if there are any.
        trailer = result[CREATED.size + ITEM_BYTES * len(self._accepted) :]
        limits = json.loads(trailer) if trailer else []

        item_at = CREATED.size
        for position in self._accepted:
            outcome = result[item_at]
            detail = result[item_at + 1 : item_at + ITEM_BYTES]
            item_at += ITEM_BYTES

            task_id = format_id(*decode_suffix(detail))
            if outcome <= _KNOWN:  # CREATED or KNOWN
                ids[position] = task_id
            elif outcome == ItemOutcome.CONFLICT:
                problems[position] = Conflict(task_id)
            elif outcome == ItemOutcome.HELD:
                problems[position] = UniqueKeyHeld(task_id)
            elif outcome == ItemOutcome.OVER_QUOTA:
                index, added, used = OVER_QUOTA_ITEM.unpack(detail)
                quota, limit_field, limit = limits[index]
                problems[position] = QuotaExceeded(quota, limit_field, limit, used, added)
            else:  # BATCH_CONFLICT
                problems[position] = Conflict("")


def _format_new_ids(delivery_times_us: Sequence[int], first: int) -> list[str]:
    """Return the IDs of new tasks, given their delivery times.

    The tasks have consecutive sequence numbers, starting at ``first``.
    """
    count = len(delivery_times_us)
    if count < 64:  # Vectorizing has a fixed cost of about 64 IDs that are formatted in Python.
        return list(map(format_id, delivery_times_us, range(first, first + count), strict=True))

    sequences = np.uint64(first) + np.arange(count, dtype=np.uint64)
    characters = format_ids(np.array(delivery_times_us, np.int64), sequences)
    text = characters.tobytes().decode()
    return [text[at : at + ID_CHARACTERS] for at in range(0, len(text), ID_CHARACTERS)]
