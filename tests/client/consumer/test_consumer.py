"""Tests for the client's consumer and task updates against a real peer, including reconnects."""

from __future__ import annotations

import asyncio
import re
import socket
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager
from datetime import timedelta
from functools import partial

import pytest

from tests.api_errors import raises_api_error
from tests.client.breaking_proxy import BreakingProxy, pin
from tests.clusters import own_peer  # noqa: F401
from tests.waiting import EXPIRING_TIMEOUT_S, HANG_TIMEOUT_S
from z4sql.client import (
    AsyncClient,
    AsyncDelivery,
    Client,
    Closed,
    InvalidArgument,
    NewTask,
    NotFound,
    Outcome,
    PreconditionFailed,
    Unavailable,
    Z4Error,
)
from z4sql.client.consumer.stream import ConsumeStream
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.real_reconnect_timeout]


@pytest.fixture
async def client(cluster: TestCluster) -> AsyncIterator[AsyncClient]:
    async with cluster.async_client() as opened:
        yield opened


async def test_every_task_is_delivered_once_and_acknowledged(client: AsyncClient) -> None:
    ids = {await client.create("once", payload=b"%d" % number) for number in range(300)}
    seen: list[str] = []
    async with client.consume("once", prefetch=20, limit=300) as deliveries:
        acks = []
        async for delivery in deliveries:
            seen.append(delivery.task.id)
            acks.append(asyncio.create_task(delivery.ack()))
        assert set(await asyncio.gather(*acks)) == {Outcome.DONE}
    assert sorted(seen) == sorted(ids)
    states = {task.state async for task in client.list("once", page_size=70)}
    assert states == {"done"}


async def test_consumer_leases_no_more_tasks_than_its_limit(client: AsyncClient) -> None:
    for _ in range(10):
        await client.create("limited")
    async with client.consume("limited", prefetch=4, limit=6) as deliveries:
        count = 0
        async for delivery in deliveries:
            assert await delivery.ack() is Outcome.DONE
            count += 1
    assert count == 6
    attempts = [task.attempts async for task in client.list("limited")]
    assert sorted(attempts) == [0] * 4 + [1] * 6


async def test_consumer_yields_buffered_tasks_round_robin_across_namespaces(client: AsyncClient) -> None:
    for namespace in ("turns.a", "turns.b"):
        await client.create_many([NewTask(namespace)] * 10)
    async with client.consume("turns.*", limit=20) as deliveries:
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while len(deliveries._leases.open) < 20:
                await asyncio.sleep(0.01)
        seen = [delivery.task.namespace async for delivery in deliveries]
    assert len(seen) == 20 and set(zip(seen[::2], seen[1::2], strict=True)) in (
        {("turns.a", "turns.b")},
        {("turns.b", "turns.a")},
    )


async def test_nacked_task_is_redelivered_with_its_error_and_can_be_marked_dead(client: AsyncClient) -> None:
    task_id = await client.create("failing")
    async with client.consume("failing") as deliveries:
        first = await anext(deliveries)
        assert await first.nack("no route", delay=timedelta(0)) is Outcome.DONE
        second = await anext(deliveries)
        assert (second.task.id, second.task.attempts, second.task.last_error) == (task_id, 2, "no route")
        assert await second.dead("bad address") is Outcome.DONE
    task = await client.get("failing", task_id)
    assert (task.state, task.last_error) == ("dead", "bad address")
    assert [event.kind for event in task.events] == ["created", "leased", "nacked", "leased", "dead"]


async def test_released_task_is_redelivered_without_using_an_attempt(client: AsyncClient) -> None:
    task_id = await client.create("released")
    async with client.consume("released", limit=3) as tasks:
        async for delivery in tasks:
            assert (delivery.task.id, delivery.task.attempts) == (task_id, 1)
            assert await delivery.release() is Outcome.DONE
    task = await client.get("released", task_id)
    assert (task.state, task.attempts) == ("scheduled", 0)


