"""Sessions of consumers: leases stay with who is at work on them when a stream breaks, or a leader does.

A consumer that connects again says which leases it holds. Those stay; the others of its session never reached
it, and are given back at once. Of a session that does not come back in time all are; unless it makes plain
calls, then they last until their time is over. After a change of leader the log tells which leases belong to
which session.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

import structlog

from raftcore import Entry, Index, RaftError, require
from z4sql.delivery.consumer import Consumer
from z4sql.delivery.context import DeliveryContext, namespace_of
from z4sql.delivery.leases import LeaseTable, TaskLease, leases_of_sessions

RETURN_S: Final = 3.0
"""For a consumer whose stream broke to connect again."""
RETURN_TO_LEADER_S: Final = 30.0
"""For one to find a new leader. If the machine of the former one went silent, only keepalives tell."""
ENTRIES_MAX: Final = 10_000
"""How far back the log is read: what was on its way to a consumer was leased lately."""
_READ_BYTES: Final = 128 << 10
"""The size of the entries that are read in one loop iteration. They can hold 3,000 leases."""

_log = structlog.get_logger()


class SessionTakenOver(Exception):
    """A newer stream of the same session is known."""


@dataclass(slots=True)
class _Session:
    stream: int
    """The number of its newest stream."""
    consumer: Consumer | None = None
    """None: it is away."""
    leases: list[TaskLease] = field(default_factory=list)
    """Of a consumer that is away: what it may be at work on."""
    timer: asyncio.TimerHandle | None = None
    by_calls: bool = False


class Sessions:
    """The sessions of consumers during one leadership."""

    def __init__(self, context: DeliveryContext, leases: LeaseTable) -> None:
        self.found = asyncio.Event()
        """It is known what earlier leaders gave to whom; or leadership is over."""
        self._context = context
        self._leases = leases
        self._loop = asyncio.get_running_loop()
        self._sessions: dict[bytes, _Session] = {}
        self._finding: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._finding = asyncio.create_task(self._find(), name="leases of earlier leaders")

    def stop(self) -> None:
        if self._finding is not None:
            self._finding.cancel()
        for session in self._sessions.values():
            if session.timer is not None:
                session.timer.cancel()
        self.found.set()

    def begin(self, consumer: Consumer) -> None:
        """``consumer`` connects, perhaps again. :raises SessionTakenOver:"""
        claim = consumer.claim
        if not claim.session:
            return
        require(self.found.is_set(), "a session begins when its former leases are known")
        former = self._sessions.get(claim.session)
        leases: Sequence[TaskLease] = ()
        if former is not None:
            if former.stream >= claim.stream:
                raise SessionTakenOver
            if former.consumer is not None:
                # Its stream broke, and nobody told this peer so far.
                former.consumer.taken_over()
            if former.timer is not None:
                former.timer.cancel()
            leases = self._lasting(former)
        self._sessions[claim.session] = _Session(claim.stream, consumer, by_calls=claim.by_calls)
        for lease in leases:
            if lease.consumer is not None:
                # Of its last plain call.
                lease.consumer.forget(lease)
            if lease.token in claim.held and namespace_of(lease.place) in consumer.namespaces:
                consumer.keep(lease)
            else:
                # Nobody has tried: it was lost on its way.
                lease.sent = False
                self._leases.give_back(lease)

    def left(self, consumer: Consumer, leases: Sequence[TaskLease]) -> None:
        """``consumer`` is away, and may come back for ``leases``."""
        session = self._sessions.get(consumer.claim.session)
        if session is not None and session.consumer is consumer:
            session.consumer = None
            session.leases += leases
            self._wait_for(consumer.claim.session, session, RETURN_S)

    def _wait_for(self, name: bytes, session: _Session, timeout_s: float) -> None:
        session.timer = self._loop.call_later(timeout_s, self._give_up, name)

    def _give_up(self, name: bytes) -> None:
        """It does not come back; one that makes plain calls need not."""
        session = self._sessions.pop(name)
        session.leases = self._lasting(session)
        if session.by_calls and session.leases:
            self._sessions[name] = session
            self._wait_for(name, session, RETURN_TO_LEADER_S)
            return
        for lease in session.leases:
            self._leases.give_back(lease)

    def _lasting(self, session: _Session) -> list[TaskLease]:
        return [lease for lease in session.leases if lease in self._leases and not lease.settling]

    async def _find(self) -> None:
        """Take over what earlier leaders gave to sessions."""
        context = self._context
        end = context.state.applied_index() + 1
        try:
            back = ENTRIES_MAX
            while (
                entries := context.log.entries(Index(max(end - back, 1)), _READ_BYTES)
            ) is None and back > 1:
                # Compacted away: perhaps a part is left.
                back //= 2
            while entries and entries[0].index < end:
                for entry in entries:
                    self._inherit(entry)
                await asyncio.sleep(0)
                entries = context.log.entries(Index(entries[-1].index + 1), _READ_BYTES)
        except RaftError as error:
            # They last until their time is over.
            _log.warning("leases_not_found", reason=f"{type(error).__name__}: {error}")
        except Exception as error:
            context.failed(error)
            return
        for name, session in self._sessions.items():
            self._wait_for(name, session, RETURN_TO_LEADER_S)
        self.found.set()

    def _inherit(self, entry: Entry) -> None:
        for command, leases in leases_of_sessions(entry, self._context.reader):
            session = self._sessions.setdefault(command.session, _Session(command.session_stream))
            session.by_calls = command.by_calls
            session.stream = max(session.stream, command.session_stream)
            session.leases += leases
            self._leases.add(leases)
