"""Tests for leases across broken streams and leader crashes, under a virtual clock.

A consumer keeps the tasks that it received, and tasks that were lost in flight are redelivered immediately.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Sequence
from pathlib import Path

import pytest

from tests.server.delivery.world import DeliveryWorld, Listener, run
from tests.tasks.audit import audit
from tests.waiting import until
from z4sql.server.delivery.consumers.consumer import CloseReason, Consumer, SessionClaim
from z4sql.server.delivery.consumers.renewal import MAX_AUTO_RENEWAL_S
from z4sql.server.delivery.consumers.sessions import (
    FAILOVER_RECONNECT_TIMEOUT_S,
    RECONNECT_TIMEOUT_S,
    SessionTakenOver,
    get_long_reconnect_s,
)
from z4sql.tasks.formats.model import NewTask

LEASE_MS = 300_000


class Client:
    """A consumer that reconnects with new streams and reports the leases that it has received."""

    def __init__(
        self,
        world: DeliveryWorld,
        session: bytes = b"",
        *,
        is_unary: bool = False,
        report_start: bool = False,
        namespaces: Sequence[str] = ("n",),
    ) -> None:
        self.namespaces = namespaces
        self._world = world
        self._session = session
        self._by_calls = is_unary
        self._report_start = report_start
        self.stream = self.timeout_ms = 0
        self.long_reconnect = False
        self.tokens: dict[str, int] = {}
        """The lease tokens of the tasks that this client holds, by task ID."""
        self.received: list[str] = []
        self.closed: list[CloseReason] = []
        self.consumer: Consumer

    async def connect(self, credit: int) -> None:
        await self._world.dispatcher.wait_for_session_recovery()
        self.stream += 1
        self.consumer = self._world.dispatcher.register(
            self.namespaces,
            "shared name",
            lease_ms=LEASE_MS,
            credit=credit,
            claim=SessionClaim(
                self._session,
                self.stream,
                frozenset(self.tokens.values()),
                self._by_calls,
                self._report_start,
                self.timeout_ms,
                long_reconnect=self.long_reconnect,
            ),
            listener=Listener(on_closed=self.closed.append),
        )

    def take(self, count: int) -> None:
        for delivery in self.consumer.take(count, 1 << 20):
            self.tokens[delivery.task_id] = delivery.token
            self.received.append(delivery.task_id)


async def deliver(world: DeliveryWorld, client: Client, *, count: int, received: int) -> list[str]:
    """Create ``count`` tasks, lease them to ``client``, and return the IDs of all of them.

    The client reads only ``received`` of the tasks, so the rest are still in flight.
    """
    ids = await world.create([NewTask("n") for _ in range(count)])
    await client.connect(count)
    await asyncio.sleep(0.5)
    client.take(received)
    assert len(client.received) == received
    return ids


def attempts(world: DeliveryWorld, task_ids: Iterable[str]) -> set[int | None]:
    return {task and task.attempts for task in (world.reader.get("n", task_id) for task_id in task_ids)}


async def in_flight_tasks_are_redelivered_and_held_leases_remain(world: DeliveryWorld) -> None:
    """Check that after a failover, tasks lost in flight are redelivered and received ones stay leased."""
    own, other = Client(world, b"m" * 16), Client(world, b"o" * 16)
    ids = await deliver(world, own, count=40, received=25)
    world.depose()
    await own.connect(0)
    await other.connect(100)
    await asyncio.sleep(0.5)
    other.take(100)
    assert sorted(own.received + other.received) == sorted(ids)
    # The new leader has adopted the leases, so it releases them when the consumer leaves.
    own.consumer.leave()
    await asyncio.sleep(0.5)
    other.take(100)
    assert len(other.received) == 40


async def leases_survive_failover_until_reconnect_timeout(world: DeliveryWorld) -> None:
    """Check that a new leader reserves a consumer's leases for `FAILOVER_RECONNECT_TIMEOUT_S` seconds."""
    gone, other = Client(world, b"g" * 16), Client(world, b"o" * 16)
    await deliver(world, gone, count=20, received=10)
    world.depose()
    await other.connect(100)
    await asyncio.sleep(FAILOVER_RECONNECT_TIMEOUT_S - 1)
    other.take(100)
    assert not other.received
    await asyncio.sleep(1.5)
    other.take(100)
    assert len(other.received) == 20


