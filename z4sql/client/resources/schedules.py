"""The `Schedule` data class, and the client methods that manage schedules."""

import uuid
import warnings
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta
from typing import Literal, cast

from z4sql.client.connections.connection import ClusterConnection
from z4sql.client.model import build_message, to_ms
from z4sql.model import to_datetime
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import CatchUp, Overlap, TaskState
from z4sql.proto.rpcs import Rpc


@dataclass(slots=True, frozen=True)
class ScheduleOutcome:
    """The outcome of an occurrence, or of consecutive occurrences that were skipped for the same reason.

    Attributes:
        at: The due time of the created task, or the time at which the last occurrence was skipped.
        kind: ``created``, or one of the causes in `Schedule.skipped`.
        count: The number of occurrences.
        task_id: The task that was created, was superseded or caused the skip. It is empty for ``missed``.
        task_state: The current state of that task, or an empty string if it has been deleted.
    """

    at: datetime
    kind: str
    count: int
    task_id: str
    task_state: TaskState | Literal[""]

    @classmethod
    def _from_message(cls, message: pb.ScheduleOutcome) -> ScheduleOutcome:
        """Convert a protobuf message."""
        return cls(
            at=to_datetime(message.at),
            kind=message.kind,
            count=message.count,
            task_id=message.task_id,
            task_state=cast("TaskState", message.task_state),
        )


@dataclass(slots=True, frozen=True)
class Schedule:
    """A recurring schedule that creates tasks. All times are timezone-aware and in UTC.

    Attributes:
        namespace: The namespace of the created tasks.
        name: The name of the schedule within the namespace.
        cron: The cron expression, or an empty string if the schedule uses `every`.
        time_zone: The zone of `cron`, `first_day` and `last_day`.
        every: The interval between two tasks, or None if the schedule uses `cron`.
        first_day: The first day on which the schedule runs, or None for no limit.
        last_day: The last day on which the schedule runs, or None for no limit.
        jitter: The maximum random delay that is added to each task.
        overlap: The behavior while an earlier task is unfinished. See `AsyncSchedules.set`.
        catch_up: The missed runs to create after an outage: ``last``, ``none`` or ``all``.
        catch_up_within: The maximum age of the missed runs that ``all`` creates, or None if it is not set.
        metadata: The metadata of each task.
        payload: The payload of each task.
        priority: The priority of each task.
        group: The group of each task.
        limit_key: The limit key of each task.
        paused: Whether the schedule is paused.
        created_at: The creation time.
        last_at: The most recent occurrence, even if it was skipped because an earlier task was unfinished.
        next_times: Up to five upcoming occurrences. It is empty if the schedule is paused or has ended.
        tasks: The number of tasks created so far, except for those of `run_now`.
        error: The reason why the schedule cannot create tasks. It is empty if the schedule can.
        lateness: The age of the oldest occurrence that has no task yet.
        expire_after: The time after its due time at which a waiting task expires, or None for never.
        skipped: The number of skipped occurrences by cause. ``running`` and ``waiting`` are the state of an
            earlier task, ``missed`` is an outage, and ``superseded`` counts the tasks that were canceled
            because they were still waiting for a retry at the next occurrence.
        recent: Up to ten recent outcomes, newest first.
    """

    namespace: str
    name: str
    cron: str
    time_zone: str
    every: timedelta | None
    first_day: date | None
    last_day: date | None
    jitter: timedelta
    overlap: Overlap
    catch_up: CatchUp
    catch_up_within: timedelta | None
    metadata: Mapping[str, str]
    payload: bytes
    priority: int
    group: str
    limit_key: str
    paused: bool
    created_at: datetime
    last_at: datetime | None
    next_times: tuple[datetime, ...]
    tasks: int
    error: str = ""
    lateness: timedelta = timedelta(0)
    expire_after: timedelta | None = None
    skipped: Mapping[str, int] = field(default_factory=dict)
    recent: tuple[ScheduleOutcome, ...] = ()

    @property
    def is_redacted(self) -> bool:
        """True if the server omitted the stored fields because the caller lacks the ``read`` role."""
        return self.created_at.timestamp() == 0

    @classmethod
    def _from_message(cls, message: pb.Schedule) -> Schedule:
        """Convert a protobuf message."""
        causes = pb.SkippedOccurrences.DESCRIPTOR.fields_by_name
        return cls(
            namespace=message.namespace,
            name=message.name,
            cron=message.cron,
            time_zone=message.time_zone or "UTC",
            every=_decode_optional_duration(message.every_ms),
            first_day=date.fromisoformat(message.first_day) if message.first_day else None,
            last_day=date.fromisoformat(message.last_day) if message.last_day else None,
            jitter=timedelta(milliseconds=message.jitter_ms),
            overlap=cast("Overlap", message.overlap),
            catch_up=cast("CatchUp", message.catch_up),
            catch_up_within=_decode_optional_duration(message.catch_up_within_ms),
            metadata=dict(message.metadata),
            payload=message.payload,
            priority=message.priority,
            group=message.group,
            limit_key=message.limit_key,
            paused=message.paused,
            created_at=to_datetime(message.created_at),
            last_at=to_datetime(message.last_at) if message.HasField("last_at") else None,
            next_times=tuple(map(to_datetime, message.next_times)),
            tasks=message.tasks,
            error=message.error,
            lateness=timedelta(milliseconds=message.lateness_ms),
            expire_after=_decode_optional_duration(message.expire_after_ms),
            skipped={cause: getattr(message.skipped, cause) for cause in causes},
            recent=tuple(map(ScheduleOutcome._from_message, message.recent)),
        )


