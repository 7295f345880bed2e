"""The asyncio client: follows the leader, batches by itself, repeats what may be repeated."""

from __future__ import annotations

import asyncio
import json
import math
import uuid
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from datetime import date, datetime, timedelta
from numbers import Real
from types import TracebackType
from typing import Final, Self

from z4sql.client.connection import Access, ClusterConnection, Tls, TokenFile
from z4sql.client.consumer import Consumer
from z4sql.client.errors import (
    AccessDenied,
    InvalidTask,
    NotDone,
    Overloaded,
    Unfinished,
    UniqueKeyHeld,
    UnknownToken,
    Z4Error,
    error_of,
)
from z4sql.client.keys import AsyncKeys
from z4sql.client.model import (
    ConnectedConsumer,
    Limit,
    Namespace,
    NewTask,
    Task,
    message_of,
    milliseconds,
    set_instant,
)
from z4sql.client.quotas import AsyncQuotas
from z4sql.client.schedules import AsyncSchedules, Schedule
from z4sql.proto import z4_pb2 as pb

Created = list[str | Z4Error]
_WAIT_S: Final = 2.0
"""For one answer: a peer that is silent for longer is given up."""
ALL: Final = "all"
"""Instead of the states or ids of some tasks."""


class AsyncClient:
    """Talks to a cluster by any of its peers' service addresses.

    Writes carry a request id and are retried with it until ``timeout_s`` is over, across failover: an
    answered create happened exactly once. Use as an async context manager, or call ``close``.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] = "127.0.0.1:6355",
        *,
        timeout_s: float = 10.0,
        token: str | TokenFile = "",
        tls: Tls | None = None,
    ) -> None:
        """``token`` and ``tls``: for clusters that ask who is there. A token needs TLS off this machine.

        :raises ValueError: for what is no endpoint, or no time.
        """
        given: object = timeout_s
        if not isinstance(given, Real) or not timeout_s > 0:
            raise ValueError(f"timeout_s must be a number of seconds above 0, is {timeout_s!r}")
        self._connection = ClusterConnection(
            [endpoints] if isinstance(endpoints, str) else endpoints, Access(token, tls)
        )
        self._timeout_s = timeout_s
        self._batcher = Batcher(self._create_batch)
        self.namespaces = AsyncNamespaces(self._connection, timeout_s)
        """Settings of namespaces."""
        self.quotas = AsyncQuotas(self._connection, timeout_s)
        """Quotas of namespaces and patterns."""
        self.schedules = AsyncSchedules(self._connection, timeout_s)
        """Schedules that are there; `schedule` makes them."""
        self.keys = AsyncKeys(self._connection, timeout_s)
        """Keys and values beside the tasks."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Send what is queued, then close the channels."""
        await self._batcher.drain()
        await self._connection.close()

    async def hang_up(self) -> None:
        """Close the channels, for a fork. What was under way is tried again, on new ones."""
        await self._connection.hang_up()

    def begin_anew(self) -> None:
        """Be the client of a child process; what the parent had under way is the parent's."""
        self._connection.begin_anew()
        self._batcher = Batcher(self._create_batch)

    async def create(
        self,
        namespace: str,
        *,
        deliver_at: datetime | None = None,
        delay: timedelta | None = None,
        metadata: Mapping[str, str] | None = None,
        payload: bytes = b"",
        request_id: str = "",
        expire_at: datetime | None = None,
        priority: int = 0,
        group: str = "",
        limit_key: str = "",
        unique_key: str = "",
        unique_for: timedelta | None = None,
        on_existing: str = "skip",
    ) -> str:
        """Create a task and return its id once it is durable on a majority; see `NewTask`.

        Concurrent calls travel together.

        :raises Z4Error: see `z4sql.client.errors`.
        """
        task = NewTask(
            *(namespace, deliver_at, delay, metadata or {}, payload, request_id, expire_at),
            priority=priority,
            group=group,
            limit_key=limit_key,
            unique_key=unique_key,
            unique_for=unique_for,
            on_existing=on_existing,
        )
        request = task.to_request()
        self._connection.enter_loop()
        return await self._batcher.add(request)

    async def schedule(
        self,
        namespace: str,
        *,
        name: str = "",
        cron: str = "",
        every: timedelta | None = None,
        time_zone: str = "",
        first_day: date | None = None,
        last_day: date | None = None,
        jitter: timedelta = timedelta(0),
        overlap: str = "",
        catch_up: str = "",
        catch_up_within: timedelta | None = None,
        metadata: Mapping[str, str] | None = None,
        payload: bytes = b"",
        priority: int = 0,
        group: str = "",
        limit_key: str = "",
    ) -> Schedule:
        """Make a task again and again: at the times of a ``cron`` expression, or ``every`` so long.

        Say it at each start of your program: the schedule of that name is changed to this, and goes on. Give
        a ``name`` where a namespace has several; the first one has that of its namespace.

        ``time_zone``: as ``Europe/Berlin``, else UTC. ``first_day`` and ``last_day`` belong to it.
        ``jitter``: up to so much later. ``overlap``, while an earlier task of it is not finished: ``skip``
        makes none, ``queue`` lets it wait, ``all`` runs it beside. ``catch_up``, after an outage: ``last``
        makes one task, ``none``, or ``all`` of those missed ``catch_up_within``.

        :raises InvalidTask: naming what cannot be.
        """
        schedule = message_of(
            pb.Schedule,
            namespace=namespace,
            name=name,
            cron=cron,
            every_ms=None if every is None else milliseconds(every, "every"),
            time_zone=time_zone,
            first_day=None if first_day is None else first_day.isoformat(),
            last_day=None if last_day is None else last_day.isoformat(),
            jitter_ms=milliseconds(jitter, "jitter"),
            overlap=overlap,
            catch_up=catch_up,
            catch_up_within_ms=(
                None if catch_up_within is None else milliseconds(catch_up_within, "catch_up_within")
            ),
            metadata=metadata or {},
            payload=payload,
            priority=priority,
            group=group,
            limit_key=limit_key,
        )
        request = pb.SetScheduleRequest(schedule=schedule)
        return Schedule.from_message(
            await self._connection.call("/z4.Schedules/SetSchedule", request, pb.Schedule, self._timeout_s)
        )

    async def create_many(self, tasks: Iterable[NewTask]) -> Created:
        """Create a batch (some hundreds are ideal); for each task its id or its own error.

        What is too large for one command goes in several, one after the other; when one of them fails its
        tasks have its error.

        :raises Z4Error: when the batch as a whole was not carried out.
        """
        created: Created = []
        requests = [task.to_request() for task in tasks]
        for group in cut(requests):
            if len(group) == 1 and (refused := too_large(group[0], group[0].ByteSize())) is not None:
                created.append(refused)
                continue
            try:
                created += await self._create_batch(group)
            except Z4Error as error:
                if not created:
                    raise
                created += [error] * len(group)
        return created

    async def get(self, namespace: str, task_id: str, *, linearizable: bool = False) -> Task:
        """Read one task, with the newest events of its life. :raises NotFound:"""
        request = message_of(
            pb.GetTaskRequest, namespace=namespace, task_id=task_id, linearizable=linearizable
        )
        return Task.from_message(
            await self._connection.call("/z4.Collection/GetTask", request, pb.Task, self._timeout_s)
        )

    async def wait(self, namespace: str, task_id: str, *, timeout_s: float | None = None) -> bytes:
        """Wait until a task is done; what its worker left, empty when that was nothing.

        ``timeout_s`` None: for as long as it takes.

        :raises NotDone: it ended otherwise. :raises Unfinished: not within ``timeout_s``.
        :raises NotFound: also when it was finished and forgotten.
        """
        loop = asyncio.get_running_loop()
        until_s = math.inf if timeout_s is None else loop.time() + timeout_s
        while True:
            wait_s = min(max(until_s - loop.time(), 0.001), _WAIT_S)
            request = message_of(
                pb.WaitTaskRequest, namespace=namespace, task_id=task_id, wait_ms=math.ceil(wait_s * 1000)
            )
            task = await self._connection.call(
                "/z4.Collection/WaitTask", request, pb.Task, self._timeout_s + wait_s
            )
            if task.state == "done":
                return task.result
            if task.HasField("finished_at"):
                raise NotDone(task.state, task.last_error)
            if loop.time() >= until_s:
                raise Unfinished(f"the task is {task.state}, and not finished within {timeout_s} s")

    async def list(
        self,
        namespace: str,
        *,
        deliver_from: datetime | None = None,
        deliver_to: datetime | None = None,
        states: Sequence[str] = ALL,
        with_payload: bool = False,
        page_size: int = 500,
    ) -> AsyncIterator[Task]:
        """Tasks with deliver_at in ``[deliver_from, deliver_to)``, in its order, page by page.

        Payloads are empty unless ``with_payload``. ``states``: any of them; an empty sequence is refused.
        """
        request = message_of(
            pb.ListTasksRequest,
            namespace=namespace,
            states=_selected("states", states),
            with_payload=with_payload,
            page_size=page_size,
        )
        _set_range(request, deliver_from, deliver_to)
        while True:
            page = await self._connection.call(
                "/z4.Collection/ListTasks", request, pb.ListTasksResponse, self._timeout_s
            )
            for message in page.tasks:
                yield Task.from_message(message)
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token

    async def cancel(self, namespace: str, task_id: str, *, etag: str = "", request_id: str = "") -> Task:
        """Scheduled or leased: canceled. :raises NotFound: :raises PreconditionFailed:"""
        request = _change(namespace, task_id, etag, request_id)
        request.cancel.SetInParent()
        return await self._carry_out(request)

    async def reschedule(
        self, namespace: str, task_id: str, deliver_at: datetime, *, etag: str = "", request_id: str = ""
    ) -> Task:
        """A new time for a scheduled task; its id stays. :raises NotFound: :raises PreconditionFailed:"""
        request = _change(namespace, task_id, etag, request_id)
        set_instant(request.reschedule, deliver_at, "deliver_at")
        return await self._carry_out(request)

    async def run_now(self, namespace: str, task_id: str, *, etag: str = "", request_id: str = "") -> Task:
        """A scheduled task is due at once; attempts stay. :raises NotFound: :raises PreconditionFailed:"""
        request = _change(namespace, task_id, etag, request_id)
        request.run_now.SetInParent()
        return await self._carry_out(request)

    async def update(
        self,
        namespace: str,
        task_id: str,
        *,
        metadata: Mapping[str, str] | None = None,
        payload: bytes | None = None,
        etag: str = "",
        request_id: str = "",
    ) -> Task:
        """Replace what is given of a scheduled task; metadata as a whole.

        :raises NotFound: :raises PreconditionFailed:
        """
        request = _change(namespace, task_id, etag, request_id)
        pairs = None
        if metadata is not None:
            pairs = message_of(pb.TaskMetadata, {"pairs": "metadata"}, pairs=metadata)
        request.update.CopyFrom(message_of(pb.TaskUpdate, metadata=pairs, payload=payload))
        return await self._carry_out(request)

    async def redrive(self, namespace: str, task_id: str, *, etag: str = "", request_id: str = "") -> Task:
        """Dead, expired or canceled: due at once, with attempts from 0.

        :raises NotFound: :raises PreconditionFailed:
        """
        request = _change(namespace, task_id, etag, request_id)
        request.redrive.SetInParent()
        return await self._carry_out(request)

    async def remove(self, namespace: str, task_id: str, *, etag: str = "", request_id: str = "") -> None:
        """Forget the task. :raises NotFound: :raises PreconditionFailed:"""
        request = _change(namespace, task_id, etag, request_id)
        request.remove.SetInParent()
        await self._carry_out(request)

    async def change_tasks(
        self,
        namespace: str,
        change: str,
        *,
        deliver_from: datetime | None = None,
        deliver_to: datetime | None = None,
        task_ids: Sequence[str] = ALL,
        states: Sequence[str] = ALL,
        dry_run: bool = False,
        timeout_s: float | None = None,
    ) -> int:
        """Purge, cancel, run_now or redrive all tasks of a range; how many were (or would be) changed.

        ``task_ids``: only these, instead of a range; at most 10 000.
        ``states``: only these, of those that allow the change. It is made in steps, and is not repeated by
        itself.

        :raises InvalidTask: also when ``task_ids`` or ``states`` is empty, which never means all.
        :raises OutcomeUnknown: when it broke off, with the number changed by then, if known: ask again.
        """
        request = message_of(
            pb.ChangeTasksRequest,
            namespace=namespace,
            change=change,
            task_ids=_selected("task_ids", task_ids),
            states=_selected("states", states),
            dry_run=dry_run,
        )
        _set_range(request, deliver_from, deliver_to)
        response = await self._connection.call(
            "/z4.Collection/ChangeTasks",
            request,
            pb.ChangeTasksResponse,
            timeout_s or self._timeout_s,
            patient=True,
        )
        return response.changed

    def consume(
        self,
        namespaces: str | Sequence[str],
        *,
        credit: int = 100,
        lease: timedelta | None = None,
        limit: int | None = None,
        name: str = "",
        says_begun: bool = False,
    ) -> Consumer:
        """A consumer: ``async with client.consume("emails") as tasks: async for delivery in tasks: ...``

        ``credit``: how many tasks it holds at most. ``lease``: how long it may take for each before the
        cluster gives it to another; None: the namespace's ack deadline. ``limit``: iteration ends after so
        many. ``name`` is shown as lease owner. ``says_begun``: you call `Delivery.begin` for each task; a
        lease that runs out before that uses up no attempt.
        """
        return Consumer(
            self._connection,
            [namespaces] if isinstance(namespaces, str) else namespaces,
            name=name,
            credit=credit,
            lease=lease,
            limit=limit,
            says_begun=says_begun,
            timeout_s=self._timeout_s,
        )

    async def cluster_info(self) -> pb.ClusterInfo:
        """Members, leader and log positions, as the answering peer knows them."""
        return await self._connection.call(
            "/z4.Admin/GetClusterInfo", pb.GetClusterInfoRequest(), pb.ClusterInfo, self._timeout_s
        )

    async def _carry_out(self, request: pb.ChangeTaskRequest) -> Task:
        response = await self._connection.call(
            "/z4.Collection/ChangeTask", request, pb.ChangeTaskResponse, self._timeout_s
        )
        return Task.from_message(response.task)

    async def _create_batch(self, requests: Sequence[pb.CreateTaskRequest]) -> Created:
        """One command. :raises Z4Error: when it was not carried out."""
        batch = pb.CreateTasksRequest(request_id=uuid.uuid4().hex, tasks=requests)
        try:
            response = await self._connection.call(
                "/z4.Collection/CreateTasks", batch, pb.CreateTasksResponse, self._timeout_s
            )
        except UnknownToken:
            raise
        except AccessDenied as denied:
            return await self._create_by_namespace(requests, denied)
        return [refusal_of(result) if result.status else result.task_id for result in response.results]

    async def _create_by_namespace(
        self, requests: Sequence[pb.CreateTaskRequest], denied: AccessDenied
    ) -> Created:
        """A batch is refused for one namespace that is not the caller's: the others go by themselves.

        :raises AccessDenied: when all are refused.
        """
        created: Created = [denied] * len(requests)
        namespaces = dict.fromkeys(request.namespace for request in requests)
        for namespace in namespaces if len(namespaces) > 1 else ():
            positions = [at for at, request in enumerate(requests) if request.namespace == namespace]
            try:
                outcomes = await self._create_batch([requests[at] for at in positions])
            except Z4Error as error:
                outcomes = [error] * len(positions)
            for at, outcome in zip(positions, outcomes, strict=True):
                created[at] = outcome
        if all(isinstance(outcome, AccessDenied) for outcome in created):
            raise denied
        return created


