"""Quotas on the tasks, records and keys that a tenant stores."""

from collections.abc import AsyncIterator
from dataclasses import dataclass, fields
from types import EllipsisType
from typing import Any

from z4sql.client.connections.connection import ClusterConnection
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
        measuring: True while data that is older than the quota is being measured. Until then, the usage is a
            lower bound.
        max_records: The maximum number of namespaces, schedules, unique keys, limit keys and batches, or
            None if there is no limit.
        used_records: The number of such records. It is 0 unless they are limited.
        max_keys: The maximum number of keys and key leases that match the pattern, or None.
        max_key_bytes: The maximum total size of their names and values, or None.
        used_keys: The number of keys and key leases. It is 0 unless the quota limits keys.
        used_key_bytes: Their total size.
    """

    namespace: str
    max_tasks: int | None
    max_bytes: int | None
    used_tasks: int
    used_bytes: int
    measuring: bool
    max_records: int | None = None
    used_records: int = 0
    max_keys: int | None = None
    max_key_bytes: int | None = None
    used_keys: int = 0
    used_key_bytes: int = 0

    @classmethod
    def _from_message(cls, message: pb.Quota) -> Quota:
        """Convert a protobuf message."""
        # A limit that the message omits is None, and any other field has the default of protobuf.
        values: dict[str, Any] = {}
        for field in fields(cls):
            is_limit = field.name.startswith("max_")
            values[field.name] = None if is_limit else getattr(message, field.name)

        for descriptor, value in message.ListFields():
            values[descriptor.name] = value
        return cls(**values)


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
        max_records: int | EllipsisType | None = ...,
        max_keys: int | EllipsisType | None = ...,
        max_key_bytes: int | EllipsisType | None = ...,
    ) -> Quota:
        """Create or change a quota. An omitted limit stays unchanged, and None removes it.

        Args:
            namespace: A namespace, or a pattern such as ``team_a.*``. It does not need to exist.
            max_tasks: The maximum number of stored tasks, in any state.
            max_bytes: The maximum total size of their payloads and metadata.
            max_records: The maximum number of namespaces, schedules, unique keys, limit keys and batches.
            max_keys: The maximum number of keys and key leases that match the pattern.
            max_key_bytes: The maximum total size of their names and values.

        Returns:
            The quota with its current usage, which may already exceed the new limits.

        Raises:
            AccessDenied: The caller is not an administrator.
            InvalidArgument: The name is invalid, a limit is negative, all limits are omitted, or keys are
                limited without a pattern.
        """
        request = build_message(
            pb.SetQuotaRequest,
            namespace=namespace,
            max_tasks=encode_limit(max_tasks, "max_tasks"),
            max_bytes=encode_limit(max_bytes, "max_bytes"),
            max_records=encode_limit(max_records, "max_records"),
            max_keys=encode_limit(max_keys, "max_keys"),
            max_key_bytes=encode_limit(max_key_bytes, "max_key_bytes"),
        )
        message = await self._connection.call(Rpc.SET_QUOTA, request, pb.Quota, self._timeout_s)
        return Quota._from_message(message)

    async def delete(self, namespace: str) -> None:
        """Delete a quota, if it exists.

        Args:
            namespace: The namespace or pattern of the quota.

        Raises:
            AccessDenied: The caller is not an administrator.
            InvalidArgument: The name is invalid.
        """
        await self.set(
            namespace, max_tasks=None, max_bytes=None, max_records=None, max_keys=None, max_key_bytes=None
        )

    async def list(
        self, namespace: str = "", *, linearizable: bool = False, allow_stale: bool = False
    ) -> AsyncIterator[Quota]:
        """Yield quotas with their usage.

        Args:
            namespace: If given, yield the quotas that apply to it, including those of patterns. By default,
                yield all quotas whose names the caller may read.
            linearizable: Whether to see every write that was confirmed before the call (default: False).
            allow_stale: Whether a peer that is cut off or far behind may return old data (default: False).

        Raises:
            AccessDenied: The caller lacks the read role for ``namespace``.
        """
        request = build_message(
            pb.ListQuotasRequest, namespace=namespace, linearizable=linearizable, allow_stale=allow_stale
        )
        while True:
            page = await self._connection.call(
                Rpc.LIST_QUOTAS, request, pb.ListQuotasResponse, self._timeout_s
            )
            for message in page.quotas:
                yield Quota._from_message(message)

            if not page.next_page_token:
                return
            request.page_token = page.next_page_token