async def leases_survive_broken_stream_until_reconnect_timeout(world: DeliveryWorld) -> None:
    """Check that a consumer keeps its leases if it reconnects within `RECONNECT_TIMEOUT_S` seconds."""
    own, other = Client(world, b"m" * 16), Client(world, b"o" * 16)
    await deliver(world, own, count=20, received=10)
    await other.connect(100)
    for _ in range(3):
        own.consumer.leave(broken=True)
        await asyncio.sleep(RECONNECT_TIMEOUT_S - 1)
        await own.connect(0)
    other.take(100)
    assert len(other.received) == 10 and not set(other.received) & set(own.received)
    own.consumer.leave(broken=True)
    await asyncio.sleep(RECONNECT_TIMEOUT_S + 0.5)
    other.take(100)
    assert len(other.received) == 20


async def newer_stream_takes_over_and_older_is_rejected(world: DeliveryWorld) -> None:
    """Check that a newer stream takes over its session and that an older stream is rejected."""
    own, other = Client(world, b"m" * 16), Client(world, b"o" * 16)
    await deliver(world, own, count=20, received=10)
    previous = own.consumer
    await own.connect(0)
    assert previous.closed and own.closed == [CloseReason.TAKEN_OVER]
    for deposed in (False, True):
        if deposed:
            # The log records the number of the stream that received the lease.
            await world.create([NewTask("n")])
            own.consumer.add_credit(1)
            await asyncio.sleep(0.5)
            world.depose()
        late = Client(world, b"m" * 16)
        with pytest.raises(SessionTakenOver):
            await late.connect(100)
    await own.connect(0)
    await other.connect(100)
    await asyncio.sleep(0.5)
    other.take(100)
    assert not set(other.received) & set(own.received)


async def unary_leases_persist_and_lost_tasks_are_redelivered(world: DeliveryWorld) -> None:
    """Check that leases from the `Lease` RPC remain valid after the call has returned.

    If the response to a call is lost, the next call of the same session must return its tasks again.
    """
    own, other = Client(world, b"m" * 16, is_unary=True), Client(world, b"o" * 16)
    await deliver(world, own, count=20, received=20)
    own.consumer.leave()
    lost = own.received[15:]
    for task_id in lost:
        del own.tokens[task_id]
    await other.connect(100)
    await asyncio.sleep(2 * FAILOVER_RECONNECT_TIMEOUT_S)
    world.depose()
    await other.connect(100)
    await asyncio.sleep(2 * FAILOVER_RECONNECT_TIMEOUT_S)
    other.take(100)
    assert not other.received
    own.received.clear()
    other.consumer.leave()
    await own.connect(100)
    await asyncio.sleep(0.5)
    own.take(100)
    assert sorted(own.received) == sorted(lost)
    assert attempts(world, lost) == {1}, "an undelivered task must not count as an attempt"


async def unary_leases_persist_without_session(world: DeliveryWorld) -> None:
    """Check that leases from a unary call without a session last until they expire."""
    own, other = Client(world, is_unary=True), Client(world)
    await deliver(world, own, count=20, received=10)
    own.consumer.leave()
    await other.connect(100)
    await asyncio.sleep(LEASE_MS / 1000 - 5)
    other.take(100)
    assert len(other.received) == 10 and not set(other.received) & set(own.received)
    await asyncio.sleep(10)
    other.take(100)
    assert set(own.received) < set(other.received)


async def leases_without_session_keep_their_deadlines(world: DeliveryWorld) -> None:
    """Check that leases without a session last until they expire, even after a failover."""
    old, other = Client(world), Client(world)
    await deliver(world, old, count=20, received=10)
    world.depose()
    await old.connect(0)
    await other.connect(100)
    await asyncio.sleep(LEASE_MS / 1000 - 5)
    other.take(100)
    assert not other.received
    await asyncio.sleep(10)
    other.take(100)
    assert len(other.received) == 20


async def started_lease_is_renewed_while_connected(world: DeliveryWorld) -> None:
    """Check that tasks that a consumer has started stay leased while it is connected but sends nothing.

    The leases of tasks that the consumer has not started must expire without using an attempt, because the
    consumer may never have received those tasks.
    """
    own, other = Client(world, b"m" * 16, report_start=True), Client(world, b"o" * 16)
    await deliver(world, own, count=20, received=20)
    started, left = set(own.received[:5]), set(own.received[5:])
    own.consumer.begin([own.tokens[task_id] for task_id in started])
    await other.connect(100)
    await asyncio.sleep(LEASE_MS / 1000 + 5)
    other.take(100)
    assert set(other.received) == left
    assert attempts(world, started | left) == {1}
    await asyncio.sleep(MAX_AUTO_RENEWAL_S - LEASE_MS / 1000 - 10)
    other.take(100)
    assert set(other.received) == left
    # From here on, the consumer is considered hung.
    await asyncio.sleep(LEASE_MS / 1000 + 10)
    other.take(100)
    assert set(other.received) == left | started
    assert attempts(world, started) == {2}


