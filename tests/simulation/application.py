"""An application that writes tasks and keys, and verifies z4's guarantees for them."""

import asyncio
import math
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from datetime import timedelta
from itertools import count
from typing import Any

from tests.simulation.cluster import APPLICATION_IP, SimulatedCluster
from tests.simulation.virtual.clock import CLOCK
from tests.simulation.waiting import RECOVERY_S, describe_wait, poll
from z4sql.client import AsyncClient, Outcome, OutcomeUnknown, Unavailable

_NAMESPACE = "jobs"
_PREFIX = "key"
_MAX_CONNECTIONS_PER_PEER = 4
"""The name and the IP address of a peer each have a channel in use, and one that the next search closes."""
_CLOCK_ERROR_S = 0.3
"""How early a task may be. The cluster's time is exact only to a round trip, which faults prolong."""


class Application:
    """A process with one client, which lives through all faults of a run."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._rng = cluster.rng
        self._numbers = count()
        self._finishing = asyncio.Event()
        self._due_s: dict[bytes, float] = {}
        """The earliest delivery time of each task that was sent, by payload."""
        self._created: set[bytes] = set()
        self._rejected: set[bytes] = set()
        self._acked_attempts: dict[bytes, int] = {}
        self._keys: defaultdict[str, set[str]] = defaultdict(set)
        """The acknowledged keys, by the name of their shard."""

    async def start(self) -> None:
        """Start the process, and wait until it has written a task and a key."""
        self._process = self._cluster.spawn("app", APPLICATION_IP)
        self._main = self._cluster.journal.watch(self._process.create_task(self._run()))
        assert await poll(lambda: self._created and self._keys, RECOVERY_S), "the first writes fail"

    async def finish(self) -> None:
        """Wait until the application has written once more, and has verified all of its writes."""
        self._finishing.set()
        has_finished = await poll(self._main.done, 2 * RECOVERY_S)
        assert has_finished, f"the application hangs in {describe_wait(self._main)}"

    async def _run(self) -> None:
        self._client = client = AsyncClient([f"{machine.name}:6355" for machine in self._cluster.machines])
        await client.namespaces.set(_NAMESPACE, max_attempts=1000, max_backoff=timedelta(seconds=1))
        await self._write_until_acknowledged()
        if self._cluster.plan.is_dense:
            await self._finishing.wait()
        consumer = self._cluster.journal.watch(asyncio.create_task(self._consume()))
        async with self._open_stream(lambda: client.keys.mirror(_PREFIX)) as mirror:
            while not self._finishing.is_set():
                await asyncio.gather(self._create_task(self._rng.choice((0, 0, 2))), self._set_key())
                await poll(self._finishing.is_set, self._rng.uniform(0, 3))
            await self._write_until_acknowledged()
            await self._verify_keys()
            await self._verify_tasks()
            assert await poll(lambda: self._keys[""] <= set(mirror), RECOVERY_S), "the mirror lacks keys"
        assert len(self._process.connections) <= _MAX_CONNECTIONS_PER_PEER * len(self._cluster.machines), (
            "the client leaks connections"
        )
        consumer.cancel()
        await asyncio.wait([consumer])
        await client.close()

    @asynccontextmanager
    async def _open_stream(self, create: Callable[[], Any]) -> AsyncIterator[Any]:
        """Open a mirror or a consumer. An outage may already have begun, and may outlast the timeout."""
        async with AsyncExitStack() as stack:
            stream = None
            while stream is None:
                try:
                    stream = await stack.enter_async_context(create())
                except Unavailable:
                    if self._cluster.plan.is_dense:  # Its faults have ended before the streams open.
                        raise
                    await asyncio.sleep(1)
            yield stream

    async def _write_until_acknowledged(self) -> None:
        while not all(await asyncio.gather(self._create_task(0), self._set_key())):
            await asyncio.sleep(1)

    async def _create_task(self, delay_s: int) -> bool:
        payload = b"%d" % next(self._numbers)
        self._due_s[payload] = CLOCK.now_s + delay_s
        try:
            await self._client.create(_NAMESPACE, payload=payload, delay=timedelta(seconds=delay_s))
            self._created.add(payload)
        except Unavailable:
            self._rejected.add(payload)
        except OutcomeUnknown:
            pass
        return payload in self._created

    async def _set_key(self) -> bool:
        shard, key = self._rng.choice(("", self._cluster.dedicated_shard)), f"{_PREFIX}{next(self._numbers)}"
        with suppress(Unavailable, OutcomeUnknown):
            await self._get_store(shard).set(key, b"value", expected_version=0)
            self._keys[shard].add(key)
            assert await self._get_store(shard).get(key), f"a linearizable read missed {key}"
            return True
        return False

    def _get_store(self, shard: str) -> Any:
        return self._client.keys.in_shard(shard) if shard else self._client.keys

    async def _consume(self) -> None:
        async with self._open_stream(
            lambda: self._client.consume(_NAMESPACE, prefetch=5, ack_deadline=timedelta(seconds=10))
        ) as consumer:
            async for delivery in consumer:
                payload, attempt = delivery.task.payload, delivery.task.attempts
                assert CLOCK.now_s >= self._due_s[payload] - _CLOCK_ERROR_S, f"task {payload} is early"
                assert attempt <= self._acked_attempts.get(payload, math.inf), f"task {payload} was acked"
                if not self._finishing.is_set():
                    await asyncio.sleep(self._rng.uniform(0, 0.3))
                if await delivery.ack() is Outcome.DONE:
                    self._acked_attempts[payload] = attempt

    async def _verify_tasks(self) -> None:
        """Check that exactly the expected tasks exist, and wait until all of them are done."""
        while True:
            tasks = [
                task async for task in self._client.list(_NAMESPACE, with_payload=True, linearizable=True)
            ]
            stored = Counter(task.payload for task in tasks)
            assert self._created <= stored.keys(), f"the tasks {self._created - stored.keys()} are lost"
            assert self._rejected.isdisjoint(stored), "a task exists although its creation was rejected"
            assert stored.total() == len(stored), "a task was created twice"
            if all(task.state == "done" for task in tasks):
                return
            await asyncio.sleep(0.5)

    async def _verify_keys(self) -> None:
        for shard, keys in self._keys.items():
            stored = {item.key async for item in self._get_store(shard).list(_PREFIX)}
            assert keys <= stored, f"the keys {keys - stored} are lost"