async def test_extended_lease_stays_valid_and_expired_lease_is_stale(
    cluster: TestCluster, client: AsyncClient
) -> None:
    await client.create("leases")
    async with client.consume("leases", ack_deadline=timedelta(seconds=60)) as deliveries:
        delivery = await anext(deliveries)
        assert await delivery.extend(timedelta(hours=1)) is Outcome.DONE
        await asyncio.to_thread(cluster.clock.advance, minutes=30)
        assert await delivery.extend(timedelta(seconds=5)) is Outcome.DONE
        await asyncio.to_thread(cluster.clock.advance, minutes=30)
        again = await anext(deliveries)
        assert again.task.id == delivery.task.id and again.token != delivery.token
        assert await delivery.ack() is Outcome.STALE
        assert await again.ack() is Outcome.DONE


async def test_settling_a_delivery_twice_raises(client: AsyncClient) -> None:
    await client.create("twice")
    async with client.consume("twice") as deliveries:
        delivery = await anext(deliveries)
        assert await delivery.ack() is Outcome.DONE
        with pytest.raises(RuntimeError, match="already settled"):
            await delivery.nack("after all")


async def test_closing_a_consumer_releases_unsettled_tasks(client: AsyncClient) -> None:
    await client.create("left")
    async with client.consume("left") as deliveries:
        held = await anext(deliveries)
    assert await held.ack() is Outcome.UNKNOWN
    async with client.consume("left") as deliveries:
        assert (await anext(deliveries)).task.id == held.task.id


@pytest.mark.usefixtures("stall_free_clock")
async def test_errors_identify_invalid_arguments_and_unreachable_endpoints(client: AsyncClient) -> None:
    with pytest.raises(InvalidArgument, check=lambda error: error.field == "start.namespaces"):
        async with client.consume([]):
            pass
    with pytest.raises(ValueError, match="prefetch: must be between"):
        client.consume("x", prefetch=0)
    with pytest.raises(ValueError, match="limit: must not be negative"):
        client.consume("x", limit=-1)
    async with AsyncClient("127.0.0.1:1", rpc_timeout=0.3) as unreachable:
        for call_method in (unreachable.consume("x").__aenter__, partial(unreachable.get, "x", "0" * 26)):
            with pytest.raises(Unavailable, match=r"no response from 127\.0\.0\.1:1 within 0.3 s"):
                await call_method()
        with pytest.raises(Unavailable, match="z4 dev"):
            await unreachable.create("x")
    async with AsyncClient("nowhere.invalid:1", rpc_timeout=EXPIRING_TIMEOUT_S) as unreachable:
        # Nothing was sent, so the error must not be `OutcomeUnknown`.
        async with asyncio.timeout(HANG_TIMEOUT_S):
            # The error names the cause only after the lookup has failed, which can take longer than a call.
            message = ""
            while not re.search("(resolving|resolution failed for) nowhere.invalid", message):
                with pytest.raises(Unavailable) as raised:
                    await unreachable.create("x")
                message = str(raised.value)


async def test_delivery_stays_open_when_a_nack_or_extension_is_rejected(client: AsyncClient) -> None:
    await client.create("open")
    async with client.consume("open") as deliveries:
        delivery = await anext(deliveries)
        for delay in (timedelta(seconds=-1), timedelta(days=367)):
            with pytest.raises(InvalidArgument, check=lambda error: error.field == "delay"):
                await delivery.nack("later", delay=delay)
        with raises_api_error(InvalidArgument, "INVALID_FIELD", "lease_ms"):
            await delivery.extend(timedelta(days=8))
        assert await delivery.ack() is Outcome.DONE
        with pytest.raises(RuntimeError, match="cannot enter a consumer twice"):
            await deliveries.__aenter__()


async def test_iterating_a_consumer_that_was_not_entered_is_an_error(client: AsyncClient) -> None:
    deliveries = client.consume("unentered")

    with pytest.raises(RuntimeError, match="cannot iterate over a consumer that was not entered"):
        await asyncio.wait_for(anext(deliveries), HANG_TIMEOUT_S)


