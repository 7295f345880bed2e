"""Loads the leases of earlier leaders from the replicated state, when this peer becomes the leader.

Most leases are listed in their grants (`z4sql.tasks.leases.grants`). A lease of cluster version 4 may have no
grant. The task counters show whether a namespace has such leases, and a scan of its due-time index finds
them.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict, deque
from collections.abc import Iterator
from itertools import islice
from typing import Final

from z4sql.delivery.consumer import MAX_LEASE_MS
from z4sql.delivery.context import DeliveryContext, decode_namespace
from z4sql.delivery.jobs import CHANGE, VISIT, Job
from z4sql.delivery.leases import LeaseTable
from z4sql.delivery.sessions import Sessions
from z4sql.tasks.due import cursor_before
from z4sql.tasks.keys import SEQUENCE_BITS
from z4sql.tasks.leases.grants import Grant
from z4sql.tasks.record import State
from z4sql.tasks.weights import ITEM_BYTES

LEASES_PER_STEP: Final = 50
"""The number of leases that are loaded in one event loop iteration. A heavy task counts as several.

A call of another client takes about ten iterations, and waits for one step in each.
"""
_GRANTS_PER_STEP: Final = 2_000
_SLICE_S: Final = 0.004
_SESSION_WAIT_S: Final = 1.0
"""How long the scan for leases without a grant may delay consumers that have a session, in seconds."""
_MIN_SPAN_US: Final = 2_000_000
_SPANS_PER_DISTANCE: Final = 50
"""The ratio between a scan's distance from the present and the span of deadlines that its next step covers.

Every acknowledged lease leaves a tombstone at its deadline. Short spans limit how many of them a step skips.
"""


class Takeover:
    """A background job that fills a new leader's lease table and sessions.

    Tasks are delivered and settled while it runs. `LeaseTable` loads a lease that has a grant as soon as a
    consumer presents its token, and delays the response to an unknown token until this job has finished. A
    consumer that resumes a session waits only for the leases of that session.
    """

    def __init__(self, context: DeliveryContext, leases: LeaseTable, sessions: Sessions) -> None:
        self._context = context
        self._leases = leases
        self._sessions = sessions
        self._loop = asyncio.get_running_loop()
        # These values must describe the same log position.
        self._grants = dict(context.state.grants().by_token)
        self._revoked = dict(context.state.revoked().leases)
        self._end_token = context.state.applied_index() + 1 << SEQUENCE_BITS
        self._missing = Counter(
            {name: counts[State.LEASED] for name, counts in context.reader.counts_of_namespaces().items()}
        )
        """The number of leased tasks in each namespace that have not been found yet."""
        self._unloaded = dict(self._grants)
        self._by_session: defaultdict[bytes, list[Grant]] = defaultdict(list)
        self._task = asyncio.create_task(self._run(), name="lease takeover")

    def stop(self) -> None:
        self._task.cancel()

    def load_session(self, session: bytes) -> Job:
        """Load the leases of one session ID ahead of the others."""
        for grant in self._by_session.pop(session, ()):
            for token in grant.list_open_tokens():
                if self._unloaded.pop(token, None):
                    yield 5 * CHANGE * self._load(token, grant.get_task_key(token))
                yield VISIT

    async def _index_sessions(self) -> None:
        for position, grant in enumerate(dict.fromkeys(self._grants.values()), 1):
            self._by_session[grant.terms.session].append(grant)
            if position % _GRANTS_PER_STEP == 0:
                await asyncio.sleep(0)

    async def _run(self) -> None:
        try:
            await self._index_sessions()
            if self._missing.total() + len(self._revoked) == len(self._grants):
                # Every lease has a grant, so `load_session` finds all leases of a session.
                self._sessions.found.set()
            await self._load_known()
            timer = self._loop.call_later(_SESSION_WAIT_S, self._sessions.found.set)
            await self._scan_missing()
            timer.cancel()
            self._sessions.found.set()
            self._sessions.on_takeover_complete()
            await self._leases.on_takeover_complete()
        except Exception as error:
            self._context.failed(error)
        self._grants, self._revoked, self._unloaded = {}, {}, {}
        self._by_session.clear()

    async def _load_known(self) -> None:
        """Load the leases that have a grant or have been revoked."""
        items = 0
        for token, grant in self._grants.items():
            task_key = grant.get_task_key(token)
            self._missing[decode_namespace(task_key)] -= token not in self._revoked
            items += self._load(token, task_key) if self._unloaded.pop(token, None) else 1
            if items >= LEASES_PER_STEP:
                items = 0
                await asyncio.sleep(0)
        revoked = ((token, lease.task_key) for token, lease in self._revoked.items())
        while batch := dict(islice(revoked, LEASES_PER_STEP)):
            for token, task_key in batch.items():
                if token not in self._grants:
                    self._load(token, task_key)
            self._leases.on_revoked(batch)
            await asyncio.sleep(0)

    def _load(self, token: int, task_key: bytes) -> int:
        """Load a lease, and return the number of items that it counts as."""
        if (lease := self._leases.inherit(token, task_key)) is None:
            return 1
        grant = self._grants.get(token)
        self._sessions.inherit(lease, None if grant is None else grant.terms)
        return 1 + lease.weight_bytes // ITEM_BYTES

    async def _scan_missing(self) -> None:
        """Find the leases that have no grant. The namespaces take turns, so that none delays the others."""
        now_us = self._context.builder.stamp_us()
        scans = deque(self._scan(name, now_us) for name, count in self._missing.items() if count > 0)
        while scans:
            until_s, examined = self._loop.time() + _SLICE_S, 0
            while scans and examined < LEASES_PER_STEP and self._loop.time() < until_s:
                scan = scans.popleft()
                if (count := next(scan, None)) is not None:
                    examined += count
                    scans.append(scan)
            await asyncio.sleep(0)

    def _scan(self, namespace: str, now_us: int) -> Iterator[int]:
        """Load a namespace's unexpired leases in steps, and yield the number of items in each."""
        name, found = namespace.encode(), set[int]()
        after, until_us = cursor_before(name, now_us), now_us + _MIN_SPAN_US
        while len(found) < self._missing[namespace]:
            task_keys, examined, after = self._context.due.find_leases(name, after, until_us, LEASES_PER_STEP)
            for token, task_key in task_keys.items():
                if token < self._end_token and token not in self._grants and token not in found:
                    found.add(token)
                    yield self._load(token, task_key)
            if examined < LEASES_PER_STEP:
                if until_us - now_us > MAX_LEASE_MS * 1000:
                    return
                until_us += max(_MIN_SPAN_US, (until_us - now_us) // _SPANS_PER_DISTANCE)
            yield examined
