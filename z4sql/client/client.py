"""The blocking client, which runs the methods of the asyncio client.

Unary calls run in the caller's thread and use HTTP, so they work after any fork and under gevent. Streams
need gRPC and an event loop, which a background thread starts when the first stream is opened.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager, suppress
from datetime import timedelta
from functools import partial
from types import TracebackType
from typing import (
    TYPE_CHECKING,
    Any,
    Literal,
    Protocol,
    Self,
    cast,
    overload,
)

from z4sql.client.access import Access, Tls, TokenFile
from z4sql.client.async_client import AsyncClient
from z4sql.client.blocking import Blocking, LoopThread, Runner, blocking_call, blocking_iterator
from z4sql.client.connections.batcher import Batcher, Created, ThreadBatcher
from z4sql.client.connections.http_connection import AsyncHttpConnection, BlockingConnection
from z4sql.client.errors import Closed
from z4sql.client.model import KeyChange, NewTask
from z4sql.client.resources.keys import AsyncKeys, KeyLease, Mirror
from z4sql.client.resources.namespaces import AsyncNamespaces
from z4sql.client.resources.quotas import AsyncQuotas
from z4sql.client.resources.schedules import AsyncSchedules
from z4sql.client.runtime.loops import LoopLocal
from z4sql.proto import z4_pb2 as pb

if TYPE_CHECKING:
    from z4sql.client.connections.grpc_connection import GrpcConnection
    from z4sql.client.consumer.blocking import Consumer
    from z4sql.client.consumer.consumer import AsyncConsumer


class _LoopsClient(AsyncClient):
    """An `AsyncClient` for unary calls, which uses HTTP and which any number of event loops may share."""

    def __init__(self, endpoints: Sequence[str], **settings: Any) -> None:
        super().__init__(endpoints, **settings)
        self._batchers = LoopLocal(partial(Batcher, self._sender))

    def _create_connection(self, endpoints: Sequence[str], access: Access) -> AsyncHttpConnection:
        return AsyncHttpConnection(endpoints, access)

    def _add_to_batch(self, request: pb.CreateTaskRequest) -> Awaitable[str]:
        return self._batchers.get().add(request)


class _InlineClient(AsyncClient):
    """An `AsyncClient` whose unary methods never suspend, so that `Runner` can run them."""

    _connection: BlockingConnection

    def __init__(self, endpoints: str | Sequence[str] | None, **settings: Any) -> None:
        super().__init__(endpoints, **settings)
        self._thread_batcher = ThreadBatcher(self._sender)
        self._is_closed = False
        self._threads: dict[int, tuple[GrpcConnection, LoopThread]] = {}
        """The gRPC connection and thread of each process, so that a child does not close its parent's."""
        self._loop_clients: list[_LoopsClient] = []

    def _create_connection(self, endpoints: Sequence[str], access: Access) -> BlockingConnection:
        return BlockingConnection(endpoints, access)

    def _add_to_batch(self, request: pb.CreateTaskRequest) -> Awaitable[str]:
        return self._thread_batcher.add(request)

    def _take_batch_slot(self) -> AbstractAsyncContextManager[None]:
        return self._thread_batcher.take_slot()

    def create_for_loops(self) -> AsyncClient:
        """Return a client with the same settings whose unary methods suspend. `close` also closes it."""
        access = self._connection.access
        discovery = self._connection.discovery
        client = _LoopsClient(
            discovery.endpoints, rpc_timeout=self._timeout_s, token=access.token, tls=access.tls or False
        )
        client._connection.discovery.cluster_id = discovery.cluster_id

        # Register the client before the check, so that a concurrent `close` cannot miss it.
        self._loop_clients.append(client)
        if self._is_closed:
            raise Closed
        return client

    def get_streaming(self) -> tuple[GrpcConnection, LoopThread]:
        """Return this process's gRPC connection and the thread in which it must be used."""
        from z4sql.client.connections.grpc_connection import GrpcConnection

        if self._is_closed:
            raise Closed

        pid = os.getpid()
        if pid not in self._threads:
            connection = GrpcConnection(self._connection.discovery.endpoints, self._connection.access)
            connection.discovery.cluster_id = self._connection.cluster_id
            # If several threads get here concurrently, all of them use the first pair that is stored.
            self._threads.setdefault(pid, (connection, LoopThread()))
        return self._threads[pid]

    def _get_grpc(self) -> GrpcConnection:
        connection, _thread = self.get_streaming()
        return connection

    async def close(self) -> None:
        if not sys.is_finalizing():
            self._thread_batcher.drain(2 * self._timeout_s)
        self._is_closed = True

        for client in (self, *self._loop_clients):
            await client._connection.close()

        streaming = self._threads.get(os.getpid())
        if streaming is not None:
            connection, thread = streaming
            thread.stop(connection.close)


class _CreateMany(Protocol):
    """The signatures of `Client.create_many`, because `blocking_call` preserves only one overload."""

    @overload
    def __call__(
        self, tasks: Iterable[NewTask], *, return_exceptions: Literal[False] = False
    ) -> list[str]: ...

    @overload
    def __call__(self, tasks: Iterable[NewTask], *, return_exceptions: bool) -> Created: ...


