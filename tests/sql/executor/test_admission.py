"""Tests for query admission: the concurrency limit, slot leaks and fairness between users."""

import asyncio
from dataclasses import dataclass

import pytest

from tests.virtual_loop import VirtualLoop
from tests.waiting import HANG_TIMEOUT_S
from z4sql.mysql.errors import SqlError, TimedOut
from z4sql.sql.executor.admission import MAX_STALL_S, QuerySlots, SlotTimedOut, Ticket


async def test_one_user_cannot_take_all_query_slots() -> None:
    slots = QuerySlots(max_concurrency=8, max_waiting=8)
    tickets = [await slots.take("ann", 1) for _ in range(6)]
    with pytest.raises(TimedOut):
        await slots.take("ann", 0.01)
    await slots.take("bob", 0.01)
    await slots.take("eve", 0.01)
    with pytest.raises(TimedOut):
        await slots.take("bob", 0.01)
    slots.release(tickets[0])
    await slots.take("bob", 0.01)


async def test_one_user_cannot_fill_the_wait_queue() -> None:
    slots = QuerySlots(max_concurrency=1, max_waiting=4)
    ticket = await slots.take("ann", None)
    waiting = [asyncio.create_task(slots.take("ann", None)) for _ in range(3)]
    await asyncio.sleep(0)
    with pytest.raises(SqlError) as rejected:
        await slots.take("ann", None)
    assert rejected.value.code == 1040
    bob = asyncio.create_task(slots.take("bob", None))
    await asyncio.sleep(0)
    for one in waiting:
        one.cancel()
    await asyncio.gather(*waiting, return_exceptions=True)
    slots.release(ticket)
    async with asyncio.timeout(HANG_TIMEOUT_S):
        await bob


def test_timeout_covers_the_waits_for_both_the_users_share_and_a_slot() -> None:
    async def scenario() -> None:
        slots, loop = QuerySlots(max_concurrency=1, max_waiting=4), asyncio.get_running_loop()
        ticket = await slots.take("ann", None)
        bob = asyncio.create_task(slots.take("bob", None))
        await asyncio.sleep(0)

        # After 4 s, Ann's share becomes free, but Bob gets the slot.
        loop.call_later(4, slots.release, ticket)
        started_s = loop.time()
        with pytest.raises(TimedOut):
            await slots.take("ann", 5)
        assert loop.time() - started_s == pytest.approx(5, abs=0.1)
        await bob

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(scenario())


async def test_slots_are_not_leaked_when_waiters_time_out_or_are_canceled() -> None:
    slots = QuerySlots(max_concurrency=4, max_waiting=100)
    tickets = [await slots.take(user, None) for user in ("ann", "bob") * 2]
    tries = [asyncio.create_task(slots.take(user, 0.01)) for user in ("ann", "bob", "eve") * 10]
    await asyncio.sleep(0)
    for one in tries[::2]:
        one.cancel()
    outcomes = await asyncio.gather(*tries, return_exceptions=True)
    assert {type(one) for one in outcomes} == {SlotTimedOut, asyncio.CancelledError}
    for ticket in tickets:
        slots.release(ticket)
    for user in ("ann", "ann", "ann", "eve"):
        await slots.take(user, 0.01)


async def test_waiting_users_are_served_round_robin() -> None:
    slots = QuerySlots(max_concurrency=1, max_waiting=8)
    served = []

    async def run(user: str) -> None:
        ticket = await slots.take(user, None)
        served.append(user)
        slots.release(ticket)

    ticket = await slots.take("eve", None)
    queries = [asyncio.create_task(run(user)) for user in ("ann", "ann", "ann", "bob")]
    await asyncio.sleep(0)
    slots.release(ticket)
    await asyncio.gather(*queries)
    assert served == ["ann", "bob", "ann", "ann"]


