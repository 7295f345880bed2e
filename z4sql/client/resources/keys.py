"""The client for the key-value store: reads, writes, watches, self-renewing leases and local mirrors."""

import asyncio
import math
import os
import secrets
import socket
import threading
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Callable,
    ItemsView,
    Iterator,
    Mapping,
    Sequence,
    ValuesView,
)
from contextlib import aclosing, suppress
from dataclasses import dataclass
from datetime import timedelta
from types import TracebackType
from typing import Final, Self

from z4sql.client.connections.connection import ClusterConnection, Retries
from z4sql.client.errors import (
    AccessDenied,
    Code,
    NotFound,
    Unavailable,
    Z4Error,
    invalid,
)
from z4sql.client.lease_loss import SAFE_FRACTION, LeaseLoss, lease_clock_s
from z4sql.client.model import KeyChange, build_message, to_ms, to_timedelta
from z4sql.client.transports.base import AttemptFailed
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

_MAX_TTL_S: Final = 366 * 86_400
_INITIAL_BACKOFF_S: Final = 0.02
_MAX_BACKOFF_S: Final = 0.5
_PAGE_SIZE: Final = 1_000


@dataclass(slots=True, frozen=True)
class Key:
    """An entry of the key-value store.

    Attributes:
        key: The key.
        value: Its value.
        version: The version of its last change, which is higher than that of every earlier change of any key
            in the store.
        lease: The name of the lease with which the key expires, or an empty string.
    """

    key: str
    value: bytes
    version: int
    lease: str = ""

    @classmethod
    def _from_message(cls, message: pb.Key) -> Key:
        """Convert a protobuf message."""
        return cls(message.key, message.value, message.version, message.lease)


