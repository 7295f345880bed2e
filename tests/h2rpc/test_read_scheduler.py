"""Tests that `ReadScheduler` bounds the work per loop iteration and serves new clients first."""

import asyncio
import gc
from collections.abc import Awaitable, Iterable
from heapq import heappop
from unittest.mock import patch

import pytest

from h2rpc import read_scheduler
from h2rpc.read_scheduler import Metered, ReadScheduler, Share, call_task
from tests.h2rpc.clock import Clock

PART_S = 0.001


class Caller:
    """A fake connection whose pending input takes ``parts`` steps of ``part_s`` seconds to read."""

    runs_application = False

    def __init__(
        self,
        clock: Clock,
        parts: int,
        *,
        is_authenticated: bool,
        part_s: float = PART_S,
        share: Share | None = None,
    ) -> None:
        self.share = share or Share(is_authenticated=is_authenticated)
        self.parts = parts
        self._clock = clock
        self._part_s = part_s

    def read_part(self) -> bool:
        self._clock.now_s += self._part_s
        self.parts -= 1
        return self.parts > 0

    def on_input_drained(self) -> None:
        assert self.parts == 0


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(read_scheduler, "perf_counter", clock)
    monkeypatch.setattr(read_scheduler, "thread_time", clock)
    return clock


async def test_read_time_per_loop_iteration_is_bounded(clock: Clock) -> None:
    shared = ReadScheduler()
    crowd = [Caller(clock, 20, is_authenticated=at % 2 == 0) for at in range(100)]
    for caller in crowd:
        shared.read(caller)
    while any(caller.parts for caller in crowd):
        before_s = clock.now_s
        await asyncio.sleep(0)
        assert 0 < clock.now_s - before_s < 0.015


@pytest.mark.parametrize("is_authenticated", [False, True])
async def test_light_client_is_served_before_flooding_clients(clock: Clock, is_authenticated: bool) -> None:
    shared = ReadScheduler()
    for _ in range(300):
        shared.read(Caller(clock, 1_000, is_authenticated=is_authenticated))
    for _ in range(500):
        await asyncio.sleep(0)
    newcomer = Caller(clock, 1, is_authenticated=is_authenticated)
    assert not shared.read(newcomer)
    await asyncio.sleep(0)
    assert not newcomer.parts


async def test_new_client_is_served_before_clients_with_earlier_requests(clock: Clock) -> None:
    """A new client is served before the existing clients, although their requests arrived earlier.

    This is true even if the existing clients submit more requests after the new client arrives.
    """
    shared = ReadScheduler()
    crowd = [
        Caller(clock, 1_000, is_authenticated=False, part_s=read_scheduler.HTTP1_REQUEST_S)
        for _ in range(100)
    ]
    for caller in crowd:
        shared.read(caller)
    while any(caller.parts == 1_000 for caller in crowd):
        await asyncio.sleep(0)
    newcomer = Caller(clock, 1, is_authenticated=False)
    assert not shared.read(newcomer)
    for caller in crowd:
        shared.read(caller)
    await asyncio.sleep(0)
    assert not newcomer.parts


async def test_new_connections_are_accepted_fairly_by_address_during_a_request_flood(clock: Clock) -> None:
    """New connections are accepted during a flood, and each client address gets a fair share.

    A flood of requests does not stop the server from accepting connections. A flood of connections from one
    address does not delay a connection from another address.
    """
    shared = ReadScheduler()
    for _ in range(300):
        shared.read(Caller(clock, 1_000, is_authenticated=False))
    flooding, other = Share(is_new_connection=True), Share(is_new_connection=True)
    crowd = [Caller(clock, 1, is_authenticated=False, share=flooding) for _ in range(200)]
    for caller in crowd:
        shared.read(caller)
    for _ in range(20):
        await asyncio.sleep(0)
    assert 0 < sum(caller.parts for caller in crowd) < 190
    late = Caller(clock, 1, is_authenticated=False, share=other)
    shared.read(late)
    for _ in range(10):
        shared.read(Caller(clock, 1, is_authenticated=False, share=flooding))
    for _ in range(2):
        await asyncio.sleep(0)
    assert not late.parts


