"""Detects the loss of synced log entries by comparing each log with its recorded position (watermark).

A log that ends early looks the same whether a crash tore an unsynced write or the disk lost synced entries.
The host therefore records the position of every log in a separate file after each sync, before it
acknowledges anything. A watermark is never ahead of what was synced, so a log that is behind its watermark
has lost synced data. The file needs no sync on the commit path, because an outdated watermark can miss a loss
but never reports a false one. See Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage"
(FAST 2018).

This module also decides how a host repairs a loss. Both the real log store and the simulator use it.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from raftcore.core.types import NO_LOG, HardState, Index, LogEnd, Membership, NodeId, ShardId
from raftcore.storage.base import HostIdentity

ReplicaId = tuple[ShardId, NodeId]


class Watermark(NamedTuple):
    """A record of how far one replica's log has been written, used to detect lost entries after a restart."""

    hard_state: HardState
    end: LogEnd
    repair_target: LogEnd
    """The term and index that the log must reach to regain its lost entries, or `NO_LOG` if none are lost."""
    is_sole_voter: bool
    """Whether this replica is its shard's only voter, in which case no other replica can repair its log."""


@dataclass(slots=True)
class Watermarks:
    """The positions (watermarks) of all logs in a log store, together with the host's identity."""

    generation: int
    """A counter that increases whenever a write replaces log entries or the host's identity.

    Logs only grow while the counter is unchanged. Two positions of a log can therefore be compared only if
    they have the same counter value.
    """
    identity: HostIdentity | None
    logs: dict[ReplicaId, Watermark]


@dataclass(slots=True, frozen=True)
class Repair:
    """The changes that make a replica safe to run after its log has lost synced writes."""

    hard_state: HardState
    """The hard state with the lost term and vote restored."""
    truncate_from: Index
    """The index from which the log's entries must be deleted, or 0 if none must be deleted."""
    target: LogEnd
    """The term and index that the log must reach before the replica may vote or campaign again.

    It is `NO_LOG` if the replica need not wait.
    """


class RepairableStore(Protocol):
    """The log store methods that `reconcile` needs to detect lost writes and start their repair."""

    def watermark(self, shard: ShardId, node: NodeId) -> Watermark:
        """Return the position of a replica's log, including writes that are not synced yet."""
        ...

    def watermarks(self) -> Watermarks:
        """Return the positions of all logs, including writes that are not synced yet."""
        ...

    def start_repair(
        self, generation: int, identity: HostIdentity | None, repairs: Mapping[ReplicaId, Repair]
    ) -> None:
        """Atomically and durably apply ``repairs`` to the logs, and store ``identity`` and ``generation``.

        ``generation`` is the new value of `Watermarks.generation`.
        """
        ...


def reconcile(store: RepairableStore, recorded: Watermarks) -> dict[ReplicaId, Repair]:
    """Detect synced writes that a newly opened log store has lost, and start their repair.

    Args:
        store: The log store, before any replica uses it.
        recorded: The log positions that the host recorded after its last sync.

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
            # The store's identity is current, and the replica is not part of it.
            continue

        # A lost term or vote is restored from the watermark, whether or not entries are lost too.
        current = store.watermark(*replica)
        hard_state = restore_vote(current.hard_state, watermark.hard_state)

        is_shorter = current.end.last_index < watermark.end.last_index
        if is_comparable and (has_lost_generation or is_shorter):
            repair = _plan_repair(hard_state, current, watermark, has_lost_generation)
        else:
            repair = Repair(hard_state, Index(0), NO_LOG)

        no_change = Repair(current.hard_state, Index(0), NO_LOG)
        if repair != no_change:
            repairs[replica] = repair

    if repairs or has_lost_generation:
        identity = recorded.identity if has_lost_generation else found.identity
        generation = max(found.generation, recorded.generation) + 1
        store.start_repair(generation, identity, repairs)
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
    """Build the `Watermark` that describes the current position of one replica's log."""
    # Compacted entries are committed, although the commit index is written lazily.
    commit = Index(max(hard_state.commit, first_index - 1))
    if end >= repair_target:
        repair_target = NO_LOG

    # The newest membership of a log that is being repaired may be outdated.
    is_sole_voter = False
    if configs and repair_target == NO_LOG:
        _, membership = configs[-1]
        voters = membership.voters | membership.outgoing
        is_sole_voter = voters == frozenset((node,))

    return Watermark(hard_state._replace(commit=commit), end, repair_target, is_sole_voter)


def _plan_repair(
    hard_state: HardState, current: Watermark, recorded: Watermark, has_lost_generation: bool
) -> Repair:
    """Return the repair of a log that may have lost entries since ``recorded`` was stored."""
    # The log must also reach the target of an earlier repair that has not finished.
    target = max(recorded.end, recorded.repair_target, current.repair_target)
    if current.end == target:
        return Repair(hard_state, Index(0), NO_LOG)

    # A lost write may have replaced uncommitted entries. The leader would mistake the old ones for its own.
    truncate_from = Index(0)
    if has_lost_generation and hard_state.commit < current.end.last_index:
        truncate_from = Index(hard_state.commit + 1)
    return Repair(hard_state, truncate_from, target)
