"""What the parts of delivery share while this peer leads: store, log, clock and observer."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from raftcore import Entry, Index, RaftError, Store
from z4sql.tasks.clock_steps import ClockSteps
from z4sql.tasks.commands import LifeCommands
from z4sql.tasks.due import DueReader
from z4sql.tasks.keys import SUFFIX_BYTES
from z4sql.tasks.lifecycle import SettleOutcome
from z4sql.tasks.namespaces import NamespaceSettings
from z4sql.tasks.reader import TaskReader

Applied = Callable[[bytes | RaftError], None]
"""Is told the result of a command, or why there is none."""
Propose = Callable[[bytes, Applied], None]
"""`raftcore.host.host.Host.propose`."""
Entries = Callable[[Index, int], list[Entry] | None]
"""Applied entries from an index on, up to a size; None when they are compacted away."""


class LeaderClock(Protocol):
    """The leader's count of the time that passes, in microseconds, the cluster's clock, and its version."""

    def cluster_version(self) -> int: ...

    def stamp_us(self) -> int:
        """What commands are stamped with; never runs backwards. Whether a task is due is decided by it."""

    def count_us(self) -> int:
        """The count, from which it is reckoned how long to sleep."""

    def steps(self) -> ClockSteps:
        """What the cluster's clock shows."""


class DeliveryObserver(Protocol):
    """What is counted. ``namespace`` is its text."""

    def delivered(self, lateness_s: Sequence[float], again: int) -> None: ...

    def acknowledged(self, took_s: Sequence[float]) -> None: ...

    def settled(self, kind: str, outcome: SettleOutcome, namespace: str, count: int) -> None: ...

    def removed(self, why: str, namespace: str, count: int) -> None: ...

    def surveyed(self, namespace: str, counts: Mapping[str, int], oldest_due_age_s: float) -> None: ...

    def on_survey_complete(self) -> None: ...

    def schedules_surveyed(self, lateness_s: float) -> None: ...


class DeliveryContext:
    """What the parts of delivery share during one leadership.

    ``draining``: nothing is leased any more; ``ended``: leadership is over.
    """

    def __init__(
        self,
        store: Store,
        *,
        propose: Propose,
        clock: LeaderClock,
        observer: DeliveryObserver,
        on_failure: Callable[[Exception], None],
        entries: Entries,
        applied_index: Callable[[], int],
        arrived: Callable[[], Mapping[bytes, bytes]],
        has_room: Callable[[], bool],
    ) -> None:
        """``on_failure`` is told of a defect; callbacks of the log must not raise. ``entries`` reads the log,
        of which ``applied_index`` tells the newest entry applied. ``arrived``: by level of the due index, a
        cursor in front of what came to stand there since it was last asked (`z4sql.tasks.lanes`).
        ``has_room``: for more tasks.
        """
        self.store = store
        self.clock = clock
        self.observer = observer
        self.failed = on_failure
        self.entries = entries
        self.applied_index = applied_index
        self.arrived = arrived
        self.has_room = has_room
        self.commands = LifeCommands(clock.stamp_us, clock.cluster_version)
        self.due = DueReader(store)
        self.reader = TaskReader(store)
        self.draining = False
        self.ended = False
        self._propose = propose

    def propose(self, command: bytes, done: Applied) -> None:
        """Through the log; ``done`` is not called any more after the end. :raises NotAccepted:"""

        def applied(result: bytes | RaftError) -> None:
            if self.ended:
                return
            try:
                done(result)
            except Exception as error:
                self.failed(error)

        self._propose(command, applied)

    def clock_us(self, count_us: int) -> int:
        """What the cluster's clock shows at ``count_us``."""
        return count_us + self.clock.steps().offset_us

    def settings(self, namespace: str) -> NamespaceSettings:
        return self.reader.settings(namespace) or NamespaceSettings()


def namespace_of(place: bytes) -> str:
    """The namespace of the task at a place."""
    return place[1:-SUFFIX_BYTES].decode()
