"""Consumer sessions, which preserve a consumer's leases when its stream breaks or the leader changes.

A consumer that reconnects lists the leases that it holds. The listed leases stay valid. The session's other
leases never reached the consumer, so the leader releases them immediately. If a streaming consumer does not
reconnect in time, the leader releases all its leases. Leases obtained through the `Lease` RPC last until they
expire instead. A new leader rebuilds recent sessions from the log.

Clients choose session IDs, so an ID proves nothing. A session is identified by its ID and its *scope*, the
set of namespaces and patterns that its consumer subscribed to. A consumer can take over a session only if its
own subscription, which was authorized, covers that scope. The log does not record subscriptions, so a new
leader creates one session for each ID and namespace.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

import structlog

from raftcore import Entry, Index, RaftError, require
from z4sql.delivery.consumer import Consumer
from z4sql.delivery.context import DeliveryContext, decode_namespace
from z4sql.delivery.leases import LeaseTable, TaskLease, read_session_leases

RECONNECT_TIMEOUT_S: Final = 3.0
"""How long a consumer has to reconnect after its stream breaks, in seconds."""
FAILOVER_RECONNECT_TIMEOUT_S: Final = 30.0
"""How long a consumer has to reconnect to a new leader after a failover, in seconds.

This timeout is longer than `RECONNECT_TIMEOUT_S`, because a client may not notice that the old leader is
unreachable until a keepalive ping times out.
"""
MAX_ENTRIES: Final = 10_000
"""The maximum number of recent log entries that a new leader scans to recover consumer sessions.

The main purpose of recovery is to release tasks that were leased just before the failover but never reached
their consumer. Those leases are always near the end of the log.
"""
_READ_BYTES: Final = 128 << 10
"""How many bytes of the Raft log are read per event loop iteration during session recovery.

This amount holds about 3,000 leases.
"""

_log = structlog.get_logger()


class SessionTakenOver(Exception):
    """The stream was rejected because the client has already opened a newer stream for the same session."""


@dataclass(slots=True)
class _Session:
    stream: int
    """The sequence number of the session's newest stream."""
    consumer: Consumer | None = None
    """The connected consumer, or None while it is disconnected."""
    leases: list[TaskLease] = field(default_factory=list)
    """The leases that a disconnected consumer may still be working on."""
    timer: asyncio.TimerHandle | None = None
    is_unary: bool = False


