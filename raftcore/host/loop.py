"""Drives all replicas of a host, with one log write per iteration and one shared timer.

An iteration is called a *turn*. It updates the replicas' clocks, delivers incoming messages, fires expired
timers, and executes the actions that the replicas request. It first sends messages, so that followers write
their logs concurrently with the leader (thesis §10.2.1), and then writes one batch for all shards. Messages
that depend on the write are sent once it is durable.

Acknowledgements, finished syncs and applied entries often leave a replica with nothing to do. They are
therefore reported immediately, and cause a turn only if `Replica.is_idle` is false.

Entries are applied between turns, in time slices of bounded length. This module does no work per command, and
an idle shard does not slow down the others.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import structlog

from raftcore.core.errors import Corrupt, DataLost, RemoteError, Stalled
from raftcore.core.messages import AppendReply, Message
from raftcore.core.ready import CreateSnapshot, InstallSnapshot, LoadEntries, WriteSet
from raftcore.core.types import Entry, Index, Instant, Role, ShardId
from raftcore.host.context import FIRST_SHARD, HostContext, now
from raftcore.host.log_writer import LogWriter
from raftcore.host.runner import ReplicaRunner
from raftcore.host.shard_creation import get_created_shards
from raftcore.replica import Actions, ReplicaStatus

log = structlog.get_logger()


@dataclass(slots=True)
class Listeners:
    """The callbacks for events of one shard's replica. All of them run on the event loop."""

    role: list[Callable[[ReplicaStatus], None]] = field(default_factory=list)
    """The callbacks for a change of the role, the term or the leader."""
    apply: list[Callable[[Sequence[Entry]], None]] = field(default_factory=list)
    """The callbacks that receive entries after they are applied."""
    install: list[Callable[[Index], None]] = field(default_factory=list)
    """The callbacks that receive the applied index after a snapshot has replaced the state."""
    reclaim: list[Callable[[], None]] = field(default_factory=list)
    """The callbacks that run after the state machine has freed the disk space of deleted data."""


