"""Detects the namespaces that were created after a query was planned, and that its plan may therefore lack.

A query that scanned without such a namespace would see later writes to the others. An incremental copy would
then move past the first tasks of the new namespace, and never read them.
"""

import sys
from collections.abc import Iterable

from raftcore import Store
from z4sql.mysql.context import Grant
from z4sql.mysql.values.like_patterns import LikePattern
from z4sql.tasks.reading.reader import TaskReader


class ListedNamespaces:
    """The namespaces that existed when the planner selected some of them by a condition."""

    def __init__(self) -> None:
        self.names: set[str] = set()
        self._patterns: list[LikePattern | None] = []

    def record(self, names: Iterable[str], pattern: LikePattern | None) -> None:
        """Record that the planner has selected from ``names``. ``pattern`` is None for other conditions."""
        self.names.update(names)
        self._patterns.append(pattern)

    def is_outdated(self, store: Store, grant: Grant) -> bool:
        """Return True if ``store`` has a further namespace that the planner might have selected."""
        if not self._patterns:
            return False

        new_names = set(TaskReader(store).namespace_names("", sys.maxsize)) - self.names
        for name in filter(grant.allows, new_names):
            if any(pattern is None or pattern.matches(name) for pattern in self._patterns):
                return True
        return False