class Sessions:
    """The leader's table of consumer sessions, which let consumers keep their leases when they reconnect."""

    def __init__(self, context: DeliveryContext, leases: LeaseTable) -> None:
        self.found = asyncio.Event()
        """An event that is set when the sessions have been recovered from the log, or when delivery stops."""
        self._context = context
        self._leases = leases
        self._loop = asyncio.get_running_loop()
        self._sessions: dict[bytes, dict[frozenset[str], _Session]] = {}
        """The sessions, keyed first by session ID and then by the set of subscribed namespaces and
        patterns.
        """
        self._recovery_task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._recovery_task = asyncio.create_task(self._recover(), name="session recovery")

    def stop(self) -> None:
        if self._recovery_task is not None:
            self._recovery_task.cancel()
        for sessions in self._sessions.values():
            for session in sessions.values():
                if session.timer is not None:
                    session.timer.cancel()
        self.found.set()

    def begin(self, consumer: Consumer) -> None:
        """Start or resume the session of a consumer that has just connected.

        A session lets a client keep its leases when it reconnects. The client sends its session ID and the
        list of leases that it still holds. Those leases are transferred to ``consumer``, and the session's
        other leases are released.

        A session can be resumed only if ``consumer`` subscribes to all of the session's namespaces.

        Raises:
            SessionTakenOver: If the client has already resumed the session on a newer stream.
        """
        claim, scope = consumer.claim, consumer.namespaces.scope
        if not claim.session:
            return
        require(self.found.is_set(), "cannot start a session before session recovery has finished")
        sessions = self._sessions.setdefault(claim.session, {})
        # A client numbers its streams in increasing order, so this stream is outdated or a duplicate if its
        # number is not the highest.
        if scope in sessions and sessions[scope].stream >= claim.stream:
            raise SessionTakenOver
        leases: list[TaskLease] = []
        # One ID can have several sessions, each with a different scope. All that match are merged.
        for previous_scope, previous in list(sessions.items()):
            # A newer stream with a narrower scope causes no error, because it may belong to another tenant.
            if previous.stream >= claim.stream or not all(
                name in consumer.namespaces for name in previous_scope
            ):
                continue
            if previous.consumer is not None:
                # Its stream broke, and this peer has not noticed yet.
                previous.consumer.on_taken_over()
            if previous.timer is not None:
                previous.timer.cancel()
            leases += self._active_leases(sessions.pop(previous_scope))
        sessions[scope] = _Session(claim.stream, consumer, is_unary=claim.is_unary)
        for lease in leases:
            if lease.consumer is not None:
                # The lease still belongs to the session's previous unary call.
                lease.consumer.remove_lease(lease)
            if lease.token in claim.held:
                consumer.adopt(lease)
            else:
                # The client never received the task, so the attempt does not count.
                lease.sent = False
                self._leases.release(lease)

    def left(self, consumer: Consumer, leases: Sequence[TaskLease]) -> None:
        """Save the ``leases`` of a disconnected consumer in its session, so that its client can resume them.

        Also start the timer that limits how long the client has to reconnect.
        """
        name, scope = consumer.claim.session, consumer.namespaces.scope
        session = self._sessions.get(name, {}).get(scope)
        if session is not None and session.consumer is consumer:
            session.consumer = None
            session.leases += leases
            session.timer = self._loop.call_later(RECONNECT_TIMEOUT_S, self._expire, name, scope)

    def _expire(self, name: bytes, scope: frozenset[str]) -> None:
        """End a session whose consumer did not reconnect in time, and release its leases.

        A session that uses unary `Lease` calls is kept for as long as it has active leases.
        """
        sessions = self._sessions[name]
        session = sessions[scope]
        session.leases = self._active_leases(session)
        if session.is_unary and session.leases:
            session.timer = self._loop.call_later(FAILOVER_RECONNECT_TIMEOUT_S, self._expire, name, scope)
            return
        del sessions[scope]
        if not sessions:
            del self._sessions[name]
        for lease in session.leases:
            self._leases.release(lease)

    def _active_leases(self, session: _Session) -> list[TaskLease]:
        return [lease for lease in session.leases if lease in self._leases and not lease.settling]

    async def _recover(self) -> None:
        """Restore consumer sessions and their leases after this peer has become the leader.

        They are rebuilt from the lease commands that previous leaders wrote to the Raft log. Only the most
        recent entries, at most `MAX_ENTRIES`, are read.
        """
        context = self._context
        end = context.state.applied_index() + 1
        try:
            lookback = MAX_ENTRIES
            while (
                entries := context.log.entries(Index(max(end - lookback, 1)), _READ_BYTES)
            ) is None and lookback > 1:
                # The start of the range was compacted, so try a shorter range.
                lookback //= 2
            while entries and entries[0].index < end:
                for entry in entries:
                    self._inherit(entry)
                await asyncio.sleep(0)
                entries = context.log.entries(Index(entries[-1].index + 1), _READ_BYTES)
        except RaftError as error:
            # Leases that were not recovered remain valid until they expire.
            _log.warning("session_recovery_failed", reason=f"{type(error).__name__}: {error}")
        except Exception as error:
            context.failed(error)
            return
        for name, sessions in self._sessions.items():
            for scope, session in sessions.items():
                session.timer = self._loop.call_later(FAILOVER_RECONNECT_TIMEOUT_S, self._expire, name, scope)
        self.found.set()

    def _inherit(self, entry: Entry) -> None:
        for command, leases in read_session_leases(entry, self._context.reader):
            # A command leases tasks of one namespace.
            scope = frozenset(map(decode_namespace, command.task_keys[:1]))
            sessions = self._sessions.setdefault(command.session, {})
            session = sessions.setdefault(scope, _Session(command.session_stream))
            session.is_unary = command.is_unary
            session.stream = max(session.stream, command.session_stream)
            session.leases += leases
            self._leases.add(leases)
