"""Reads and changes the settings and limits of namespaces."""

import json
import uuid
from collections.abc import AsyncIterator, Mapping, Sequence
from datetime import datetime, timedelta
from types import EllipsisType
from typing import Any, Final

from z4sql.client.connections.connection import BulkCall, ClusterConnection
from z4sql.client.errors import (
    invalid,
)
from z4sql.client.model import (
    ARGUMENT_NAMES,
    Limit,
    build_message,
    encode_duration,
    encode_limit,
    set_timestamp,
    to_timeout_s,
)
from z4sql.model import ConnectedConsumer, Namespace
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import SETTINGS, Setting
from z4sql.proto.rpcs import Rpc

_ARGUMENT_NAMES: Final = {"namespace": "name", **ARGUMENT_NAMES}


class AsyncNamespaces:
    """The namespace calls of a client, available as ``client.namespaces``."""

    def __init__(self, connection: ClusterConnection, timeout_s: float) -> None:
        self._connection = connection
        self._timeout_s = timeout_s

    async def get(self, name: str, *, linearizable: bool = False, allow_stale: bool = False) -> Namespace:
        """Return the settings and task counts of a namespace.

        Args:
            name: The namespace.
            linearizable: Whether to see every write that was confirmed before the call (default: False).
            allow_stale: Whether a peer that is cut off or far behind may return old data (default: False).

        Raises:
            NotFound: The namespace has never had a task or a setting.
        """
        request = build_message(
            pb.GetNamespaceRequest,
            _ARGUMENT_NAMES,
            namespace=name,
            linearizable=linearizable,
            allow_stale=allow_stale,
        )
        message = await self._connection.call(Rpc.GET_NAMESPACE, request, pb.Namespace, self._timeout_s)
        return Namespace._from_message(message)

    async def consumers(self, name: str) -> Sequence[ConnectedConsumer]:
        """List the consumers that are connected to a namespace.

        Args:
            name: The namespace.

        Returns:
            The consumers, sorted by name.
        """
        request = build_message(
            pb.GetRowsRequest, _ARGUMENT_NAMES, table="consumers", namespace=name, allow_large=True
        )
        response = await self._connection.call(Rpc.GET_ROWS, request, pb.GetRowsResponse, self._timeout_s)

        consumers = [
            ConnectedConsumer(row["name"], row["leases"], row["credit"], row["draining"])
            for row in json.loads(response.rows)
        ]
        return sorted(consumers, key=lambda consumer: consumer.name)

    async def set(
        self,
        name: str,
        *,
        ack_deadline: timedelta | float | EllipsisType = ...,
        max_attempts: int | EllipsisType = ...,
        attempt_timeout: timedelta | float | EllipsisType | None = ...,
        max_snoozes: int | EllipsisType = ...,
        min_backoff: timedelta | float | EllipsisType = ...,
        max_backoff: timedelta | float | EllipsisType = ...,
        backoff_multiplier: float | EllipsisType = ...,
        retention: timedelta | float | EllipsisType = ...,
        dead_retention: timedelta | float | EllipsisType = ...,
        max_concurrency: int | EllipsisType | None = ...,
        rate_limit: float | str | EllipsisType | None = ...,
        burst: int | EllipsisType | None = ...,
        max_concurrency_per_key: int | EllipsisType | None = ...,
        rate_limit_per_key: float | str | EllipsisType | None = ...,
        burst_per_key: int | EllipsisType | None = ...,
        on_dead: bool | EllipsisType = ...,
    ) -> Namespace:
        """Change the given settings of a namespace, and create the namespace if it does not exist.

        An omitted setting is unchanged, and None removes a concurrency or rate limit. The initial values
        below are those of a new namespace, which has no concurrency or rate limits.

        Args:
            name: The namespace, or a pattern such as ``mail.*``. A pattern also applies to future namespaces.
            ack_deadline: The lease duration for consumers that do not request one, in whole seconds
                (initially 5 minutes).
            max_attempts: The number of attempts after which a failing task is dead (initially 20).
            attempt_timeout: The time after which an attempt fails, or None for no timeout (initially None).
            max_snoozes: How often a task may be snoozed or released before that counts as a failed attempt
                (initially 1,000).
            min_backoff: The delay before the first retry (initially 1 second).
            max_backoff: The maximum delay before a retry (initially 1 hour).
            backoff_multiplier: The factor by which the delay grows with each attempt (initially 2).
            retention: How long finished tasks are retained, in whole seconds (initially 1 day).
            dead_retention: Replaces `retention` for dead tasks (initially 14 days, or `retention` if that is
                longer).
            max_concurrency: The maximum number of tasks that run concurrently. 0 blocks all tasks.
            rate_limit: The rate at which tasks may start: a positive number per second, or a string such as
                ``"100 per minute"``.
            burst: The number of tasks that `rate_limit` lets start together after an idle period. Without it,
                starts are spaced evenly.
            max_concurrency_per_key: The default concurrency limit of each limit key.
            rate_limit_per_key: The default rate limit of each limit key.
            burst_per_key: The default burst size of each limit key.
            on_dead: Whether each task that becomes dead creates a task in the namespace ``NAME.on_dead``,
                with its payload, its metadata and its error (initially False).

        Returns:
            The namespace after the change.

        Raises:
            InvalidArgument: A setting is out of range. The message names it.
            TypeError: A setting has the wrong type, or is None although it cannot be removed.
        """
        settings = _encode_settings(locals())
        request = build_message(pb.UpdateNamespaceRequest, _ARGUMENT_NAMES, namespace=name, **settings)
        return await self._update(request)

    async def set_limit(
        self,
        name: str,
        limit_key: str,
        *,
        max_concurrency: int | EllipsisType | None = ...,
        rate_limit: float | str | EllipsisType | None = ...,
        burst: int | EllipsisType | None = ...,
    ) -> Limit:
        """Override the limits of one limit key, and create the namespace if it does not exist.

        An omitted limit is unchanged. None removes the override, so that the namespace's default for keys
        applies again.

        Args:
            name: The namespace.
            limit_key: The limit key.
            max_concurrency: The maximum number of tasks that run concurrently. 0 pauses the key.
            rate_limit: The rate at which tasks may start: a positive number per second, or a string such as
                ``"100 per minute"``.
            burst: The number of tasks that `rate_limit` lets start together after an idle period. Without it,
                starts are spaced evenly.

        Returns:
            The limits and usage of the key after the change.

        Raises:
            InvalidArgument: An argument is invalid. The message names it.
        """
        limits = _encode_settings(locals())
        request = build_message(
            pb.SetLimitRequest, _ARGUMENT_NAMES, namespace=name, limit_key=limit_key, **limits
        )
        response = await self._connection.call(Rpc.SET_LIMIT, request, pb.Limit, self._timeout_s)
        return Limit._from_message(response)

    async def limit(
        self, name: str, limit_key: str, *, linearizable: bool = False, allow_stale: bool = False
    ) -> Limit:
        """Return the limits and usage of a limit key. An unused key has the namespace's defaults.

        Args:
            name: The namespace.
            limit_key: The limit key.
            linearizable: Whether to see every write that was confirmed before the call (default: False).
            allow_stale: Whether a peer that is cut off or far behind may return old data (default: False).

        Raises:
            InvalidArgument: `limit_key` is empty.
        """
        request = build_message(
            pb.ListLimitsRequest,
            _ARGUMENT_NAMES,
            namespace=name,
            limit_key=limit_key,
            linearizable=linearizable,
            allow_stale=allow_stale,
        )
        if not limit_key:
            raise invalid("limit_key", "must not be empty")

        response = await self._list_limits(request)
        return Limit._from_message(response.limits[0])

    async def limits(
        self, name: str, *, linearizable: bool = False, allow_stale: bool = False
    ) -> AsyncIterator[Limit]:
        """Iterate over the limit keys that have overrides or unfinished tasks.

        Args:
            name: The namespace.
            linearizable: Whether to see every write that was confirmed before the call (default: False).
            allow_stale: Whether a peer that is cut off or far behind may return old data (default: False).

        Yields:
            The limits and usage of each key, shortest name first.
        """
        request = build_message(
            pb.ListLimitsRequest,
            _ARGUMENT_NAMES,
            namespace=name,
            linearizable=linearizable,
            allow_stale=allow_stale,
        )
        while True:
            page = await self._list_limits(request)
            for message in page.limits:
                yield Limit._from_message(message)

            request.page_token = page.next_page_token
            if not request.page_token:
                return

    async def _list_limits(self, request: pb.ListLimitsRequest) -> pb.ListLimitsResponse:
        return await self._connection.call(Rpc.LIST_LIMITS, request, pb.ListLimitsResponse, self._timeout_s)

    async def delete(
        self, name: str, *, force: bool = False, timeout: timedelta | float | None = None
    ) -> int:
        """Delete a namespace with its tasks, schedules and settings.

        If its tasks can block each other, the namespace is paused first, and stays paused after an error.

        Args:
            name: The namespace.
            force: Whether to delete Celery tasks that have no result yet (default: False).
            timeout: The total timeout. By default, the call continues while it makes progress.

        Returns:
            The number of deleted tasks.

        Raises:
            NotFound: The namespace does not exist.
            PreconditionFailed: A Celery task has no result yet, and `force` is False.
            OutcomeUnknown: The call was interrupted. Repeat it to delete the rest.
        """
        request = build_message(
            pb.DeleteNamespaceRequest, _ARGUMENT_NAMES, namespace=name, allow_partial=True, force=force
        )
        total_timeout_s = None if timeout is None else to_timeout_s(timeout)
        bulk = BulkCall(self._timeout_s, total_timeout_s)

        # A call may delete only some of the tasks, so repeat it until the namespace is gone.
        while True:
            with bulk.next_part() as part_timeout_s:
                response = await self._connection.call(
                    Rpc.DELETE_NAMESPACE,
                    request,
                    pb.DeleteNamespaceResponse,
                    part_timeout_s,
                    is_long_running=True,
                )

            bulk.count += response.tasks
            if not response.is_partial:
                return bulk.count

    async def pause(self, name: str, *, until: datetime | None = None) -> Namespace:
        """Stop delivering the tasks of a namespace.

        Args:
            name: The namespace.
            until: The time at which delivery resumes, with a time zone (default: when `resume` is called).

        Returns:
            The namespace after the change.

        Raises:
            ValueError: `until` has no time zone.
        """
        request = build_message(pb.UpdateNamespaceRequest, _ARGUMENT_NAMES, namespace=name, paused=True)

        # The epoch means an indefinite pause. It overwrites the end time of an earlier pause.
        request.paused_until.seconds = 0
        if until is not None:
            set_timestamp(request.paused_until, until, "until")

        return await self._update(request)

    async def resume(self, name: str) -> Namespace:
        """Resume delivery in a paused namespace.

        Args:
            name: The namespace.

        Returns:
            The namespace after the change.
        """
        request = build_message(pb.UpdateNamespaceRequest, _ARGUMENT_NAMES, namespace=name, paused=False)
        return await self._update(request)

    async def list(
        self, *, page_size: int = 100, linearizable: bool = False, allow_stale: bool = False
    ) -> AsyncIterator[Namespace]:
        """Iterate over all namespaces.

        Args:
            page_size: The number of namespaces to fetch per call, at most 1,000 (default: 100).
            linearizable: Whether to see every write that was confirmed before the call (default: False).
            allow_stale: Whether a peer that is cut off or far behind may return old data (default: False).

        Yields:
            Each namespace, sorted by name.

        Raises:
            InvalidArgument: `page_size` is out of range.
        """
        request = pb.ListNamespacesRequest(
            page_size=page_size, linearizable=linearizable, allow_stale=allow_stale
        )
        while True:
            page = await self._connection.call(
                Rpc.LIST_NAMESPACES, request, pb.ListNamespacesResponse, self._timeout_s
            )
            for message in page.namespaces:
                yield Namespace._from_message(message)

            if not page.next_page_token:
                return
            request.page_token = page.next_page_token

    async def _update(self, request: pb.UpdateNamespaceRequest) -> Namespace:
        request.request_id = uuid.uuid4().hex
        message = await self._connection.call(Rpc.UPDATE_NAMESPACE, request, pb.Namespace, self._timeout_s)
        return Namespace._from_message(message)