async def test_authenticated_clients_get_most_of_the_read_time(clock: Clock) -> None:
    shared = ReadScheduler()
    unauthenticated = [Caller(clock, 1_000, is_authenticated=False) for _ in range(100)]
    known = [Caller(clock, 1_000, is_authenticated=True) for _ in range(10)]
    for caller in (*unauthenticated, *known):
        shared.read(caller)
    for _ in range(100):
        await asyncio.sleep(0)
    taken_by_unauthenticated, taken_by_known = (
        sum(1_000 - caller.parts for caller in callers) for callers in (unauthenticated, known)
    )
    assert taken_by_known > 2 * taken_by_unauthenticated > 0


async def test_slow_read_is_followed_by_iterations_without_reads(clock: Clock) -> None:
    """After a read that took a long time, the scheduler reads nothing for several loop iterations.

    This leaves time for other work. One read can be slow because a few kilobytes can decompress to many
    megabytes.
    """
    shared = ReadScheduler()
    heavy = Caller(clock, 50, is_authenticated=True, part_s=0.1)
    shared.read(heavy)
    starved_iterations = 0
    while heavy.parts:
        before = heavy.parts
        await asyncio.sleep(0)
        starved_iterations += heavy.parts == before
    assert starved_iterations > 400


@pytest.mark.parametrize("is_handler", [False, True])
async def test_overrun_delays_only_the_client_that_caused_it(clock: Clock, is_handler: bool) -> None:
    shared, heavy = ReadScheduler(), Share(is_authenticated=True)

    async def block() -> None:
        clock.now_s += 1

    if is_handler:
        await Metered(shared, heavy, block())
    else:
        shared.read(Caller(clock, 1, is_authenticated=True, part_s=1, share=heavy))
    own, other = (Caller(clock, 1, is_authenticated=True, share=share) for share in (heavy, None))
    other.share.used_s = 10
    for caller in (own, other):
        caller.runs_application = is_handler
        shared.read(caller)
    for iterations, expected in ((1, (1, 0)), (100, (1, 0)), (100, (0, 0))):
        for _ in range(iterations):
            await asyncio.sleep(0)
        assert (own.parts, other.parts) == expected


@pytest.mark.parametrize(("pause_s", "is_light"), [(0.02, True), (0.002, False)])
async def test_steady_light_client_does_not_wait_behind_new_connections(
    clock: Clock, pause_s: float, is_light: bool
) -> None:
    shared, share = ReadScheduler(), Share(is_authenticated=True)
    for _ in range(500):
        assert shared.read(Caller(clock, 1, is_authenticated=True, part_s=0.0003, share=share))
        clock.now_s += pause_s
        await asyncio.sleep(0)
    crowd = [Caller(clock, 20, is_authenticated=True) for _ in range(42)]
    for caller in crowd:
        shared.read(caller)
    steady = Caller(clock, 1, is_authenticated=True, share=share)
    assert not shared.read(steady)
    while steady.parts:
        await asyncio.sleep(0)
    parts_before = sum(20 - caller.parts for caller in crowd)
    assert (parts_before < 2 * len(crowd)) == is_light


async def test_heavy_client_waits_behind_new_clients_but_does_not_starve(clock: Clock) -> None:
    shared = ReadScheduler()
    busy = Caller(clock, 1, is_authenticated=True)
    busy.share.used_s = 0.1
    shared.read(Caller(clock, 100, is_authenticated=True))
    assert not shared.read(busy)
    iterations = 0
    while busy.parts:
        for _ in range(20):  # This is more than one iteration has time for.
            shared.read(Caller(clock, 1, is_authenticated=True))
        await asyncio.sleep(0)
        iterations += 1
        assert iterations < 1_000
    assert iterations > 50


async def test_slow_request_starts_do_not_block_short_reads(clock: Clock) -> None:
    shared = ReadScheduler()
    for _ in range(100):
        page = Caller(clock, 1_000, is_authenticated=True, part_s=0.1)
        page.runs_application = True
        shared.read(page)
    creating = Caller(clock, 1, is_authenticated=True)
    creating.share.used_s = 1.0
    assert shared.read(creating)