async def test_closing_the_client_fails_pending_and_later_calls(cluster: TestCluster) -> None:
    client = cluster.async_client()
    async with client.consume("closed") as deliveries:
        waiting = asyncio.ensure_future(anext(deliveries))
        await asyncio.sleep(0.05)
        await client.close()
        async with asyncio.timeout(HANG_TIMEOUT_S):
            with pytest.raises(Closed):
                await waiting
    for late in (client.create("closed"), client.get("closed", "0" * 26), client.namespaces.get("closed")):
        with pytest.raises(Closed):
            await late


@pytest.mark.parametrize("begin", [lambda client: client.consume("x"), lambda client: client.keys.mirror()])
async def test_background_tasks_stop_when_a_consumer_or_mirror_is_canceled_during_startup(
    begin: Callable[[AsyncClient], AbstractAsyncContextManager[object]],
) -> None:
    with socket.socket() as unheard:
        unheard.bind(("127.0.0.1", 0))
        async with AsyncClient(f"127.0.0.1:{unheard.getsockname()[1]}") as client:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.05), begin(client):
                    pytest.fail("nobody listens")
            left = [task for task in asyncio.all_tasks() if task.get_name().startswith("z4 ")]
            assert left
            async with asyncio.timeout(HANG_TIMEOUT_S):
                await asyncio.gather(*left, return_exceptions=True)


