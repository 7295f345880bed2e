"""A linearizability checker for histories of client calls on a key-value store.

It uses Wing and Gong's search with Lowe's memoization of visited configurations ("Testing for
linearizability", 2017). Each key is checked separately, since linearizability is a local property (Herlihy
and Wing, 1990). The module does not depend on the simulator, so any test can record `Operation` objects and
call `check`. Timestamps may come from any single clock, because only their order matters.

When recording a history:

- Omit a call that definitely had no effect, such as a rejected one.
- Record a call whose outcome is unknown with ``returned_at=None``. It may take effect at any later time, or
  never.
- Omit a read that got no response, or record it as unknown. It does not constrain the order.
"""

from collections.abc import Hashable, Iterable
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import pairwise
from typing import NamedTuple, assert_never

MAX_STEPS = 2_000_000
"""The maximum number of search states that one check visits. Reaching it takes up to a minute.

Unlike a timeout, a step limit gives the same result on every machine.
"""
_MAX_EXPLANATION_STEPS = 20_000
"""The maximum number of search states to visit when building the report of a known violation."""

_ILLEGAL = object()


class CallKind(StrEnum):
    """The type of a client call on one key. A key that does not exist has the value None."""

    READ = "read"
    """A read, whose result is the key's value."""
    WRITE = "write"
    """An unconditional write of ``value``. The result is ignored."""
    CREATE = "create"
    """A write of ``value`` if the key does not exist. The result is True if the key was created."""
    SWAP = "swap"
    """A compare-and-swap whose ``value`` is (expected, new). The result is True if the key was updated."""
    DELETE = "delete"
    """A deletion. The result is whether the key existed, or None if the store does not report that."""


@dataclass(slots=True, frozen=True)
class Operation:
    """One call in a history, as the client observed it.

    ``process`` identifies the client, and is used only in error messages. Written values should be unique per
    key, which makes the check almost linear in time and its reports easier to read.
    """

    process: Hashable
    kind: CallKind
    key: Hashable
    value: Hashable
    invoked_at: float
    returned_at: float | None
    """The time at which the call returned, or None if its outcome is unknown."""
    result: Hashable = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "kind", CallKind(self.kind))
        if self.returned_at is not None and self.returned_at < self.invoked_at:
            raise ValueError(f"{self} returned before it was invoked")


@dataclass(slots=True, frozen=True)
class NotLinearizable:
    """A report that the calls on one key have no valid sequential order.

    Attributes:
        key: The affected key.
        order: The longest valid sequence of calls that was found.
        value: The key's value after that sequence.
        stuck: The calls that could come next in time, but do not extend the sequence validly.
    """

    key: Hashable
    order: tuple[Operation, ...]
    value: Hashable
    stuck: tuple[Operation, ...]

    def __str__(self) -> str:
        lines = [
            f"key {self.key!r} is not linearizable: after {len(self.order)} calls, the last of which are"
        ]
        lines += [f"    {_formatted(operation)}" for operation in self.order[-10:]]
        lines += [f"  its value is {self.value!r}, and none of these can come next:"]
        lines += [f"    {_formatted(operation)}" for operation in self.stuck]
        return "\n".join(lines)


class Undecided(Exception):
    """The check reached its step limit, because one key has too many concurrent or unknown calls."""


def check(history: Iterable[Operation], max_steps: int = MAX_STEPS) -> NotLinearizable | None:
    """Check whether a history of calls is linearizable.

    Args:
        history: The calls, in any order.
        max_steps: The maximum number of configurations that the search may visit.

    Returns:
        None if each key's calls have an order that respects real time and explains every result. Otherwise, a
        report on the first key that has no such order.

    Raises:
        Undecided: If the search exceeds ``max_steps``.
    """
    by_key: dict[Hashable, list[Operation]] = {}
    for operation in history:
        by_key.setdefault(operation.key, []).append(operation)

    for key, operations in by_key.items():
        if _is_register(operations):
            violation = _register_violation(key, operations)
        else:
            # All keys share the limit on steps.
            search = _Search(key, operations, max_steps)
            violation = search.run()
            max_steps -= search.steps
        if violation is not None:
            return violation
    return None


def _is_register(operations: list[Operation]) -> bool:
    """Return True if `conflict` applies: all calls are reads, or writes of unique values other than None."""
    written = [operation.value for operation in operations if operation.kind is CallKind.WRITE]
    is_plain = all(operation.kind in (CallKind.READ, CallKind.WRITE) for operation in operations)
    return is_plain and None not in written and len(set(written)) == len(written)


