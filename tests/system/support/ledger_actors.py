"""Producers and consumers that perform random operations and record them with their results."""

import asyncio
import contextlib
import itertools
import random
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

from grpc import StatusCode

from tests.system.support.ledger import (
    RETAINED_STATES,
    Canceled,
    Created,
    Delivered,
    Disconnect,
    Finished,
    History,
    LeaseAction,
    LeaseRequest,
    Outcome,
    digest_result,
    now_us,
)
from z4sql.client import (
    AsyncClient,
    AsyncDelivery,
    NotFound,
    PreconditionFailed,
    Task,
    UniqueKeyHeld,
    Z4Error,
)
from z4sql.client import Outcome as Told
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

_Outbox = list[tuple[pb.Ack | pb.Nack, asyncio.Future[bool]]]
"""Acks and nacks that wait for a `Lease` call, each with a future for whether the leader applied it."""

LEASE = timedelta(seconds=1.5)
_CLIENT_TIMEOUT_S = 3.0
_MAX_TRIES = 8
_UNIQUE_KEYS = ("key 0", "key 1", "key 2")
_RESULT_SIZES = (0, 0, 0, 0, 10, 4097, 20_000, 65_536)
_OUTCOMES = {Told.DONE: Outcome.OK, Told.STALE: Outcome.FAIL, Told.UNKNOWN: Outcome.UNKNOWN}