class Client(Blocking[AsyncClient]):
    """A blocking client with the same methods as `AsyncClient`. It is safe to share between threads.

    ```python
    from z4sql.client import Client

    with Client() as client:
        task_id = client.create("welcome_emails", payload=b"ada@example.com", delay=60)
        task = client.get("welcome_emails", task_id)
        print(task.state)  # scheduled
    ```

    It also works in the child of any fork, and cooperates with gevent. Only `consume` and the watches,
    mirrors and self-renewing leases of `keys` need gRPC and a background thread.

    Use the client as a context manager, or call `close`.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        rpc_timeout: timedelta | float = 10.0,
        token: str | TokenFile | None = None,
        tls: Tls | Literal[False] | None = None,
    ) -> None:
        """Create a client. It connects on the first call.

        Args:
            endpoints: The ``HOST:PORT`` addresses of one or more peers (default: ``Z4_ENDPOINT``, or else
                ``127.0.0.1:6355``).
            rpc_timeout: The timeout of each call, including its retries (default: 10 seconds).
            token: The access token (default: ``Z4_TOKEN``, or else the file ``Z4_TOKEN_FILE``, or else none).
                It requires `tls` unless the endpoints are loopback addresses.
            tls: The TLS configuration, or False for plaintext (default: TLS with the CA certificate in
                ``Z4_TLS_CA_FILE``, or else plaintext).

        Raises:
            ValueError: An endpoint, the timeout or a TLS file is invalid, or a token would be sent in
                plaintext.
            OSError: A TLS file cannot be read.
        """
        inner = _InlineClient(endpoints, rpc_timeout=rpc_timeout, token=token, tls=tls)
        runner = Runner()
        super().__init__(inner, runner)
        self._inline = inner
        self._connection = inner._connection

        self.namespaces = Namespaces(self._inner.namespaces, runner)
        """The methods that manage namespace settings and limits."""
        self.quotas = Quotas(self._inner.quotas, runner)
        """The methods that manage the quotas of namespaces and namespace patterns."""
        self.schedules = Schedules(self._inner.schedules, runner)
        """The methods that manage recurring schedules."""
        self.keys = Keys(self._inner.keys, inner)
        """The methods that access the key-value store."""

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Send the tasks that are queued for creation, and then close the client.

        Calls that are waiting in other threads raise `Z4Error`.
        """
        self._runner.wait(self._inner.close())

    create = blocking_call(AsyncClient.create)
    create_many = cast("_CreateMany", blocking_call(AsyncClient.create_many))
    get = blocking_call(AsyncClient.get)
    wait = blocking_call(AsyncClient.wait)
    list = blocking_iterator(AsyncClient.list)
    cancel = blocking_call(AsyncClient.cancel)
    reschedule = blocking_call(AsyncClient.reschedule)
    run_now = blocking_call(AsyncClient.run_now)
    update = blocking_call(AsyncClient.update)
    redrive = blocking_call(AsyncClient.redrive)
    delete = blocking_call(AsyncClient.delete)
    change_tasks = blocking_call(AsyncClient.change_tasks)
    cancel_batch = blocking_call(AsyncClient.cancel_batch)
    cluster_info = blocking_call(AsyncClient.cluster_info)

    def consume(
        self,
        namespaces: str | Sequence[str],
        *,
        prefetch: int = 100,
        ack_deadline: timedelta | float | None = None,
        limit: int | None = None,
        name: str = "",
        report_start: bool = False,
        attempt_timeout: timedelta | float | None = None,
    ) -> Consumer:
        """Create a consumer that receives due tasks.

        Args:
            namespaces: One or more namespaces or patterns, such as ``mail.*``.
            prefetch: The maximum number of unsettled tasks, including those that wait to be iterated, from 1
                to 10,000 (default: 100).
            ack_deadline: The time after which an unsettled task is redelivered (default: that of the
                namespace).
            limit: The number of tasks after which iteration stops (default: no limit).
            name: The name that is recorded as the lease owner of each task (default: ``HOST:PID``).
            report_start: Whether the caller calls `Delivery.report_start` for each task (default:
                False). If True, a lease that expires before that call does not count as an attempt.
            attempt_timeout: The time after which the leader fails an attempt and revokes its lease (default:
                the namespace's). It counts from the delivery, or from the report of its start.

        Returns:
            A consumer to use with ``with`` and ``for``. It connects when its context is entered.

        Raises:
            ValueError: `prefetch` or `limit` is out of range.
            InvalidArgument: `ack_deadline` is negative or too long.
        """
        from z4sql.client.consumer.blocking import Consumer

        _, thread = self._inline.get_streaming()

        async def create_inner() -> AsyncConsumer:
            return self._inner.consume(
                namespaces,
                prefetch=prefetch,
                ack_deadline=ack_deadline,
                limit=limit,
                name=name,
                report_start=report_start,
                attempt_timeout=attempt_timeout,
            )

        return Consumer(thread.wait(create_inner()), thread)


