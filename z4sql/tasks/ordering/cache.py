"""Caches lanes between writes, and tracks which of them a command has changed."""

from typing import Final

from raftcore import Batch, Store
from z4sql.tasks.formats.keys import LANE
from z4sql.tasks.ordering.lanes import Lane, read_lane
from z4sql.tasks.ordering.queues import Queue

_MAX_CACHED_LANES: Final = 16_384
"""The maximum number of groups, limit keys and batches whose state is cached between writes."""


class LaneCache:
    """The lanes that were loaded from the store, including their unwritten changes.

    Attributes:
        store: The task store.
        batch: The write batch of the commands that are being applied.
        changed: The lanes to save with ``batch``.
        grown: The queues that have new tasks, but whose lane need not be saved.
        touched: The changed lanes whose heads must be reindexed after the current command.
    """

    def __init__(self) -> None:
        self.store: Store
        self.batch: Batch

        # These dictionaries are sets with a deterministic order, which is the same on every replica.
        self.changed: dict[Lane, None] = {}
        self.grown: dict[Queue, None] = {}
        self.touched: dict[Lane, None] = {}

        self._lanes: dict[bytes, Lane] = {}

    def open(self, store: Store) -> None:
        """Discard everything, and read from ``store`` from now on."""
        self.store = store
        for collection in (self._lanes, self.changed, self.grown, self.touched):
            collection.clear()

    def begin(self, batch: Batch) -> None:
        """Use ``batch`` for all further writes. The previous batch must already be written to the store."""
        self.batch = batch
        self.changed.clear()
        self.grown.clear()

        # Lanes can be evicted only here, where none of them has unwritten changes.
        if len(self._lanes) > _MAX_CACHED_LANES:
            self._lanes.clear()

    def get(self, ns_prefix: bytes, name: bytes) -> Lane:
        """Return a lane, which is empty if it does not exist yet."""
        return self._lanes.get(ns_prefix + name) or self._load(ns_prefix, name)

    def find(self, ns_prefix: bytes, name: bytes) -> Lane | None:
        """Return a lane if it is cached or stored."""
        lane = self._lanes.get(ns_prefix + name)
        if lane is None and self.store.get(LANE + ns_prefix + name):
            return self._load(ns_prefix, name)
        return lane

    def change(self, ns_prefix: bytes, name: bytes) -> Lane:
        """Return a lane, and mark it to be saved."""
        lane = self._lanes.get(ns_prefix + name) or self._load(ns_prefix, name)
        self.changed[lane] = None

        # The lane will be saved anyway, so its counts can include the tasks that were only appended.
        if lane.latest:
            lane.count_latest()
        return lane

    def touch(self, ns_prefix: bytes, name: bytes) -> Lane:
        """Return a lane, and mark it to be saved and reindexed."""
        lane = self.change(ns_prefix, name)
        self.touched[lane] = None
        return lane

    def write(self, batch: Batch) -> None:
        """Add the changed lanes to ``batch``. Call `begin` before making further changes."""
        for lane in self.changed:
            if value := lane.encode():
                batch.put(lane.key, value)
            else:
                batch.delete(lane.key)

            # A home has its lists of gates instead of queues of tasks.
            for queue in lane.gates or lane.queues.values():
                queue.written()

        for queue in self.grown:
            queue.written()

    def _load(self, ns_prefix: bytes, name: bytes) -> Lane:
        lane = read_lane(self.store, ns_prefix, name)
        self._lanes[ns_prefix + name] = lane
        return lane