def _register_violation(key: Hashable, operations: list[Operation]) -> NotLinearizable | None:
    """Check the calls on a plain register with `conflict`, and return a report if they are in conflict."""
    read_values = {operation.result for operation in operations if operation.kind is CallKind.READ}
    accesses: list[RegisterAccess] = []
    for position, operation in enumerate(operations):
        is_write = operation.kind is CallKind.WRITE
        value = operation.value if is_write else operation.result
        returned_at = operation.returned_at
        if returned_at is None:
            # A call with an unknown outcome matters only if it wrote a value that was read.
            if not (is_write and value in read_values):
                continue
            returned_at = float("inf")
        accesses.append(RegisterAccess(is_write, value, operation.invoked_at, returned_at, position))

    conflicting = conflict(accesses, initial=None)
    if conflicting is None:
        return None

    # The general search gives a better report, if it finishes soon enough.
    try:
        report = _Search(key, operations, _MAX_EXPLANATION_STEPS).run()
    except Undecided:
        report = None
    if report is not None:
        return report

    stuck = tuple(operations[access.position] for access in conflicting)
    return NotLinearizable(key, order=(), value=None, stuck=stuck)


def _value_after(operation: Operation, before: Hashable) -> Hashable:
    """Return a key's value after ``operation``, given the previous value ``before``.

    Return `_ILLEGAL` if the operation could not have returned its recorded result with that previous value.
    """
    is_known = operation.returned_at is not None
    result = operation.result
    value = operation.value
    existed = before is not None

    match operation.kind:
        case CallKind.READ:
            if is_known and result != before:
                return _ILLEGAL
            return before
        case CallKind.WRITE:
            return value
        case CallKind.CREATE:
            creates = not existed
            if is_known and bool(result) is not creates:
                return _ILLEGAL
            return value if creates else before
        case CallKind.SWAP:
            if not isinstance(value, tuple) or len(value) != 2:
                raise ValueError(f"the value of a swap is (expected, new), not {value!r}")
            expected, new = value
            swaps = before == expected
            if is_known and bool(result) is not swaps:
                return _ILLEGAL
            return new if swaps else before
        case CallKind.DELETE:
            if is_known and result is not None and bool(result) is not existed:
                return _ILLEGAL
            return None
        case _:
            assert_never(operation.kind)


def _is_blind(operation: Operation) -> bool:
    """Return True if a call fits any previous value, so that it could change the key in a later position."""
    is_unreported_delete = operation.kind is CallKind.DELETE and operation.result is None
    return operation.kind is CallKind.WRITE or is_unreported_delete


@dataclass(slots=True)
class _Configuration:
    """A search state: the calls that have been linearized so far, and the key's resulting value.

    It includes the completed calls below index ``low``, the completed calls in the bit set ``done``, and the
    calls with an unknown outcome in the bit set ``taken``.
    """

    low: int
    done: int
    """A bit set of the linearized completed calls. Bit 0 is the call at ``low``, and is never set."""
    taken: int
    value: Hashable
    order: tuple[Operation, object] | None
    """The linearized calls as a linked list, newest first."""
    length: int


