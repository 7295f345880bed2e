"""Writes the acks, nacks, extensions and releases of leases to the log, in batches of bounded cost."""

import asyncio
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from raftcore import NotAccepted, RaftError
from z4sql.fairness.fair_queue import FairQueue
from z4sql.server.delivery.batching import PIPELINED_ITEMS
from z4sql.server.delivery.context import DeliveryContext
from z4sql.tasks.formats.keys import (
    SUFFIX_BYTES,
    decode_namespace,
    namespace_name,
    namespace_of_task,
    namespace_prefix,
)
from z4sql.tasks.formats.record import read_header
from z4sql.tasks.formats.weights import weigh_record
from z4sql.tasks.transitions.settlement import (
    FAILING_KINDS,
    FATAL_KINDS,
    SettleKind,
    Settlement,
    SettleOutcome,
    settle_outcome,
)

COST_PER_COMMAND: Final = 500
"""The cost at which a command is full. The unit is the cost of an ack without a result."""
_DETAILED_COST: Final = 3
"""The cost of an item whose record must be decoded. A failure or a step doubles it."""
_HOOK_COST: Final = 6
"""The cost of creating the task of an ``on_dead`` hook, without the bytes that it copies."""
_BYTES_PER_COST: Final = 2_048
_TRACEBACK_BYTES_PER_COST: Final = 256
MAX_COMMANDS_IN_FLIGHT: Final = 3
BULK_ITEMS: Final = 80
"""The number of releases and expirations that start together, unless fewer fill a command."""
_RETRY_S: Final = 0.02

SettleCallback = Callable[[Settlement, SettleOutcome], None]
_Pending = tuple[Settlement, SettleCallback, int]
"""An item with its callback and its cost."""
_ACK: Final = SettleKind.ACK
NO_TASK: Final = Settlement(namespace_prefix(b"") + bytes(SUFFIX_BYTES), 0, SettleKind.ACK)
"""An item that changes nothing. Its commit proves that this peer was still the leader."""


