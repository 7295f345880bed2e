"""Records which ranges of tasks change while the change feed is paused.

The SQL process uses the record to reuse its cached columns for all other ranges. Each range, or *bucket*,
covers one namespace and 71 minutes of delivery times.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Final

from z4sql.tasks.formats.keys import get_buckets
from z4sql.tasks.machine import TaskMachine

_MAX_BUCKETS: Final = 65_536


class PauseJournal:
    """The buckets that have changed during one pause. It implements `z4sql.tasks.machine.ChangeObserver`."""

    def __init__(self) -> None:
        self._machine: TaskMachine | None = None
        self._store: object = None
        self._pause_id = ""
        self._buckets: set[bytes] = set()

    def start(self, machine: TaskMachine) -> str:
        """Start a new record of the changes to `machine`, and return the ID of the pause."""
        self._machine, self._store, machine.observer = machine, machine.open_store, self
        self._pause_id, self._buckets = secrets.token_hex(16), set()
        return self._pause_id

    def covers(self, pause_id: str) -> bool:
        """Return whether every change since the start of the pause `pause_id` has been recorded."""
        # Installing a snapshot replaces the store without notifying the observer.
        store = self._machine and self._machine.open_store
        return store is not None and store is self._store and pause_id == self._pause_id

    def finish(self, pause_id: str) -> set[bytes] | None:
        """Stop recording. Return the buckets that changed during a pause, or None if they are unknown."""
        buckets = self._buckets if self.covers(pause_id) else None
        self.erase()
        return buckets

    def erase(self) -> None:
        """Stop recording, and discard the record."""
        if self._machine is not None:
            self._machine.observer = None
        self._machine, self._store, self._buckets = None, None, set()

    def changing(self, task_keys: Collection[bytes]) -> AbstractContextManager[None]:
        self._buckets |= get_buckets(task_keys)
        return nullcontext()

    def changed(self, records: Mapping[bytes, bytes | None]) -> None:
        if len(self._buckets) > _MAX_BUCKETS:
            self.erase()

    def clock_set(self) -> None:
        """Do nothing, because the keys of tasks do not depend on the clock."""