async def started_lease_is_renewed_through_repeated_stalls(world: DeliveryWorld) -> None:
    """Check that tasks that a consumer has started stay leased while the consumer stalls repeatedly.

    Between the stalls, the consumer sends occasional messages but never extends its leases.
    """
    own, other = Client(world, b"m" * 16, report_start=True), Client(world, b"o" * 16)
    await deliver(world, own, count=4, received=4)
    *tokens, last = own.tokens.values()
    await other.connect(100)
    for fraction in (0.05, 0.4, 0.5):
        await asyncio.sleep(LEASE_MS / 1000 * fraction - 1)
        own.consumer.begin([tokens.pop()])
    for _ in range(3):
        await asyncio.sleep(LEASE_MS / 1000 * 0.45)
        own.consumer.begin([last])
    other.take(100)
    assert len(other.received) == 1, "a late start must not revive the lease"


async def stalled_consumer_is_served_last(world: DeliveryWorld) -> None:
    """Check that a consumer that has not read its tasks gets no more while other consumers can take them."""
    own, other = Client(world, b"m" * 16, report_start=True), Client(world, b"o" * 16)
    await deliver(world, own, count=5, received=5)
    own.consumer.add_credit(20)
    await asyncio.sleep(2)
    await other.connect(20)
    more = await world.create([NewTask("n") for _ in range(10)])
    await asyncio.sleep(0.5)
    other.take(100)
    assert sorted(other.received) == sorted(more)
    own.consumer.begin(list(own.tokens.values()))
    await world.create([NewTask("n") for _ in range(10)])
    await asyncio.sleep(0.5)
    own.take(100)
    assert len(own.received) > 5, "the consumer must be served after it resumes"


async def unstarted_task_does_not_count_as_attempt(world: DeliveryWorld) -> None:
    """Check that unstarted tasks do not use an attempt when their consumer leaves cleanly."""
    own, other = Client(world, b"m" * 16, report_start=True), Client(world, b"o" * 16)
    await deliver(world, own, count=20, received=20)
    started, left = own.received[:5], own.received[5:]
    own.consumer.begin([own.tokens[task_id] for task_id in started])
    own.consumer.leave()
    await other.connect(100)
    await asyncio.sleep(0.5)
    other.take(100)
    assert len(other.received) == 20
    assert attempts(world, left) == {1}
    # The started tasks were interrupted together, so they record an error but use no attempt either.
    tasks = [world.reader.get("n", task_id) for task_id in own.received]
    assert [task.id for task in tasks if task and task.last_error] == started


async def started_task_is_redelivered_when_stream_breaks(world: DeliveryWorld) -> None:
    """Check that both started and unstarted tasks are redelivered after the stream breaks."""
    own, other = Client(world, b"m" * 16, report_start=True), Client(world, b"o" * 16)
    await deliver(world, own, count=20, received=20)
    own.consumer.begin([own.tokens[task_id] for task_id in own.received[:5]])
    own.consumer.leave(broken=True)
    await other.connect(100)
    await asyncio.sleep(RECONNECT_TIMEOUT_S + 0.5)
    other.take(100)
    assert sorted(other.received) == sorted(own.received)
    # No task uses an attempt, because any of the others may have crashed the consumer.
    assert attempts(world, own.received) == {1}


@pytest.mark.parametrize(
    "history",
    [
        in_flight_tasks_are_redelivered_and_held_leases_remain,
        leases_survive_failover_until_reconnect_timeout,
        leases_survive_broken_stream_until_reconnect_timeout,
        newer_stream_takes_over_and_older_is_rejected,
        unary_leases_persist_and_lost_tasks_are_redelivered,
        unary_leases_persist_without_session,
        leases_without_session_keep_their_deadlines,
        started_lease_is_renewed_while_connected,
        started_lease_is_renewed_through_repeated_stalls,
        stalled_consumer_is_served_last,
        unstarted_task_does_not_count_as_attempt,
        started_task_is_redelivered_when_stream_breaks,
    ],
    ids=lambda history: history.__name__,
)
def test_sessions(
    tmp_path: Path, history: Callable[[DeliveryWorld], Coroutine[object, object, None]]
) -> None:
    async def reported() -> None:
        world = DeliveryWorld(tmp_path / "state", seed=1)
        await history(world)
        assert not audit(world.machine.store)

    run(reported())


