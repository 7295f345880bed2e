"""Consumer sessions, which preserve a consumer's leases when its stream breaks or the leader changes.

A consumer that reconnects lists the leases that it holds. The listed leases stay valid. The session's other
leases never reached the consumer, so the leader releases them immediately. If a streaming consumer does not
reconnect in time, the leader releases all its leases. Leases obtained through the `Lease` RPC last until they
expire instead. A new leader rebuilds the sessions from the grants in the replicated state.

Clients choose session IDs, so an ID proves nothing. A session is identified by its ID and its *scope*, the
set of namespaces and patterns that its consumer subscribed to. A consumer can take over a session only if its
own subscription, which was authorized, covers that scope. Grants do not record subscriptions, so a new
leader creates one session for each ID and namespace.

The jobs that resume, leave and expire the sessions of one ID run one after another.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, insort
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from raftcore import JobGuard, require
from z4sql.patterns import WILDCARD, matches_pattern
from z4sql.server.delivery.consumers.consumer import Consumer
from z4sql.server.delivery.context import DeliveryContext
from z4sql.server.delivery.jobs import CHANGE, Job
from z4sql.server.delivery.leases.leases import LeaseTable, TaskLease
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.formats.keys import decode_namespace

RECONNECT_TIMEOUT_S: Final = 3.0
"""How long a consumer has to reconnect after its stream breaks, in seconds."""
LONG_RECONNECT_TIMEOUT_S: Final = 30.0
"""The same timeout for a consumer that requests `SessionClaim.long_reconnect`, in seconds."""
FAILOVER_RECONNECT_TIMEOUT_S: Final = 45.0
"""How long a consumer has to reconnect to a new leader after a failover, in seconds.

It exceeds `LONG_RECONNECT_TIMEOUT_S` by the time for which a deposed leader, and then a follower that relays
its stream, can still confirm contact. It applies to every stream, because a grant cannot show which timeout
its consumer relies on: the consumer may have obtained the longer one after the grant.
"""
_SWEEP_S: Final = 30.0
"""The interval at which inherited sessions of unary callers are checked for having no leases, in seconds."""
_SESSIONS_PER_SWEEP: Final = 2_500
_MAX_MISMATCHES: Final = 64
"""How many sessions with a consumer's ID and one of its namespaces are examined in vain when it connects.

Only a client that uses one session ID for many different subscriptions reaches this limit.
"""


class SessionTakenOver(Exception):
    """The stream was rejected because the client has already opened a newer stream for the same session."""


def get_long_reconnect_s(consumer: Consumer) -> float:
    """Return `LONG_RECONNECT_TIMEOUT_S` if it applies to ``consumer``, or 0 otherwise."""
    return LONG_RECONNECT_TIMEOUT_S if consumer.claim.long_reconnect else 0.0


@dataclass(slots=True)
class _Session:
    stream: int
    """The sequence number of the session's newest stream."""
    consumer: Consumer | None = None
    """The connected consumer, or None while it is disconnected."""
    leases: deque[TaskLease] = field(default_factory=deque)
    """The leases that a disconnected consumer may still be working on."""
    timer: asyncio.TimerHandle | None = None
    is_unary: bool = False