class AsyncKeys:
    """The key-value calls of a client, available as ``client.keys``.

    Any peer accepts these calls. Writes carry a request ID and are retried until the client's timeout.
    """

    def __init__(self, connection: ClusterConnection, timeout_s: float, shard: str = "") -> None:
        self._connection = connection
        self._timeout_s = timeout_s
        self._shard = shard
        """The shard of the store. An empty name selects the default store."""

    def in_shard(self, name: str) -> AsyncKeys:
        """Return an object with the same methods that accesses the key-value store in another shard.

        Args:
            name: The name of a shard that was created with ``z4t shard create``.
        """
        return AsyncKeys(self._connection, self._timeout_s, name)

    async def get(self, key: str, *, linearizable: bool = True) -> Key | None:
        """Read a key.

        Args:
            key: The key to read.
            linearizable: Whether to see every write that was confirmed before the call (default: True). If
                False, the responding peer reads its local state, which may lag slightly.

        Returns:
            The key with its value and version, or None if it does not exist.
        """
        request = build_message(pb.GetKeyRequest, key=key, stale=not linearizable, shard=self._shard)
        try:
            message = await self._connection.call(Rpc.GET_KEY, request, pb.Key, self._timeout_s)
        except NotFound:
            return None
        return Key._from_message(message)

    async def set(
        self,
        key: str,
        value: bytes | str,
        *,
        ttl: timedelta | float | None = None,
        lease: str = "",
        expected_version: int | None = None,
        request_id: str = "",
    ) -> int:
        """Create a key or replace its value.

        Args:
            key: The key, at most 1 KiB.
            value: The value, at most 1 MiB. A string is encoded as UTF-8.
            ttl: The time after which the key expires, from 1 millisecond to 366 days (default: never).
            lease: The name of a lease with which the key expires, instead of `ttl` (default: none).
            expected_version: If given, write only if the key has this version. 0 requires that it does not
                exist.
            request_id: The idempotency key of the write (default: a random ID).

        Returns:
            The new version of the key.

        Raises:
            PreconditionFailed: The key does not have `expected_version`, or the lease has ended.
            InvalidArgument: An argument is invalid. The message names it.
        """
        data = _encode_value(value)
        ttl_ms = 0 if ttl is None else _to_ttl_ms(ttl)
        request = build_message(
            pb.SetKeyRequest,
            request_id=request_id or secrets.token_hex(8),
            key=key,
            value=data,
            ttl_ms=ttl_ms,
            lease=lease,
            expected_version=expected_version,
            shard=self._shard,
        )

        response = await self._write(Rpc.SET_KEY, request)
        return response.version

    async def delete(self, key: str, *, expected_version: int | None = None, request_id: str = "") -> bool:
        """Delete a key.

        Args:
            key: The key to delete.
            expected_version: If given, delete the key only if it has this version.
            request_id: The idempotency key of the write (default: a random ID).

        Returns:
            True if the key existed.

        Raises:
            PreconditionFailed: The key does not have `expected_version`.
        """
        request = build_message(
            pb.DeleteKeyRequest,
            request_id=request_id or secrets.token_hex(8),
            key=key,
            expected_version=expected_version,
            shard=self._shard,
        )
        response = await self._write(Rpc.DELETE_KEY, request)
        return response.changed

    async def write(
        self,
        values: Mapping[str, bytes | str | None],
        *,
        lease: str = "",
        expected_versions: Mapping[str, int] | None = None,
        request_id: str = "",
    ) -> None:
        """Set and delete several keys atomically.

        Args:
            values: The new value of each key, or None to delete it. The limits are 1,000 keys and 8 MiB.
            lease: The name of a lease with which the keys that are set expire (default: none).
            expected_versions: The version that each listed key must have (default: no conditions). 0 requires
                that the key does not exist.
            request_id: The idempotency key of the write (default: a random ID).

        Raises:
            PreconditionFailed: A key does not have its expected version, or the lease has ended.
            InvalidArgument: An argument is invalid. The message names it.
        """
        request = build_message(
            pb.WriteKeysRequest, request_id=request_id or secrets.token_hex(8), shard=self._shard
        )

        for key, value in values.items():
            if value is None:
                request.operations.add(delete=build_message(pb.KeyDelete, key=key))
            else:
                operation = build_message(pb.KeySet, key=key, value=_encode_value(value), lease=lease)
                request.operations.add(set=operation)

        if expected_versions:
            for key, version in expected_versions.items():
                condition = build_message(pb.KeyCondition, key=key, expected_version=version)
                request.conditions.append(condition)

        await self._write(Rpc.WRITE_KEYS, request)

    async def list(self, prefix: str = "", *, linearizable: bool = True) -> AsyncIterator[Key]:
        """Iterate over keys in sorted order. They are fetched in pages, so the result is not a snapshot.

        Args:
            prefix: The prefix of the keys to list (default: all keys).
            linearizable: Whether to see every write that was confirmed before the call (default: True). If
                False, the responding peer reads its local state, which may lag slightly.

        Yields:
            Each key with its value and version.
        """
        request = build_message(
            pb.ListKeysRequest, prefix=prefix, limit=_PAGE_SIZE, stale=not linearizable, shard=self._shard
        )
        while True:
            page = await self._connection.call(Rpc.LIST_KEYS, request, pb.ListKeysResponse, self._timeout_s)
            for key in page.keys:
                yield Key._from_message(key)

            if not page.more:
                return
            request.after = page.keys[-1].key

    async def renew_lease(self, name: str, ttl: timedelta | float) -> int:
        """Start or renew a lease.

        This call does not watch the lease. The holder may rely on it only for `ttl` from the time at which it
        made this call, measured on its own clock. `lease` renews and watches a lease automatically.

        Args:
            name: The name of the lease.
            ttl: The time after which the lease expires unless it is renewed, from 1 millisecond to 366 days.

        Returns:
            The number of the lease. A new number means that the lease had expired, along with its keys.

        Raises:
            InvalidArgument: `name` or `ttl` is invalid.
        """
        request = build_message(pb.KeepLeaseRequest, name=name, ttl_ms=_to_ttl_ms(ttl), shard=self._shard)
        lease = await self._connection.call(Rpc.KEEP_LEASE, request, pb.KeyLease, self._timeout_s)
        return lease.number

    async def revoke_lease(self, name: str) -> bool:
        """Revoke a lease, and delete the keys that are attached to it.

        Args:
            name: The name of the lease.

        Returns:
            True if the lease existed.
        """
        request = build_message(
            pb.EndLeaseRequest, request_id=secrets.token_hex(8), name=name, shard=self._shard
        )
        response = await self._connection.call(Rpc.END_LEASE, request, pb.EndLeaseResponse, self._timeout_s)
        return response.ended

    def lease(self, name: str = "", *, ttl: timedelta | float = timedelta(seconds=10)) -> KeyLease:
        """Return an async context manager that holds a lease and renews it automatically.

        Args:
            name: The name of the lease (default: a unique name that includes the host name and process ID).
                A user who is restricted to some prefixes must choose a name with one of them.
            ttl: The time after which the lease expires unless it is renewed (default: 10 seconds).

        Returns:
            The lease, to be used as ``async with client.keys.lease() as lease``. It is revoked on exit.
        """
        return KeyLease(self, self._connection, name, ttl)

    async def watch(self, prefix: str = "") -> AsyncIterator[KeyChange]:
        """Yield a snapshot of the keys with a prefix, and then every change to them.

        Each change is reported once and in order, also across leader changes. If the watch cannot resume
        where it was interrupted, it yields a new snapshot.

        Args:
            prefix: The prefix of the keys to watch (default: all keys).

        Yields:
            A ``begin`` event, a ``set`` event for each existing key, a ``ready`` event, and then each change.

        Raises:
            Unavailable: The first response did not arrive within the client's timeout.
            Z4Error: The cluster rejected the watch.
        """
        async with aclosing(self._watch_batches(prefix)) as response:
            async for changes, _ in response:
                for change in changes:
                    yield change

    def mirror(
        self, prefix: str = "", on_change: Callable[[str, bytes | None], None] = lambda _key, _value: None
    ) -> Mirror:
        """Return an async context manager that maintains a local, read-only copy of the keys with a prefix.

        Args:
            prefix: The prefix of the keys to mirror (default: all keys).
            on_change: A function that is called with the key and its new value after each change, including
                the initial load. The value is None if the key was deleted or has expired.

        Returns:
            The mirror, which loads the keys when its context is entered.
        """
        return Mirror(self, prefix, on_change, self._timeout_s)

    async def _watch_batches(self, prefix: str) -> AsyncGenerator[tuple[Sequence[KeyChange], bool]]:
        """Watch the keys with `prefix` like `watch`, but yield the changes of each response together.

        Yields:
            The changes, and True if applying them results in a consistent snapshot of the keys.
        """
        import grpc

        from z4sql.client.connections.grpc_connection import GrpcConnection
        from z4sql.client.transports.grpc import decode_failure

        assert isinstance(self._connection, GrpcConnection)
        request = build_message(pb.WatchKeysRequest, prefix=prefix, shard=self._shard)
        retries = Retries(self._connection.discovery, Rpc.WATCH_KEYS, self._timeout_s)

        # Each iteration opens one stream, which resumes at `request.from_index`.
        while True:
            endpoint = await self._connection.find_peer(retries)
            call = await self._connection.stream(endpoint, Rpc.WATCH_KEYS, pb.WatchKeysResponse)
            has_response = False
            try:
                # Only the first response has a timeout, because the keys may not change for a long time.
                async with asyncio.timeout(retries.start_attempt()):
                    await call.write(request.SerializeToString())
                    response = await call.read()

                while response is not grpc.aio.EOF:
                    has_response = True
                    if any(change.kind == "begin" for change in response.changes):
                        # An interrupted snapshot cannot be resumed, so the next stream must restart it.
                        request.from_index = 0
                    request.store = response.store

                    # Only a response that completes a consistent state has an index to resume after.
                    is_consistent = response.index > 0
                    yield [_decode_change(message) for message in response.changes], is_consistent
                    if is_consistent:
                        request.from_index = response.index + 1

                    response = await call.read()
                await call.code()
            except TimeoutError:
                failure = AttemptFailed(Code.DEADLINE_EXCEEDED, "timed out")
                retries.on_failure(failure)
                self._connection.on_stream_failed(endpoint, call, failure, has_response=False)
            except grpc.aio.AioRpcError as error:
                failure = decode_failure(error)
                if not self._connection.on_stream_failed(endpoint, call, failure, has_response=has_response):
                    raise failure.to_error() from None
            except asyncio.CancelledError:
                # gRPC also raises this error if the channel was closed, for example to reload certificates.
                task = asyncio.current_task()
                if task is None or task.cancelling():
                    raise
            finally:
                call.cancel()

            if has_response:
                # A watch that has started is resumed however long the cluster is unavailable.
                retries = Retries(self._connection.discovery, Rpc.WATCH_KEYS, math.inf)
                await asyncio.sleep(_INITIAL_BACKOFF_S)

    async def _write(
        self, rpc: Rpc, request: pb.SetKeyRequest | pb.DeleteKeyRequest | pb.WriteKeysRequest
    ) -> pb.WriteKeysResponse:
        return await self._connection.call(rpc, request, pb.WriteKeysResponse, self._timeout_s)