async def test_one_small_call_per_iteration_bypasses_the_requests_of_other_clients(clock: Clock) -> None:
    """Even a client with a low priority does not wait for a flood if it sends one call at a time."""
    shared, share = ReadScheduler(), Share(is_authenticated=True)
    share.used_s = 1.0
    assert [shared.admit_small_call(share) for _ in range(2)] == [True, True]
    flood = Caller(clock, 100, is_authenticated=True)
    flood.runs_application = True
    shared.read(flood)
    for _ in range(3):
        assert [shared.admit_small_call(share) for _ in range(2)] == [True, False]
        assert not shared.admit_small_call(flood.share)
        await asyncio.sleep(0)


async def longest_iteration_s(clock: Clock, responding: Iterable[Awaitable[None]]) -> float:
    """Run all the awaitables, and return the duration of the longest loop iteration in seconds."""
    tasks = [asyncio.ensure_future(each) for each in responding]
    longest_s = 0.0
    while not all(task.done() for task in tasks):
        before_s = clock.now_s
        await asyncio.sleep(0)
        longest_s = max(longest_s, clock.now_s - before_s)
    return longest_s


@pytest.mark.parametrize("is_authenticated", [False, True])
async def test_open_streams_are_subject_to_the_per_iteration_time_limit(
    clock: Clock, is_authenticated: bool
) -> None:
    """The time limit per loop iteration also applies to the handlers of streams that are already open.

    One stream can carry thousands of messages, which its handler or the handler's subtasks must process.
    """
    shared = ReadScheduler()

    async def respond() -> None:
        for _ in range(10):
            clock.now_s += 2 * PART_S
            await asyncio.sleep(0)

    async def respond_in_parts() -> None:
        await asyncio.gather(*(call_task(respond()) for _ in range(5)))

    crowd = [Metered(shared, Share(is_authenticated=is_authenticated), respond()) for _ in range(100)]
    crowd += [
        Metered(shared, Share(is_authenticated=is_authenticated), respond_in_parts()) for _ in range(20)
    ]
    assert await longest_iteration_s(clock, crowd) < 0.015


async def test_unexpectedly_slow_steps_do_not_run_in_one_iteration(clock: Clock) -> None:
    """If many handlers suddenly become slow, their slow steps are spread over several loop iterations.

    A step is the code between two awaits. The scheduler must not assume that a step is fast because earlier
    ones were.
    """
    shared, share = ReadScheduler(), Share(is_authenticated=True)

    async def respond() -> None:
        for step in range(200):
            clock.now_s += PART_S / 100 if step % 100 else 10 * PART_S
            await asyncio.sleep(0)

    assert await longest_iteration_s(clock, [Metered(shared, share, respond()) for _ in range(100)]) < 0.025


async def test_many_subtasks_of_one_call_do_not_block_a_new_call(clock: Clock) -> None:
    """A new call is not delayed by the many subtasks of another call, even if those were queued first."""
    shared, response_count = ReadScheduler(), 0

    async def part() -> None:
        nonlocal response_count
        clock.now_s += 20 * PART_S
        response_count += 1

    async def respond() -> None:
        await asyncio.gather(*(call_task(part()) for _ in range(300)))

    flooding = asyncio.ensure_future(Metered(shared, Share(is_authenticated=True), respond()))
    while response_count < 100:
        await asyncio.sleep(0)
    await Metered(shared, Share(is_authenticated=True), part())
    assert response_count < 110
    flooding.cancel()


@pytest.mark.parametrize(("is_stopping", "expected"), [(False, 1), (True, 3)])
async def test_call_canceled_while_queued_does_not_start_unless_the_server_is_stopping(
    clock: Clock, is_stopping: bool, expected: int
) -> None:
    """The handler of a call that is canceled while it is queued never starts, except during shutdown.

    During a server shutdown, the handler must still run so that it can notify the client.
    """
    shared, share, seen = ReadScheduler(), Share(is_authenticated=True), []
    shared.is_stopping = is_stopping

    async def respond() -> None:
        clock.now_s += 1.0
        try:
            await asyncio.sleep(0)
        except asyncio.CancelledError:
            seen.append("cancelled")
            raise

    calls = [asyncio.ensure_future(Metered(shared, share, respond())) for _ in range(3)]
    for _ in range(3):
        await asyncio.sleep(0)
    for call in calls:
        call.cancel()
    ended = await asyncio.gather(*calls, return_exceptions=True)
    assert all(isinstance(each, asyncio.CancelledError) for each in ended)
    assert seen == ["cancelled"] * expected