def refusal_of(result: pb.CreateTaskResult) -> Z4Error:
    """Why a task of a batch was not created."""
    if result.task_id:
        return UniqueKeyHeld(result.message, result.task_id)
    return error_of(result.status, result.message, result.reason)


def _change(namespace: str, task_id: str, etag: str, request_id: str) -> pb.ChangeTaskRequest:
    """Repeated with its request id, a change happens once."""
    return message_of(
        pb.ChangeTaskRequest,
        request_id=request_id or uuid.uuid4().hex,
        namespace=namespace,
        task_id=task_id,
        etag=etag,
    )


def _selected(field: str, given: Sequence[str]) -> Sequence[str]:
    """As requests have it, where none means all. :raises InvalidTask: :raises TypeError: naming ``field``."""
    if isinstance(given, str) and given == ALL:
        return ()
    if not isinstance(given, Sequence) or isinstance(given, str | bytes):
        raise TypeError(f"{field}: must be a sequence, is {type(given).__name__}")
    if not given:
        raise InvalidTask(f"{field}: selects nothing; leave it out for all")
    return given


def _set_range(
    request: pb.ListTasksRequest | pb.ChangeTasksRequest,
    deliver_from: datetime | None,
    deliver_to: datetime | None,
) -> None:
    if deliver_from is not None:
        # Python keeps `from` for itself.
        set_instant(getattr(request, "from"), deliver_from, "deliver_from")
    if deliver_to is not None:
        set_instant(request.to, deliver_to, "deliver_to")