def _encode_settings(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the request fields for the settings among a method's `arguments` that are not omitted (``...``).

    Raises:
        InvalidArgument: A value is negative, or would remove a limit although it is not None.
        TypeError: A value is None, but the setting cannot be removed.
    """
    fields = {}
    for row in SETTINGS:
        argument = arguments.get(row.attribute, ...)
        if argument is ...:
            continue

        value = _encode_setting(row, argument)
        if row.is_rate and isinstance(value, str):
            fields[f"{row.name}_text"] = value  # The cluster parses a rate such as "100 per minute".
        else:
            fields[row.name] = value
    return fields


def _encode_setting(row: Setting, value: Any) -> Any:
    """Return the value to send for the setting `row`. This raises the errors of `_encode_settings`."""
    if value is None and row.unset is not None:
        return row.unset
    if row.unit:
        return encode_duration(row, value)

    if row.is_boolean and not isinstance(value, bool):
        raise TypeError(f"{row.name}: must be True or False, got {value!r}")
    if value is None:
        raise TypeError(f"{row.name}: must be a number, got None; omit it to leave the setting unchanged")

    # Only None may remove a limit, so reject the other values that the cluster could take for a removal.
    if row.unset == -1:
        return encode_limit(value, row.name)
    if row.is_limit:
        is_not_positive = isinstance(value, int | float) and not value > 0  # This includes NaN.
        if value == "" or is_not_positive:
            raise invalid(row.name, f"must be positive, got {value!r}; pass None to remove the limit")
    return value
