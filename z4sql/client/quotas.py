"""Quotas on the number and size of stored tasks."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass
from types import EllipsisType

from z4sql.client.connection import ClusterConnection
from z4sql.client.model import build_message, encode_limit
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc


@dataclass(slots=True, frozen=True)
class Quota:
    """The limits and the usage of a namespace, or of all namespaces that match a pattern together.

    Attributes:
        namespace: The namespace or pattern.
        max_tasks: The maximum number of stored tasks in any state, or None if there is no limit.
        max_bytes: The maximum total size of their payloads and metadata, or None if there is no limit.
        used_tasks: The number of stored tasks.
        used_bytes: Their total size.
        measuring: True while tasks that are older than the quota are being measured. Until then,
            ``used_bytes`` is a lower bound.
    """

    namespace: str
    max_tasks: int | None
    max_bytes: int | None
    used_tasks: int
    used_bytes: int
    measuring: bool

    @classmethod
    def from_message(cls, message: pb.Quota) -> Quota:
        """Convert a protobuf message."""
        return cls(
            namespace=message.namespace,
            max_tasks=message.max_tasks if message.HasField("max_tasks") else None,
            max_bytes=message.max_bytes if message.HasField("max_bytes") else None,
            used_tasks=message.used_tasks,
            used_bytes=message.used_bytes,
            measuring=message.measuring,
        )


class AsyncQuotas:
    """The quota operations of a client. Changes require the admin role."""

    def __init__(self, connection: ClusterConnection, timeout_s: float) -> None:
        self._connection = connection
        self._timeout_s = timeout_s

    async def set(
        self,
        namespace: str,
        *,
        max_tasks: int | EllipsisType | None = ...,
        max_bytes: int | EllipsisType | None = ...,
    ) -> Quota:
        """Create or change a quota. An omitted limit stays unchanged, and None removes it.

        Args:
            namespace: A namespace, or a pattern such as ``team_a.*``. It does not need to exist.
            max_tasks: The maximum number of stored tasks, in any state.
            max_bytes: The maximum total size of their payloads and metadata.

        Returns:
            The quota with its current usage, which may already exceed the new limits.

        Raises:
            AccessDenied: The caller is not an administrator.
            InvalidArgument: The name is invalid, a limit is negative, or both limits are omitted.
        """
        request = build_message(
            pb.SetQuotaRequest,
            namespace=namespace,
            max_tasks=encode_limit(max_tasks, "max_tasks"),
            max_bytes=encode_limit(max_bytes, "max_bytes"),
        )
        return Quota.from_message(
            await self._connection.call(Rpc.SET_QUOTA, request, pb.Quota, self._timeout_s)
        )

    async def delete(self, namespace: str) -> None:
        """Delete a quota, if it exists.

        Args:
            namespace: The namespace or pattern of the quota.

        Raises:
            AccessDenied: The caller is not an administrator.
            InvalidArgument: The name is invalid.
        """
        await self.set(namespace, max_tasks=None, max_bytes=None)

    async def list(self, namespace: str = "") -> AsyncIterator[Quota]:
        """Yield quotas with their usage.

        Args:
            namespace: If given, yield the quotas that apply to it, including those of patterns. By default,
                yield all quotas whose names the caller may read.

        Raises:
            AccessDenied: The caller lacks the read role for ``namespace``.
        """
        request = build_message(pb.ListQuotasRequest, namespace=namespace)
        while True:
            page = await self._connection.call(
                Rpc.LIST_QUOTAS, request, pb.ListQuotasResponse, self._timeout_s
            )
            for message in page.quotas:
                yield Quota.from_message(message)
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token