class KeyLease:
    """A key lease that is renewed three times per TTL while its context is open. See `AsyncKeys.lease`."""

    def __init__(
        self, keys: AsyncKeys, connection: ClusterConnection, name: str, ttl: timedelta | float
    ) -> None:
        self.name = name or f"{socket.gethostname()}-{os.getpid()}-{secrets.token_hex(4)}"
        self.lost = LeaseLoss(math.inf)
        """Set when the lease has ended or may have ended, before another client can acquire its keys.

        That is the case once 90% of the TTL has passed since the last confirmed renewal was sent. Renewals
        continue. To resume, call `lost.clear()` and set or acquire the keys again.
        """
        self._connection = connection
        self._keys = keys
        self._ttl = to_timedelta(ttl, "ttl")
        self._identity = "", 0
        """The cluster ID and the number that the cluster assigned to the lease.

        A change in either means that the original lease has ended.
        """
        self._sent_s = 0.0
        """The time at which the last confirmed renewal was sent, measured by `lease_clock_s`."""
        self._renewal_task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        """Acquire the lease, and start renewing it.

        Returns:
            This lease.

        Raises:
            Z4Error: The cluster did not grant the lease.
        """
        await self._renew()
        if self.lost.remaining_s() < self._ttl.total_seconds() / 2:
            # The first call was slow, for example because it waited for an election.
            await self._renew()

        self.lost.clear()
        self._renewal_task = asyncio.create_task(self._renew_periodically(), name=f"z4 lease {self.name}")
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if self._renewal_task is not None:
            self._renewal_task.cancel()
            await asyncio.wait([self._renewal_task])
        with suppress(Z4Error):  # If this fails, the lease expires after its TTL.
            await self._keys.revoke_lease(self.name)

    async def _renew_periodically(self) -> None:
        interval_s = self._ttl.total_seconds() / 3
        while True:
            until_renewal_s = self._sent_s + interval_s - lease_clock_s()
            await asyncio.sleep(max(until_renewal_s, _INITIAL_BACKOFF_S))

            try:
                await self._renew()
            except Z4Error as error:
                if isinstance(error, AccessDenied):
                    self.lost.set()
                await asyncio.sleep(min(interval_s, _MAX_BACKOFF_S))

    async def _renew(self) -> None:
        """Renew the lease once, and postpone the time at which the `lost` event is set.

        Raises:
            Z4Error: The renewal was not confirmed.
        """
        sent_s = lease_clock_s()
        number = await self._keys.renew_lease(self.name, self._ttl)

        identity = self._connection.cluster_id, number
        if self.lost.is_set() or identity != self._identity:
            # A deadline that has passed stays reported until the holder clears the event.
            self.lost.set()
        self._identity = identity

        # The TTL counts from the request, because the cluster cannot have renewed the lease any earlier.
        self._sent_s = sent_s
        self.lost.deadline_s = sent_s + self._ttl.total_seconds() * SAFE_FRACTION


