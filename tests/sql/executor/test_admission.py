"""Tests for query admission: the concurrency limit, slot leaks and fairness between users."""

from __future__ import annotations

import asyncio

import pytest

from tests.raftcore.host.joining_world import VirtualLoop
from tests.waiting import HANG_TIMEOUT_S
from z4sql.mysql.errors import SqlError, TimedOut
from z4sql.sql.executor.admission import QuerySlots


async def test_one_user_cannot_take_all_query_slots() -> None:
    slots = QuerySlots(max_concurrency=8, max_waiting=8)
    for _ in range(6):
        await slots.take("ann", 1)
    with pytest.raises(TimedOut):
        await slots.take("ann", 0.01)
    await slots.take("bob", 0.01)
    await slots.take("eve", 0.01)
    with pytest.raises(TimedOut):
        await slots.take("bob", 0.01)
    slots.release("ann")
    await slots.take("bob", 0.01)


async def test_one_user_cannot_fill_the_wait_queue() -> None:
    slots = QuerySlots(max_concurrency=1, max_waiting=4)
    await slots.take("ann", None)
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
    slots.release("ann")
    async with asyncio.timeout(HANG_TIMEOUT_S):
        await bob


def test_timeout_covers_the_waits_for_both_the_users_share_and_a_slot() -> None:
    async def scenario() -> None:
        slots, loop = QuerySlots(max_concurrency=1, max_waiting=4), asyncio.get_running_loop()
        await slots.take("ann", None)
        bob = asyncio.create_task(slots.take("bob", None))

        # After 4 s, Ann's share becomes free, but Bob gets the slot.
        loop.call_later(4, slots.release, "ann")
        started_s = loop.time()
        with pytest.raises(TimedOut):
            await slots.take("ann", 5)
        assert loop.time() - started_s == pytest.approx(5, abs=0.1)
        await bob

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(scenario())


async def test_slots_are_not_leaked_when_waiters_time_out_or_are_canceled() -> None:
    slots = QuerySlots(max_concurrency=4, max_waiting=100)
    for user in ("ann", "bob"):
        for _ in range(2):
            await slots.take(user, None)
    tries = [asyncio.create_task(slots.take(user, 0.01)) for user in ("ann", "bob", "eve") * 10]
    await asyncio.sleep(0)
    for one in tries[::2]:
        one.cancel()
    outcomes = await asyncio.gather(*tries, return_exceptions=True)
    assert {type(one) for one in outcomes} == {TimedOut, asyncio.CancelledError}
    for user in ("ann", "bob") * 2:
        slots.release(user)
    for user in ("ann", "ann", "ann", "eve"):
        await slots.take(user, 0.01)
