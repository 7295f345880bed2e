"""The leader's background job that records delays in the history of changes, and deletes its old rows."""

import asyncio
import json
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from raftcore import JobGuard
from z4sql.fairness.time_slices import TimeSliced
from z4sql.server.delivery.dispatcher import Dispatcher
from z4sql.server.diagnostics.alerts import describe_cause
from z4sql.server.diagnostics.history import ENDS_OF_OVERDUE
from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.methods import require_open
from z4sql.server.services.context import ServiceContext
from z4sql.tasks.ordering.waits import OVERDUE_US
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables.history import format_time_us
from z4sql.tasks.tables.namespaces import NamespaceSettings

_POLL_S: Final = 0.5
_CHECK_S: Final = 2.0
_IDLE_RATIO: Final = 10
"""The minimum time between two checks of the namespaces, as a multiple of the duration of the last one."""
_MIN_OVERDUE_US: Final = 10_000_000
"""How long a namespace must have overdue tasks, or a new cause for them, before that is recorded."""
_MIN_REPEAT_US: Final = 60_000_000
"""The minimum time between two rows with the same cause, so that a namespace's rows cover a whole night."""
_MIN_OUTAGE_US: Final = 3_000_000
_EXPIRY_US: Final = 3_600_000_000
_ROWS_PER_COMMAND: Final = 200
_COMMIT_TIMEOUT_S: Final = 5.0

_Row = tuple[str, str, Mapping[str, object]]
"""A row of the history: its namespace, its kind and its details."""


class _Delay(NamedTuple):
    """How often each cause of a namespace's overdue tasks was observed since a wall-clock time."""

    since_us: int
    causes: Counter[str]


