"""Shares a group or a batch between the namespaces of a scope, such as ``shop.*``.

Such a group or batch has several lanes of the same name:

- A *gate* holds the tasks of one namespace. They can start only while the gate is open.
- The *home* is stored under the scope instead of a namespace. It holds no tasks, but has the batch's counters
  and lists the gates that have waiting tasks. Its ``waiting`` is the number of these gates, and its
  ``running`` is the sum for all gates.

An idle group opens the one gate that has its first task. A finished batch opens all of its gates. The work
after each command is bounded, regardless of the number of namespaces. See `z4sql.tasks.ordering` for an
example.
"""

from collections.abc import Iterable
from itertools import islice
from typing import Final

from raftcore import Store
from z4sql.tasks.ordering.cache import LaneCache
from z4sql.tasks.ordering.lanes import Lane, read_lane
from z4sql.tasks.ordering.twins import Twins

MAX_SWITCHED_GATES: Final = 8
"""The maximum number of gates that a batch opens or closes after one command.

Any other gate is switched by a later command that involves the batch, or by the leader's cleanup pass. A gate
that is still open cannot start a callback early, because `LaneTable.release` closes it first.
"""


class Gates:
    """Opens and closes the gates of the groups and batches that have a scope."""

    def __init__(self, cache: LaneCache, twins: Twins) -> None:
        self._cache = cache
        self._twins = twins

    def update(self, lanes: Iterable[Lane]) -> None:
        """Switch the gates that depend on ``lanes``, which are the gates and homes that a command changed."""
        # A home can choose among its gates only after it has counted all of their changes.
        homes: dict[Lane, None] = {}
        for lane in lanes:
            home = self.register(lane) if lane.is_gate else lane
            homes[home] = None

        for home in homes:
            if home.is_group:
                self._switch_group(home)
            else:
                self._switch_batch(home)

    def register(self, gate: Lane) -> Lane:
        """Update the home of a changed gate, and return it. This closes the gate of a group."""
        home = self._cache.touch(gate.scope, gate.name)
        home.running += gate.running - gate.running_in_home
        gate.running_in_home = gate.running

        # Only the home of a batch can be finished.
        self._set(home, gate, is_open=home.is_finished)
        return home

    def _switch_group(self, home: Lane) -> None:
        """Close the open gate. If the group is idle, open the gate that has its first task."""
        open_gate = self._touch_first(home, is_open=True)
        if open_gate is not None:
            self._set(home, open_gate, is_open=False)
        if home.running:
            return

        # If the first gate must wait for its twin, all gates stay closed, so that no later task overtakes.
        first_gate = self._touch_first(home, is_open=False)
        if first_gate is not None:
            self._set(home, first_gate, is_open=not self._twins.must_wait(first_gate))

    def _switch_batch(self, home: Lane) -> None:
        """Open gates if the batch has finished, and otherwise close them."""
        must_be_open = home.is_finished
        for _ in range(MAX_SWITCHED_GATES):
            gate = self._touch_first(home, is_open=not must_be_open)
            if gate is None:
                break
            self._set(home, gate, is_open=must_be_open)

    def _touch_first(self, home: Lane, *, is_open: bool) -> Lane | None:
        """Return the first open or closed gate. The gates of a group are ordered by their first task."""
        first = home.gates[is_open].first(self._cache.store)
        if first is None:
            return None

        _, ns_prefix = first
        return self._cache.touch(ns_prefix, home.name)

    def _set(self, home: Lane, gate: Lane, *, is_open: bool) -> None:
        """Open or close a gate, and move its entry in the home's lists accordingly."""
        # A gate without waiting tasks stays open, so that it has no state to store when it is idle.
        if gate.waiting and not is_open:
            gate.close()
        else:
            gate.open()

        entry = b""
        if gate.waiting:
            first_suffix = gate.read_first_suffix(self._cache.store) if gate.is_group else b""
            entry = gate.encode_gate_entry(first_suffix)
        previous = gate.gate_entry
        if entry == previous:
            return

        if previous:
            _, open_gates = home.gates
            was_open = previous.startswith(open_gates.prefix)
            self._cache.batch.delete(previous)
            home.gates[was_open].remove(previous)
            home.waiting -= 1

        if entry:
            self._cache.batch.put(entry, gate.ns_prefix)
            home.gates[is_open].add(entry, gate.ns_prefix)
            home.waiting += 1
        gate.gate_entry = entry


def read_gates(store: Store, home: Lane, limit: int | None = None) -> list[Lane]:
    """Return a home's gates that have waiting tasks: at most ``limit`` closed and open ones each."""
    gates = []
    for gate_list in home.gates:
        entries = store.scan(gate_list.prefix, gate_list.upper_bound)
        for _, ns_prefix in islice(entries, limit):
            gates.append(read_lane(store, ns_prefix, home.name))
    return gates


def is_left_closed(store: Store, lane: Lane) -> bool:
    """Return True if ``lane`` is a closed gate of a batch that has finished. See `MAX_SWITCHED_GATES`."""
    if not lane.is_closed or lane.is_group:
        return False

    home = read_lane(store, lane.scope, lane.name)
    return home.is_finished