class _Search:
    """The search for a valid order of the calls on one key."""

    def __init__(self, key: Hashable, operations: list[Operation], max_steps: int) -> None:
        completed = [operation for operation in operations if operation.returned_at is not None]
        self.steps = 0
        self._key = key
        self._completed = sorted(completed, key=lambda operation: operation.invoked_at)
        self._unknown = _select_relevant_unknown_calls(operations)
        self._max_steps = max_steps

    def run(self) -> NotLinearizable | None:
        """Search depth-first for a valid order. Return None if one exists, or else a report."""
        completed = self._completed
        start = self._settle(_Configuration(low=0, done=0, taken=0, value=None, order=None, length=0))
        longest = start
        stack = [start]
        visited: set[tuple[int, int, int, Hashable]] = set()

        while stack:
            at = stack.pop()
            if at.low == len(completed):
                return None
            if at.length > longest.length:
                longest = at

            self.steps += 1
            if self.steps > self._max_steps:
                raise Undecided(
                    f"search limit exceeded for key {self._key!r}: {len(completed)} completed calls, "
                    f"{len(self._unknown)} with unknown outcome"
                )

            # Two orders of the same calls that end with the same value have the same continuations.
            for after in self._next(at):
                identity = (after.low, after.done, after.taken, after.value)
                if identity not in visited:
                    visited.add(identity)
                    stack.append(after)

        candidates, unknown = self._candidates(longest)
        stuck = [completed[index] for index in candidates] + [self._unknown[index] for index in unknown]
        return NotLinearizable(self._key, _listed(longest.order), longest.value, tuple(stuck))

    def _candidates(self, at: _Configuration) -> tuple[list[int], list[int]]:
        """Return the calls that may be linearized next in the search state ``at``.

        The result has two lists of indexes: one for completed calls, and one for calls with an unknown
        outcome. A call is excluded if it started after the return of another call that is not linearized yet.
        """
        completed = self._completed
        first_return = float("inf")
        candidates: list[int] = []

        # Visit the calls in order of invocation. The lowest bit of `done` belongs to the call at `index`.
        done = at.done
        index = at.low
        while index < len(completed):
            operation = completed[index]
            if operation.invoked_at > first_return:
                break
            if not done & 1:
                candidates.append(index)
                if operation.returned_at is not None and operation.returned_at < first_return:
                    first_return = operation.returned_at
            done >>= 1
            index += 1

        next_candidates = [index for index in candidates if completed[index].invoked_at <= first_return]
        unknown = [
            index
            for index, operation in enumerate(self._unknown)
            if not at.taken & (1 << index) and operation.invoked_at <= first_return
        ]
        return next_candidates, unknown

    def _next(self, at: _Configuration) -> list[_Configuration]:
        """Return the successors of a search state, with the most promising one last.

        That is the successor that linearizes the completed call with the earliest return time.
        """
        candidates, unknown = self._candidates(at)
        following: list[_Configuration] = []

        # A call with an unknown outcome need not take effect, so try it only if it changes the value.
        for index in reversed(unknown):
            operation = self._unknown[index]
            value = _value_after(operation, at.value)
            if value is not _ILLEGAL and value != at.value:
                taken = at.taken | (1 << index)
                order = (operation, at.order)
                after = _Configuration(at.low, at.done, taken, value, order, at.length + 1)
                following.append(self._settle(after))

        completed = self._completed
        candidates.sort(key=lambda index: completed[index].returned_at or 0.0, reverse=True)
        for index in candidates:
            value = _value_after(completed[index], at.value)
            if value is not _ILLEGAL:
                following.append(self._settle(self._with(at, index, value)))
        return following

    def _settle(self, at: _Configuration) -> _Configuration:
        """Advance the search state ``at`` past all calls that can come next and change nothing.

        Ordering such a call later cannot help, so the search need not branch on it.
        """
        while True:
            candidates, _unknown = self._candidates(at)
            for index in candidates:
                operation = self._completed[index]
                if not _is_blind(operation) and _value_after(operation, at.value) == at.value:
                    at = self._with(at, index, at.value)
                    break
            else:
                return at

    def _with(self, at: _Configuration, index: int, value: Hashable) -> _Configuration:
        """Return the search state after linearizing the completed call ``index``, which leaves ``value``."""
        low = at.low
        done = at.done | (1 << (index - low))

        # Advance `low` to the first call that is not linearized yet.
        while done & 1:
            done >>= 1
            low += 1

        order = (self._completed[index], at.order)
        return _Configuration(low, done, at.taken, value, order, at.length + 1)


def _select_relevant_unknown_calls(operations: list[Operation]) -> list[Operation]:
    """Return the calls whose outcome is unknown and that could affect whether the history is linearizable.

    Reads are omitted. An unconditional write is omitted if no read returned its value, because it can be
    assumed not to have happened. That assumption is invalid if the history has create, swap or delete
    operations, whose results can depend on such a write.
    """
    seen: set[Hashable] = set()
    has_dependent_calls = False
    for operation in operations:
        if operation.kind is CallKind.READ:
            if operation.returned_at is not None:
                seen.add(operation.result)
        elif operation.kind in (CallKind.CREATE, CallKind.SWAP, CallKind.DELETE):
            has_dependent_calls = True

    relevant: list[Operation] = []
    for operation in operations:
        if operation.returned_at is not None or operation.kind is CallKind.READ:
            continue
        if has_dependent_calls or operation.kind is not CallKind.WRITE or operation.value in seen:
            relevant.append(operation)
    return relevant


def _listed(order: object) -> tuple[Operation, ...]:
    """Convert the linked list `_Configuration.order` to a tuple, oldest call first."""
    listed = []
    while isinstance(order, tuple):
        operation, order = order
        listed.append(operation)
    return tuple(reversed(listed))