class Sessions:
    """The leader's table of consumer sessions, which let consumers keep their leases when they reconnect."""

    def __init__(self, context: DeliveryContext, leases: LeaseTable) -> None:
        self.found = asyncio.Event()
        """An event that is set when the sessions of earlier leaders can be resumed, or delivery stops."""
        self._context = context
        self._leases = leases
        self._loop = asyncio.get_running_loop()
        self._sessions: dict[bytes, dict[frozenset[str], _Session]] = {}
        """The sessions, keyed first by session ID and then by the set of subscribed namespaces and
        patterns.
        """
        self._scopes: dict[bytes, list[tuple[str, ...]]] = {}
        """The scopes of the sessions with each ID, in order. The names in each scope are in order too."""
        self._inherited: deque[tuple[bytes, frozenset[str], _Session]] = deque()
        """The ID and scope of each unary session of an earlier leader, and the session."""
        self._sweeping: asyncio.Task[None] | None = None

    def inherit(self, lease: TaskLease, terms: pb.LeaseTerms) -> None:
        """Add a lease of an earlier leader to its session, if it has one."""
        if not terms.session:
            return
        scope = frozenset([decode_namespace(lease.task_key)])
        if (session := self._sessions.get(terms.session, {}).get(scope)) is None:
            self._add(terms.session, scope, session := _Session(0, is_unary=terms.is_unary))
            if session.is_unary:
                self._inherited.append((terms.session, scope, session))
            else:
                session.timer = self._loop.call_later(
                    FAILOVER_RECONNECT_TIMEOUT_S, self._expire, terms.session, scope, session
                )
        session.stream = max(session.stream, terms.session_stream)
        session.leases.append(lease)

    def on_takeover_complete(self) -> None:
        self._sweeping = asyncio.create_task(self._sweep(), name="session sweep")

    def stop(self) -> None:
        if self._sweeping is not None:
            self._sweeping.cancel()
        self.found.set()

    def is_outdated(self, consumer: Consumer) -> bool:
        """Return True if the session of a new consumer has had a stream with the same or a higher number."""
        session = self._sessions.get(consumer.claim.session, {}).get(consumer.namespaces.scope)
        return session is not None and session.stream >= consumer.claim.stream

    def begin(self, consumer: Consumer) -> Job:
        """Start or resume the session of a consumer that has just connected.

        A session lets a client keep its leases when it reconnects. The client sends its session ID and the
        list of leases that it still holds. Those leases are transferred to ``consumer``, and the session's
        other leases are released.

        A session can be resumed only if ``consumer`` subscribes to all of the session's namespaces.
        """
        claim, scope = consumer.claim, consumer.namespaces.scope
        require(self.found.is_set(), "cannot start a session before session recovery has finished")
        sessions = self._sessions.get(claim.session, {})
        if self.is_outdated(consumer):
            consumer.on_taken_over()
            return
        # One ID can have several sessions, each with a different scope. All that match are merged.
        covered, leases = {}, list[TaskLease]()
        for previous_scope in self._find_covered(consumer):
            covered[previous_scope] = sessions[previous_scope]
            yield CHANGE
        for previous_scope, previous in covered.items():
            if (replaced := previous.consumer) is not None:
                # Its stream broke, and this peer has not noticed yet.
                replaced.on_taken_over()
                yield from replaced.departure
            if previous.timer is not None:
                previous.timer.cancel()
            leases += previous.leases
            self._delete(claim.session, previous_scope)
            yield CHANGE
        self._add(claim.session, scope, _Session(claim.stream, consumer, is_unary=claim.is_unary))
        for lease in leases:
            yield CHANGE
            if not self._is_active(lease):
                continue
            if lease.consumer is not None:
                # The lease still belongs to the session's previous unary call.
                lease.consumer.remove_lease(lease)
            if lease.token in claim.held:
                consumer.adopt(lease)
            else:
                # The client never received the task, so the attempt does not count.
                lease.sent = False
                self._leases.release(lease)

    def _find_covered(self, consumer: Consumer) -> Iterator[frozenset[str]]:
        """Yield the scopes of the sessions that ``consumer`` takes over. A scope may be repeated."""
        claim, namespaces = consumer.claim, consumer.namespaces
        sessions, scopes = self._sessions.get(claim.session, {}), self._scopes.get(claim.session, [])
        if namespaces.scope in sessions:
            yield namespaces.scope
        mismatches = 0
        for name in namespaces.matches:
            for at in range(bisect_left(scopes, (name.removesuffix(WILDCARD),)), len(scopes)):
                first, scope = scopes[at][0], frozenset(scopes[at])
                if not matches_pattern(first, name):
                    break
                # A newer stream with a narrower scope causes no error, since it may be of another tenant.
                if sessions[scope].stream < claim.stream and all(other in namespaces for other in scope):
                    yield scope
                elif (mismatches := mismatches + 1) == _MAX_MISMATCHES:
                    return

    def _add(self, name: bytes, scope: frozenset[str], session: _Session) -> None:
        self._sessions.setdefault(name, {})[scope] = session
        insort(self._scopes.setdefault(name, []), tuple(sorted(scope)))

    def _delete(self, name: bytes, scope: frozenset[str]) -> None:
        scopes = self._scopes[name]
        del self._sessions[name][scope], scopes[bisect_left(scopes, tuple(sorted(scope)))]
        if not scopes:
            del self._sessions[name], self._scopes[name]

    def left(self, consumer: Consumer, leases: Sequence[TaskLease]) -> None:
        """Save the ``leases`` of a disconnected consumer in its session, so that its client can resume them.

        Also start the timer that limits how long the client has to reconnect.
        """
        name, scope = consumer.claim.session, consumer.namespaces.scope
        session = self._sessions.get(name, {}).get(scope)
        if session is not None and session.consumer is consumer:
            session.consumer = None
            session.leases += leases
            timeout_s = max(RECONNECT_TIMEOUT_S, get_long_reconnect_s(consumer) if leases else 0.0)
            session.timer = self._loop.call_later(timeout_s, self._expire, name, scope, session)
        elif session is not None and session.consumer is None and session.timer is None:
            # The last lease of a unary caller has ended.
            self._expire(name, scope, session)

    def _expire(self, name: bytes, scope: frozenset[str], session: _Session) -> None:
        session.timer = None
        self._context.jobs.run(self._end(name, scope, session), min(scope), name)

    def _end(self, name: bytes, scope: frozenset[str], session: _Session) -> Job:
        """End a session whose consumer did not reconnect in time, and release its leases.

        A session that uses unary `Lease` calls is kept for as long as it has active leases.
        """
        if self._sessions.get(name, {}).get(scope) is not session:
            return
        while session.leases:
            if self._is_active(session.leases[0]):
                if session.is_unary:
                    return
                self._leases.release(session.leases[0])
            session.leases.popleft()
            yield CHANGE
        self._delete(name, scope)

    def _is_active(self, lease: TaskLease) -> bool:
        return lease in self._leases and not lease.settling

    async def _sweep(self) -> None:
        """Delete the inherited sessions of unary callers that do not call again, once their leases end."""
        waiting, swept_index = self._inherited, 0
        guard = JobGuard("session sweep")
        while waiting:
            await asyncio.sleep(_SWEEP_S)
            with guard:
                if swept_index == (swept_index := self._context.state.applied_index()):
                    continue
                for _ in range(min(len(waiting), _SESSIONS_PER_SWEEP)):
                    name, scope, session = entry = waiting.popleft()
                    if self._sessions.get(name, {}).get(scope) is session:
                        self._expire(*entry)
                        waiting.append(entry)