_NAMES: Final = {"namespace": "name"}


class AsyncNamespaces:
    """Reads ask any peer; changes are carried out by the leader."""

    def __init__(self, connection: ClusterConnection, timeout_s: float) -> None:
        self._connection = connection
        self._timeout_s = timeout_s

    async def get(self, name: str) -> Namespace:
        """:raises NotFound: when nothing was ever created or set in it."""
        return Namespace.from_message(
            await self._connection.call(
                "/z4.Admin/GetNamespace",
                message_of(pb.GetNamespaceRequest, _NAMES, namespace=name),
                pb.Namespace,
                self._timeout_s,
            )
        )

    async def consumers(self, name: str) -> Sequence[ConnectedConsumer]:
        """Those that are connected to a namespace now, by name."""
        answer = await self._connection.call(
            "/z4.Admin/GetRows",
            message_of(pb.GetRowsRequest, _NAMES, table="consumers", namespace=name),
            pb.GetRowsResponse,
            self._timeout_s,
        )
        found = [
            ConnectedConsumer(row["name"], row["leases"], row["credit"], row["draining"])
            for row in json.loads(answer.rows)
        ]
        return sorted(found, key=lambda one: one.name)

    async def set(
        self,
        name: str,
        *,
        ack_deadline_seconds: int | None = None,
        attempts_max: int | None = None,
        backoff_min_ms: int | None = None,
        backoff_max_ms: int | None = None,
        backoff_multiplier: float | None = None,
        retention_seconds: int | None = None,
        running_max: int | None = None,
        starts_per_second: float | None = None,
        key_running_max: int | None = None,
        key_starts_per_second: float | None = None,
    ) -> Namespace:
        """Change what is given, leave the rest; the namespace comes into being if it is new.

        ``running_max`` -1 and ``starts_per_second`` 0 take a limit away, as do those for each limit key.

        :raises InvalidTask: naming the setting that is out of its limits.
        """
        return await self._update(
            message_of(
                pb.UpdateNamespaceRequest,
                _NAMES,
                namespace=name,
                ack_deadline_seconds=ack_deadline_seconds,
                attempts_max=attempts_max,
                backoff_min_ms=backoff_min_ms,
                backoff_max_ms=backoff_max_ms,
                backoff_multiplier=backoff_multiplier,
                retention_seconds=retention_seconds,
                running_max=running_max,
                starts_per_second=starts_per_second,
                key_running_max=key_running_max,
                key_starts_per_second=key_starts_per_second,
            )
        )

    async def set_limit(
        self,
        name: str,
        limit_key: str,
        *,
        running_max: int | None = None,
        starts_per_second: float | None = None,
    ) -> Limit:
        """Give the tasks under one limit key limits of their own; what is not given stays.

        ``running_max`` 0 holds them; -1, and ``starts_per_second`` 0: as the namespace says for each key. The
        namespace comes into being if it is new.
        """
        request = message_of(
            pb.SetLimitRequest,
            _NAMES,
            namespace=name,
            limit_key=limit_key,
            running_max=running_max,
            starts_per_second=starts_per_second,
        )
        answer = await self._connection.call("/z4.Admin/SetLimit", request, pb.Limit, self._timeout_s)
        return Limit.from_message(answer)

    async def limit(self, name: str, limit_key: str) -> Limit:
        """How one limit key stands; one that nobody used has the limits of the namespace for each key."""
        request = message_of(pb.ListLimitsRequest, _NAMES, namespace=name, limit_key=limit_key)
        if not limit_key:
            raise InvalidTask("limit_key: is required")
        return Limit.from_message((await self._limits(request)).limits[0])

    async def limits(self, name: str) -> AsyncIterator[Limit]:
        """The limit keys that have limits of their own, or unfinished tasks; short names first."""
        request = message_of(pb.ListLimitsRequest, _NAMES, namespace=name)
        while True:
            page = await self._limits(request)
            for message in page.limits:
                yield Limit.from_message(message)
            request.page_token = page.next_page_token
            if not request.page_token:
                return

    async def _limits(self, request: pb.ListLimitsRequest) -> pb.ListLimitsResponse:
        return await self._connection.call(
            "/z4.Admin/ListLimits", request, pb.ListLimitsResponse, self._timeout_s
        )

    async def delete(self, name: str, *, timeout_s: float | None = None) -> int:
        """Forget a namespace with its tasks, schedules and settings; how many tasks it had.

        :raises NotFound: :raises OutcomeUnknown: when it broke off: ask again for the rest.
        """
        response = await self._connection.call(
            "/z4.Admin/DeleteNamespace",
            message_of(pb.DeleteNamespaceRequest, _NAMES, namespace=name),
            pb.DeleteNamespaceResponse,
            timeout_s or self._timeout_s,
            patient=True,
        )
        return response.tasks

    async def pause(self, name: str, *, until: datetime | None = None) -> Namespace:
        """Deliver nothing: until `resume`, or until ``until``."""
        request = message_of(pb.UpdateNamespaceRequest, _NAMES, namespace=name, paused=True)
        # The epoch stands for no end: a former pause's end must not stay.
        request.paused_until.seconds = 0
        if until is not None:
            set_instant(request.paused_until, until, "until")
        return await self._update(request)

    async def resume(self, name: str) -> Namespace:
        """Deliver again."""
        return await self._update(message_of(pb.UpdateNamespaceRequest, _NAMES, namespace=name, paused=False))

    async def list(self, *, page_size: int = 100) -> AsyncIterator[Namespace]:
        """All namespaces, by name."""
        token = ""
        while True:
            page = await self._connection.call(
                "/z4.Admin/ListNamespaces",
                pb.ListNamespacesRequest(page_size=page_size, page_token=token),
                pb.ListNamespacesResponse,
                self._timeout_s,
            )
            for message in page.namespaces:
                yield Namespace.from_message(message)
            token = page.next_page_token
            if not token:
                return

    async def _update(self, request: pb.UpdateNamespaceRequest) -> Namespace:
        request.request_id = uuid.uuid4().hex
        return Namespace.from_message(
            await self._connection.call("/z4.Admin/UpdateNamespace", request, pb.Namespace, self._timeout_s)
        )


