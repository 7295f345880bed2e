"""Watermarks: a record, stored outside the log, of how much of the log has been synced.

A log that ends early looks the same whether a crash tore an unsynced write or the disk lost synced entries.
The host therefore records the position of every log after each sync, before it acknowledges anything. A
watermark is never ahead of what was synced, so a log that is behind its watermark has lost synced data. The
watermark needs no sync on the commit path: a stale one detects less, but never reports a loss that did not
happen. See Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage" (FAST 2018).

This module decides what a host does about a loss. The real log store and the simulator's both use it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple, Protocol

from raftcore.core.types import NO_LOG, HardState, Index, LogEnd, Membership, NodeId, ShardId
from raftcore.storage.base import HostIdentity

ReplicaId = tuple[ShardId, NodeId]


class Watermark(NamedTuple):
    """A record of how far one replica's log has been written, used to detect lost entries after a restart."""

    hard_state: HardState
    end: LogEnd
    repair_target: LogEnd
    """The end that the log must reach to complete a repair, or `NO_LOG`."""
    is_sole_voter: bool
    """Whether no other replica could become the leader and repair this log."""


@dataclass(slots=True)
class Watermarks:
    """The watermarks of all logs in a log store, together with the host's identity."""

    generation: int
    """The number of writes that replaced entries or the identity. Within a generation, logs only grow."""
    identity: HostIdentity | None
    logs: dict[ReplicaId, Watermark]


@dataclass(slots=True, frozen=True)
class Repair:
    """The changes that make a replica safe to run after its log has lost synced writes."""

    hard_state: HardState
    """The hard state with the lost term and vote restored."""
    truncate_from: Index
    """The first entry to delete, or 0."""
    target: LogEnd
    """The end that the log must reach before the replica votes or campaigns, or `NO_LOG`."""


class RepairableStore(Protocol):
    """The part of a log store that `reconcile` uses."""

    def watermark(self, shard: ShardId, node: NodeId) -> Watermark:
        """Return the position of a replica's log, including writes that are not synced yet."""
        ...

    def watermarks(self) -> Watermarks:
        """Return the positions of all logs, including writes that are not synced yet."""
        ...

    def start_repair(
        self, generation: int, identity: HostIdentity | None, repairs: Mapping[ReplicaId, Repair]
    ) -> None:
        """Write the generation, the identity and the repairs atomically. They are durable on return."""
        ...


def reconcile(store: RepairableStore, recorded: Watermarks) -> dict[ReplicaId, Repair]:
    """Compare a store that was just opened with its watermarks, and start the repair of what it has lost.

    Args:
        store: The log store, before any replica uses it.
        recorded: The watermarks that the host recorded last.

    Returns:
        The repair of each replica that has lost synced writes.
    """
    found = store.watermarks()
    has_lost_generation = found.identity is None or found.generation < recorded.generation
    # A later generation may have shortened a log legitimately, after the watermarks were last stored.
    is_comparable = has_lost_generation or found.generation == recorded.generation
    repairs: dict[ReplicaId, Repair] = {}
    for replica, watermark in recorded.logs.items():
        if not has_lost_generation and replica not in found.logs:
            continue
        current = store.watermark(*replica)
        repair = Repair(restore_vote(current.hard_state, watermark.hard_state), Index(0), NO_LOG)
        if is_comparable and (has_lost_generation or current.end.last_index < watermark.end.last_index):
            repair = _plan_repair(repair.hard_state, current, watermark, has_lost_generation)
        if repair != Repair(current.hard_state, Index(0), NO_LOG):
            repairs[replica] = repair
    if repairs or has_lost_generation:
        identity = recorded.identity if has_lost_generation else found.identity
        store.start_repair(max(found.generation, recorded.generation) + 1, identity, repairs)
    return repairs


def restore_vote(found: HardState, recorded: HardState) -> HardState:
    """Return ``found`` with the term and vote of ``recorded`` if those are later."""
    if (recorded.term, recorded.vote) > (found.term, found.vote):
        return HardState(recorded.term, recorded.vote, found.commit)
    return found


def make_watermark(
    node: NodeId,
    hard_state: HardState,
    end: LogEnd,
    *,
    first_index: int,
    repair_target: LogEnd,
    configs: Sequence[tuple[Index, Membership]],
) -> Watermark:
    """Build the watermark of one replica's log from its stored hard state, bounds and memberships."""
    # Compacted entries are committed, although the commit index is written lazily.
    commit = Index(max(hard_state.commit, first_index - 1))
    if end >= repair_target:
        repair_target = NO_LOG
    # The newest membership of a log that is being repaired may be outdated.
    voters = configs[-1][1].voters | configs[-1][1].outgoing if configs and repair_target == NO_LOG else None
    return Watermark(replace(hard_state, commit=commit), end, repair_target, voters == frozenset((node,)))


def _plan_repair(
    hard_state: HardState, current: Watermark, recorded: Watermark, has_lost_generation: bool
) -> Repair:
    target = max(recorded.end, recorded.repair_target, current.repair_target)
    if current.end == target:
        return Repair(hard_state, Index(0), NO_LOG)
    # A lost write may have replaced uncommitted entries. The leader would mistake the old ones for its own.
    is_suspect = has_lost_generation and hard_state.commit < current.end.last_index
    return Repair(hard_state, Index(hard_state.commit + 1 if is_suspect else 0), target)