class Actors:
    """The producers and consumers of one run. `seed` determines their random choices."""

    def __init__(self, addresses: Sequence[str], namespace: str, max_attempts: int, seed: int) -> None:
        self.namespace = namespace
        self.history = History(max_attempts)
        self.producing = True
        self.consuming = True
        self.finishing = True
        """The flag that keeps the reliable consumers running, which stay connected and ack every task."""
        self.unpaused = asyncio.Event()
        """The event that `produce` waits for before each task. Clearing it pauses most writes."""
        self.unpaused.set()
        self._addresses = list(addresses)
        self._seed = seed
        self._later: list[str] = []
        """The IDs of tasks that were scheduled for a future time. `cancel` picks its targets from these."""

    def generator(self, name: str) -> random.Random:
        """Return a random number generator derived from the run's seed and the actor's name."""
        return random.Random(f"{self._seed} {name}")

    @contextlib.asynccontextmanager
    async def client(self, generator: random.Random) -> AsyncIterator[AsyncClient]:
        """Open a dedicated client that tries the peers in a random order."""
        addresses = generator.sample(self._addresses, len(self._addresses))
        async with AsyncClient(addresses, rpc_timeout=_CLIENT_TIMEOUT_S) as client:
            yield client

    async def produce(self, name: str) -> None:
        """Create tasks while `producing` is True, retrying those whose outcome is unknown.

        Some tasks are sent by two clients concurrently, with the same request ID.
        """
        generator = self.generator(name)
        number = 0
        async with self.client(generator) as client, self.client(generator) as other:
            while self.producing:
                await self.unpaused.wait()
                number += 1
                requested = self._build_create(generator, f"{name}-{number}")
                tries = [self._create_until_known(client, requested)]
                if generator.random() < 0.15:
                    tries.append(self._create_until_known(other, requested))
                await asyncio.gather(*tries)
                await asyncio.sleep(generator.random() * 0.06)

    def _build_create(self, generator: random.Random, request_id: str) -> Created:
        now = now_us()
        create = Created(request_id, f"payload of {request_id}", None, 0, None, now)
        match generator.randrange(10):
            case 0 | 1:
                pass
            case 2:
                create.deliver_at_us = now - generator.randrange(90_000_000)
            case 3:
                create.tts_s = 1
            case 4:
                create.deliver_at_us = now + generator.randrange(1_500_000)
                create.expire_at_us = create.deliver_at_us + generator.randrange(1, 1_500_000)
            case _:
                create.deliver_at_us = now + generator.randrange(2_500_000)
        if generator.random() < 0.2:
            create.unique_key = generator.choice(_UNIQUE_KEYS)
            create.on_existing = generator.choice(("skip", "replace", "refuse"))
        match generator.randrange(10):
            case 0:
                create.group = f"group {generator.randrange(3)}"
            case 1 | 2:
                create.limit_key = f"key {generator.randrange(2)}"
            case 3 | 4:
                create.priority = generator.choice((4, 9))

        # A task with a unique key neither joins a batch nor waits for one.
        chance = 1.0 if create.unique_key else generator.random()
        if chance < 0.3:
            batch = f"batch {now // 2_000_000}"
            if chance < 0.05 and not create.group and not create.limit_key and not create.priority:
                create.after_batch = batch
            else:
                create.batch = batch
        return create

    async def _create_until_known(self, client: AsyncClient, create: Created) -> None:
        for _ in range(_MAX_TRIES):
            attempt = replace(create, invoked_us=now_us())
            self.history.creates.append(attempt)
            try:
                attempt.task_id = await client.create(
                    self.namespace,
                    deliver_at=_instant(create.deliver_at_us),
                    delay=timedelta(seconds=create.tts_s) if create.tts_s else None,
                    expire_at=_instant(create.expire_at_us),
                    payload=create.payload.encode(),
                    request_id=create.request_id,
                    unique_key=create.unique_key,
                    on_existing=create.on_existing,
                    group=create.group,
                    limit_key=create.limit_key,
                    priority=create.priority,
                    batch=create.batch,
                    after_batch=create.after_batch,
                )
                attempt.outcome = Outcome.OK
            except UniqueKeyHeld as held:
                attempt.task_id = held.task_id
                attempt.outcome = Outcome.FAIL
            except Z4Error:
                # Whatever the error is, one of the client's internal retries may have succeeded.
                await asyncio.sleep(0.1)
            finally:
                attempt.ended_us = now_us()
            if attempt.outcome is Outcome.OK and (create.deliver_at_us or 0) > attempt.ended_us:
                self._later.append(attempt.task_id)
            if attempt.outcome is not Outcome.UNKNOWN:
                return

    async def cancel(self, name: str) -> None:
        """Cancel tasks by ID or unique key while `producing` is True. Some cancellations arrive too late."""
        generator = self.generator(name)
        async with self.client(generator) as client:
            while self.producing:
                await asyncio.sleep(0.15 + generator.random() * 0.3)
                if generator.random() < 0.4:
                    canceled = Canceled("", now_us(), unique_key=generator.choice(_UNIQUE_KEYS))
                elif self._later:
                    canceled = Canceled(self._later.pop(generator.randrange(len(self._later))), now_us())
                else:
                    continue
                self.history.cancels.append(canceled)
                try:
                    task = await client.cancel(
                        self.namespace, canceled.task_id, unique_key=canceled.unique_key
                    )
                    canceled.task_id = canceled.task_id or task.id
                    canceled.outcome = Outcome.OK
                except PreconditionFailed, NotFound:
                    canceled.outcome = Outcome.FAIL
                except Z4Error:
                    pass
                finally:
                    canceled.ended_us = now_us()

    async def finish(self, namespace: str) -> None:
        """Create tasks in a namespace of `RETAINED_STATES`, and alternately ack and dead-letter them."""
        states = itertools.cycle(RETAINED_STATES.values())
        async with self.client(self.generator(namespace)) as client:
            while self.producing:
                with contextlib.suppress(Z4Error, TimeoutError):
                    await client.create(namespace)
                    async with client.consume(namespace, limit=1, ack_deadline=LEASE) as tasks:
                        delivery = await asyncio.wait_for(anext(tasks), _CLIENT_TIMEOUT_S)
                        state = next(states)
                        if state == "done":
                            outcome = await delivery.ack()
                        else:
                            outcome = await delivery.dead("no")
                        if outcome is Told.DONE:
                            self.history.finishes.append(Finished(namespace, delivery.task.id, state))
                await asyncio.sleep(0.5)

    async def consume(self, name: str, *, steady: bool = False) -> None:
        """Run one consumer session after another until the workload is stopped.

        If `steady` is True, the consumer stays connected and acks every task. Otherwise it acts at random.
        """
        generator = self.generator(name)
        number = 0
        async with self.client(generator) as client:
            while self._is_active(steady):
                number += 1
                with contextlib.suppress(Z4Error):
                    await self._session(client, f"{name}-{number}", generator, steady=steady)
                await asyncio.sleep(generator.random() * 0.1)

    def _is_active(self, steady: bool) -> bool:
        return self.finishing if steady else self.consuming

    async def _session(
        self, client: AsyncClient, name: str, generator: random.Random, *, steady: bool
    ) -> None:
        """Run one consumer session, then disconnect without settling its remaining leases."""
        loop = asyncio.get_running_loop()
        duration_s = 3600 if steady else generator.uniform(0.5, 4)
        ends_s = loop.time() + duration_s
        handling: set[asyncio.Task[None]] = set()
        credit = 20 if steady else generator.randint(1, 8)
        tasks = client.consume(self.namespace, prefetch=credit, ack_deadline=LEASE, name=name)
        try:
            async with tasks:
                waiting = asyncio.ensure_future(anext(tasks))
                try:
                    while self._is_active(steady) and loop.time() < ends_s:
                        await asyncio.wait([waiting], timeout=0.1)
                        if not waiting.done():
                            continue
                        delivery = waiting.result()
                        self._record_delivery(name, delivery)
                        chance = 0.0 if steady else generator.random()
                        handler = self._handle(name, delivery, chance)
                        task = asyncio.create_task(handler)
                        handling.add(task)
                        task.add_done_callback(handling.discard)
                        waiting = asyncio.ensure_future(anext(tasks))
                finally:
                    waiting.cancel()
                    await asyncio.wait([waiting])
                    for task in handling:
                        task.cancel()
                    self.history.disconnects.append(Disconnect(name, now_us()))
        finally:
            if handling:
                await asyncio.wait(handling)

    def _record_delivery(self, name: str, delivery: AsyncDelivery) -> None:
        task = delivery.task
        assert task.last_attempt_at is not None, task
        assert task.lease_until is not None, task
        waited_s = asyncio.get_running_loop().time() - delivery._received_s
        self.history.deliveries.append(
            Delivered(
                consumer=name,
                task_id=task.id,
                request_id=task.request_id,
                payload=task.payload.decode(),
                token=delivery.token,
                attempt=task.attempts,
                received_us=now_us() - int(waited_s * 1e6),
                leased_us=timestamp_us(task.last_attempt_at),
                lease_until_us=timestamp_us(task.lease_until),
                task_due_us=timestamp_us(task.deliver_at),
                progress=task.progress,
                stored_steps={step.name: step.value for step in task.steps},
            )
        )

    async def call(self, name: str) -> None:
        """Run a consumer that polls for tasks with one `Lease` RPC at a time, while `consuming` is True.

        If the cluster version is 4 or later, the consumer sends about half of its acks and nacks as part of
        the next `Lease` request. It sends the others with the `Settle` RPC.
        """
        generator = self.generator(name)
        loop = asyncio.get_running_loop()
        session = generator.randbytes(16)
        calls = itertools.count(1)
        handling: set[asyncio.Task[None]] = set()
        held: set[int] = set()
        """The tokens of unsettled leases, including those that this consumer has abandoned."""
        outbox: _Outbox = []
        async with self.client(generator) as client:
            while self.consuming or handling:
                sending = outbox.copy()
                outbox.clear()
                max_tasks = generator.randint(1, 8) if self.consuming else 0
                request = pb.LeaseRequest(
                    namespaces=[self.namespace],
                    consumer=name,
                    lease_ms=LEASE // timedelta(milliseconds=1),
                    max_tasks=max_tasks,
                    wait_ms=300,
                    session=session,
                    session_call=next(calls),
                    held=held,
                    acks=[message for message, _ in sending if isinstance(message, pb.Ack)],
                    nacks=[message for message, _ in sending if isinstance(message, pb.Nack)],
                )
                try:
                    reply = await client._connection.call(
                        Rpc.LEASE, request, pb.LeaseResponse, _CLIENT_TIMEOUT_S
                    )
                except Z4Error as error:
                    for _, is_done in sending:
                        is_done.set_exception(error)
                    await asyncio.sleep(0.05)
                    continue
                statuses = {one.lease_token: one.status for one in reply.settled}
                for message, is_done in sending:
                    is_done.set_result(statuses[message.lease_token] == 0)
                for one in reply.deliveries:
                    task = Task._from_message(one.task)
                    delivery = _UnaryDelivery(client, held, task, one.lease_token, loop.time())
                    if generator.random() < 0.5:
                        delivery.outbox = outbox
                    self._record_delivery(name, delivery)
                    handled = asyncio.create_task(self._handle(name, delivery, generator.random()))
                    held.add(delivery.token)
                    handling.add(handled)
                    handled.add_done_callback(handling.discard)

    async def _handle(self, name: str, delivery: AsyncDelivery, chance: float) -> None:
        """Ack, nack, dead-letter, extend or abandon a delivered task.

        `chance` is a random number from 0 to 1 that selects the action.
        """
        generator = random.Random(chance)
        await asyncio.sleep(generator.random() * 0.05)
        reports = generator.randrange(3) if chance > 0.4 else 0
        for number in range(reports):
            await self._send_lease_request(
                name, delivery, LeaseAction.EXTEND, LEASE, f"report {number} of lease {delivery.token}"
            )
        if chance > 0.45:
            await self._run_step(name, delivery, 0)
        if chance < 0.5:
            await self._send_lease_request(name, delivery, LeaseAction.ACK)
        elif chance < 0.65:
            span = timedelta(milliseconds=generator.randrange(400))
            await self._send_lease_request(name, delivery, LeaseAction.NACK, span)
        elif chance < 0.7:
            await self._send_lease_request(name, delivery, LeaseAction.DEAD)
        elif chance < 0.8:
            # Six extensions last longer than the attempt timeout.
            extensions = 6 if chance > 0.76 else 3
            for _ in range(extensions):
                await asyncio.sleep(LEASE.total_seconds() * 0.4)
                await self._send_lease_request(name, delivery, LeaseAction.EXTEND, LEASE)
            await self._send_lease_request(name, delivery, LeaseAction.ACK)
        elif chance < 0.9:
            await asyncio.sleep(LEASE.total_seconds() * generator.uniform(0.9, 1.3))
            if chance > 0.85:
                await self._run_step(name, delivery, 1)
            await self._send_lease_request(name, delivery, LeaseAction.ACK)

    async def _run_step(self, name: str, delivery: AsyncDelivery, skipped: int) -> None:
        """Store one of the steps that the delivery lacks, after skipping the first `skipped` of them."""
        stored = {step.name for step in delivery.task.steps}
        names = (f"step {number}" for number in itertools.count())
        missing = (step for step in names if step not in stored)
        step = next(itertools.islice(missing, skipped, None))
        await self._send_lease_request(name, delivery, LeaseAction.EXTEND, LEASE, step=step)

    async def _send_lease_request(
        self,
        name: str,
        delivery: AsyncDelivery,
        action: LeaseAction,
        span: timedelta = timedelta(0),
        progress: str = "",
        step: str = "",
    ) -> None:
        span_us = span // timedelta(microseconds=1)
        lease_request = LeaseRequest(
            name, delivery.task.id, delivery.token, action, now_us(), span_us, progress=progress, step=step
        )
        self.history.lease_requests.append(lease_request)
        try:
            match action:
                case LeaseAction.ACK:
                    generator = self.generator(f"result {delivery.token}")
                    result = generator.randbytes(generator.choice(_RESULT_SIZES))
                    lease_request.result = digest_result(result)
                    outcomes = await delivery.ack(result)
                case LeaseAction.NACK:
                    outcomes = await delivery.nack("no", delay=span)
                case LeaseAction.DEAD:
                    outcomes = await delivery.dead("poison")
                case LeaseAction.EXTEND if step:
                    outcomes = await delivery.store_step(step, str(delivery.token))
                case LeaseAction.EXTEND if progress:
                    outcomes = await delivery.report_progress(progress)
                case LeaseAction.EXTEND:
                    outcomes = await delivery.extend(span)
            lease_request.outcome = _OUTCOMES[outcomes]
        except Z4Error:
            pass
        finally:
            lease_request.ended_us = now_us()