def _formatted(operation: Operation) -> str:
    returned = "?" if operation.returned_at is None else f"{operation.returned_at:.6f}"
    result = "unknown" if operation.returned_at is None else repr(operation.result)
    return (
        f"[{operation.invoked_at:.6f}, {returned}] {operation.process}: "
        f"{operation.kind} {operation.value!r} -> {result}"
    )


# An O(n log n) check for plain registers in which every written value is unique.
#
# See Gibbons and Korach, "Testing shared memories" (1997), section 4. A value's cluster consists of its write
# and the reads that returned it. If the first of these calls returned before the last was invoked, the
# register must hold the value throughout that interval, which is called a forward zone. Otherwise all calls
# of the cluster overlap in an interval called a backward zone, and can be linearized at any point in it. The
# history is linearizable if and only if no read precedes its write, no forward zones overlap, and no backward
# zone is contained in a forward zone.


class RegisterAccess(NamedTuple):
    """A read or write of a register, as the client observed it. ``value`` is the value read or written."""

    is_write: bool
    value: Hashable
    invoked_at: float
    returned_at: float
    """The time at which the call returned, or infinity for a write whose outcome is unknown."""
    position: int
    """The index of the call in the caller's history, for use in reports."""


@dataclass(slots=True)
class _Cluster:
    accesses: list[RegisterAccess] = field(default_factory=list)
    first_return: float = float("inf")
    last_invocation: float = float("-inf")
    written_at: float | None = None

    def add(self, access: RegisterAccess) -> None:
        self.accesses.append(access)
        self.first_return = min(self.first_return, access.returned_at)
        self.last_invocation = max(self.last_invocation, access.invoked_at)
        if access.is_write:
            self.written_at = access.invoked_at

    @property
    def is_forward(self) -> bool:
        return self.first_return < self.last_invocation


def conflict(accesses: Iterable[RegisterAccess], initial: Hashable) -> list[RegisterAccess] | None:
    """Check whether the history of a register is linearizable, given that every written value is unique.

    Args:
        accesses: The reads and writes, in any order.
        initial: The register's value before the first write.

    Returns:
        A list of accesses that cannot be linearized together, or None if the history is linearizable.

    Raises:
        ValueError: If a value is written twice, in which case this algorithm does not apply.
    """
    # The initial value counts as a write that precedes the whole history.
    before_all = RegisterAccess(
        is_write=True, value=initial, invoked_at=float("-inf"), returned_at=float("-inf"), position=-1
    )
    clusters: dict[Hashable, _Cluster] = {}
    for access in (before_all, *accesses):
        cluster = clusters.setdefault(access.value, _Cluster())
        if access.is_write and cluster.written_at is not None:
            raise ValueError(f"{access.value!r} is written twice")
        cluster.add(access)

    # Every value that was read must have been written, and no read may return before its write starts.
    for cluster in clusters.values():
        if cluster.written_at is None or cluster.first_return < cluster.written_at:
            return _sort_accesses(cluster)

    # An initial value that was never read cannot conflict, because its zone precedes the whole history.
    zones = [cluster for value, cluster in clusters.items() if value != initial or len(cluster.accesses) > 1]
    return _overlapping(zones)


def _overlapping(zones: list[_Cluster]) -> list[RegisterAccess] | None:
    """Return the accesses of two zones that conflict, or None if there are no such zones."""
    forward = sorted((zone for zone in zones if zone.is_forward), key=lambda zone: zone.first_return)
    if not forward:
        return None

    # No two forward zones may overlap.
    for previous, later in pairwise(forward):
        if later.first_return < previous.last_invocation:
            return _sort_accesses(previous, later)

    # No forward zone may contain a backward zone.
    backward = sorted((zone for zone in zones if not zone.is_forward), key=lambda zone: zone.last_invocation)
    at = 0
    for zone in backward:
        # The forward zones are disjoint, so only the last one that starts before this zone can contain it.
        while at + 1 < len(forward) and forward[at + 1].first_return < zone.last_invocation:
            at += 1
        around = forward[at]
        if around.first_return < zone.last_invocation and zone.first_return < around.last_invocation:
            return _sort_accesses(around, zone)
    return None


def _sort_accesses(*clusters: _Cluster) -> list[RegisterAccess]:
    accesses = [access for cluster in clusters for access in cluster.accesses if access.position >= 0]
    return sorted(accesses, key=lambda access: access.invoked_at)