class SettlementBatcher:
    """Combines the acks, nacks and lease extensions of all consumers into batched Raft commands.

    Each operation is submitted with a callback, which is called once with the outcome. Pending callbacks are
    dropped if this peer stops being the leader. If there is a backlog, the namespaces take turns.
    """

    def __init__(self, context: DeliveryContext) -> None:
        self._context = context
        self._loop = asyncio.get_running_loop()

        # Items that wait to be proposed
        self._next: list[_Pending] = []
        """The items of the next command. They bypass ``_backlog`` while that is empty."""
        self._next_cost = 0
        self._backlog: FairQueue[_Pending] = FairQueue()
        self._rejected: dict[int, list[_Pending]] = {}
        """The batches to retry, by sequence number. The log can reject a later batch first."""
        self._batch_count = 0

        # Bulk work
        self._bulk: FairQueue[Callable[[], None]] = FairQueue()
        """The functions that `defer` has queued."""
        self._commands_since_bulk = 0
        """The number of commands that have completed since bulk work last had a turn."""
        self._cost_since_bulk = 0
        """The cost of the items that were added since the start of that turn."""

        self._in_flight = 0
        self._scheduled = False
        """True if a call of `_flush` has been requested."""
        self._stopped = False
        self._drained = asyncio.Event()
        self._drained.set()

    def add(self, item: Settlement, done: SettleCallback, weight_bytes: int = 0) -> None:
        """Queue an ack, a nack or a lease extension for the next batch.

        ``done`` is called after the change has been applied, and never before this method returns.
        ``weight_bytes`` is the weight of the record that the change rewrites.
        """
        cost = weight_bytes // _BYTES_PER_COST
        if item.kind is _ACK and not item.result:
            cost += 1
        else:
            cost += _estimate_cost(item) + self._estimate_hook_cost(item)
        self._cost_since_bulk += cost

        if self._next_cost >= COST_PER_COMMAND or self._backlog:
            self._backlog.push(decode_namespace(item.task_key), (item, done, cost))
        else:
            self._next.append((item, done, cost))
            self._next_cost += cost
            if len(self._next) == PIPELINED_ITEMS:
                # The batch has become urgent, so request the flush again, without waiting for a command.
                self._scheduled = False

        if not self._scheduled:
            self._schedule()

    def _estimate_hook_cost(self, item: Settlement) -> int:
        """Return the cost of the task that an item creates for an ``on_dead`` hook, or 0 if there is none."""
        if item.kind not in FATAL_KINDS:
            return 0
        settings = self._context.settings(decode_namespace(item.task_key))
        if not settings.on_dead:
            return 0

        (record,) = self._context.reader.records_at([item.task_key])
        if record is None:
            return 0
        copied_bytes = weigh_record(record, with_failures=False) + read_header(record).payload_length
        return _HOOK_COST + copied_bytes // _BYTES_PER_COST

    def defer(self, task_key: bytes, submit: Callable[[], None]) -> None:
        """Queue bulk work for a task. ``submit`` is called when it is the task's turn, and may call `add`."""
        self._bulk.push(decode_namespace(task_key), submit)
        if not self._scheduled:
            self._schedule()

    def _schedule(self) -> None:
        self._scheduled = True
        self._drained.clear()
        self._context.gate.schedule(self._flush, is_urgent=len(self._next) >= PIPELINED_ITEMS)

    def stop(self) -> None:
        self._stopped = True
        self._drained.set()

    async def drained(self) -> None:
        """Wait until every queued ack, nack and lease extension has been applied."""
        await self._drained.wait()

    def _flush(self) -> None:
        """Propose batches until none is left, the log rejects one, or too many are in flight."""
        if self._stopped:
            return

        # Bulk work waits until no command is in flight, but a steady load must not starve it.
        is_bulk_due = not self._in_flight or self._commands_since_bulk >= MAX_COMMANDS_IN_FLIGHT
        if self._bulk and is_bulk_due and not self._rejected:
            self._start_bulk()
        self._scheduled = False

        while not self._stopped and self._in_flight < MAX_COMMANDS_IN_FLIGHT:
            # Rejected batches are proposed first, in their original order.
            if self._rejected:
                number = min(self._rejected)
                batch = self._rejected.pop(number)
            else:
                number = self._batch_count
                batch = self._take_batch()
            if not batch:
                break
            self._batch_count += 1

            command = self._context.commands.settle([item for item, _, _ in batch])
            try:
                self._context.propose(command, partial(self._on_applied, number, batch))
            except NotAccepted:
                self._rejected[number] = batch
                self._retry_later()
                return
            self._in_flight += 1

        # Otherwise, `_on_applied` continues.
        if not self._in_flight:
            self._continue()

    def _start_bulk(self) -> None:
        """Call up to `BULK_ITEMS` deferred functions, but stop when their items fill a command."""
        self._commands_since_bulk = 0
        self._cost_since_bulk = 0
        try:
            for _ in range(BULK_ITEMS):
                if not self._bulk or self._cost_since_bulk >= COST_PER_COMMAND:
                    break
                submit = self._bulk.pop()
                submit()
        except Exception as error:
            self._context.failed(error)

    def _take_batch(self) -> list[_Pending]:
        """Remove and return as many queued items as fit in one log command."""
        batch = self._next
        batch_cost = self._next_cost
        self._next = []
        self._next_cost = 0

        while self._backlog and batch_cost < COST_PER_COMMAND:
            pending = self._backlog.pop()
            batch.append(pending)
            _, _, cost = pending
            batch_cost += cost
        return batch

    def _retry_later(self) -> None:
        """Retry the batches that the Raft log rejected after a delay.

        The log rejects commands during a leadership transfer. If the transfer fails, this peer remains the
        leader and the retry succeeds. If this peer stops being the leader, the batches are dropped.
        """
        if not self._scheduled:
            self._scheduled = True
            self._loop.call_later(_RETRY_S, self._flush)

    def _on_applied(self, number: int, batch: list[_Pending], result: bytes | RaftError) -> None:
        self._in_flight -= 1
        if self._stopped:
            return

        if isinstance(result, NotAccepted):
            self._rejected[number] = batch
            self._retry_later()
            return

        # After any other error, the outcomes are unknown, and the callbacks are dropped.
        self._commands_since_bulk += 1
        if isinstance(result, bytes):
            self._report_outcomes(batch, settle_outcome(result))
        self._continue()

    def _report_outcomes(self, batch: list[_Pending], outcomes: Iterable[SettleOutcome]) -> None:
        """Call the callback of each item, and update the metrics."""
        counts: dict[tuple[SettleKind, SettleOutcome, bytes], int] = {}
        for (item, done, _), outcome in zip(batch, outcomes, strict=True):
            done(item, outcome)
            if item is not NO_TASK:
                labels = (item.kind, outcome, namespace_name(namespace_of_task(item.task_key)))
                counts[labels] = counts.get(labels, 0) + 1

        for (kind, outcome, name), count in counts.items():
            self._context.observer.record_settled(kind.name.lower(), outcome, name.decode(), count)

    def _continue(self) -> None:
        """Request another flush if work is waiting. If all work has been applied, wake `drained`."""
        if self._next or self._backlog or self._rejected or self._bulk:
            if not self._scheduled:
                self._scheduled = True
                self._loop.call_soon(self._flush)
        elif not self._in_flight:
            self._drained.set()


def _estimate_cost(item: Settlement) -> int:
    """Return the cost of encoding and applying an item other than a plain ack."""
    size_bytes = len(item.result) + len(item.error) + len(item.report.log) + len(item.progress or b"")
    if item.step is not None:
        size_bytes += item.step.ByteSize()

    cost = _DETAILED_COST
    if item.step is not None or item.kind in FAILING_KINDS:
        cost += _DETAILED_COST
    cost += len(item.report.traceback) // _TRACEBACK_BYTES_PER_COST
    return cost + size_bytes // _BYTES_PER_COST
