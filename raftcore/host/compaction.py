"""Compacts the Raft logs by syncing each state machine to disk and then dropping the applied entries.

Syncing also limits how much of the log a restart has to replay.

Deleted data stays in RocksDB's files until they are merged, which may never happen in an idle store. This
module therefore also rewrites the files periodically to purge that data.
"""

import asyncio
import math
import os
import time
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import structlog

from raftcore.core.errors import RaftError, Stalled
from raftcore.core.progress import ProgressState
from raftcore.core.types import Index, ShardId
from raftcore.host.context import HostContext
from raftcore.host.jobs import await_thread
from raftcore.host.loop import HostLoop
from raftcore.host.runner import ReplicaRunner
from raftcore.host.snapshots import Snapshots
from raftcore.transport.grpc_transport import Reminders

log = structlog.get_logger()

_TICK_S = 1.0
_SAVING_RECLAIM_S = 5.0
_MIN_RECLAIM_BYTES = 8 << 20
_MAX_RETAINED_BYTES = 64 << 20
"""The size of the retained log entries above which a periodic reclamation is skipped.

Reclaiming rewrites all retained entries, which delays every fsync on that disk. After a bulk load, they are
large, and will be dropped soon.
"""
_REWRITE_RETRY_S = 600.0
_SILENT_WAITS = 3
"""The number of ticks after which a rewrite logs what it waits for."""
_PRESENT_ELECTION_TIMEOUTS = 10
"""How long the leader retains log entries for an unresponsive follower, in election timeouts."""


@dataclass(slots=True)
class _Purge:
    """One rewrite of the files, which removes the data that was deleted before ``started_at``."""

    started_at: datetime
    read_indexes: dict[ShardId, Index] = field(default_factory=dict)
    """For each shard, an applied index that covers all commands that were acknowledged before the start."""
    log_targets: dict[ShardId, Index] = field(default_factory=dict)
    """The index up to which each log must be compacted before the files are rewritten."""
    old_files: list[Path] = field(default_factory=list)
    waits: int = 0
    """The number of ticks for which the purge has waited for the leaders, or later for `old_files`."""

    def record_read(self, shard: ShardId, result: Index | RaftError) -> None:
        if not isinstance(result, RaftError):
            self.read_indexes.setdefault(shard, result)


