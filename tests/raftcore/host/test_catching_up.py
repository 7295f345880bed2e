"""Tests for the time that a new member is given to catch up with the leader's log.

The timeout is extended while the member makes progress, unless the member consistently replicates entries
more slowly than they are written.
"""

import asyncio
from types import SimpleNamespace

from raftcore.core.types import Index, NodeId
from raftcore.host.members import _CatchUpTracker
from tests.waiting import UNREACHED_TIMEOUT_S

NODE = NodeId(7)


class NewMember:
    """A stub of the leader's view of a new member, which records whether the timeout is extended."""

    def __init__(self) -> None:
        self.match = self.last_index = self.sent_bytes = self.pending_creation_id = 0
        self.shard = 1
        runner = SimpleNamespace(replica=SimpleNamespace(state=self))
        snapshots = SimpleNamespace(
            sent_bytes=lambda _shard, _node: self.sent_bytes,
            pending_creation_id=lambda _shard: self.pending_creation_id,
        )
        self._catching_up = _CatchUpTracker(SimpleNamespace(runner=lambda _shard: runner), snapshots, 1, NODE)
        self._prolonged = False

    @property
    def progress(self) -> dict[NodeId, SimpleNamespace]:
        return {NODE: SimpleNamespace(match=Index(self.match))}

    def reschedule(self, _when: float) -> None:
        self._prolonged = True

    async def has_more_time(self) -> bool:
        self._prolonged = False
        self._catching_up.extend_timeout(self, 1.0)
        return self._prolonged


async def test_timeout_is_extended_only_by_new_snapshot_bytes_or_entries() -> None:
    newcomer = NewMember()
    newcomer.last_index = 1_000
    assert not await newcomer.has_more_time()
    for sent_bytes, expected in ((10, True), (10, False), (20, True), (0, False), (15, False), (21, True)):
        newcomer.sent_bytes = sent_bytes
        assert await newcomer.has_more_time() is expected, sent_bytes
    for match, expected in ((500, True), (500, False), (400, False), (501, True)):
        newcomer.match = match
        assert await newcomer.has_more_time() is expected, match


async def test_timeout_is_extended_only_while_the_first_snapshot_is_built() -> None:
    newcomer = NewMember()
    newcomer.last_index = 1_000
    for pending_creation_id, expected in (
        (0, False),
        (4, True),
        (4, True),
        (0, False),
        (5, False),
        (4, True),
    ):
        newcomer.pending_creation_id = pending_creation_id
        assert await newcomer.has_more_time() is expected, pending_creation_id


async def test_extensions_stop_when_new_member_is_slower_than_the_writes() -> None:
    newcomer = NewMember()
    rounds = 0
    newcomer.last_index = 100
    assert not await newcomer.has_more_time()
    for step in range(1, 10_000):
        # The new member receives two of every three entries written.
        newcomer.last_index += 3
        newcomer.match += 2
        if not await newcomer.has_more_time():
            break
        rounds = step
    assert 100 / 2 < rounds < 9_999
    newcomer.last_index += 100
    newcomer.match += 50
    assert not await newcomer.has_more_time(), "the rounds are over for good"


def test_timeout_is_extended_by_its_full_duration() -> None:
    async def extend() -> None:
        newcomer = NewMember()
        newcomer.sent_bytes = 1
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(UNREACHED_TIMEOUT_S) as timeout:
            before_s = loop.time()
            newcomer._catching_up.extend_timeout(timeout, 50)
            assert before_s + 50 <= (timeout.when() or 0) <= loop.time() + 50

    asyncio.run(extend())