async def test_reserved_slot_serves_one_quick_query_at_a_time_and_uses_no_share() -> None:
    slots = QuerySlots(max_concurrency=4, max_waiting=8)
    for _ in range(3):
        await slots.take("ann", None)
    reserved = await slots.take("ann", 0.01, may_use_reserved=True)
    await slots.take("bob", 0.01)

    slow = asyncio.create_task(slots.take("ann", None))
    quick = asyncio.create_task(slots.take("ann", None, may_use_reserved=True))
    await asyncio.sleep(0)
    assert slots.waiting_count == 2

    slots.release(reserved)
    await asyncio.wait_for(quick, HANG_TIMEOUT_S)
    assert not slow.done()
    slow.cancel()


@dataclass
class StalledQuery:
    """A query that needs several checks of the readers to release its slot after an eviction."""

    slots: QuerySlots
    ticket: Ticket
    stalled_s: float
    is_evicted: bool = False

    def evict(self) -> None:
        self.is_evicted = True
        asyncio.get_running_loop().call_later(2, self.slots.release, self.ticket)


@pytest.mark.parametrize(
    ("waiting_users", "evicted_indexes"),
    [
        pytest.param([], [], id="no query waits"),
        pytest.param(["eve"], [3], id="the longest stall"),
        pytest.param(["ann"], [1], id="only an own query frees the user's share"),
        pytest.param(["eve", "eve"], [1, 3], id="one for each waiting query"),
        pytest.param(["ann", "ann", "ann"], [0, 1], id="never a client that reads"),
    ],
)
def test_stalled_queries_are_evicted_only_for_queries_that_need_their_slots(
    waiting_users: list[str], evicted_indexes: list[int]
) -> None:
    async def scenario() -> None:
        slots = QuerySlots(max_concurrency=4, max_waiting=8)
        queries = []
        for user, stalled_s in (("ann", 10), ("ann", 20), ("ann", MAX_STALL_S - 1), ("bob", 30)):
            ticket = await slots.take(user, None)
            ticket.query = query = StalledQuery(slots, ticket, stalled_s)
            queries.append(query)

        waits = [slots.take(user, 60) for user in waiting_users]
        *outcomes, _ = await asyncio.gather(*waits, asyncio.sleep(120), return_exceptions=True)
        assert [index for index, query in enumerate(queries) if query.is_evicted] == evicted_indexes
        assert sum(isinstance(outcome, Ticket) for outcome in outcomes) == len(evicted_indexes)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(scenario())


@pytest.mark.parametrize(
    ("stalled_users", "busy_users", "eviction_count"),
    [
        pytest.param(["ann"], ["ann"] * 5, 0, id="one export during a burst"),
        pytest.param(["ann", "bob"], ["ann"] * 5 + ["eve"], 0, id="two stalled readers"),
        pytest.param(["ann", "bob", "eve"], ["ann"] * 5, 1, id="three stalled readers"),
        pytest.param(["ann"] * 6, [], 4, id="six of one user"),
        pytest.param(["bob", "eve", "joe", "kim"] * 2, [], 6, id="four users with two each"),
    ],
)
def test_queries_are_evicted_only_while_stalled_readers_hold_three_of_eight_slots(
    stalled_users: list[str], busy_users: list[str], eviction_count: int
) -> None:
    async def scenario() -> None:
        slots = QuerySlots(max_concurrency=8, max_waiting=64)
        queries = []
        for user in stalled_users:
            ticket = await slots.take(user, None)
            ticket.query = StalledQuery(slots, ticket, stalled_s=10)
            queries.append(ticket.query)
        for user in busy_users:
            await slots.take(user, None)

        # The admitted queries never end, so the others keep waiting.
        waits = [slots.take(user, 60) for user in ["ann"] * 8]
        outcomes = await asyncio.gather(*waits, return_exceptions=True)
        assert sum(query.is_evicted for query in queries) == eviction_count
        assert sum(isinstance(outcome, Ticket) for outcome in outcomes) == eviction_count

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(scenario())