class HostLoop:
    """The scheduler that delivers messages and timer events to a host's replicas, and executes their actions.

    Each iteration of this work is called a turn. Call all methods on the asyncio event loop that called
    `start`.
    """

    writer: LogWriter
    on_snapshot_request: Callable[[ReplicaRunner, CreateSnapshot | InstallSnapshot], None]
    """The callback that creates or installs a snapshot for a replica. `Snapshots` sets it."""
    shards_created: Callable[[], None]
    """The callback that runs when a state machine has created child shards. `Replicas` sets it."""

    def __init__(self, context: HostContext) -> None:
        self._listeners: dict[ShardId, Listeners] = {}
        self._context = context
        self._inbox: list[Message] = []
        self._unreachable_addresses: set[str] = set()
        self._iteration_pending = False
        self._apply_pending = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at: Instant = Instant(0)

    def listeners(self, shard: ShardId) -> Listeners:
        """Return the event callbacks of ``shard``, whether or not this host has a replica of it."""
        return self._listeners.setdefault(shard, Listeners())

    def start(self) -> None:
        """Start the log writer. The replicas are not driven until `HostContext.running` is set."""
        context = self._context
        self._asyncio_loop = asyncio.get_running_loop()
        self.writer = LogWriter(
            context.store,
            context.watermark_file,
            self,
            retry_s=context.config.write_retry_ms / 1000,
            name=f"flusher of {context.config.name}",
        )
        self.writer.start()

    async def stop(self) -> None:
        """Cancel the timer and stop the log writer, after the fsync in progress has finished."""
        if self._timer is not None:
            self._timer.cancel()
        await self.writer.stop()

    def wake(self, runner: ReplicaRunner | None = None) -> None:
        """Schedule a loop iteration to process new input of ``runner``, or of all replicas if it is None."""
        if runner is None:
            for each in self._context.runners.values():
                each.is_awake = True
        else:
            runner.is_awake = True

        if not self._iteration_pending:
            self._iteration_pending = True
            self._asyncio_loop.call_soon(self._run_iteration)

    def wake_applier(self) -> None:
        """Schedule committed entries to be applied, if any replica is ready to apply them."""
        if any(runner.can_apply for runner in self._context.runners.values()):
            self._schedule_apply()

    def _schedule_apply(self) -> None:
        if not self._apply_pending:
            self._apply_pending = True
            self._asyncio_loop.call_soon(self._apply)

    # -- input from other hosts

    def receive(self, messages: Sequence[Message], source: str) -> None:
        """Deliver acknowledgements from the host at ``source``, and queue other messages for the next turn.

        Messages for replicas that this host does not run are dropped.
        """
        for message in messages:
            runner = self._context.runners.get(message.shard)
            if runner is None or message.dst != runner.node:
                self._context.transport.counts.messages_dropped += 1
                continue
            if message.src not in runner.routes:
                runner.learn(message.src, source)

            replica = runner.replica
            # Only a turn may change the role or the log, and a reply in the current term changes neither.
            if type(message) is AppendReply and message.term == replica.state.term and not runner.suspended:
                try:
                    replica.observe(now())
                    replica.step(message)
                except Exception as error:
                    self._context.fail(error)
                if replica.is_idle():
                    continue  # The reply has left the replica with nothing to do, so it needs no turn.
            else:
                self._inbox.append(message)
            self.wake(runner)

    def unreachable(self, address: str) -> None:
        """Record that a message to ``address`` was lost. The next loop iteration notifies the replicas."""
        self._unreachable_addresses.add(address)
        self.wake()

    # -- suspending a replica

    async def suspend(self, runner: ReplicaRunner) -> bool:
        """Stop delivering messages and timer events to a replica.

        The call first waits for the replica's pending actions and log writes.

        Returns:
            True if the replica is suspended, or False if the host stopped first.
        """
        while self._context.is_live:
            # Run a turn now, which passes the replica's pending changes to the log writer.
            runner.is_awake = True
            self._run_iteration()
            if not self.writer.has_unwritten(runner):
                runner.suspended = True
                return True

            # The log is stalled or paused.
            await asyncio.sleep(self._context.config.write_retry_ms / 1000)
        return False

    def resume(self, runner: ReplicaRunner) -> None:
        """Resume a suspended replica, and deliver the messages that were deferred for it."""
        runner.suspended = False
        # The deferred messages arrived earlier than those in the inbox, so they go first.
        self._inbox[:0] = runner.deferred
        runner.deferred.clear()
        self.wake()

    def state_replaced(self, runner: ReplicaRunner) -> None:
        """Notify the callbacks that a snapshot has replaced the state of a replica."""
        self._check_created_shards(runner)
        for listener in self.listeners(runner.shard).install:
            listener(runner.applied)
        self.wake_applier()

    # -- a turn

    def _run_iteration(self) -> None:
        self._iteration_pending = False
        if not self._context.is_live:
            return

        started_s = time.perf_counter()
        try:
            self._run_replicas()
        except Exception as error:
            self._context.fail(error)
        self._context.utilization.raft_loop_s += time.perf_counter() - started_s

    def _run_replicas(self) -> None:
        """Run one turn. See the module's docstring for the order of its steps."""
        time_us = now()
        context = self._context
        writer = self.writer

        # Select the replicas that have new input or an expired timer, and update their clocks.
        runners = []
        for runner in context.runners.values():
            if runner.is_awake or runner.due_at <= time_us:
                runners.append(runner)
                runner.is_awake = False
                runner.replica.observe(time_us)
                if runner.shard == FIRST_SHARD and not runner.suspended:
                    # Measure only one shard, because an unreachable host is unreachable in all of them.
                    context.utilization.record_contact_gap(runner.replica.state)

        # Deliver the input before any timer fires, so that a waiting heartbeat prevents an election.
        if self._inbox:
            self._step_inbox()
        if self._unreachable_addresses:
            self._report_unreachable()

        # Fire the expired timers, and execute the actions that the replicas request.
        must_arm_timer = self._timer is None
        for runner in runners:
            if runner.suspended:
                continue

            replica = runner.replica
            if runner.due_at <= time_us:
                replica.expire()
            actions = replica.take_actions()

            runner.due_at = replica.deadline()
            must_arm_timer |= runner.due_at < self._timer_at

            if runner.is_repairing != replica.state.is_repairing:
                self._log_repair_change(runner)
            if actions is not None:
                self._execute(runner, actions)
            if runner.can_apply:
                self._schedule_apply()

        # Send before writing, so that the followers write their logs concurrently with this host.
        context.transport.flush()
        if writer.has_gathered:
            writer.write()
            # A write that needs no sync releases its messages immediately.
            context.transport.flush()

        if must_arm_timer:
            self._arm_timer(time_us)

    def _execute(self, runner: ReplicaRunner, actions: Actions) -> None:
        # The routes come first, because the messages may be addressed to a new member.
        if actions.membership_changed:
            self._context.update_routes()
        if actions.messages:
            self._send(runner, actions.messages)

        if actions.write is not None or actions.after_persist:
            self.writer.add(runner, actions.write, actions.after_persist)
        if actions.apply:
            runner.enqueue(actions.apply)
        for request in actions.loads:
            self._load(runner, request)

        if actions.snapshot is not None:
            self.on_snapshot_request(runner, actions.snapshot)
            # A turn carries only one snapshot request, and there may be more.
            self.wake()
        if actions.role_changed:
            self._notify_role_change(runner)
            # A leader that has just stepped down has yet to fail its queued commands.
            self.wake(runner)

    def _step_inbox(self) -> None:
        inbox = self._inbox
        self._inbox = []
        counts = self._context.transport.counts
        for message in inbox:
            runner = self._context.runners.get(message.shard)
            if runner is None or message.dst != runner.node:
                continue  # The replica was stopped or replaced after the message arrived.

            # A suspended replica must not change. It still replies to heartbeats, and defers other messages.
            if runner.suspended:
                reply = runner.replica.core.reply_while_installing(message)
                if reply is not None:
                    self._send(runner, [reply])
                elif not runner.defer(message):
                    counts.messages_dropped += 1
                continue

            try:
                runner.replica.step(message)
            except RemoteError as error:
                counts.messages_dropped += 1
                log.debug("message_rejected", kind=type(message).__name__, src=message.src, error=str(error))

    def _report_unreachable(self) -> None:
        addresses = self._unreachable_addresses
        self._unreachable_addresses = set()
        for runner in self._context.runners.values():
            for node, address in runner.routes.items():
                if address in addresses:
                    runner.replica.unreachable(node)

    def _send(self, runner: ReplicaRunner, messages: Sequence[Message]) -> None:
        transport = self._context.transport
        for message in messages:
            address = runner.get_address(message.dst)
            if address is None:
                transport.counts.messages_dropped += 1
            else:
                transport.send(address, message)

    def _load(self, runner: ReplicaRunner, request: LoadEntries) -> None:
        store = self._context.store
        try:
            entries = store.entries(runner.shard, runner.node, request.lo, request.hi, request.max_bytes)
        except Stalled:
            retry_s = self._context.config.write_retry_ms / 1000
            self._asyncio_loop.call_later(retry_s, self._retry_load, runner, request)
            return

        runner.replica.loaded(request, entries)
        self.wake()

    def _retry_load(self, runner: ReplicaRunner, request: LoadEntries) -> None:
        """Retry a read of log entries that the store temporarily rejected.

        The replica ignores the entries if it no longer needs them.
        """
        if runner.stopped or not self._context.is_live:
            return
        try:
            self._load(runner, request)
        except Exception as error:
            self._context.fail(error)

    def _log_repair_change(self, runner: ReplicaRunner) -> None:
        raft = runner.replica.state
        runner.is_repairing = raft.is_repairing
        if raft.is_repairing:
            log.error(
                "log_repair_started",
                shard=runner.shard,
                last_index=raft.last_index,
                synced_index=raft.repair_target.last_index,
                problem="the log has lost synced entries; this peer does not vote until a leader repairs it",
            )
        else:
            log.info("log_repaired", shard=runner.shard, last_index=raft.last_index)

    def _notify_role_change(self, runner: ReplicaRunner) -> None:
        status = runner.replica.status()
        log.info(
            "role_changed",
            name=self._context.config.name,
            shard=runner.shard,
            role=Role(status.role).name,
            term=status.term,
            leader=status.leader,
        )
        for listener in self.listeners(runner.shard).role:
            listener(status)

    # -- the timer

    def _arm_timer(self, time_us: Instant) -> None:
        """Make the shared timer fire no later than the earliest deadline of any replica."""
        active = (runner for runner in self._context.runners.values() if not runner.suspended)
        deadline = min((runner.due_at for runner in active), default=None)
        if deadline is None:
            return

        if self._timer is not None:
            if self._timer_at <= deadline:
                return
            self._timer.cancel()

        # Wait at least 1 ms, because some event loops round timers down and an early turn does nothing.
        delay_s = max((deadline - time_us) / 1e6, 0.001)
        self._timer_at = deadline
        self._timer = self._asyncio_loop.call_later(delay_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        time_us = now()

        late_us = time_us - self._timer_at
        config = self._context.config
        if late_us > config.core.heartbeat_interval_us:
            self._context.utilization.stalls += 1
            log.warning("loop_stalled", name=config.name, late_ms=late_us // 1000)

        self._align_heartbeats(time_us)
        if not self._iteration_pending:
            self._run_iteration()

    def _align_heartbeats(self, time_us: Instant) -> None:
        """Make all shards that this host leads send their heartbeats at the same time.

        Each peer then receives the heartbeats in one network frame.
        """
        runners = self._context.runners.values()
        leaders = [runner for runner in runners if runner.replica.state.role is Role.LEADER]
        if len(leaders) > 1 and any(runner.due_at <= time_us for runner in leaders):
            for runner in leaders:
                runner.replica.core.advance_heartbeat(time_us)
                runner.due_at = runner.replica.deadline()

    # -- the log

    def on_durable(self, runner: ReplicaRunner, write: WriteSet | None, messages: list[Message]) -> None:
        if messages:
            self._send(runner, messages)
        if write is not None:
            runner.replica.persisted(write.token)
            if not runner.replica.is_idle():
                self.wake(runner)

    def on_log_failed(self, error: BaseException) -> None:
        self._context.fail(error)

    def on_log_advanced(self) -> None:
        if self._context.is_live:
            self._context.transport.flush()
            if self.writer.has_gathered:
                self.wake()

    # -- applying

    def _apply(self) -> None:
        """Apply committed entries for one time slice, which all replicas share."""
        self._apply_pending = False
        context = self._context
        if not context.is_live:
            return

        started_s = time.perf_counter()
        until_s = started_s + context.config.apply_slice_ms / 1000
        try:
            for runner in context.runners.values():
                if not runner.can_apply:
                    continue

                entries = runner.apply(until_s, context.config.apply_chunk_bytes)
                if runner.stalled:
                    retry_s = context.config.write_retry_ms / 1000
                    self._asyncio_loop.call_later(retry_s, self._retry_apply, runner)
                if entries:
                    self._check_created_shards(runner)
                    self._notify_applied(runner, entries)

                if not runner.replica.is_idle():
                    self.wake(runner)
                # If the time slice was too short, continue after the event loop has run its other callbacks.
                if runner.can_apply:
                    self._schedule_apply()
        except Exception as error:
            context.fail(error)
            return

        context.utilization.applying_s += time.perf_counter() - started_s

    def _notify_applied(self, runner: ReplicaRunner, entries: Sequence[Entry]) -> None:
        try:
            for listener in self.listeners(runner.shard).apply:
                listener(entries)
        except (Corrupt, DataLost) as error:
            # Only damage to this replica's own store can be repaired. Any other damage is fatal.
            if runner.store is None or runner.store.damage is None:
                raise
            runner.record_damage(error, halt=True)

    def _check_created_shards(self, runner: ReplicaRunner) -> None:
        created_shards = get_created_shards(runner.machine)
        if created_shards != runner.created_shards:
            runner.created_shards = created_shards
            self.shards_created()

    def _retry_apply(self, runner: ReplicaRunner) -> None:
        runner.stalled = False
        self.wake_applier()
