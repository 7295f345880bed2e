"""A key-value client that finds the leader and retries writes idempotently with a request ID."""

import asyncio
import secrets
from collections.abc import AsyncIterator, Sequence
from typing import Any

import grpc

from raftcore import OutcomeUnknown
from raftcore.kv._pb import kv_pb2 as pb
from raftcore.kv.errors import NotTheLeader, Unavailable, decode_failure
from raftcore.kv.node import CALL, WATCH

_OPTIONS = (
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_send_message_length", -1),
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 500),
    ("grpc.max_reconnect_backoff_ms", 500),
    # Keepalives let a watch detect a node that disappeared without closing the connection.
    ("grpc.keepalive_time_ms", 5_000),
    ("grpc.keepalive_timeout_ms", 3_000),
    ("grpc.http2.ping_timeout_ms", 3_000),
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
)
_PAUSE_S = 0.05
_MIN_ATTEMPT_S = 0.1
"""The minimum time that must remain before the deadline for a request to be retried, in seconds.

With less time, the retry would probably time out and leave its outcome unknown.
"""


class KvClient:
    """An asynchronous client for a key-value cluster.

    A failed call raises `KvError` if nothing was changed, or `OutcomeUnknown` if the change may have been
    applied.

    Args:
        endpoints: The addresses (host:port) of one or more nodes.
        timeout_s: The total time for one call, including retries.
        attempt_s: How long to wait for one node before trying another.
    """

    def __init__(self, endpoints: Sequence[str], timeout_s: float = 10.0, attempt_s: float = 2.0) -> None:
        if not endpoints:
            raise ValueError("at least one endpoint is required")
        self._endpoints = list(endpoints)
        self._timeout_s = timeout_s
        self._attempt_s = attempt_s
        self._address = self._endpoints[0]
        self._cluster_id = ""
        """The ID of the cluster that responded first.

        It is sent with later requests, so that nodes of other clusters reject them.
        """
        self._channels: dict[str, Any] = {}

    async def __aenter__(self) -> KvClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        for channel in self._channels.values():
            await channel.close()
        self._channels.clear()

    async def set(
        self,
        key: bytes,
        value: bytes,
        ttl_ms: int = 0,
        *,
        lease: bytes = b"",
        expected_value: bytes | None = None,
        expected_version: int | None = None,
        request_id: bytes = b"",
    ) -> pb.WriteResult:
        """Set a key, optionally only if it has an expected value or version.

        Args:
            key: The key.
            value: The new value.
            ttl_ms: The time after which the key expires, or 0 for no expiry.
            lease: The name of a lease. The key is deleted when that lease ends.
            expected_value: If given, the key is set only if it has this value.
            expected_version: If given, the key is set only if it has this version. 0 means that it must not
                exist.
            request_id: An idempotency key. Pass the same one to retry a call whose outcome was unknown.

        Returns:
            The result, whose ``done`` field is False if the condition failed or the lease does not exist.
        """
        write = pb.Set(
            key=key,
            value=value,
            ttl_ms=ttl_ms,
            lease=lease,
            expected_value=expected_value,
            expected_version=expected_version,
        )
        return await self._write(pb.Command(set=write, request_id=request_id))

    async def delete(self, key: bytes, *, request_id: bytes = b"") -> pb.WriteResult:
        """Delete a key. The result's ``done`` field is True if the key existed."""
        return await self._write(pb.Command(delete=pb.Delete(key=key), request_id=request_id))

    async def write_all(
        self,
        operations: Sequence[pb.Set | pb.Delete],
        conditions: Sequence[pb.Condition] = (),
        *,
        request_id: bytes = b"",
    ) -> pb.WriteResult:
        """Apply all ``operations`` atomically if all ``conditions`` hold, and otherwise apply none."""
        batch = pb.Batch(conditions=conditions)
        for operation in operations:
            if isinstance(operation, pb.Set):
                batch.operations.add(set=operation)
            else:
                batch.operations.add(delete=operation)
        return await self._write(pb.Command(batch=batch, request_id=request_id))

    async def keep_lease(self, name: bytes, ttl_ms: int) -> int:
        """Create or renew a lease, and return the number that identifies this instance of the lease.

        If the number differs from the previous one, the lease had expired and was created again. The client
        does not renew the lease automatically. The caller may rely on the lease for only `ttl_ms` from the
        start of this call, measured on its own clock.
        """
        result = await self._write(pb.Command(lease=pb.Lease(name=name, ttl_ms=ttl_ms)))
        return result.version

    async def end_lease(self, name: bytes) -> bool:
        """Revoke a lease and delete its keys. Return True if the lease existed."""
        result = await self._write(pb.Command(end_lease=pb.EndLease(name=name)))
        return result.done

    async def get(self, key: bytes, *, stale: bool = False) -> pb.Item | None:
        """Return the item for a key, or None. With ``stale``, the result may be out of date."""
        response = await self._call(pb.Request(get=pb.Get(key=key, stale=stale)))
        return next(iter(response.items.items), None)

    async def scan(self, prefix: bytes, limit: int, after: bytes = b"", *, stale: bool = False) -> pb.Items:
        """Return up to ``limit`` items whose keys start with ``prefix`` and sort after ``after``."""
        scan = pb.Scan(prefix=prefix, limit=limit, after=after, stale=stale)
        return (await self._call(pb.Request(scan=scan))).items

    async def info(self, endpoint: str) -> pb.Info:
        """Return the Raft status and the membership as seen by the node at ``endpoint``.

        Raises:
            Unavailable: If the node does not respond.
        """
        try:
            return (await self._attempt(endpoint, pb.Request(info=pb.AskInfo()), self._timeout_s)).info
        except grpc.aio.AioRpcError as error:
            raise Unavailable(f"{endpoint}: {error.details()}") from None

    async def change(self, action: str, name: str = "", address: str = "") -> None:
        """Change the membership or transfer leadership. See `ChangeMembers` for the actions.

        The request is not retried if a node may already have applied it, because a repetition could have a
        different effect.
        """
        change = pb.ChangeMembers(action=action, name=name, address=address)
        await self._call(pb.Request(change=change))

    async def watch(self, prefix: bytes = b"", from_index: int = 0) -> AsyncIterator[pb.Change]:
        """Yield the current keys with ``prefix``, and then every change exactly once and in order.

        The watch reconnects to another node automatically. If ``from_index`` is given, it starts with the
        changes from that log index and omits the current keys, unless those changes are no longer retained.
        See `Change` for the markers before and after the current keys.
        """
        while True:
            call = self._channel(self._address).unary_stream(
                WATCH, pb.WatchRequest.SerializeToString, pb.Response.FromString
            )
            try:
                request = pb.WatchRequest(from_index=from_index, prefix=prefix, cluster_id=self._cluster_id)
                async for response in call(request):
                    changes = self._check_response(response).changes
                    for change in changes.changes:
                        if change.kind == "begin":
                            # If the stream breaks during the initial listing, restart the listing.
                            from_index = 0
                        yield change
                    if changes.index:
                        from_index = changes.index + 1
            except grpc.aio.AioRpcError, Unavailable, NotTheLeader:
                pass

            # The stream has ended or failed. Resume it at another node.
            self._switch_endpoint()
            await asyncio.sleep(_PAUSE_S)

    async def _write(self, command: pb.Command) -> pb.WriteResult:
        if not command.HasField("lease"):
            command.request_id = command.request_id or secrets.token_bytes(16)
        return (await self._call(pb.Request(write=command))).result

    async def _call(self, request: pb.Request) -> pb.Response:
        """Send a request to one node after another until one responds or the timeout expires."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + self._timeout_s
        changes_members = request.HasField("change")
        may_be_applied = False
        problem = "the request timed out before it was sent"

        while (remaining_s := deadline_s - loop.time()) > 0:
            request.cluster_id = self._cluster_id
            attempt_s = remaining_s if changes_members else min(self._attempt_s, remaining_s)
            try:
                return await self._attempt(self._address, request, attempt_s)
            except NotTheLeader as error:
                problem = str(error)
                if error.address not in ("", self._address):
                    self._address = error.address
                    continue
            except Unavailable as error:
                problem = str(error)
            except OutcomeUnknown as error:
                problem = str(error)
                may_be_applied = True
            except grpc.aio.AioRpcError as error:
                problem = f"{self._address}: {error.details()}"
                may_be_applied = may_be_applied or not _was_never_sent(error)

            # A membership change has no request ID, so a repetition could have a different effect.
            if changes_members and may_be_applied:
                break

            self._switch_endpoint()
            if deadline_s - loop.time() < _PAUSE_S + _MIN_ATTEMPT_S:
                break
            await asyncio.sleep(_PAUSE_S)

        # A read changes nothing, so its outcome is never unknown.
        if may_be_applied and (changes_members or request.HasField("write")):
            raise OutcomeUnknown(problem)
        raise Unavailable(problem)

    async def _attempt(self, address: str, request: pb.Request, timeout_s: float) -> pb.Response:
        call = self._channel(address).unary_unary(CALL, pb.Request.SerializeToString, pb.Response.FromString)
        return self._check_response(await call(request, timeout=timeout_s))

    def _check_response(self, response: pb.Response) -> pb.Response:
        """Return ``response``, or raise the error that it reports.

        The first response also determines the cluster ID that the client sends from then on.
        """
        self._cluster_id = self._cluster_id or response.cluster_id
        if response.HasField("failure"):
            raise decode_failure(response.failure)
        return response

    def _channel(self, address: str) -> Any:
        if address not in self._channels:
            self._channels[address] = grpc.aio.insecure_channel(address, options=_OPTIONS)
        return self._channels[address]

    def _switch_endpoint(self) -> None:
        """Switch to another endpoint for the next attempt."""
        if self._address in self._endpoints:
            position = self._endpoints.index(self._address) + 1
        else:
            # The current address came from a redirect.
            position = secrets.randbelow(len(self._endpoints))
        self._address = self._endpoints[position % len(self._endpoints)]


def _was_never_sent(error: grpc.aio.AioRpcError) -> bool:
    """Return True if the request certainly did not reach a node, because no connection was established."""
    return error.code() is grpc.StatusCode.UNAVAILABLE and "failed to connect" in (error.details() or "")
