"""Tests that a consumer reports correct outcomes while its connection randomly breaks or stalls.

A failure prints its seed. Replay it with ``CHAOS_SEED=SEED pytest tests/client/consumer/test_chaos.py``.
"""

from __future__ import annotations

import asyncio
import os
import random
from datetime import timedelta

import pytest

from tests.client.breaking_proxy import BreakingProxy, pin
from tests.samples import more_seeds
from tests.waiting import EXPIRING_TIMEOUT_S, HANG_TIMEOUT_S
from z4sql.client import AsyncClient, AsyncDelivery, NewTask, Outcome
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system

COUNT = 120
PREFETCH = 30
RESPONSES_BETWEEN_FAULTS = 3
"""The minimum number of completed settlements between two connection breaks."""


def seeds() -> list[object]:
    if "CHAOS_SEED" in os.environ:
        return [int(os.environ["CHAOS_SEED"])]
    return [1, *more_seeds(6)]


async def settle(
    delivery: AsyncDelivery,
    choice: random.Random,
    truth: dict[str, set[str]],
    denied: set[tuple[str, object, str]],
) -> Outcome:
    """Ack, nack or dead-letter a delivery at random, and record what the outcome implies.

    Args:
        truth: For each task ID, the results that a DONE outcome has confirmed.
        denied: The (task ID, lease time, final state) tuples that a STALE outcome has ruled out.
    """
    await asyncio.sleep(choice.random() * 0.03)
    for _ in range(choice.choice((0, 0, 1, 2))):
        await delivery.extend(timedelta(seconds=choice.choice((2, 30))))
    match choice.randrange(10):
        case 0:
            outcome, end = await delivery.dead("chaos"), "dead"
        case 1 | 2:
            outcome, end = await delivery.nack("chaos", delay=timedelta(0)), "again"
        case _:
            outcome, end = await delivery.ack(), "done"
    if outcome is Outcome.DONE:
        truth.setdefault(delivery.task.id, set()).add(end)
    if outcome is Outcome.STALE and end != "again":
        denied.add((delivery.task.id, delivery.task.last_attempt_at, end))
    return outcome


@pytest.mark.parametrize("seed", seeds())
async def test_outcomes_are_correct_and_all_tasks_finish_when_the_connection_breaks(
    cluster: TestCluster, seed: int
) -> None:
    choice = random.Random(seed)
    namespace = f"chaos-{seed}"
    replay = f"seed {seed}: replay with CHAOS_SEED={seed} pytest tests/client/consumer/test_chaos.py"
    truth: dict[str, set[str]] = {}
    denied: set[tuple[str, object, str]] = set()
    async with (
        cluster.async_client() as direct,
        BreakingProxy(cluster.address) as proxy,
        AsyncClient(proxy.address, rpc_timeout=HANG_TIMEOUT_S) as proxied,
    ):
        pin(proxied, proxy)
        await direct.namespaces.set(
            namespace, max_attempts=1000, min_backoff=timedelta(0), max_backoff=timedelta(0)
        )
        await direct.create_many([NewTask(namespace, payload=b"%d" % n) for n in range(COUNT)])
        ended = asyncio.Event()
        settlements: list[asyncio.Task[Outcome]] = []

        async def break_connections() -> None:
            while not ended.is_set():
                responded = sum(one.done() for one in settlements)
                await asyncio.sleep(choice.random() * 0.4)
                # A busy machine reconnects slowly. Require progress between breaks, or the test never
                # finishes.
                while (
                    not ended.is_set()
                    and sum(one.done() for one in settlements) < responded + RESPONSES_BETWEEN_FAULTS
                ):
                    await asyncio.sleep(0.01)
                match choice.randrange(3):
                    case 0:
                        proxy.drops_responses = True
                        await asyncio.sleep(choice.random() * 0.3)
                        proxy.drops_responses = False
                        # The stream cannot continue, because bytes are missing from it.
                        proxy.disconnect_all()
                    case _:
                        proxy.disconnect_all()

        async def finished() -> bool:
            return not [task async for task in direct.list(namespace, states=["scheduled", "leased"])]

        max_held = 0
        breaking = asyncio.create_task(break_connections())
        async with (
            asyncio.timeout(HANG_TIMEOUT_S),
            proxied.consume(namespace, prefetch=PREFETCH, ack_deadline=timedelta(seconds=2)) as tasks,
        ):
            # Only settlements, whose failures the test tolerates, have a short timeout.
            tasks._outbox._timeout_s = EXPIRING_TIMEOUT_S
            while not await finished():
                waiting = asyncio.ensure_future(anext(tasks))
                await asyncio.wait([waiting], timeout=0.5)
                if not waiting.done():
                    waiting.cancel()
                    await asyncio.wait([waiting])
                    continue
                settlements.append(
                    asyncio.create_task(
                        settle(waiting.result(), random.Random(choice.random()), truth, denied)
                    )
                )
                max_held = max(max_held, sum(not one.done() for one in settlements))
            ended.set()
            await breaking
            outcomes = await asyncio.wait_for(asyncio.gather(*settlements), HANG_TIMEOUT_S)
        outcomes_by_task = {
            task.id: (task.id, task.last_attempt_at, task.state) async for task in direct.list(namespace)
        }
        states = {task_id: end[2] for task_id, end in outcomes_by_task.items()}
    assert len(states) == COUNT and set(states.values()) <= {"done", "dead"}, replay
    for task_id, proofs in truth.items():
        ends = proofs - {"again"}
        assert len(ends) <= 1 and ends <= {states[task_id]}, f"{task_id} {proofs} {states[task_id]}; {replay}"
    false_outcomes = denied & set(outcomes_by_task.values())
    assert not false_outcomes, f"reported as stale, but applied: {false_outcomes}; {replay}"
    assert max_held <= PREFETCH + 5, f"{max_held} tasks were held concurrently; {replay}"
    assert outcomes.count(Outcome.DONE) > COUNT // 3, replay
    assert outcomes.count(Outcome.DONE) < len(outcomes), f"no injected fault affected an outcome; {replay}"
