"""Finds dead tasks through the failure summaries, without reading the tasks that have never failed."""

import time
from collections.abc import Callable, Generator
from contextlib import closing
from itertools import islice
from typing import Final

from raftcore import Item, Store
from z4sql.tasks.formats.keys import COUNTER, ID_CHARACTERS, SUMMARY, TASK, namespace_prefix, strip_kind
from z4sql.tasks.formats.record import STATE_AT, STATE_NAMES, State
from z4sql.tasks.formats.summaries import SEPARATOR, UNCLASSIFIED
from z4sql.tasks.tables.counters import decoded_counts

_DEAD: Final = SEPARATOR + STATE_NAMES[State.DEAD].encode() + SEPARATOR
"""The bytes that follow the task ID in the summary of a dead task."""
_STEP_ROWS: Final = 256
_SUMMARIES_PER_ROW: Final = 10
"""The number of summaries after which `DeadTasks.scan` includes a task even if it is not dead."""


class DeadTasks:
    """The dead tasks that have a summary. A task lacks one if it died without a message before z4 0.4.0."""

    snapshot: Final = None
    """Unlike the candidates of a lookup, these tasks are read from the current state."""

    def __init__(self, store: Store) -> None:
        self._store = store

    def prepare_check(self, namespace: str) -> Callable[[], bool]:
        """Return a function for a thread, which tests whether each currently dead task has a summary."""
        # The scan is opened here and not in the thread, so that it sees the same state as the counter.
        ns_prefix = namespace_prefix(namespace.encode())
        dead_count = decoded_counts(self._store.get(COUNTER + ns_prefix))[State.DEAD]
        summaries = self._store.scan(SUMMARY + ns_prefix, SUMMARY + ns_prefix + b"\xff")

        def check() -> bool:
            found = 0
            with closing(summaries):
                while found < dead_count:
                    rows = list(islice(summaries, _STEP_ROWS))
                    if not rows:
                        break
                    found += sum(summary.startswith(_DEAD, ID_CHARACTERS) for _, summary in rows)
                    time.sleep(0)  # Release the GIL to the event loop.
            return found == dead_count

        return check

    def scan(self, lo: bytes, hi: bytes) -> Generator[Item]:
        """Yield the rows of the dead tasks in a range of store keys, like `Store.scan`.

        Some other tasks are included, so that the caller can stop after a bounded amount of work.
        """
        with closing(self._store.scan(SUMMARY + strip_kind(lo), SUMMARY + strip_kind(hi))) as summaries:
            for number, (summary_key, summary) in enumerate(summaries, 1):
                may_be_dead = summary == UNCLASSIFIED or summary.startswith(_DEAD, ID_CHARACTERS)
                if not may_be_dead and number % _SUMMARIES_PER_ROW != 0:
                    continue

                key = TASK + strip_kind(summary_key)
                if record := self._store.get(key):
                    yield key, record

    def skip_others(self, from_key: bytes, to_key: bytes) -> bytes | None:
        """Return a task key before which a range has no dead task, or None if it has none at all."""
        with closing(self.scan(TASK + from_key, TASK + to_key)) as rows:
            for number, (key, record) in enumerate(rows):
                if record[STATE_AT] == State.DEAD or number == _STEP_ROWS:
                    return strip_kind(key)
        return None