class Namespaces(Blocking[AsyncNamespaces]):
    """The blocking version of `AsyncNamespaces`, available as ``client.namespaces``."""

    get = blocking_call(AsyncNamespaces.get)
    consumers = blocking_call(AsyncNamespaces.consumers)
    set = blocking_call(AsyncNamespaces.set)
    set_limit = blocking_call(AsyncNamespaces.set_limit)
    limit = blocking_call(AsyncNamespaces.limit)
    limits = blocking_iterator(AsyncNamespaces.limits)
    delete = blocking_call(AsyncNamespaces.delete)
    pause = blocking_call(AsyncNamespaces.pause)
    resume = blocking_call(AsyncNamespaces.resume)
    list = blocking_iterator(AsyncNamespaces.list)


class Quotas(Blocking[AsyncQuotas]):
    """The blocking version of `AsyncQuotas`, available as ``client.quotas``."""

    set = blocking_call(AsyncQuotas.set)
    delete = blocking_call(AsyncQuotas.delete)
    list = blocking_iterator(AsyncQuotas.list)


class Schedules(Blocking[AsyncSchedules]):
    """The blocking version of `AsyncSchedules`, available as ``client.schedules``."""

    set = blocking_call(AsyncSchedules.set)
    get = blocking_call(AsyncSchedules.get)
    list = blocking_iterator(AsyncSchedules.list)
    pause = blocking_call(AsyncSchedules.pause)
    resume = blocking_call(AsyncSchedules.resume)
    run_now = blocking_call(AsyncSchedules.run_now)
    delete = blocking_call(AsyncSchedules.delete)


class Keys(Blocking[AsyncKeys]):
    """The blocking version of `AsyncKeys`, available as ``client.keys``."""

    def __init__(self, inner: AsyncKeys, client: _InlineClient) -> None:
        super().__init__(inner, Runner())
        self._client = client

    get = blocking_call(AsyncKeys.get)
    set = blocking_call(AsyncKeys.set)
    delete = blocking_call(AsyncKeys.delete)
    write = blocking_call(AsyncKeys.write)
    renew_lease = blocking_call(AsyncKeys.renew_lease)
    revoke_lease = blocking_call(AsyncKeys.revoke_lease)
    list = blocking_iterator(AsyncKeys.list)

    def watch(self, prefix: str = "") -> Iterator[KeyChange]:
        """Return an iterator over a snapshot of the keys with `prefix` and their changes.

        See `AsyncKeys.watch` for details.
        """
        keys, thread = self._get_streaming()
        return thread.iterate(keys.watch(prefix))

    def in_shard(self, name: str) -> Keys:
        """Return an object with the same methods that accesses the key-value store in another shard.

        Args:
            name: The name of a shard that was created with ``z4t shard create``.
        """
        return Keys(self._inner.in_shard(name), self._client)

    def _get_streaming(self) -> tuple[AsyncKeys, LoopThread]:
        connection, thread = self._client.get_streaming()
        keys = AsyncKeys(connection, self._inner._timeout_s, self._inner._shard)
        return keys, thread

    def lease(
        self, name: str = "", *, ttl: timedelta | float = timedelta(seconds=10)
    ) -> AbstractContextManager[KeyLease]:
        """Return a context manager that holds a lease and renews it automatically.

        Args:
            name: The name of the lease (default: a unique name that includes the host name and process ID).
            ttl: The time after which the lease expires unless it is renewed (default: 10 seconds).

        Returns:
            A context manager that yields the `KeyLease`, and revokes the lease when it exits.
        """
        return self._enter_context(lambda keys: keys.lease(name, ttl=ttl))

    def mirror(
        self, prefix: str = "", on_change: Callable[[str, bytes | None], None] = lambda _key, _value: None
    ) -> AbstractContextManager[Mirror]:
        """Return a context manager that maintains a local, read-only copy of the keys with a prefix.

        ``dict(mirror.items())`` is a consistent snapshot. Keys may disappear between two separate reads.

        Args:
            prefix: The prefix of the keys to mirror (default: all keys).
            on_change: A function that is called with the key and its new value after each change, including
                the initial load. The value is None if the key was deleted or has expired.

        Returns:
            A context manager that yields the `Mirror`. It calls `on_change` in the client's background
            thread.
        """
        return self._enter_context(lambda keys: keys.mirror(prefix, on_change))

    @contextmanager
    def _enter_context[T](
        self, create_inner: Callable[[AsyncKeys], AbstractAsyncContextManager[T]]
    ) -> Iterator[T]:
        """Enter an async context manager on the background event loop, and yield its value."""
        keys, thread = self._get_streaming()

        async def enter() -> tuple[AbstractAsyncContextManager[T], T]:
            manager = create_inner(keys)
            return manager, await manager.__aenter__()

        manager, value = thread.wait(enter())
        try:
            yield value
        finally:
            with suppress(Closed):
                thread.wait(_exit_context(manager))


async def _exit_context(context: AbstractAsyncContextManager[Any]) -> None:
    await context.__aexit__(None, None, None)
