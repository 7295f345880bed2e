"""Tests for leases across broken streams and leader crashes, under a virtual clock.

A consumer keeps the tasks that it received, and tasks that were lost in flight are redelivered immediately.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Sequence
from pathlib import Path

import pytest

from tests.delivery.world import Listener, World, run
from tests.tasks.audit import audit
from z4sql.delivery.consumer import SILENT_S_MAX, Claim, Closing, Consumer
from z4sql.delivery.sessions import RETURN_S, RETURN_TO_LEADER_S, SessionTakenOver
from z4sql.tasks.model import NewTask

pytestmark = pytest.mark.fast

LEASE_MS = 300_000


class Client:
    """A consumer that reconnects with new streams and reports the leases that it has received."""

    def __init__(
        self,
        world: World,
        session: bytes = b"",
        *,
        by_calls: bool = False,
        report_start: bool = False,
        namespaces: Sequence[str] = ("n",),
    ) -> None:
        self.namespaces = namespaces
        self._world = world
        self._session = session
        self._by_calls = by_calls
        self._report_start = report_start
        self.stream = 0
        self.tokens: dict[str, int] = {}
        """The lease tokens of the tasks that it holds, by task ID."""
        self.received: list[str] = []
        self.closed: list[Closing] = []
        self.consumer: Consumer

    async def connect(self, credit: int) -> None:
        await self._world.dispatcher.sessions_found()
        self.stream += 1
        self.consumer = self._world.dispatcher.register(
            self.namespaces,
            "shared name",
            lease_ms=LEASE_MS,
            credit=credit,
            claim=Claim(
                self._session,
                self.stream,
                frozenset(self.tokens.values()),
                self._by_calls,
                self._report_start,
            ),
            listener=Listener(on_closed=self.closed.append),
        )

    def take(self, count: int) -> None:
        for delivery in self.consumer.take(count, 1 << 20):
            self.tokens[delivery.task_id] = delivery.token
            self.received.append(delivery.task_id)


async def given(world: World, client: Client, *, count: int, received: int) -> list[str]:
    """Lease ``count`` new tasks to ``client``, let it read ``received`` of them, and return all IDs."""
    ids = await world.create([NewTask("n") for _ in range(count)])
    await client.connect(count)
    await asyncio.sleep(0.5)
    client.take(received)
    assert len(client.received) == received
    return ids


def attempts(world: World, task_ids: Iterable[str]) -> set[int | None]:
    return {task and task.attempts for task in (world.reader.get("n", task_id) for task_id in task_ids)}


async def what_was_on_its_way_comes_at_once_and_the_rest_stays(world: World) -> None:
    """Check that after a failover, tasks lost in flight are redelivered and received ones stay leased."""
    mine, other = Client(world, b"m" * 16), Client(world, b"o" * 16)
    ids = await given(world, mine, count=40, received=25)
    world.depose()
    await mine.connect(0)
    await other.connect(100)
    await asyncio.sleep(0.5)
    other.take(100)
    assert sorted(mine.received + other.received) == sorted(ids)
    # The new leader has adopted the leases, so it releases them when the consumer leaves.
    mine.consumer.leave()
    await asyncio.sleep(0.5)
    other.take(100)
    assert len(other.received) == 40


async def what_a_leader_leaves_behind_waits_for_its_consumer_for_a_while(world: World) -> None:
    """Check that a new leader reserves leases for their consumer for `RETURN_TO_LEADER_S` seconds."""
    gone, other = Client(world, b"g" * 16), Client(world, b"o" * 16)
    await given(world, gone, count=20, received=10)
    world.depose()
    await other.connect(100)
    await asyncio.sleep(RETURN_TO_LEADER_S - 1)
    other.take(100)
    assert not other.received
    await asyncio.sleep(1.5)
    other.take(100)
    assert len(other.received) == 20


async def a_consumer_whose_stream_broke_has_a_while_to_come_back(world: World) -> None:
    """Check that a consumer keeps its leases if it reconnects within `RETURN_S` seconds."""
    mine, other = Client(world, b"m" * 16), Client(world, b"o" * 16)
    await given(world, mine, count=20, received=10)
    await other.connect(100)
    for _ in range(3):
        mine.consumer.leave(broken=True)
        await asyncio.sleep(RETURN_S - 1)
        await mine.connect(0)
    other.take(100)
    assert len(other.received) == 10 and not set(other.received) & set(mine.received)
    mine.consumer.leave(broken=True)
    await asyncio.sleep(RETURN_S + 0.5)
    other.take(100)
    assert len(other.received) == 20


async def a_newer_stream_takes_over_and_an_older_one_is_refused(world: World) -> None:
    """Check that a newer stream takes over its session and that an older stream is rejected."""
    mine, other = Client(world, b"m" * 16), Client(world, b"o" * 16)
    await given(world, mine, count=20, received=10)
    former = mine.consumer
    await mine.connect(0)
    assert former.closed and mine.closed == [Closing.TAKEN_OVER]
    for deposed in (False, True):
        if deposed:
            # The log records the number of the stream that received the lease.
            await world.create([NewTask("n")])
            mine.consumer.add_credit(1)
            await asyncio.sleep(0.5)
            world.depose()
        late = Client(world, b"m" * 16)
        with pytest.raises(SessionTakenOver):
            await late.connect(100)
    await mine.connect(0)
    await other.connect(100)
    await asyncio.sleep(0.5)
    other.take(100)
    assert not set(other.received) & set(mine.received)


async def what_a_plain_call_leased_lasts_and_what_was_lost_comes_with_the_next(world: World) -> None:
    """Check that leases from unary calls persist, and that the next call recovers lost deliveries."""
    mine, other = Client(world, b"m" * 16, by_calls=True), Client(world, b"o" * 16)
    await given(world, mine, count=20, received=20)
    mine.consumer.leave()
    lost = mine.received[15:]
    for task_id in lost:
        del mine.tokens[task_id]
    await other.connect(100)
    await asyncio.sleep(2 * RETURN_TO_LEADER_S)
    world.depose()
    await other.connect(100)
    await asyncio.sleep(2 * RETURN_TO_LEADER_S)
    other.take(100)
    assert not other.received
    mine.received.clear()
    other.consumer.leave()
    await mine.connect(100)
    await asyncio.sleep(0.5)
    mine.take(100)
    assert sorted(mine.received) == sorted(lost)
    assert attempts(world, lost) == {1}, "what nobody had is no attempt"


async def without_a_session_a_plain_call_has_its_leases_too(world: World) -> None:
    """Check that leases from a unary call without a session last until they expire."""
    mine, other = Client(world, by_calls=True), Client(world)
    await given(world, mine, count=20, received=10)
    mine.consumer.leave()
    await other.connect(100)
    await asyncio.sleep(LEASE_MS / 1000 - 5)
    other.take(100)
    assert len(other.received) == 10 and not set(other.received) & set(mine.received)
    await asyncio.sleep(10)
    other.take(100)
    assert set(mine.received) < set(other.received)


async def without_a_session_leases_last_as_they_did(world: World) -> None:
    """Check that leases without a session last until they expire, even after a failover."""
    old, other = Client(world), Client(world)
    await given(world, old, count=20, received=10)
    world.depose()
    await old.connect(0)
    await other.connect(100)
    await asyncio.sleep(LEASE_MS / 1000 - 5)
    other.take(100)
    assert not other.received
    await asyncio.sleep(10)
    other.take(100)
    assert len(other.received) == 20


async def what_was_begun_lasts_while_its_consumer_is_connected(world: World) -> None:
    """Check that started tasks stay leased while their consumer is connected but sends nothing.

    Tasks that it has not started may never have reached it, so they do not use an attempt.
    """
    mine, other = Client(world, b"m" * 16, report_start=True), Client(world, b"o" * 16)
    await given(world, mine, count=20, received=20)
    begun, left = set(mine.received[:5]), set(mine.received[5:])
    mine.consumer.begin([mine.tokens[task_id] for task_id in begun])
    await other.connect(100)
    await asyncio.sleep(LEASE_MS / 1000 + 5)
    other.take(100)
    assert set(other.received) == left
    assert attempts(world, begun | left) == {1}
    await asyncio.sleep(SILENT_S_MAX - LEASE_MS / 1000 - 10)
    other.take(100)
    assert set(other.received) == left
    # From here on, the consumer is considered hung.
    await asyncio.sleep(LEASE_MS / 1000 + 10)
    other.take(100)
    assert set(other.received) == left | begun
    assert attempts(world, begun) == {2}


async def what_was_begun_lasts_while_its_consumer_is_held_up_again_and_again(world: World) -> None:
    """Check that started tasks stay leased if the consumer sends occasional messages but no extensions."""
    mine, other = Client(world, b"m" * 16, report_start=True), Client(world, b"o" * 16)
    await given(world, mine, count=4, received=4)
    *tokens, last = mine.tokens.values()
    await other.connect(100)
    for part in (0.05, 0.4, 0.5):
        await asyncio.sleep(LEASE_MS / 1000 * part - 1)
        mine.consumer.begin([tokens.pop()])
    for _ in range(3):
        await asyncio.sleep(LEASE_MS / 1000 * 0.45)
        mine.consumer.begin([last])
    other.take(100)
    assert len(other.received) == 1, "what was begun after its lease had ended"


async def who_leaves_unread_what_it_was_sent_gets_no_more_while_others_want_it(world: World) -> None:
    """Check that a consumer with unread deliveries gets no more tasks while others have credit."""
    mine, other = Client(world, b"m" * 16, report_start=True), Client(world, b"o" * 16)
    await given(world, mine, count=5, received=5)
    mine.consumer.add_credit(20)
    await asyncio.sleep(2)
    await other.connect(20)
    more = await world.create([NewTask("n") for _ in range(10)])
    await asyncio.sleep(0.5)
    other.take(100)
    assert sorted(other.received) == sorted(more)
    mine.consumer.begin(list(mine.tokens.values()))
    await world.create([NewTask("n") for _ in range(10)])
    await asyncio.sleep(0.5)
    mine.take(100)
    assert len(mine.received) > 5, "it reads again"


async def what_was_not_begun_is_no_attempt_when_its_consumer_leaves(world: World) -> None:
    """Check that unstarted tasks do not use an attempt when their consumer leaves cleanly."""
    mine, other = Client(world, b"m" * 16, report_start=True), Client(world, b"o" * 16)
    await given(world, mine, count=20, received=20)
    begun, left = mine.received[:5], mine.received[5:]
    mine.consumer.begin([mine.tokens[task_id] for task_id in begun])
    mine.consumer.leave()
    await other.connect(100)
    await asyncio.sleep(0.5)
    other.take(100)
    assert len(other.received) == 20
    assert (attempts(world, begun), attempts(world, left)) == ({2}, {1})


async def what_was_begun_comes_back_when_the_stream_breaks(world: World) -> None:
    """Check that both started and unstarted tasks are redelivered after the stream breaks."""
    mine, other = Client(world, b"m" * 16, report_start=True), Client(world, b"o" * 16)
    await given(world, mine, count=20, received=20)
    mine.consumer.begin([mine.tokens[task_id] for task_id in mine.received[:5]])
    mine.consumer.leave(broken=True)
    await other.connect(100)
    await asyncio.sleep(RETURN_S + 0.5)
    other.take(100)
    assert sorted(other.received) == sorted(mine.received)
    # Unstarted tasks also use an attempt, because one of them may have crashed the consumer.
    assert attempts(world, mine.received) == {2}


@pytest.mark.parametrize(
    "history",
    [
        what_was_on_its_way_comes_at_once_and_the_rest_stays,
        what_a_leader_leaves_behind_waits_for_its_consumer_for_a_while,
        a_consumer_whose_stream_broke_has_a_while_to_come_back,
        a_newer_stream_takes_over_and_an_older_one_is_refused,
        what_a_plain_call_leased_lasts_and_what_was_lost_comes_with_the_next,
        without_a_session_a_plain_call_has_its_leases_too,
        without_a_session_leases_last_as_they_did,
        what_was_begun_lasts_while_its_consumer_is_connected,
        what_was_begun_lasts_while_its_consumer_is_held_up_again_and_again,
        who_leaves_unread_what_it_was_sent_gets_no_more_while_others_want_it,
        what_was_not_begun_is_no_attempt_when_its_consumer_leaves,
        what_was_begun_comes_back_when_the_stream_breaks,
    ],
    ids=lambda history: history.__name__,
)
@pytest.mark.long_after(5)
def test_sessions(tmp_path: Path, history: Callable[[World], Coroutine[object, object, None]]) -> None:
    async def told() -> None:
        world = World(tmp_path / "state", seed=1)
        await history(world)
        assert not audit(world.machine.store)

    run(told())


@pytest.mark.parametrize("by_calls", [False, True])
@pytest.mark.parametrize("namespaces", [("n",), ("n", "m"), ("*",)])
def test_session_is_unaffected_by_the_same_id_in_another_namespace(
    tmp_path: Path, namespaces: Sequence[str], by_calls: bool
) -> None:
    """The intruder has a higher stream number, and its own lease puts that number into the log."""

    async def check() -> None:
        world = World(tmp_path / "state", seed=1)
        owner = Client(world, b"m" * 16, by_calls=by_calls, namespaces=namespaces)
        intruder, other = Client(world, b"m" * 16, namespaces=("x",)), Client(world)
        intruder.stream = 1_000
        await given(world, owner, count=10, received=10)
        await world.create([NewTask("x")])
        for is_deposed in (False, True, True):
            if is_deposed:
                world.depose()
            await intruder.connect(1)
            assert Closing.TAKEN_OVER not in owner.closed
            await asyncio.sleep(0.5)
            intruder.take(1)
            owner.consumer.leave(broken=True)
            await owner.connect(0)
            await other.connect(100)
            await asyncio.sleep(RETURN_TO_LEADER_S + 1)
            other.take(100)
            assert not other.received and len(owner.consumer.held) == 10

    run(check())


def test_session_keeps_its_leases_when_it_adds_a_namespace(tmp_path: Path) -> None:
    async def check() -> None:
        world = World(tmp_path / "state", seed=1)
        owner = Client(world, b"m" * 16)
        await given(world, owner, count=10, received=10)
        owner.namespaces = ("m", "n*")
        await owner.connect(0)
        assert owner.closed == [Closing.TAKEN_OVER] and len(owner.consumer.held) == 10

    run(check())