_Waiting = tuple[pb.CreateTaskRequest, int, asyncio.Future[str]]
"""A request, its size in bytes, and who waits for its task's id."""
Send = Callable[[list[pb.CreateTaskRequest]], Awaitable[Created]]

BATCH_TASKS_MAX = 500
BATCH_BYTES = 4 << 20
"""A batch ends with the task that reaches it: the cluster takes commands of up to 8 MiB."""
COMMAND_TASKS_MAX = 1_000
"""So many tasks the cluster takes in one command."""
BATCHES_IN_FLIGHT_MAX = 2
QUEUED_TASKS_MAX = 100_000


def cut(requests: Sequence[pb.CreateTaskRequest]) -> Iterator[Sequence[pb.CreateTaskRequest]]:
    """Groups that fit a command each, in order; one when there are none."""
    begin = size = 0
    for at, request in enumerate(requests):
        of_task = request.ByteSize()
        if at > begin and (size + of_task > BATCH_BYTES or at - begin == COMMAND_TASKS_MAX):
            yield requests[begin:at]
            begin, size = at, 0
        size += of_task
    yield requests[begin:]


def too_large(request: pb.CreateTaskRequest, size: int) -> InvalidTask | None:
    """Why a task of so many bytes is not sent: no cluster takes it, and some would say that they are busy."""
    if size <= BATCH_BYTES:
        return None
    field = "payload" if len(request.payload) > size // 2 else "metadata"
    return InvalidTask(f"{field}: is too large, it makes a task of {size} bytes")


