"""Shares a group or a batch between the namespaces of a scope, such as ``shop.*``.

Such a group or batch has several lanes of the same name:

- A *gate* holds the tasks of one namespace. They can start only while the gate is open.
- The *home* is stored under the scope instead of a namespace. It holds no tasks, but has the batch's counters
  and lists the gates that have waiting tasks. Its ``waiting`` is the number of these gates, and its
  ``running`` is the sum for all gates.

An idle group opens the one gate that has its first task. A finished batch opens all of its gates. The work
after each command is bounded, regardless of the number of namespaces.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import Final

from raftcore import Store
from z4sql.tasks.ordering.cache import LaneCache
from z4sql.tasks.ordering.lanes import Lane, read_lane
from z4sql.tasks.ordering.twins import Twins

MAX_SWITCHED_GATES: Final = 8
"""The maximum number of gates that a batch opens or closes after one command.

Any other gate is switched by a later command that involves the batch, or by the retention sweep. A gate that
is still open cannot start a callback early, because `LaneTable.release` closes it first.
"""


class Gates:
    """Opens and closes the gates of the groups and batches that have a scope."""

    def __init__(self, cache: LaneCache, twins: Twins) -> None:
        self._cache = cache
        self._twins = twins

    def update(self, lanes: Iterable[Lane]) -> None:
        """Switch the gates that depend on ``lanes``, which are the gates and homes that a command changed."""
        for home in dict.fromkeys([self.register(lane) if lane.is_gate else lane for lane in lanes]):
            if home.is_group:
                self._switch_group(home)
            else:
                self._switch_batch(home)

    def register(self, gate: Lane) -> Lane:
        """Update the home of a changed gate, and return it. This closes the gate of a group."""
        home = self._cache.touch(gate.scope, gate.name)
        home.running += gate.running - gate.running_in_home
        gate.running_in_home = gate.running
        self._set(home, gate, is_open=home.is_finished)
        return home

    def _switch_group(self, home: Lane) -> None:
        """Close the open gate. If the group is idle, open the gate that has its first task."""
        if gate := self._touch_first(home, is_open=True):
            self._set(home, gate, is_open=False)
        if not home.running and (gate := self._touch_first(home, is_open=False)):
            self._set(home, gate, is_open=not self._twins.must_wait(gate))

    def _switch_batch(self, home: Lane) -> None:
        """Open gates if the batch has finished, and otherwise close them."""
        for _ in range(MAX_SWITCHED_GATES):
            if (gate := self._touch_first(home, is_open=not home.is_finished)) is None:
                break
            self._set(home, gate, is_open=home.is_finished)

    def _touch_first(self, home: Lane, *, is_open: bool) -> Lane | None:
        """Return the first open or closed gate. The gates of a group are ordered by their first task."""
        first = home.gates[is_open].first(self._cache.store)
        return None if first is None else self._cache.touch(first[1], home.name)

    def _set(self, home: Lane, gate: Lane, *, is_open: bool) -> None:
        """Open or close a gate, and move its entry in the home's lists accordingly."""
        gate.max_concurrency = 0 if gate.waiting and not is_open else None
        entry = b""
        if gate.waiting:
            first_suffix = gate.read_first_suffix(self._cache.store) if gate.is_group else b""
            entry = gate.encode_gate_entry(first_suffix)
        if entry == gate.gate_entry:
            return
        if previous := gate.gate_entry:
            self._cache.batch.delete(previous)
            home.gates[previous.startswith(home.gates[True].prefix)].remove(previous)
            home.waiting -= 1
        if entry:
            self._cache.batch.put(entry, gate.ns_prefix)
            home.gates[is_open].add(entry, gate.ns_prefix)
            home.waiting += 1
        gate.gate_entry = entry


def read_gates(store: Store, home: Lane, limit: int | None = None) -> list[Lane]:
    """Return a home's gates that have waiting tasks: at most ``limit`` closed and open ones each."""
    return [
        read_lane(store, ns_prefix, home.name)
        for gates in home.gates
        for _, ns_prefix in islice(store.scan(gates.prefix, gates.upper_bound), limit)
    ]


def is_left_closed(store: Store, lane: Lane) -> bool:
    """Return True if ``lane`` is a closed gate of a batch that has finished. See `MAX_SWITCHED_GATES`."""
    return lane.is_closed and not lane.is_group and read_lane(store, lane.scope, lane.name).is_finished
