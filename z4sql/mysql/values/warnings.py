"""The warnings of a query. MySQL manual: SHOW WARNINGS Statement; The Diagnostics Area.

The engine runs a query in the thread that reads its batches, so functions find the query's warnings in a
thread-local variable.
"""

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple

MAX_CONDITIONS: Final = 1_024
"""The default number of warnings stored per query (MySQL's ``max_error_count``)."""
MAX_CONCAT_BYTES: Final = 1_024
"""The default maximum length of a GROUP_CONCAT result, in bytes (``group_concat_max_len``)."""
_MAX_VALUE: Final = 128
"""Maximum characters of a value quoted in a message. MySQL's messages use ``'%-.128s'``."""


class RaisedCondition(NamedTuple):
    """One row of SHOW WARNINGS."""

    code: int
    message: str
    level: str = "Warning"


class Warnings:
    """The warnings of one query.

    ``count`` is the total number of warnings, and ``conditions`` stores the first ``max_stored`` of them.
    Only the query's thread may modify this object.
    """

    __slots__ = ("_max_stored", "_once", "conditions", "count", "max_concat_bytes", "sequences")

    def __init__(self, max_stored: int = MAX_CONDITIONS, max_concat_bytes: int = MAX_CONCAT_BYTES) -> None:
        self._max_stored = max_stored
        self.max_concat_bytes = max_concat_bytes
        self.conditions: list[RaisedCondition] = []
        self.count = 0
        self._once: set[str] = set()
        self.sequences: dict[int, Iterator[float]] = {}
        """The generator of each seeded RAND() call, keyed by the call's position in the statement."""

    def add(self, code: int, messages: Iterable[str], count: int) -> None:
        """Record ``count`` warnings, consuming only as many ``messages`` as can still be stored."""
        self.count += count

        capacity = self._max_stored - len(self.conditions)
        stored_count = min(capacity, count)
        # The range comes first, so `zip` stops before it takes a message that would not be stored.
        for _, message in zip(range(stored_count), messages, strict=False):
            self.conditions.append(RaisedCondition(code, message))

    def extend(self, conditions: Sequence[RaisedCondition], count: int) -> None:
        """Record ``count`` warnings of another process, which has stored only ``conditions``."""
        self.count += count
        capacity = self._max_stored - len(self.conditions)
        self.conditions += conditions[:capacity]

    def precede(self, conditions: Sequence[RaisedCondition]) -> None:
        """Insert ``conditions`` before all warnings recorded so far."""
        self.count += len(conditions)
        self.conditions = [*conditions, *self.conditions][: self._max_stored]

    def add_once(self, code: int, message: str) -> None:
        """Record a warning, unless this method has already recorded the same message."""
        if message not in self._once:
            self._once.add(message)
            self.add(code, (message,), 1)


class _Current(threading.local):
    warnings: Warnings | None = None


_current = _Current()


@contextmanager
def collect_warnings(warnings: Warnings) -> Iterator[None]:
    """Record the warnings that this thread raises in ``warnings``, until the block exits."""
    previous = _current.warnings
    _current.warnings = warnings
    try:
        yield
    finally:
        _current.warnings = previous


def current_warnings() -> Warnings | None:
    """Return the warnings of the query that runs in this thread, if they are being collected."""
    return _current.warnings


def warn(code: int, message: str) -> None:
    """Record a warning for the query that runs in this thread, if warnings are being collected."""
    if _current.warnings is not None:
        _current.warnings.add(code, (message,), 1)


def warn_once(code: int, message: str) -> None:
    """Record a warning for this thread's query, at most once for each message.

    Use this for constants, which MySQL converts once rather than once per row.
    """
    if _current.warnings is not None:
        _current.warnings.add_once(code, message)


def query_sequence(call_number: int, create: Callable[[], Iterator[float]]) -> Iterator[float]:
    """Return the random number generator for one RAND() expression of the current thread's query.

    The same generator is returned for every row, so that RAND(seed) produces successive numbers of one
    sequence instead of starting over.

    Args:
        call_number: The number that identifies the RAND() expression within its statement.
        create: A function that creates the generator on first use.
    """
    if _current.warnings is None:
        return create()

    sequences = _current.warnings.sequences
    if call_number not in sequences:
        sequences[call_number] = create()
    return sequences[call_number]


def truncate_for_message(value: str) -> str:
    """Truncate a value to the 128 characters that MySQL includes in a message."""
    return value[:_MAX_VALUE]