class Batcher:
    """A lone task goes at once; under load batches grow. Each call's future ends exactly once."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._queue: deque[_Waiting] = deque()
        self._in_flight: set[asyncio.Task[None]] = set()
        self._loop: asyncio.AbstractEventLoop | None = None

    def add(self, request: pb.CreateTaskRequest) -> asyncio.Future[str]:
        """The future of the task's id.

        :raises Overloaded: when the queue is full. :raises InvalidTask: for a task so large that the others
            of its batch would be refused with it.
        """
        self._enter_loop()
        size = request.ByteSize()
        if (refused := too_large(request, size)) is not None:
            raise refused
        if len(self._queue) >= QUEUED_TASKS_MAX:
            raise Overloaded(f"{QUEUED_TASKS_MAX} tasks are waiting to be sent")
        future: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._queue.append((request, size, future))
        self._pump()
        return future

    async def drain(self) -> None:
        """Wait until nothing is queued or on its way."""
        self._enter_loop()
        while self._in_flight:
            await asyncio.wait(self._in_flight)

    def _enter_loop(self) -> None:
        """Forget what was on its way on a loop that is over: it never ends."""
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            self._loop = loop
            self._queue.clear()
            self._in_flight.clear()

    def _pump(self) -> None:
        while self._queue and len(self._in_flight) < BATCHES_IN_FLIGHT_MAX:
            sending = asyncio.create_task(self._run(self._take()))
            self._in_flight.add(sending)
            sending.add_done_callback(self._sent)

    def _take(self) -> list[_Waiting]:
        """What goes next, as one batch."""
        batch: list[_Waiting] = []
        size = 0
        while self._queue and len(batch) < BATCH_TASKS_MAX and size < BATCH_BYTES:
            one = self._queue.popleft()
            batch.append(one)
            size += one[1]
        return batch

    def _sent(self, sending: asyncio.Task[None]) -> None:
        self._in_flight.discard(sending)
        self._pump()

    async def _run(self, batch: list[_Waiting]) -> None:
        try:
            created = await self._send([request for request, _, _ in batch])
            for (_, _, future), result in zip(batch, created, strict=True):
                if future.done():
                    continue
                if isinstance(result, Z4Error):
                    future.set_exception(result)
                else:
                    future.set_result(result)
        except (Exception, asyncio.CancelledError) as error:
            # Whatever it is: nobody may wait for ever.
            for _, _, future in batch:
                if not future.done():
                    future.set_exception(error)
