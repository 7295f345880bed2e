"""Defines the results of commands, which peers of different releases must encode identically."""

import json
import struct
from enum import IntEnum
from typing import Final

from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.errors import QuotaExceeded, TaskHeld
from z4sql.tasks.formats.keys import (
    SUFFIX_BYTES,
    TIME_BYTES,
    decode_suffix,
    encode_suffix,
    format_id,
    parse_id,
    time_bytes,
)
from z4sql.tasks.formats.record import FLAG_BY_CLOCK, FLAGS_AT

NO_RESULT: Final = b""
"""The result of a command that has nothing to report."""
QUOTA_MEASURED: Final = b"\0"
"""The result of a SetQuota command after which the quota's usage is complete."""
QUOTA_MEASURING: Final = b"\1"
"""The result of a SetQuota command that must be repeated to count more of the existing data."""
NAMESPACE_HAS_DATA: Final = b"\0"
"""The result of a DeleteNamespace command after which tasks, unique keys or limit keys remain."""
NAMESPACE_DELETED: Final = b"\1"
NAMESPACE_HAS_SCHEDULES: Final = b"\2"
_HELD: Final = b"\xfeheld:"
"""The start of the result of a deletion that a hold has prevented. The task's 16-byte ID follows."""
_OVER_QUOTA: Final = {
    "change_task": b"\xff",
    "change_tasks": b"\xff" * 4,
    "set_namespace": b"\3",
    "set_limit": b"\3",
    "set_schedule": b"\3",
}
"""The start of a result that reports an exceeded quota, by the kind of command. JSON follows.

No other result of the same kind of command starts with these bytes.
"""

CREATED = struct.Struct("<BQq")
"""The binary layout of a CreateTasks command's result.

The fields are a `CreateOutcome`, the first new task's sequence number, and the time from which delays were
measured.
"""
ITEM_BYTES = 17
"""The size of one task's entry in a result: its `ItemOutcome`, and then its ID or `OVER_QUOTA_ITEM`."""
OVER_QUOTA_ITEM = struct.Struct("<IIQ")
"""The binary layout of the error details for a task that exceeded a quota.

The fields identify the exceeded limit, the amount that the task would add, and the quota's current usage.
"""


class CreateOutcome(IntEnum):
    """The overall result of a command that creates tasks."""

    DONE = 0
    """All tasks of the command were created, in order."""
    MIXED = 1
    """Each task has its own outcome. The result lists an `ItemOutcome` and a task ID for every task."""
    CONFLICT = 2
    """The command's request ID was already used for a different request. Nothing was created."""
    STALE = 3
    """Nothing was created, because the command was built from an outdated version of a recurring schedule."""
    OVER_QUOTA = 4
    """Nothing was created, because a recurring schedule's tasks would exceed a quota.

    The schedule remains due.
    """


class ItemOutcome(IntEnum):
    """The outcome for one task, in a command whose tasks may succeed or fail individually."""

    CREATED = 0
    KNOWN = 1
    """The task is a duplicate and was not created. The result contains the existing task's ID.

    The existing task has the same request ID or the same unique key.
    """
    CONFLICT = 2
    HELD = 3
    """The task was rejected because another task holds its unique key."""
    OVER_QUOTA = 4
    """The task was rejected because it would exceed a quota. See `ExceededLimits`."""
    BATCH_CONFLICT = 5
    """The request ID of the task's merged batch was already used for a different batch."""


BATCH_CONFLICT_ITEM = bytes((ItemOutcome.BATCH_CONFLICT,)).ljust(ITEM_BYTES, b"\0")


class ExceededLimits:
    """Encodes the quota errors in the result of a CreateTasks command.

    Each task's entry in the result has a fixed size, which is too small for a quota's name. The exceeded
    limits are therefore appended to the result as a JSON list of (quota, field, limit). Each entry refers to
    its limit by position in that list.
    """

    def __init__(self) -> None:
        self._indexes: dict[tuple[str, str, int], int] = {}

    def encode_item(self, violation: QuotaExceeded) -> bytes:
        """Encode a quota error as the result entry of the rejected task."""
        quota, limit_field, limit, used, added = violation.args
        index = self._indexes.setdefault((quota, limit_field, limit), len(self._indexes))
        return bytes((ItemOutcome.OVER_QUOTA,)) + OVER_QUOTA_ITEM.pack(index, added, used)

    def encode_list(self) -> bytes:
        """Encode the list of exceeded quota limits, which is appended to the command's result.

        Return empty bytes if no limit was exceeded.
        """
        return json.dumps(list(self._indexes)).encode() if self._indexes else b""


def item_outcomes(command: pb.CreateTasks, result: bytes) -> bytes:
    """Extract the `ItemOutcome` of each task from the result of a CreateTasks command, one byte per task.

    Return empty bytes unless the overall outcome is `CreateOutcome.MIXED`.
    """
    # The list of exceeded limits may follow the entries.
    first_bytes = result[CREATED.size :: ITEM_BYTES]
    return first_bytes[: len(command.records)]


def repeat_item(stored: bytes, create: pb.CreateTasks, position: int, wall_us: int) -> bytes:
    """Return the result entry for a task of a merged batch that was applied before.

    Args:
        stored: The original result of the batch, which had only this task.
        create: The command that repeats the batch.
        position: The position of the task in ``create``.
        wall_us: The wall-clock time from which ``create`` measures delays.
    """
    outcome, sequence, original_wall_us = CREATED.unpack_from(stored)
    if outcome == CreateOutcome.MIXED:
        item = stored[CREATED.size :]
        item_outcome = item[0]
        if item_outcome == ItemOutcome.CREATED:
            item_outcome = ItemOutcome.KNOWN
        return bytes((item_outcome,)) + item[1:]

    # The original result lacks the delivery time, so derive it from that of the repeated task.
    encoded_sequence: bytes = sequence.to_bytes(SUFFIX_BYTES - TIME_BYTES, "big")
    encoded_time = create.task_keys[position][-TIME_BYTES:]
    deliver_at_us, _ = decode_suffix(encoded_time + encoded_sequence)
    if not create.records[position][FLAGS_AT] & FLAG_BY_CLOCK:
        deliver_at_us += original_wall_us - wall_us  # The same delay started at an earlier time.

    return bytes((ItemOutcome.KNOWN,)) + time_bytes(deliver_at_us) + encoded_sequence


def created_count(command: pb.CreateTasks, result: bytes) -> int:
    """Return how many tasks a CreateTasks command created."""
    if result[0] == CreateOutcome.DONE:
        return len(command.records)
    return item_outcomes(command, result).count(ItemOutcome.CREATED)


def encode_rejection(kind: str, rejection: QuotaExceeded | TaskHeld) -> bytes:
    """Return the result of a command of the given ``kind`` that a quota or a hold has rejected."""
    if isinstance(rejection, TaskHeld):
        return _HELD + encode_suffix(*parse_id(rejection.args[0]))
    return _OVER_QUOTA[kind] + json.dumps(rejection.args).encode()


def raise_rejection(kind: str, result: bytes) -> None:
    """Raise the `QuotaExceeded` or `TaskHeld` that the result of a command encodes, if there is one."""
    if result.startswith(_HELD):
        suffix = result.removeprefix(_HELD)
        raise TaskHeld(format_id(*decode_suffix(suffix)))

    marker = _OVER_QUOTA[kind]
    if result.startswith(marker):
        arguments = json.loads(result.removeprefix(marker))
        raise QuotaExceeded(*arguments)
