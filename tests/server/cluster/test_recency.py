"""Tests which probes confirm a linearizable query."""

import asyncio
from types import SimpleNamespace

import pytest

from raftcore import CoreConfig, ReadFailed
from tests.waiting import HANG_TIMEOUT_S
from z4sql.server.cluster.recency import Recency


class ManualHost:
    """A host whose reads the test completes."""

    def __init__(self):
        self.config = SimpleNamespace(core=CoreConfig())
        self.reads = asyncio.Queue()

    def read(self, done, *, min_wait_s):
        assert min_wait_s >= 10, "a probe must outlast a slow link and a lagging replica"
        self.reads.put_nowait(done)


async def test_query_shares_only_a_later_probe_and_outlasts_failed_and_lost_ones():
    host = ManualHost()
    recency = Recency(host, state=None)

    first = asyncio.create_task(recency.confirm(HANG_TIMEOUT_S))
    first_probe = await host.reads.get()
    second = asyncio.create_task(recency.confirm(HANG_TIMEOUT_S))
    second_probe = await host.reads.get()

    first_probe(5)
    assert await first == 5

    second_probe(ReadFailed("the leader changed"))
    _lost_probe = await host.reads.get()
    retry = await host.reads.get()
    assert not second.done()

    retry(7)
    assert await second == 7
    with pytest.raises(ReadFailed):
        await recency.confirm(0.01)