async def test_consumer_stream_stops_when_canceled_while_it_is_breaking(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A consumer's stream stops if it is canceled while it is already handling a broken connection.

    The cancellation must not get lost, because on exit `asyncio.run` cancels each task only once and then
    waits for it.
    """
    breaks = asyncio.Event()

    async def write(_: ConsumeStream, call: object) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            breaks.set()
            await asyncio.sleep(0.01)

    monkeypatch.setattr(ConsumeStream, "_write", write)
    with socket.socket() as unheard:
        unheard.bind(("127.0.0.1", 0))
        async with AsyncClient(f"127.0.0.1:{unheard.getsockname()[1]}") as client:
            pin(client, f"127.0.0.1:{unheard.getsockname()[1]}")
            running = asyncio.create_task(client.consume("x")._stream.run(10))
            async with asyncio.timeout(HANG_TIMEOUT_S):
                await breaks.wait()
                running.cancel()
                await asyncio.wait([running])


def test_closing_a_blocking_client_unblocks_waiting_threads(cluster: TestCluster) -> None:
    client = Client(cluster.address)
    ends: list[BaseException] = []
    entered = threading.Event()

    def consume() -> None:
        try:
            with client.consume("closed") as deliveries:
                entered.set()
                next(iter(deliveries))
        except Z4Error as error:
            ends.append(error)

    thread = threading.Thread(target=consume, daemon=True)
    thread.start()
    assert entered.wait(HANG_TIMEOUT_S)
    client.close()
    client.close()
    thread.join(HANG_TIMEOUT_S)
    assert not thread.is_alive() and str(ends[0]) == "the client is closed"
    with pytest.raises(Closed):
        client.create("closed")


async def test_consumer_reconnects_and_receives_every_task_when_the_connection_breaks(
    cluster: TestCluster, client: AsyncClient
) -> None:
    count = 400
    for start in range(0, count, 100):
        await asyncio.gather(*(client.create("mended") for _ in range(start, start + 100)))
    done: set[str] = set()
    async with BreakingProxy(cluster.address) as proxy, AsyncClient(proxy.address) as proxied:
        pin(proxied, proxy)
        async with proxied.consume("mended", prefetch=50) as deliveries:
            outcomes: list[asyncio.Task[Outcome]] = []

            async def disconnect_all() -> None:
                for _ in range(6):
                    await asyncio.sleep(0.15)
                    proxy.disconnect_all()

            cutting = asyncio.create_task(disconnect_all())
            while len(done) < count:
                async with asyncio.timeout(HANG_TIMEOUT_S):
                    delivery = await anext(deliveries)
                await asyncio.sleep(0.001)
                done.add(delivery.task.id)
                outcomes.append(asyncio.create_task(delivery.ack()))
            await cutting
            async with asyncio.timeout(HANG_TIMEOUT_S):
                settlements = await asyncio.gather(*outcomes)
    assert set(settlements) <= set(Outcome) and settlements.count(Outcome.DONE) >= count // 2
    left = [task.id async for task in client.list("mended", states=["scheduled", "leased"])]
    # Only tasks whose ack was stale or had an unknown outcome may still be unfinished.
    assert len(left) <= len(settlements) - settlements.count(Outcome.DONE)


async def test_leases_survive_a_brief_disconnect_but_not_a_long_one(
    cluster: TestCluster, client: AsyncClient
) -> None:
    ids = [await client.create("waiting") for _ in range(10)]

    async def wait_for_state(state: str) -> None:
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while {task.state async for task in client.list("waiting")} != {state}:
                await asyncio.sleep(0.02)

    async with BreakingProxy(cluster.address) as proxy, AsyncClient(proxy.address) as proxied:
        pin(proxied, proxy)
        async with proxied.consume("waiting", prefetch=10) as deliveries:
            await wait_for_state("leased")
            # The leader waits 30 s after the first disconnect, but only 3 s after the second.
            deliveries._stream.start.long_reconnect = False
            proxy.disconnect_all()
            first = await anext(deliveries)
            assert first.task.attempts == 1
            assert await first.ack() is Outcome.DONE
            await client.delete("waiting", first.task.id)
            proxy.rejects_connections = True
            proxy.disconnect_all()
            await wait_for_state("scheduled")
            proxy.rejects_connections = False
            # The buffered tasks are redelivered, and the iterator must not be a generator their old leases.
            seen = []
            for _ in ids[1:]:
                delivery = await anext(deliveries)
                seen.append((delivery.task.id, delivery.task.attempts))
                assert await delivery.ack() is Outcome.DONE
    assert sorted(seen) == sorted((one, 1) for one in ids if one != first.task.id)


async def test_lease_is_released_when_it_cannot_be_verified_after_a_reconnect(
    cluster: TestCluster, client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.create("unasked")

    async def extend_without_response(*_: object) -> Outcome:
        return Outcome.UNKNOWN

    monkeypatch.setattr(AsyncDelivery, "extend", extend_without_response)
    async with BreakingProxy(cluster.address) as proxy, AsyncClient(proxy.address) as proxied:
        pin(proxied, proxy)
        async with (
            proxied.consume("unasked", ack_deadline=timedelta(minutes=10)) as deliveries,
            asyncio.timeout(HANG_TIMEOUT_S),
        ):
            while not deliveries._leases.open:
                await asyncio.sleep(0.02)
            proxy.disconnect_all()
            while deliveries._stream.start.session_stream == 1:
                await asyncio.sleep(0.02)
            delivery = await anext(deliveries)
            assert delivery.task.attempts == 1
            assert await delivery.ack() is Outcome.DONE


async def test_ack_times_out_as_unknown_when_its_response_is_lost(
    cluster: TestCluster, client: AsyncClient
) -> None:
    task_id = await client.create("deaf")
    async with (
        BreakingProxy(cluster.address) as proxy,
        AsyncClient(proxy.address, rpc_timeout=HANG_TIMEOUT_S) as proxied,
    ):
        pin(proxied, proxy)
        async with proxied.consume("deaf") as deliveries:
            delivery = await anext(deliveries)
            proxy.drops_responses = True
            acking = asyncio.create_task(delivery.ack())
            await client.wait("deaf", task_id, timeout=HANG_TIMEOUT_S)
            # Shorten the timeout only now, so that it does not limit connecting or applying the ack.
            deliveries._outbox._timeout_s = 0.1
            async with asyncio.timeout(HANG_TIMEOUT_S):
                assert await acking is Outcome.UNKNOWN
            proxy.drops_responses = False
            proxy.disconnect_all()


async def test_timed_out_ack_is_resent_until_it_is_applied(cluster: TestCluster, client: AsyncClient) -> None:
    """After an ack times out, the client keeps resending it until it is applied.

    The caller receives the outcome UNKNOWN, but the task does not run twice.
    """
    task_id = await client.create("unheard")
    async with (
        BreakingProxy(cluster.address) as proxy,
        AsyncClient(proxy.address, rpc_timeout=HANG_TIMEOUT_S) as proxied,
    ):
        pin(proxied, proxy)
        async with proxied.consume("unheard") as deliveries:
            delivery = await anext(deliveries)
            proxy.rejects_connections = True
            proxy.disconnect_all()
            # Shorten the timeout only now, so that it does not limit connecting.
            assert deliveries._outbox._timeout_s == HANG_TIMEOUT_S
            deliveries._outbox._timeout_s = 0.1
            assert await delivery.ack() is Outcome.UNKNOWN
            assert (await client.get("unheard", task_id, linearizable=True)).state == "leased"
            proxy.rejects_connections = False
            async with asyncio.timeout(HANG_TIMEOUT_S):
                while (task := await client.get("unheard", task_id, linearizable=True)).state != "done":
                    await asyncio.sleep(0.02)
            assert task.attempts == 1


async def test_ack_is_resent_and_confirmed_when_its_response_is_lost(
    cluster: TestCluster, client: AsyncClient
) -> None:
    task_id = await client.create("lost_answer")
    async with BreakingProxy(cluster.address) as proxy, AsyncClient(proxy.address) as proxied:
        pin(proxied, proxy)
        async with proxied.consume("lost_answer") as deliveries:
            delivery = await anext(deliveries)
            proxy.drops_responses = True
            acknowledging = asyncio.create_task(delivery.ack())
            async with asyncio.timeout(HANG_TIMEOUT_S):
                while (await client.get("lost_answer", task_id)).state != "done":
                    await asyncio.sleep(0.02)
                proxy.drops_responses = False
                proxy.disconnect_all()
                assert await acknowledging is Outcome.DONE
    assert (await client.get("lost_answer", task_id)).attempts == 1


async def test_single_task_changes_respect_state_and_etag(client: AsyncClient) -> None:
    task_id = await client.create("changed", delay=timedelta(hours=5), metadata={"a": "1"})
    task = await client.get("changed", task_id)
    moved = await client.reschedule("changed", task_id, task.deliver_at + timedelta(hours=1), etag=task.etag)
    assert moved.next_attempt_at == task.deliver_at + timedelta(hours=1) and moved.etag != task.etag
    with pytest.raises(PreconditionFailed, check=lambda error: error.field == "etag"):
        await client.cancel("changed", task_id, etag=task.etag)
    updated = await client.update("changed", task_id, metadata={"b": "2"}, payload=b"new")
    assert (updated.metadata, updated.payload) == ({"b": "2"}, b"new")
    unchanged = await client.update("changed", task_id, payload=b"newer")
    assert (unchanged.metadata, unchanged.payload) == ({"b": "2"}, b"newer")
    assert (await client.cancel("changed", task_id)).state == "canceled"
    with pytest.raises(PreconditionFailed, check=lambda error: error.reason == "WRONG_STATE"):
        await client.run_now("changed", task_id)
    redriven = await client.redrive("changed", task_id)
    assert (redriven.state, redriven.attempts) == ("scheduled", 0)
    await client.delete("changed", task_id)
    with pytest.raises(NotFound):
        await client.get("changed", task_id, linearizable=True)


async def test_change_tasks_counts_and_changes_a_time_range(client: AsyncClient) -> None:
    for hours in (1, 2, 3):
        await client.create("range", delay=timedelta(hours=hours))
    first = await anext(client.list("range"))
    bounds = {"deliver_from": first.deliver_at + timedelta(minutes=30)}
    assert await client.change_tasks("range", "cancel", dry_run=True, **bounds) == 2
    assert await client.change_tasks("range", "cancel", **bounds) == 2
    assert [task.state async for task in client.list("range")] == ["scheduled", "canceled", "canceled"]
    assert await client.change_tasks("range", "purge", states=["canceled"]) == 2
    with pytest.raises(InvalidArgument, check=lambda error: error.field == "change"):
        await client.change_tasks("range", "explode")


async def test_a_paused_namespace_delivers_nothing_until_it_is_resumed(client: AsyncClient) -> None:
    await client.namespaces.pause("paused")
    assert (await client.namespaces.get("paused")).paused
    await client.create("paused")
    async with client.consume("paused") as deliveries:
        waiting = asyncio.ensure_future(anext(deliveries))
        done, _ = await asyncio.wait([waiting], timeout=0.5)
        assert not done
        await client.namespaces.resume("paused")
        async with asyncio.timeout(HANG_TIMEOUT_S):
            assert await (await waiting).ack() is Outcome.DONE
    names = [namespace.name async for namespace in client.namespaces.list(page_size=2)]
    assert "paused" in names and names == sorted(names)
    changed = await client.namespaces.set("paused", max_attempts=7)
    assert (changed.max_attempts, changed.ack_deadline) == (7, timedelta(minutes=5))
    with pytest.raises(InvalidArgument, check=lambda error: error.field == "max_attempts"):
        await client.namespaces.set("paused", max_attempts=0)


def test_blocking_consumer_supports_extend_ack_and_drain(cluster: TestCluster) -> None:
    client = cluster.client
    ids = [client.create("blocking", payload=b"x") for _ in range(3)]
    with client.consume("blocking", limit=3) as deliveries:
        for delivery in deliveries:
            assert delivery.extend(timedelta(minutes=1)) is Outcome.DONE
            assert delivery.ack() is Outcome.DONE
    assert [task.id for task in client.list("blocking", states=["done"])] == ids
    with client.consume("blocking") as deliveries:
        deliveries.drain()
        assert list(deliveries) == []


async def test_draining_consumer_yields_buffered_tasks_and_leases_no_more(
    client: AsyncClient,
) -> None:
    for _ in range(12):
        await client.create("draining")
    async with client.consume("draining", prefetch=5) as deliveries:
        first = await anext(deliveries)
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while len(deliveries._leases.open) < 5:
                await asyncio.sleep(0.01)
        await deliveries.drain()
        held = [first, *[delivery async for delivery in deliveries]]
        assert {await delivery.ack() for delivery in held} == {Outcome.DONE} and len(held) == 5
    attempts = [task.attempts async for task in client.list("draining")]
    assert sorted(attempts) == [0] * 7 + [1] * 5


async def test_none_removes_a_limit_and_omitted_settings_are_unchanged(client: AsyncClient) -> None:
    namespaces, backoff = client.namespaces, timedelta(milliseconds=1500)
    await namespaces.set("unset", min_backoff=backoff, max_concurrency=0, rate_limit=5, rate_limit_per_key=2)
    changed = await namespaces.set("unset", rate_limit=None)
    assert (changed.min_backoff, changed.max_concurrency, changed.rate_limit) == (backoff, 0, None)
    assert (await namespaces.set("unset", max_concurrency=None)).max_concurrency is None
    await namespaces.set_limit("unset", "key", max_concurrency=3, rate_limit=7)
    limit = await namespaces.set_limit("unset", "key", rate_limit=None)
    assert (limit.max_concurrency, limit.rate_limit) == (3, 2)


@pytest.mark.parametrize("is_reported", [False, True])
def test_blocking_consumer_uses_an_attempt_only_after_reporting_the_start(
    cluster: TestCluster, is_reported: bool
) -> None:
    client, namespace = cluster.client, f"reported-{is_reported}"
    task_id = client.create(namespace)
    with client.consume(namespace, limit=1, report_start=True) as deliveries:
        delivery = next(iter(deliveries))
        if is_reported:
            assert delivery.report_start()
    with client.consume(namespace, limit=1) as deliveries:
        task = next(iter(deliveries)).task
    assert (task.id, task.attempts) == (task_id, 2 if is_reported else 1)