def timestamp_us(at: datetime) -> int:
    return (at - datetime(1970, 1, 1, tzinfo=UTC)) // timedelta(microseconds=1)


def _instant(at_us: int | None) -> datetime | None:
    return None if at_us is None else datetime(1970, 1, 1, tzinfo=UTC) + timedelta(microseconds=at_us)


class _UnaryDelivery(AsyncDelivery):
    """A task received from a `Lease` RPC, which is acked or nacked with unary RPCs instead of a stream."""

    outbox: _Outbox | None = None
    """If set, the consumer's next `Lease` call sends the ack or nack. Otherwise a `Settle` call does."""

    def __init__(
        self, client: AsyncClient, held: set[int], task: Task, token: int, received_s: float
    ) -> None:
        self._client = client
        self._held = held
        self.task = task
        self.token = token
        self._received_s = received_s

    async def extend(self, lease: timedelta | float | None = None) -> Told:
        assert not isinstance(lease, float | int), "the actors pass only a timedelta"
        return await self._extend((lease or LEASE) // timedelta(milliseconds=1))

    async def report_progress(self, progress: object) -> Told:
        return await self._extend(LEASE // timedelta(milliseconds=1), progress=str(progress))

    async def store_step(self, name: str, value: str = "") -> Told:
        lease_ms = LEASE // timedelta(milliseconds=1)
        extension = pb.Extension(lease_token=self.token, lease_ms=lease_ms, step=name, step_value=value)
        settlement = await self._call(extensions=[extension])
        if settlement.status == StatusCode.FAILED_PRECONDITION.value[0]:
            return Told.STALE
        return Told.DONE if settlement.step == name else Told.UNKNOWN

    async def _extend(self, lease_ms: int, **reported: Any) -> Told:
        extension = pb.Extension(lease_token=self.token, lease_ms=lease_ms, **reported)
        return Told.DONE if await self._send(extensions=[extension]) else Told.STALE

    async def _settle(self, message: pb.Ack | pb.Nack) -> Told:
        is_ack = isinstance(message, pb.Ack)
        if self.outbox is None:
            field = "acks" if is_ack else "nacks"
            is_done = await self._send(**{field: [message]})
        else:
            sent: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
            self.outbox.append((message, sent))
            is_done = await sent
        self._held.discard(self.token)
        if is_done:
            return Told.DONE
        # The client repeats a call whose response was lost, and the first nack may have ended the lease.
        return Told.STALE if is_ack else Told.UNKNOWN

    async def _send(self, **fields: object) -> bool:
        return (await self._call(**fields)).status == 0

    async def _call(self, **fields: Any) -> pb.Settlement:
        request = pb.SettleRequest(namespaces=[self.task.namespace], **fields)
        response = await self._client._connection.call(
            Rpc.SETTLE, request, pb.SettleResponse, _CLIENT_TIMEOUT_S
        )
        return response.settled[0]
