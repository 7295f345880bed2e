"""Schedules as clients read them, and the calls that pause, resume, run or delete them."""

from __future__ import annotations

import uuid
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from datetime import date, datetime, timedelta

from z4sql.client.connection import ClusterConnection
from z4sql.client.model import instant_of, message_of
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc


@dataclass(slots=True, frozen=True)
class Schedule:
    """Tasks that are made again and again. Instants are aware datetimes in UTC."""

    namespace: str
    name: str
    cron: str
    time_zone: str
    every: timedelta | None
    """Instead of a cron expression."""
    first_day: date | None
    last_day: date | None
    jitter: timedelta
    overlap: str
    catch_up: str
    catch_up_within: timedelta | None
    """With ``catch_up`` all: how far back."""
    metadata: Mapping[str, str]
    payload: bytes
    priority: int
    group: str
    limit_key: str
    paused: bool
    created_at: datetime
    last_at: datetime | None
    """The last time that came, though an earlier task may have been in its way."""
    next_times: tuple[datetime, ...]
    """The next five; none while it is paused, and when it is over."""
    tasks: int
    """How many were made so far."""
    error: str = ""
    """The reason why the schedule cannot create tasks. It is empty if the schedule can."""
    lateness: timedelta = timedelta(0)
    """The age of the oldest occurrence that has no task yet."""

    @property
    def is_redacted(self) -> bool:
        """True if the server omitted the stored fields because the caller lacks the ``read`` role."""
        return self.created_at.timestamp() == 0

    @classmethod
    def from_message(cls, message: pb.Schedule) -> Schedule:
        return cls(
            namespace=message.namespace,
            name=message.name,
            cron=message.cron,
            time_zone=message.time_zone or "UTC",
            every=timedelta(milliseconds=message.every_ms) if message.every_ms else None,
            first_day=date.fromisoformat(message.first_day) if message.first_day else None,
            last_day=date.fromisoformat(message.last_day) if message.last_day else None,
            jitter=timedelta(milliseconds=message.jitter_ms),
            overlap=message.overlap,
            catch_up=message.catch_up,
            catch_up_within=(
                timedelta(milliseconds=message.catch_up_within_ms) if message.catch_up_within_ms else None
            ),
            metadata=dict(message.metadata),
            payload=message.payload,
            priority=message.priority,
            group=message.group,
            limit_key=message.limit_key,
            paused=message.paused,
            created_at=instant_of(message.created_at),
            last_at=instant_of(message.last_at) if message.HasField("last_at") else None,
            next_times=tuple(map(instant_of, message.next_times)),
            tasks=message.tasks,
            error=message.error,
            lateness=timedelta(milliseconds=message.lateness_ms),
        )


class AsyncSchedules:
    """Schedules that are there; `AsyncClient.schedule` makes them.

    The first one of a namespace has its name, and need not be named.
    """

    def __init__(self, connection: ClusterConnection, timeout_s: float) -> None:
        self._connection = connection
        self._timeout_s = timeout_s

    async def get(self, namespace: str, name: str = "") -> Schedule:
        """:raises NotFound:"""
        request = message_of(pb.GetScheduleRequest, namespace=namespace, name=name)
        return Schedule.from_message(
            await self._connection.call(Rpc.GET_SCHEDULE, request, pb.Schedule, self._timeout_s)
        )

    async def list(self, namespace: str = "", *, page_size: int = 100) -> AsyncIterator[Schedule]:
        """Those of a namespace, or all, by namespace and name."""
        request = message_of(pb.ListSchedulesRequest, namespace=namespace, page_size=page_size)
        while True:
            page = await self._connection.call(
                Rpc.LIST_SCHEDULES, request, pb.ListSchedulesResponse, self._timeout_s
            )
            for message in page.schedules:
                yield Schedule.from_message(message)
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token

    async def pause(self, namespace: str, name: str = "") -> Schedule:
        """Make no tasks until `resume`; what is missed is not made up for. :raises NotFound:"""
        return Schedule.from_message((await self._change(namespace, name, "pause")).schedule)

    async def resume(self, namespace: str, name: str = "") -> Schedule:
        """Go on with the next time from now. :raises NotFound:"""
        return Schedule.from_message((await self._change(namespace, name, "resume")).schedule)

    async def run_now(self, namespace: str, name: str = "") -> str:
        """Make a task beside those of its times; its id.

        :raises NotFound: :raises PreconditionFailed: one is not finished, and may not overlap with another.
        """
        return (await self._change(namespace, name, "run_now")).task_id

    async def delete(self, namespace: str, name: str = "") -> None:
        """Its tasks stay. :raises NotFound:"""
        await self._change(namespace, name, "delete")

    async def _change(self, namespace: str, name: str, change: str) -> pb.ChangeScheduleResponse:
        request = message_of(
            pb.ChangeScheduleRequest, request_id=uuid.uuid4().hex, namespace=namespace, name=name
        )
        getattr(request, change).SetInParent()
        return await self._connection.call(
            Rpc.CHANGE_SCHEDULE, request, pb.ChangeScheduleResponse, self._timeout_s
        )
