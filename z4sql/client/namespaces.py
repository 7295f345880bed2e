"""Reads and changes the settings and limits of namespaces."""

from __future__ import annotations

import json
import uuid
from collections.abc import AsyncIterator, Sequence
from datetime import datetime
from typing import Final

from z4sql.client.connection import ClusterConnection
from z4sql.client.errors import (
    InvalidArgument,
)
from z4sql.client.model import (
    ConnectedConsumer,
    Limit,
    Namespace,
    build_message,
    set_timestamp,
)
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

_ARGUMENT_NAMES: Final = {"namespace": "name"}


class AsyncNamespaces:
    """The namespace calls of a client, available as ``client.namespaces``."""

    def __init__(self, connection: ClusterConnection, timeout_s: float) -> None:
        """Send calls through `connection`, each with a timeout of `timeout_s`."""
        self._connection = connection
        self._timeout_s = timeout_s

    async def get(self, name: str) -> Namespace:
        """Return the settings and task counts of a namespace.

        Args:
            name: The namespace.

        Raises:
            NotFound: The namespace has never had a task or a setting.
        """
        return Namespace.from_message(
            await self._connection.call(
                Rpc.GET_NAMESPACE,
                build_message(pb.GetNamespaceRequest, _ARGUMENT_NAMES, namespace=name),
                pb.Namespace,
                self._timeout_s,
            )
        )

    async def consumers(self, name: str) -> Sequence[ConnectedConsumer]:
        """List the consumers that are connected to a namespace.

        Args:
            name: The namespace.

        Returns:
            The consumers, sorted by name.
        """
        response = await self._connection.call(
            Rpc.GET_ROWS,
            build_message(pb.GetRowsRequest, _ARGUMENT_NAMES, table="consumers", namespace=name),
            pb.GetRowsResponse,
            self._timeout_s,
        )
        consumers = [
            ConnectedConsumer(row["name"], row["leases"], row["credit"], row["draining"])
            for row in json.loads(response.rows)
        ]
        return sorted(consumers, key=lambda consumer: consumer.name)

    async def set(
        self,
        name: str,
        *,
        ack_deadline_seconds: int | None = None,
        max_attempts: int | None = None,
        min_backoff_ms: int | None = None,
        max_backoff_ms: int | None = None,
        backoff_multiplier: float | None = None,
        retention_seconds: int | None = None,
        max_concurrency: int | None = None,
        rate_limit: float | None = None,
        max_concurrency_per_key: int | None = None,
        rate_limit_per_key: float | None = None,
    ) -> Namespace:
        """Change the given settings of a namespace, and create the namespace if it does not exist.

        Omitted settings are unchanged. The initial values below are those of a new namespace, which has no
        concurrency or rate limits.

        Args:
            name: The namespace, or a pattern such as ``mail.*``. A pattern also applies to future namespaces.
            ack_deadline_seconds: The lease duration for consumers that do not request one (initially 300).
            max_attempts: The number of attempts after which a failing task is dead (initially 20).
            min_backoff_ms: The delay before the first retry (initially 1,000).
            max_backoff_ms: The maximum delay before a retry (initially 3,600,000, which is one hour).
            backoff_multiplier: The factor by which the delay grows with each attempt (initially 2).
            retention_seconds: How long finished tasks are retained (initially 86,400, which is one day).
            max_concurrency: The maximum number of tasks that run concurrently. 0 blocks all tasks, and -1
                removes the limit.
            rate_limit: The maximum rate at which tasks start. 0 removes the limit.
            max_concurrency_per_key: The default concurrency limit of each limit key. -1 removes the limit.
            rate_limit_per_key: The default rate limit of each limit key. 0 removes the limit.

        Returns:
            The namespace after the change.

        Raises:
            InvalidArgument: A setting is out of range. The message names it.
        """
        return await self._update(
            build_message(
                pb.UpdateNamespaceRequest,
                _ARGUMENT_NAMES,
                namespace=name,
                ack_deadline_seconds=ack_deadline_seconds,
                max_attempts=max_attempts,
                min_backoff_ms=min_backoff_ms,
                max_backoff_ms=max_backoff_ms,
                backoff_multiplier=backoff_multiplier,
                retention_seconds=retention_seconds,
                max_concurrency=max_concurrency,
                rate_limit=rate_limit,
                max_concurrency_per_key=max_concurrency_per_key,
                rate_limit_per_key=rate_limit_per_key,
            )
        )

    async def set_limit(
        self,
        name: str,
        limit_key: str,
        *,
        max_concurrency: int | None = None,
        rate_limit: float | None = None,
    ) -> Limit:
        """Override the limits of one limit key, and create the namespace if it does not exist.

        Args:
            name: The namespace.
            limit_key: The limit key.
            max_concurrency: The maximum number of running tasks (default: unchanged). 0 pauses the key, and
                -1 restores the namespace's default for keys.
            rate_limit: The maximum rate at which tasks start (default: unchanged). 0 restores the
                namespace's default for keys.

        Returns:
            The limits and usage of the key after the change.

        Raises:
            InvalidArgument: An argument is invalid. The message names it.
        """
        request = build_message(
            pb.SetLimitRequest,
            _ARGUMENT_NAMES,
            namespace=name,
            limit_key=limit_key,
            max_concurrency=max_concurrency,
            rate_limit=rate_limit,
        )
        response = await self._connection.call(Rpc.SET_LIMIT, request, pb.Limit, self._timeout_s)
        return Limit.from_message(response)

    async def limit(self, name: str, limit_key: str) -> Limit:
        """Return the limits and usage of a limit key. An unused key has the namespace's defaults.

        Args:
            name: The namespace.
            limit_key: The limit key.

        Raises:
            InvalidArgument: `limit_key` is empty.
        """
        request = build_message(pb.ListLimitsRequest, _ARGUMENT_NAMES, namespace=name, limit_key=limit_key)
        if not limit_key:
            raise InvalidArgument("limit_key: is required")
        return Limit.from_message((await self._list_limits(request)).limits[0])

    async def limits(self, name: str) -> AsyncIterator[Limit]:
        """Iterate over the limit keys that have overrides or unfinished tasks.

        Args:
            name: The namespace.

        Yields:
            The limits and usage of each key, shortest name first.
        """
        request = build_message(pb.ListLimitsRequest, _ARGUMENT_NAMES, namespace=name)
        while True:
            page = await self._list_limits(request)
            for message in page.limits:
                yield Limit.from_message(message)
            request.page_token = page.next_page_token
            if not request.page_token:
                return

    async def _list_limits(self, request: pb.ListLimitsRequest) -> pb.ListLimitsResponse:
        return await self._connection.call(Rpc.LIST_LIMITS, request, pb.ListLimitsResponse, self._timeout_s)

    async def delete(self, name: str, *, timeout_s: float | None = None) -> int:
        """Delete a namespace with its tasks, schedules and settings.

        Args:
            name: The namespace.
            timeout_s: The timeout of this call in seconds (default: the client's timeout).

        Returns:
            The number of deleted tasks.

        Raises:
            NotFound: The namespace does not exist.
            OutcomeUnknown: The call was interrupted. Repeat it to delete the rest.
        """
        response = await self._connection.call(
            Rpc.DELETE_NAMESPACE,
            build_message(pb.DeleteNamespaceRequest, _ARGUMENT_NAMES, namespace=name),
            pb.DeleteNamespaceResponse,
            timeout_s or self._timeout_s,
            is_long_running=True,
        )
        return response.tasks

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
        return await self._update(
            build_message(pb.UpdateNamespaceRequest, _ARGUMENT_NAMES, namespace=name, paused=False)
        )

    async def list(self, *, page_size: int = 100) -> AsyncIterator[Namespace]:
        """Iterate over all namespaces.

        Args:
            page_size: The number of namespaces to fetch per call, at most 1,000 (default: 100).

        Yields:
            Each namespace, sorted by name.

        Raises:
            InvalidArgument: `page_size` is out of range.
        """
        token = ""
        while True:
            page = await self._connection.call(
                Rpc.LIST_NAMESPACES,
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
            await self._connection.call(Rpc.UPDATE_NAMESPACE, request, pb.Namespace, self._timeout_s)
        )