class HistoryKeeper:
    """Records outages and the periods in which a namespace had overdue tasks, and expires old changes.

    A new leader reads the periods that have not ended from the history, and continues them.
    """

    def __init__(self, context: ServiceContext, dispatcher: Dispatcher) -> None:
        self._context = context
        self._dispatcher = dispatcher
        self._delays: dict[str, _Delay] = {}

    async def run(self) -> None:
        """Record delays whenever this peer is the leader, until canceled."""
        context = self._context
        led_at_us = 0  # The last time at which the cluster is known to have had a leader.
        is_restart = True  # True until this process has been the leader or has followed one.
        guard = JobGuard("change history", CallError)
        while True:
            with guard:
                if context.forwarding.is_ready_leader:
                    if is_restart:
                        # It is only known that the cluster still worked at its last write. After a crash,
                        # the state does not have that write until the log has been applied again.
                        led_at_us = context.leadership.inherited_write_us
                    await self._record_outage(led_at_us, is_restart=is_restart)

                    try:
                        await self._lead()
                    finally:
                        led_at_us = context.builder.monotonic_us()
                        is_restart = False
                elif self._is_following():
                    gap_us = context.host.contact_gap_us() or 0
                    led_at_us = context.builder.monotonic_us() - gap_us
                    is_restart = False

            await asyncio.sleep(_POLL_S)

    async def _record_outage(self, led_at_us: int, *, is_restart: bool) -> None:
        """Record that the cluster has had no leader since ``led_at_us``, unless that is recent or 0."""
        context = self._context
        if not led_at_us or context.builder.monotonic_us() - led_at_us < _MIN_OUTAGE_US:
            return

        since = format_time_us(context.state.clock().to_wall_clock(led_at_us))
        await self._record([("", "outage", {"since": since, "is_restart": is_restart})])

    def _is_following(self) -> bool:
        """Return True if another peer is the leader, and this peer has adopted its cluster time."""
        host = self._context.host
        leader = host.leader()
        if leader is None or leader.name == host.config.name:
            return False

        # Until it is synchronized, cluster time counts from 0, and an outage would seem to start in 1970.
        return host.time.is_synchronized

    async def _lead(self) -> None:
        """Keep the history up to date until this peer is no longer the leader."""
        reader = require_open(self._context.state.reader())
        recorded = await asyncio.to_thread(_read_open_periods, reader)
        self._delays = {}

        check_at_s = 0.0
        expire_at_us = 0
        while self._context.forwarding.is_ready_leader:
            started_s = time.monotonic()
            if started_s >= check_at_s:
                rows = await self._check(reader, recorded)
                worked_s = time.monotonic() - started_s
                check_at_s = started_s + max(_CHECK_S, worked_s * _IDLE_RATIO)
                for at in range(0, len(rows), _ROWS_PER_COMMAND):
                    await self._record(rows[at : at + _ROWS_PER_COMMAND])

            # Each iteration deletes one batch of expired rows, until none is left.
            monotonic_us = self._context.builder.monotonic_us()
            if monotonic_us >= expire_at_us:
                expired = islice(reader.history().find_expired(monotonic_us), _ROWS_PER_COMMAND)
                keys = await asyncio.to_thread(list[bytes], expired)
                if self._context.builder.monotonic_us() < monotonic_us:
                    continue  # The clock was ahead, and has been corrected.
                if keys:
                    await self._record((), keys)
                else:
                    expire_at_us = monotonic_us + _EXPIRY_US

            await asyncio.sleep(_POLL_S)

    async def _check(self, reader: TaskReader, recorded: dict[str, str]) -> list[_Row]:
        """Return the rows for the periods that have started or ended, and update ``recorded`` with them."""
        wall_us = self._context.clock.wall_us()
        ages_us = self._dispatcher.overdue_us
        overdue = {name for name, age_us in ages_us.items() if age_us >= OVERDUE_US}

        rows: list[_Row] = []
        async for name in TimeSliced(sorted(recorded.keys() - overdue)):
            settings = reader.settings(name)
            if settings is None or settings.is_paused(wall_us):  # The row of that change ends the period.
                del recorded[name]
            elif name in ages_us:  # A new leader may not have measured the namespace yet.
                del recorded[name]
                rows.append((name, "caught_up", {}))

        rows += await self._check_overdue(reader, overdue, recorded, wall_us)
        return rows

    async def _check_overdue(
        self, reader: TaskReader, overdue: set[str], recorded: dict[str, str], wall_us: int
    ) -> list[_Row]:
        """Sample why each namespace is overdue, and return the rows for the causes that have changed.

        A cause is the most frequent sample in a window of `_MIN_OVERDUE_US`, because the samples of a busy
        namespace alternate, for example between a backlog and full consumers.
        """
        consumers, credit = await self._count_consumers(overdue)

        # The samples of the namespaces that are no longer overdue are discarded.
        previous = self._delays
        self._delays = {}

        rows: list[_Row] = []
        async for name in TimeSliced(sorted(overdue)):
            settings = reader.settings(name) or NamespaceSettings()
            used_slots = reader.count_used_slots(name, settings)
            sample = describe_cause(
                consumers[name], credit[name], used_slots, settings.max_concurrency, settings.rate_limit
            )

            delay = previous.get(name) or _Delay(wall_us, Counter())
            delay.causes[sample] += 1
            self._delays[name] = delay
            if wall_us - delay.since_us < _MIN_OVERDUE_US:
                continue

            cause, _ = delay.causes.most_common(1)[0]
            if recorded.get(name) != cause:
                if _is_recent(reader, name, cause, wall_us):
                    continue
                rows.append((name, "overdue", {"cause": cause, "since": format_time_us(delay.since_us)}))
                recorded[name] = cause
            self._delays[name] = _Delay(wall_us, Counter())  # The next window starts.
        return rows

    async def _count_consumers(self, names: set[str]) -> tuple[Counter[str], Counter[str]]:
        """Return the number of consumers of each namespace, and the credit of those that are not draining."""
        consumers = Counter[str]()
        credit = Counter[str]()
        async for consumer in TimeSliced(self._dispatcher.consumers if names else []):
            for name in names.intersection(consumer.namespaces.list_names()):
                consumers[name] += 1
                if not consumer.draining:
                    credit[name] += consumer.credit
        return consumers, credit

    async def _record(self, rows: Sequence[_Row], expired: Sequence[bytes] = ()) -> None:
        command = partial(self._context.builder.record_changes, rows, expired)
        await self._context.forwarding.execute(command, _COMMIT_TIMEOUT_S)


def _is_recent(reader: TaskReader, name: str, cause: str, wall_us: int) -> bool:
    """Return True if a namespace's last row has the same cause and is younger than `_MIN_REPEAT_US`."""
    latest = reader.history().read_latest(name, "overdue")
    if latest is None or json.loads(latest.detail)["cause"] != cause:
        return False
    return wall_us - reader.clock().to_wall_clock(latest.at_us) < _MIN_REPEAT_US


def _read_open_periods(reader: TaskReader) -> dict[str, str]:
    """Return the cause of each recorded period of overdue tasks that has not ended, by namespace."""
    history = reader.history()
    causes: dict[str, str] = {}
    for name in history.list_namespaces():
        start = history.read_latest(name, "overdue")
        if not start:
            continue

        ends = (history.read_latest(name, kind) for kind in ENDS_OF_OVERDUE)
        is_open = all(end is None or end.index < start.index for end in ends)
        if is_open:
            causes[name] = json.loads(start.detail)["cause"]
    return causes