class Mirror(Mapping[str, bytes]):
    """A read-only mapping of the keys with a prefix, which a watch keeps up to date.

    Use it as ``async with client.keys.mirror("flows/") as flows: flows["flows/1"]``. Changes that were
    written together become visible together, also during iteration. While the client is disconnected, the
    mapping retains the last known values.

    The callback ``on_change`` runs after all changes of the same write are visible. If it raises, the mirror
    stops and subsequent reads raise that error.
    """

    def __init__(
        self,
        keys: AsyncKeys,
        prefix: str,
        on_change: Callable[[str, bytes | None], None],
        timeout_s: float,
    ) -> None:
        self._keys = keys
        self._prefix = prefix
        self._on_change = on_change
        self._timeout_s = timeout_s
        self._values: dict[str, bytes] = {}
        self._lock = threading.Lock()
        """The lock for `_values`, which users of the blocking client read from other threads."""
        self._loaded = asyncio.Event()
        self._watch_task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        """Start watching, and wait until the initial snapshot is loaded.

        Returns:
            This mirror.

        Raises:
            Z4Error: The cluster rejected the watch, or the snapshot did not arrive within the timeout.
        """
        self._watch_task = asyncio.create_task(self._watch(), name=f"z4 mirror of {self._prefix!r}")
        pending = asyncio.create_task(self._loaded.wait())
        try:
            await asyncio.wait(
                (self._watch_task, pending), timeout=self._timeout_s, return_when=asyncio.FIRST_COMPLETED
            )
        except asyncio.CancelledError:
            # Otherwise the watch would run and call `on_change` forever.
            self._watch_task.cancel()
            raise
        finally:
            pending.cancel()

        if self._loaded.is_set():
            return self

        # The watch has failed, or the snapshot is late.
        error = self._watch_task.exception() if self._watch_task.done() else None
        await self.__aexit__(None, None, None)
        raise error or Unavailable(
            f"timed out after {self._timeout_s:g} s loading the keys of the mirror; it is safe to retry"
        )

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if self._watch_task is not None:
            self._watch_task.cancel()
            await asyncio.wait([self._watch_task])

    def __getitem__(self, key: str) -> bytes:
        """Return the value of `key`.

        Raises:
            KeyError: The key does not exist.
            Z4Error: The mirror has stopped because the cluster rejected its watch.
        """
        return self._get_values()[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._copy_values())

    def items(self) -> ItemsView[str, bytes]:
        """Return a consistent snapshot of the keys and values."""
        return self._copy_values().items()

    def values(self) -> ValuesView[bytes]:
        """Return a consistent snapshot of the values."""
        return self._copy_values().values()

    def __len__(self) -> int:
        return len(self._get_values())

    def _get_values(self) -> dict[str, bytes]:
        """Return the current mapping, or raise the error that has stopped the watch."""
        watch_task = self._watch_task
        if watch_task is not None and watch_task.done() and not watch_task.cancelled():
            watch_task.result()
        return self._values

    def _copy_values(self) -> dict[str, bytes]:
        """Return a consistent copy of the mapping, which later changes do not affect."""
        self._get_values()
        with self._lock:
            return self._values.copy()

    async def _watch(self) -> None:
        """Collect the changes of the watch, and apply them whenever they result in a consistent state."""
        pending: list[KeyChange] = []
        async with aclosing(self._keys._watch_batches(self._prefix)) as response:
            async for changes, is_consistent in response:
                if _starts_snapshot(changes):
                    pending.clear()
                pending += changes

                if is_consistent:
                    self._apply(pending)
                    pending.clear()
                    self._loaded.set()

    def _apply(self, changes: Sequence[KeyChange]) -> None:
        """Make all of `changes` visible together, and then report them to ``on_change``."""
        applied: list[tuple[str, bytes | None]] = []
        with self._lock:
            if _starts_snapshot(changes):
                # A snapshot replaces the mapping. Report only the differences from the previous one.
                previous = self._values
                self._values = _replay_changes(changes)

                deleted_keys = previous.keys() - self._values.keys()
                applied += [(key, None) for key in deleted_keys]
                applied += [(key, value) for key, value in self._values.items() if previous.get(key) != value]
            else:
                for change in changes:
                    if change.kind == "set":
                        self._values[change.key] = change.value
                        applied.append((change.key, change.value))
                    elif change.key in self._values:
                        del self._values[change.key]
                        applied.append((change.key, None))

        # The callback runs without the lock, so that it can read the mirror.
        for key, value in applied:
            self._on_change(key, value)


def _starts_snapshot(changes: Sequence[KeyChange]) -> bool:
    return bool(changes) and changes[0].kind == "begin"


def _replay_changes(changes: Sequence[KeyChange]) -> dict[str, bytes]:
    values: dict[str, bytes] = {}
    for change in changes:
        if change.kind == "set":
            values[change.key] = change.value
        else:
            values.pop(change.key, None)
    return values


def _decode_change(message: pb.KeyChange) -> KeyChange:
    return KeyChange(message.kind, message.key, message.value, message.version)


def _encode_value(value: bytes | str) -> bytes:
    """Return `value` as bytes, encoding a string as UTF-8. Raise `TypeError` for any other type."""
    if not isinstance(value, str | bytes):
        raise TypeError(f"value: must be bytes or str, got {type(value).__name__}")
    return value.encode() if isinstance(value, str) else value


def _to_ttl_ms(ttl: timedelta | float) -> int:
    """Return `ttl` in milliseconds. Raise `InvalidArgument` unless it is positive and at most 366 days."""
    ttl_ms = to_ms(ttl, "ttl", _MAX_TTL_S * 1_000)
    if not ttl_ms:
        raise invalid("ttl", "must be at least 1 ms")
    return ttl_ms