async def test_open_stream_is_not_starved_by_clients_that_reconnect_for_each_request(clock: Clock) -> None:
    """A long-lived stream gets its share of time when other clients use a new connection per request.

    The scheduler favors connections that have used little time, which is true of every new connection. The
    stream must still get about as much time as one of those clients.
    """
    shared, steps, requests = ReadScheduler(), 0, 0

    async def consume() -> None:
        nonlocal steps
        while True:
            clock.now_s += PART_S
            steps += 1
            await asyncio.sleep(0)

    async def request() -> None:
        clock.now_s += PART_S

    async def send_request() -> None:
        nonlocal requests
        while True:
            await Metered(shared, Share(is_authenticated=True), request())
            requests += 1

    consuming = asyncio.ensure_future(Metered(shared, Share(is_authenticated=True), consume()))
    while steps < 500:
        await asyncio.sleep(0)
    steps = 0
    crowd = [asyncio.create_task(send_request()) for _ in range(20)]
    while requests < 1_000:
        await asyncio.sleep(0)
    assert steps > 1_000 / 20 / 2
    for task in (consuming, *crowd):
        task.cancel()
    await asyncio.gather(consuming, *crowd, return_exceptions=True)


async def test_subtask_canceled_before_it_starts_emits_no_warning(
    recwarn: pytest.WarningsRecorder,
) -> None:
    async def never_started() -> None:
        raise AssertionError

    cancelled = call_task(never_started())
    cancelled.cancel()
    await asyncio.gather(cancelled, return_exceptions=True)
    del cancelled
    await asyncio.sleep(0)  # Let the loop release its reference to the task.
    gc.collect()
    assert not [each for each in recwarn.list if "never_started" in str(each.message)]


@pytest.mark.parametrize("is_handler", [False, True])
@pytest.mark.parametrize("cause", ["preemption", "collection"])
async def test_client_is_not_charged_for_pauses_of_the_process(
    clock: Clock, monkeypatch: pytest.MonkeyPatch, cause: str, is_handler: bool
) -> None:
    shared, share, waited = ReadScheduler(), Share(is_authenticated=True), Clock()
    monkeypatch.setattr(read_scheduler, "perf_counter", lambda: clock() + waited())

    class SlowGarbage(list[object]):
        def __del__(self) -> None:
            clock.now_s += 1

    class Interrupted(Caller):
        def read_part(self) -> bool:
            if cause == "preemption":
                waited.now_s += 1
            else:
                gc.collect(0)  # This resets the count, so that the cycle stays in the youngest generation.
                cycle = SlowGarbage()
                cycle.append(cycle)
                del cycle
                gc.collect(0)
            return super().read_part()

    async def handle() -> None:
        first.read_part()

    first, second = (kind(clock, 1, is_authenticated=True, share=share) for kind in (Interrupted, Caller))
    second.runs_application, before_s = is_handler, clock() + waited()
    if is_handler:
        await Metered(shared, share, handle())
    else:
        shared.read(first)
    assert clock() + waited() > before_s + 1
    assert share.used_s == pytest.approx(PART_S) and share.step_s < 0.01
    await asyncio.sleep(0)
    assert shared.read(second)


@pytest.mark.parametrize("part_s", [PART_S, 20 * PART_S], ids=["demoted", "paused"])
async def test_iteration_does_not_visit_the_backlog_of_a_client(clock: Clock, part_s: float) -> None:
    shared, share = ReadScheduler(), Share(is_authenticated=True)
    calls = [Caller(clock, 1, is_authenticated=True, part_s=part_s, share=share) for _ in range(300)]
    for call in calls:
        shared.read(call)
    with patch.object(read_scheduler, "heappop", wraps=heappop) as pop:
        while any(call.parts for call in calls):
            pop.reset_mock()
            await asyncio.sleep(0)
            assert pop.call_count < 20
