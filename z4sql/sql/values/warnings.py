"""The warnings of a query. MySQL manual: SHOW WARNINGS Statement; The Diagnostics Area.

The engine runs a query in the thread that reads its batches, so functions find the query's warnings in a
thread-local variable.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple

CONDITIONS_MAX: Final = 1_024
"""The default of max_error_count."""
CONCAT_BYTES_MAX: Final = 1_024
"""The default of group_concat_max_len."""
_VALUE_MAX: Final = 128
"""Characters of a value in a message. MySQL's errmsg: ``'%-.128s'``."""


class RaisedCondition(NamedTuple):
    """A row of SHOW WARNINGS; ``level`` is its first column."""

    code: int
    message: str
    level: str = "Warning"


class Warnings:
    """The warnings of one query: ``count`` of all, and the first ones in full.

    Written by the query's thread alone.
    """

    __slots__ = ("_kept_max", "_once", "concat_bytes_max", "conditions", "count", "kept")

    def __init__(self, kept_max: int = CONDITIONS_MAX, concat_bytes_max: int = CONCAT_BYTES_MAX) -> None:
        self._kept_max = kept_max
        self.concat_bytes_max = concat_bytes_max
        self.conditions: list[RaisedCondition] = []
        self.count = 0
        self._once: set[str] = set()
        self.kept: dict[int, Iterator[float]] = {}
        """Series that the query takes further from row to row, by their places in the statement."""

    def add(self, code: int, messages: Iterable[str], count: int) -> None:
        """``count`` warnings, of which ``messages`` are read only as far as there is room for them."""
        self.count += count
        room = self._kept_max - len(self.conditions)
        for _, message in zip(range(min(room, count)), messages, strict=False):
            self.conditions.append(RaisedCondition(code, message))

    def precede(self, conditions: Sequence[RaisedCondition]) -> None:
        """``conditions`` came before all others."""
        self.count += len(conditions)
        self.conditions = [*conditions, *self.conditions][: self._kept_max]

    def add_once(self, code: int, message: str) -> None:
        """One warning, unless it is there."""
        if message not in self._once:
            self._once.add(message)
            self.add(code, (message,), 1)


class _Current(threading.local):
    warnings: Warnings | None = None


_current = _Current()


@contextmanager
def collecting(warnings: Warnings) -> Iterator[None]:
    """What this thread works out inside warns there."""
    before, _current.warnings = _current.warnings, warnings
    try:
        yield
    finally:
        _current.warnings = before


def current_warnings() -> Warnings | None:
    """Return the warnings of the query that runs in this thread, if they are being collected."""
    return _current.warnings


def warn(code: int, message: str) -> None:
    """One warning of the query that this thread runs."""
    if _current.warnings is not None:
        _current.warnings.add(code, (message,), 1)


def warn_once(code: int, message: str) -> None:
    """As `warn`, of a constant: MySQL converts it once for all rows."""
    if _current.warnings is not None:
        _current.warnings.add_once(code, message)


def kept(place: int, begin: Callable[[], Iterator[float]]) -> Iterator[float]:
    """The series that this thread's query has at a place, which ``begin`` makes for the first row."""
    found = {} if _current.warnings is None else _current.warnings.kept
    return found[place] if place in found else found.setdefault(place, begin())


def shown(value: str) -> str:
    """A value as messages show it."""
    return value[:_VALUE_MAX]