@pytest.mark.parametrize("is_unary", [False, True])
@pytest.mark.parametrize("namespaces", [("n",), ("n", "m"), ("*",)])
def test_session_is_unaffected_by_the_same_id_in_another_namespace(
    tmp_path: Path, namespaces: Sequence[str], is_unary: bool
) -> None:
    """A consumer cannot take over a session by using the same session ID in another namespace.

    Within one session, the stream with the higher number normally takes over. The second consumer therefore
    uses a higher stream number than the session's owner, and leases a task so that this number is recorded in
    the log.
    """

    async def check() -> None:
        world = DeliveryWorld(tmp_path / "state", seed=1)
        owner = Client(world, b"m" * 16, is_unary=is_unary, namespaces=namespaces)
        intruder, other = Client(world, b"m" * 16, namespaces=("x",)), Client(world)
        intruder.stream = 1_000
        await deliver(world, owner, count=10, received=10)
        await world.create([NewTask("x")])
        for is_deposed in (False, True, True):
            if is_deposed:
                world.depose()
            await intruder.connect(1)
            assert CloseReason.TAKEN_OVER not in owner.closed
            await asyncio.sleep(0.5)
            intruder.take(1)
            owner.consumer.leave(broken=True)
            await owner.connect(0)
            await other.connect(100)
            await asyncio.sleep(FAILOVER_RECONNECT_TIMEOUT_S + 1)
            other.take(100)
            assert not other.received and len(owner.consumer.held) == 10

    run(check())


def test_session_keeps_its_leases_when_it_adds_a_namespace(tmp_path: Path) -> None:
    async def check() -> None:
        world = DeliveryWorld(tmp_path / "state", seed=1)
        owner = Client(world, b"m" * 16)
        await deliver(world, owner, count=10, received=10)
        owner.namespaces = ("m", "n*")
        await owner.connect(0)
        assert owner.closed == [CloseReason.TAKEN_OVER] and len(owner.consumer.held) == 10

    run(check())


@pytest.mark.parametrize(
    ("events", "released_s"),
    [
        ("break", 30),
        ("close", 0),
        ("depose", 45),
        ("break wait depose wait depose", 45),
        ("depose wait connect break wait connect break", 30),
    ],
)
def test_every_leader_honors_the_confirmed_reconnect_timeout(
    tmp_path: Path, events: str, released_s: int
) -> None:
    async def check() -> None:
        world = DeliveryWorld(tmp_path / "state", seed=1)
        own = Client(world, b"m" * 16)
        other = Client(world)
        own.long_reconnect = True
        await deliver(world, own, count=3, received=3)

        for event in events.split():
            match event:
                case "break" | "close":
                    own.consumer.leave(broken=event == "break")
                case "depose":
                    world.depose(from_snapshot=True)
                case "wait":
                    await asyncio.sleep(28)
                case "connect":
                    await own.connect(0)
        assert get_long_reconnect_s(own.consumer) == 30

        started_s = world.loop.time()
        await other.connect(3)
        await until(lambda: other.consumer.has_ready)
        waited_s = world.loop.time() - started_s
        assert released_s <= waited_s < released_s + 1

    run(check())


@pytest.mark.parametrize("has_crashed", [True, False])
def test_attempt_of_a_disconnected_worker_times_out_only_if_the_worker_returns(
    tmp_path: Path, has_crashed: bool
) -> None:
    """A crash costs the tasks of a worker no attempt, even if their timeout is shorter than its session."""

    async def check() -> None:
        world = DeliveryWorld(tmp_path / "state", seed=1)
        own = Client(world, b"m" * 16)
        own.long_reconnect, own.timeout_ms = True, 10_000
        ids = await deliver(world, own, count=3, received=3)
        own.consumer.leave(broken=True)
        await asyncio.sleep(30 if has_crashed else 20)
        if not has_crashed:
            await own.connect(0)
        await asyncio.sleep(1)
        assert attempts(world, ids) == {0 if has_crashed else 1}
        assert len(world.revoked().leases) == (0 if has_crashed else 3)

    run(check())
