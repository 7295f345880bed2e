"""Defines the *failure summary* of a task, a row that holds its failures without tracebacks and logs.

A query that groups failures reads these rows instead of all tasks. A summary consists of `TASK_COLUMNS`, and
then `FAILURE_COLUMNS` for each failure. All values are text, so that a scan can split and convert many
summaries in one step. Times are microseconds of monotonic cluster time.
"""

from collections.abc import Iterable
from operator import attrgetter
from typing import Final

from z4sql.tasks.formats.failures import Failure
from z4sql.tasks.formats.keys import SUFFIX_BYTES, decode_suffix, format_id
from z4sql.tasks.formats.record import NONE, STATE_NAMES, Record

SEPARATOR: Final = b"\xff"
"""The byte between two values. It does not occur in UTF-8."""
UNCLASSIFIED: Final = b"?"
"""The summary of a task that has a failure without a stored fingerprint. A scan must read its record."""
TASK_COLUMNS: Final = ("task_id", "state", "finished_at", "metadata")
FAILURE_COLUMNS: Final = (
    "fingerprint",
    "error_type",
    "error",
    "worker",
    "last_worker",
    "occurrences",
    "first_attempt",
    "first_at",
    "last_at",
)
_read_values: Final = attrgetter(
    *(f"{name}_us" if name.endswith("_at") else name for name in FAILURE_COLUMNS)
)
"""Returns the values of `FAILURE_COLUMNS` in a `Failure`, whose names of times end in ``_us``."""


def encode_summary(task_key: bytes, record: Record, failures: Iterable[Failure]) -> bytes:
    """Return the summary of a task that has ``failures``."""
    # A rescheduled task keeps the ID that encodes its original delivery time.
    deliver_at_us, sequence = decode_suffix(task_key[-SUFFIX_BYTES:])
    id_time_us = deliver_at_us if record.origin_us == NONE else record.origin_us
    task_id = format_id(id_time_us, sequence)

    values = [task_id, STATE_NAMES[record.state], record.finished_at_us, record.metadata.decode()]
    for failure in failures:
        if not failure.fingerprint:
            return UNCLASSIFIED
        values += _read_values(failure)

    return SEPARATOR.join([str(value).encode() for value in values])