class AsyncSchedules:
    """The schedule calls of a client, available as ``client.schedules``.

    If a name is omitted, it defaults to the name of the namespace.
    """

    def __init__(self, connection: ClusterConnection, timeout_s: float) -> None:
        self._connection = connection
        self._timeout_s = timeout_s
        self._unnamed: dict[str, tuple[pb.Schedule, datetime]] = {}
        """The definition and creation time of each unnamed schedule that this client has set."""

    async def set(
        self,
        namespace: str,
        *,
        name: str = "",
        cron: str = "",
        every: timedelta | float | None = None,
        time_zone: str = "",
        first_day: date | None = None,
        last_day: date | None = None,
        jitter: timedelta | float = timedelta(0),
        overlap: Overlap | None = None,
        catch_up: CatchUp | None = None,
        catch_up_within: timedelta | float | None = None,
        metadata: Mapping[str, str] | None = None,
        payload: bytes = b"",
        priority: int = 0,
        group: str = "",
        limit_key: str = "",
        expire_after: timedelta | float | None = None,
    ) -> Schedule:
        """Create or update a recurring schedule. Pass either `cron` or `every`.

        The call is idempotent, so it is safe to run at every application startup. An update resets each
        omitted option to its default.

        Args:
            namespace: The namespace of the created tasks.
            name: The name of the schedule within the namespace (default: the name of the namespace). If
                one client gives an unnamed schedule two different definitions, it issues a `UserWarning`.
            cron: A cron expression: minute, hour, day of the month, month and day of the week.
            every: The interval between two tasks, from one second to one year.
            time_zone: The zone of `cron`, `first_day` and `last_day`, such as ``Europe/Berlin`` (default:
                UTC).
            first_day: The first day on which the schedule runs (default: no limit).
            last_day: The last day on which the schedule runs (default: no limit).
            jitter: The maximum random delay that is added to each task (default: none).
            overlap: The behavior while an earlier task is unfinished. ``skip`` creates no task, ``queue``
                makes the new task wait, and ``all`` runs both concurrently. The default is ``skip``. If
                `catch_up` is ``all``, the default is ``queue``, or ``all`` if there is a `group` or
                `limit_key`.
            catch_up: The missed runs to create after an outage: ``last`` (the default), ``none`` or ``all``.
            catch_up_within: The maximum age of the missed runs that ``all`` creates (default: 7 days, but
                the latest missed run at any age).
            metadata: The metadata of each task (default: none).
            payload: The payload of each task (default: empty).
            priority: The priority of each task, from 0 (the default) to 9.
            group: The group of each task (default: none).
            limit_key: The limit key of each task (default: none).
            expire_after: The time after its due time at which a waiting task expires (default: never).

        Returns:
            The stored schedule, including its next run times.

        Raises:
            InvalidArgument: An argument is invalid. The message names it. This includes a new setting that
                cannot do what it appears to say, such as the cron expression ``*/90 * * * *``.
        """
        schedule = build_message(
            pb.Schedule,
            namespace=namespace,
            name=name,
            cron=cron,
            every_ms=_encode_optional_duration(every, "every"),
            time_zone=time_zone,
            first_day=None if first_day is None else first_day.isoformat(),
            last_day=None if last_day is None else last_day.isoformat(),
            jitter_ms=to_ms(jitter, "jitter"),
            overlap=overlap,
            catch_up=catch_up,
            catch_up_within_ms=_encode_optional_duration(catch_up_within, "catch_up_within"),
            metadata=metadata or {},
            payload=payload,
            priority=priority,
            group=group,
            limit_key=limit_key,
            expire_after_ms=_encode_optional_duration(expire_after, "expire_after"),
        )

        request = pb.SetScheduleRequest(schedule=schedule)
        message = await self._connection.call(Rpc.SET_SCHEDULE, request, pb.Schedule, self._timeout_s)
        stored = Schedule._from_message(message)

        # A namespace has only one unnamed schedule, so a second definition is probably a mistake.
        if not name:
            previous, previous_created_at = self._unnamed.get(namespace, (schedule, None))
            self._unnamed[namespace] = (schedule, stored.created_at)

            # The creation time differs if the previous schedule was deleted.
            if previous != schedule and previous_created_at == stored.created_at:
                warnings.warn(
                    f"a second unnamed schedule of {namespace!r} has replaced the first. Give each one its "
                    f"own name=, or pass name={namespace!r} to change this schedule deliberately",
                    stacklevel=2,
                )
        return stored

    async def get(
        self, namespace: str, name: str = "", *, linearizable: bool = False, allow_stale: bool = False
    ) -> Schedule:
        """Return a schedule.

        Args:
            namespace: The namespace of the schedule.
            name: The name of the schedule (default: the name of the namespace).
            linearizable: Whether to see every write that was confirmed before the call (default: False).
            allow_stale: Whether a peer that is cut off or far behind may return old data (default: False).

        Raises:
            NotFound: The schedule does not exist.
        """
        request = build_message(
            pb.GetScheduleRequest,
            namespace=namespace,
            name=name,
            linearizable=linearizable,
            allow_stale=allow_stale,
        )
        message = await self._connection.call(Rpc.GET_SCHEDULE, request, pb.Schedule, self._timeout_s)
        return Schedule._from_message(message)

    async def list(
        self,
        namespace: str = "",
        *,
        page_size: int = 100,
        linearizable: bool = False,
        allow_stale: bool = False,
    ) -> AsyncIterator[Schedule]:
        """Iterate over schedules, sorted by namespace and name.

        Args:
            namespace: The namespace to list (default: all namespaces).
            page_size: The number of schedules to fetch per call, at most 1,000 (default: 100).
            linearizable: Whether to see every write that was confirmed before the call (default: False).
            allow_stale: Whether a peer that is cut off or far behind may return old data (default: False).

        Yields:
            Each schedule.
        """
        request = build_message(
            pb.ListSchedulesRequest,
            namespace=namespace,
            page_size=page_size,
            linearizable=linearizable,
            allow_stale=allow_stale,
        )
        while True:
            page = await self._connection.call(
                Rpc.LIST_SCHEDULES, request, pb.ListSchedulesResponse, self._timeout_s
            )
            for message in page.schedules:
                yield Schedule._from_message(message)

            if not page.next_page_token:
                return
            request.page_token = page.next_page_token

    async def pause(self, namespace: str, name: str = "") -> Schedule:
        """Stop creating tasks until `resume` is called. Occurrences during the pause are skipped permanently.

        Args:
            namespace: The namespace of the schedule.
            name: The name of the schedule (default: the name of the namespace).

        Returns:
            The paused schedule.

        Raises:
            NotFound: The schedule does not exist.
        """
        response = await self._change(namespace, name, "pause")
        return Schedule._from_message(response.schedule)

    async def resume(self, namespace: str, name: str = "") -> Schedule:
        """Resume a paused schedule, starting with its next occurrence from now.

        Args:
            namespace: The namespace of the schedule.
            name: The name of the schedule (default: the name of the namespace).

        Returns:
            The resumed schedule.

        Raises:
            NotFound: The schedule does not exist.
        """
        response = await self._change(namespace, name, "resume")
        return Schedule._from_message(response.schedule)

    async def run_now(self, namespace: str, name: str = "") -> str:
        """Create a task from a schedule immediately, in addition to its regular occurrences.

        Args:
            namespace: The namespace of the schedule.
            name: The name of the schedule (default: the name of the namespace).

        Returns:
            The ID of the new task.

        Raises:
            NotFound: The schedule does not exist.
            PreconditionFailed: An earlier task is unfinished, and the schedule does not allow overlap.
        """
        response = await self._change(namespace, name, "run_now")
        return response.task_id

    async def delete(self, namespace: str, name: str = "") -> None:
        """Delete a schedule. The tasks that it has created are not affected.

        Args:
            namespace: The namespace of the schedule.
            name: The name of the schedule (default: the name of the namespace).

        Raises:
            NotFound: The schedule does not exist.
        """
        await self._change(namespace, name, "delete")

    async def _change(self, namespace: str, name: str, change: str) -> pb.ChangeScheduleResponse:
        request = build_message(
            pb.ChangeScheduleRequest, request_id=uuid.uuid4().hex, namespace=namespace, name=name
        )
        getattr(request, change).SetInParent()
        return await self._connection.call(
            Rpc.CHANGE_SCHEDULE, request, pb.ChangeScheduleResponse, self._timeout_s
        )


def _encode_optional_duration(duration: timedelta | float | None, field_name: str) -> int | None:
    """Return `duration` in milliseconds, or None to leave the field unset."""
    return None if duration is None else to_ms(duration, field_name)


def _decode_optional_duration(duration_ms: int) -> timedelta | None:
    """Return the duration in a field of a message, or None if the field is 0, which means unset."""
    return timedelta(milliseconds=duration_ms) if duration_ms else None
