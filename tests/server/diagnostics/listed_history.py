"""A history for the rules of explanations that searches a list, and returns as many rows as it may."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime

from z4sql.server.diagnostics.history import Change


@dataclass
class ListedHistory:
    """The changes that may concern a task, oldest first."""

    rows: Sequence[Change] = ()

    def read_since_creation(self, *kinds: str) -> list[Change]:
        return [row for row in self.rows if row.kind in kinds]

    def read_around(self, start: datetime, end: datetime, *kinds: str) -> list[Change]:
        return [row for row in self.rows if row.kind in kinds]

    def read_at(self, at: datetime, kind: str) -> Iterator[Change]:
        return (row for row in self.read_newest_first(kind) if row.at <= at <= row.last_at)

    def read_newest_first(self, *kinds: str) -> Iterator[Change]:
        return (row for row in reversed(self.rows) if row.kind in kinds)