class Compactor:
    """A background task that syncs states, compacts logs, frees disk space and deletes old snapshots."""

    def __init__(self, context: HostContext, loop: HostLoop, snapshots: Snapshots) -> None:
        self._context = context
        self._loop = loop
        self._snapshots = snapshots
        self._dropped_bytes = 0
        self._reclaim_due_s = 0.0
        self._reclaimed_s = 0.0
        self._reminders = Reminders()
        self._rewrite_due_s = 0.0
        self._purge: _Purge | None = None
        self._unconfirmed: list[_Purge] = []
        """The finished purges that are not logged yet, because some of their old files still exist."""
        self.is_saving = False
        """Whether the host is minimizing its disk usage.

        In this mode, it drops all unneeded log entries and reclaims their space early.
        """
        self._task: asyncio.Task[None] | None = None

    @property
    def _rewrite_marker(self) -> Path:
        """The path of an empty file whose modification time records when deleted data was last purged.

        The log and state files are rewritten periodically to purge deleted data. This file lets the host keep
        to that schedule across restarts.
        """
        return self._context.config.snapshots / "rewritten"

    @property
    def _rewrite_targets(self) -> dict[ShardId, Index]:
        return {} if self._purge is None else self._purge.log_targets

    def start(self) -> None:
        """Start the background task, and schedule the next periodic purge of deleted data from disk."""
        interval_s = self._context.config.rewrite_interval_s
        if interval_s:
            try:
                age_s = abs(time.time() - self._rewrite_marker.stat().st_mtime)
            except OSError:
                self._schedule_rewrite()
            else:
                self._rewrite_due_s = time.monotonic() + interval_s - age_s

        # An earlier process may have dropped any number of entries without reclaiming their space.
        if any(runner.replica.state.first_index > 1 for runner in self._context.runners.values()):
            self._dropped_bytes = _MIN_RECLAIM_BYTES

        self._task = asyncio.create_task(self._run(), name="raft compaction")

    async def stop(self) -> None:
        """Stop the background task, after any disk operation in progress has finished."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _run(self) -> None:
        config = self._context.config
        sync_due_s = time.monotonic() + config.state_sync_interval_s
        while True:
            await asyncio.sleep(min(config.state_sync_interval_s, _TICK_S))
            is_turn = self.is_saving or time.monotonic() >= sync_due_s
            try:
                for runner in list(self._context.runners.values()):
                    is_large = runner.applied_bytes >= config.state_sync_bytes
                    if runner.applied_bytes and (is_turn or is_large or self._is_slow_to_replay(runner)):
                        await self._sync(runner)
                    self._compact(runner)

                if self._should_reclaim(is_turn=is_turn):
                    await self._reclaim()
                elif self.is_saving and time.monotonic() - self._reclaimed_s > _SAVING_RECLAIM_S:
                    await self._reclaim()
                    await self._reclaim_states()
                    self._reclaimed_s = time.monotonic()

                if config.rewrite_interval_s and time.monotonic() >= self._rewrite_due_s:
                    await self._rewrite()
                await self._snapshots.expire()
                self._unconfirmed = [purge for purge in self._unconfirmed if not _confirm(purge)]
            except Exception as error:
                self._context.fail(error)
                return

            if is_turn:
                sync_due_s = time.monotonic() + self._choose_sync_delay_s()

    def _choose_sync_delay_s(self) -> float:
        """Return the time until this host's next turn to sync, which is between 0.5 and 1.5 intervals.

        A sync starts a flush, and often a compaction and a reclamation of the log's space. Hosts that were
        started together would always do that work simultaneously, which leaves no fast majority. They
        therefore divide each interval of the wall clock among themselves, in the order of their names.
        """
        config = self._context.config
        names = {config.name}
        for runner in self._context.runners.values():
            names.update(member.name for member in runner.replica.state.membership.members)

        # For example, three hosts with an interval of 60 s sync at seconds 0, 20 and 40 of each minute.
        interval_s = config.state_sync_interval_s
        turn_s = interval_s * sorted(names).index(config.name) / len(names)

        # Choose the first such time that is at least half an interval away.
        earliest_s = interval_s / 2
        return earliest_s + (turn_s - time.time() - earliest_s) % interval_s

    def _should_reclaim(self, *, is_turn: bool) -> bool:
        """Return True if the log's files should be compacted to free the space of dropped entries.

        All members drop the same entries, so a periodic reclamation waits for this host's turn to sync.
        """
        config = self._context.config
        if self._dropped_bytes >= config.reclaim_bytes:
            return True
        if not is_turn:
            return False

        now_s = time.monotonic()
        if now_s < self._reclaim_due_s:
            return False
        self._reclaim_due_s = now_s + config.reclaim_interval_s

        retained_bytes = sum(runner.log_sizes.above(Index(0)) for runner in self._context.runners.values())
        return self._dropped_bytes >= _MIN_RECLAIM_BYTES and retained_bytes <= _MAX_RETAINED_BYTES

    def _log_stall(self, event: str, error: Stalled, **fields: int) -> None:
        """Log a warning that the store has rejected an operation.

        Each kind of warning is logged at most once a minute, because the disk may be full and the warnings
        may be written to that disk.
        """
        if self._reminders.is_due(f"{event} {fields}"):
            log.info(event, error=str(error), **fields)

    async def _sync(self, runner: ReplicaRunner) -> None:
        if runner.stopped:
            return
        try:
            await runner.sync()
        except Stalled as error:
            self._log_stall("state_sync_postponed", error, shard=runner.shard)
        self._loop.wake_applier()

    def _compact(self, runner: ReplicaRunner) -> None:
        """Drop old entries from a replica's log.

        An entry is dropped only if its effects are durable in the state machine and no follower still needs
        it.
        """
        if not runner.durable or runner.stopped or runner.suspended or runner.is_halted:
            return

        replica = runner.replica
        sizes = runner.log_sizes
        previous = replica.state.first_index
        first = self._first_needed(runner)
        dropped_bytes = sizes.above(Index(previous - 1)) - sizes.above(Index(first - 1))

        is_purging = runner.shard in self._rewrite_targets
        is_wanted = is_purging or self._should_compact(first - previous, dropped_bytes)
        if self._is_slow_to_replay(runner):
            # Without the first entry, a new member receives a snapshot instead of the whole log.
            first = max(first, Index(2))
            is_wanted = True
        if first <= previous or not is_wanted:
            return

        try:
            self._context.store.compact(runner.shard, runner.node, first)
        except Stalled as error:
            self._log_stall("compaction_postponed", error, shard=runner.shard)
            return

        replica.compacted(first)
        sizes.discard_before(first)
        self._dropped_bytes += dropped_bytes
        log.info("log_compacted", shard=runner.shard, first_index=first, dropped=first - previous)

    def _is_slow_to_replay(self, runner: ReplicaRunner) -> bool:
        """Return True if a new member would replay the whole log although a snapshot is much faster."""
        raft = runner.replica.state
        is_complete = raft.first_index == 1 and raft.applied >= 1
        return is_complete and runner.log_sizes.above(Index(0)) > self._context.config.max_replay_bytes

    def _should_compact(self, dropped: int, dropped_bytes: int) -> bool:
        """Return True if a compaction would drop enough log entries or bytes to be worthwhile.

        A small compaction costs as much as a large one. If the host is saving disk space, any amount is
        worthwhile.
        """
        config = self._context.config
        return (
            self.is_saving
            or dropped >= config.trailing_entries // 10
            or dropped_bytes > config.trailing_bytes // 4
        )

    def _first_needed(self, runner: ReplicaRunner) -> Index:
        """Return the index of the first entry that a replica's log must retain."""
        config = self._context.config
        raft = runner.replica.state
        sizes = runner.log_sizes

        # Only entries whose effects are durable may be dropped. The newest of them are retained too, within
        # the limits of both count and size, unless disk space is short or a purge has to drop them.
        last_dropped: int = runner.durable
        if not self.is_saving:
            before_trailing = max(
                runner.durable - config.trailing_entries,
                sizes.reaching(config.trailing_bytes),
                self._rewrite_targets.get(runner.shard, 0),
            )
            last_dropped = min(last_dropped, before_trailing)

        # Other members delay the compaction, but only up to a size limit.
        for index, worth_bytes in self._find_log_in_use(runner):
            allowed_bytes = config.trailing_bytes + max(config.max_held_bytes, worth_bytes)
            last_unneeded = max(index, sizes.reaching(allowed_bytes))
            last_dropped = min(last_dropped, last_unneeded)

        # During a log repair the state can be ahead of the log.
        last_dropped = min(last_dropped, raft.applied)
        return Index(max(last_dropped + 1, 1))

    def _find_log_in_use(self, runner: ReplicaRunner) -> list[tuple[Index, int]]:
        """Return the indexes after which other members still need the log.

        Each index comes with the number of bytes that are worth retaining for a snapshot, or with 0 for a
        follower that replicates the log.
        """
        raft = runner.replica.state
        reader_names = self._context.policy.readers()
        readers = {member.id for member in raft.membership.members if member.name in reader_names}

        # The log after a snapshot is retained even if only readers pull it, unless disk space is short.
        ignored = readers if self.is_saving else set()
        in_use = self._snapshots.outgoing.log_in_use(runner.shard, ignored)

        present_us = _PRESENT_ELECTION_TIMEOUTS * raft.config.election_timeout_us
        for node, progress in raft.progress.items():
            is_present = raft.now - progress.contact < present_us
            if is_present and progress.state is not ProgressState.SNAPSHOT and node not in readers:
                in_use.append((progress.match, 0))
        return in_use

    async def _rewrite(self) -> None:
        """Purge deleted data from disk by compacting the logs and rewriting the log and state files.

        All applied entries are dropped from the logs first. If a follower still needs some of these entries,
        or a machine has not erased the data yet, the method returns early, and a later call continues.
        """
        runners = [runner for runner in self._context.runners.values() if not runner.stopped]
        if any(runner.find_damage() is not None for runner in runners):
            return
        if self._context.config.scrub_interval_s and any(math.isinf(each.scrubbed_s) for each in runners):
            # Rewriting a damaged state halts it. Wait for the first scrub, or every restart would do so.
            return

        purge = self._purge or _Purge(datetime.fromtimestamp(time.time(), UTC))
        self._purge = purge
        targets = purge.log_targets
        try:
            # Wait until the states have no trace of the data that was deleted before the purge started.
            waiting = [runner.shard for runner in runners if not await self._has_erased(runner, purge)]
            if waiting:
                purge.waits += 1
                if purge.waits == _SILENT_WAITS:
                    log.info("rewrite_waits_for_leader", shards=waiting)
                return

            # Drop the applied entries from the logs. The first sync of each shard fixes its target.
            for runner in runners:
                if not runner.stopped and runner.durable < targets.get(runner.shard, math.inf):
                    durable = await runner.sync()
                    targets.setdefault(runner.shard, durable)
                self._compact(runner)
            if any(each.replica.state.first_index <= targets.get(each.shard, 0) for each in runners):
                return

            # The deleted data now remains only in obsolete parts of the files.
            if not await self._reclaim():
                raise Stalled("the log cannot be rewritten now")
            for runner in runners:
                purge.old_files += await runner.rewrite()
                self._notify_reclaimed(runner)
        except Stalled as error:
            log.warning("rewrite_postponed", error=str(error))
            retry_s = min(_REWRITE_RETRY_S, self._context.config.rewrite_interval_s)
            self._rewrite_due_s = time.monotonic() + retry_s
        else:
            purge.waits = 0
            self._unconfirmed.append(purge)
            self._schedule_rewrite()
        finally:
            self._loop.wake_applier()

        self._purge = None

    async def _has_erased(self, runner: ReplicaRunner, purge: _Purge) -> bool:
        """Return True if a replica has applied and erased the deletions that preceded `purge`."""
        index = purge.read_indexes.get(runner.shard)
        if index is not None:
            return await runner.has_erased(index)

        # The replica may be behind, especially after a restart. Each tick repeats a read that has failed.
        with suppress(RaftError):
            runner.replica.read(partial(purge.record_read, runner.shard))
            self._loop.wake(runner)
        return False

    def _schedule_rewrite(self) -> None:
        self._rewrite_due_s = time.monotonic() + self._context.config.rewrite_interval_s
        with suppress(OSError):
            self._rewrite_marker.touch()

    def _notify_reclaimed(self, runner: ReplicaRunner) -> None:
        for listener in self._loop.listeners(runner.shard).reclaim:
            listener()

    async def _reclaim(self) -> bool:
        """Free the space of dropped entries in the log's files. Return False if the disk is too full."""
        self._dropped_bytes = 0
        started_s = time.monotonic()
        reclaiming = asyncio.ensure_future(asyncio.to_thread(self._context.store.reclaim))
        try:
            # The thread must finish before the store is closed.
            await await_thread("log reclaim", reclaiming)
        except Stalled as error:
            self._log_stall("log_reclaim_postponed", error)
            return False

        log.info("log_space_reclaimed", duration_ms=int(1000 * (time.monotonic() - started_s)))
        return True

    async def _reclaim_states(self) -> None:
        for runner in list(self._context.runners.values()):
            try:
                reclaimed = await runner.reclaim()
            except Stalled as error:
                self._log_stall("state_reclaim_postponed", error, shard=runner.shard)
                continue
            if reclaimed:
                log.info("state_space_reclaimed", shard=runner.shard)
                self._notify_reclaimed(runner)


def _confirm(purge: _Purge) -> bool:
    """Log the end of a purge and return True, unless a backup, a query or a transfer still has old files."""
    purge.old_files = [path for path in purge.old_files if os.path.exists(path)]
    if not purge.old_files:
        log.info("files_rewritten", deleted_before=f"{purge.started_at:%Y-%m-%dT%H:%M:%S.%fZ}")
        return True

    purge.waits += 1
    if purge.waits == _SILENT_WAITS:
        log.info("rewrite_waits_for_readers", path=str(purge.old_files[0]))
    return False
