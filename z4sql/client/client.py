"""The blocking client, which runs the methods of the asyncio client.

Unary calls run in the caller's thread and use HTTP, so they work after any fork and under gevent. Streams
need gRPC and an event loop, which a background thread starts when the first stream is opened.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Sequence
from concurrent.futures import CancelledError, Future
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager, suppress
from datetime import timedelta
from functools import wraps
from types import TracebackType
from typing import Any, Concatenate, Final, Generic, Literal, NoReturn, ParamSpec, Self, TypeVar, cast
from weakref import finalize

from google.protobuf.message import Message

from z4sql.client.async_client import AsyncClient
from z4sql.client.batcher import ThreadBatcher
from z4sql.client.connection import Access, Tls, TokenFile
from z4sql.client.consumer.consumer import Consumer
from z4sql.client.consumer.leases import Delivery
from z4sql.client.errors import Closed
from z4sql.client.forks import can_use_grpc, check_threads
from z4sql.client.http_connection import AdaptiveConnection, HttpUnsupported
from z4sql.client.keys import AsyncKeys, KeyChange, KeyLease, Mirror
from z4sql.client.namespaces import AsyncNamespaces
from z4sql.client.quotas import AsyncQuotas
from z4sql.client.schedules import AsyncSchedules
from z4sql.proto import z4_pb2 as pb

A = TypeVar("A")
P = ParamSpec("P")
R = TypeVar("R", bound=Message)
T = TypeVar("T")


_GRPC_FALLBACK_S: Final = 30.0
"""How long the client uses gRPC for unary calls after it finds that the peers are too old to accept them
over HTTP, in seconds.
"""


class _Runner:
    """Runs coroutines that never suspend, in the caller's thread."""

    def wait(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run `coroutine` to completion, and return its result."""
        try:
            coroutine.send(None)
        except StopIteration as stop:
            return cast(T, stop.value)
        coroutine.close()
        raise RuntimeError("cannot run a coroutine that suspends without an event loop")

    def iterate(self, items: AsyncIterator[T]) -> Iterator[T]:
        """Convert an async iterator to a blocking one."""
        while True:
            try:
                yield self.wait(_next(items))
            except StopAsyncIteration:
                return


class _LoopThread(_Runner):
    """An event loop in a dedicated thread, which runs from first use until `stop` or garbage collection."""

    def __init__(self) -> None:
        check_threads()
        self._loop = asyncio.new_event_loop()
        self._lock = threading.RLock()
        """A reentrant lock, because a signal handler or finalizer may run in the thread that holds it."""
        self._is_open = True
        self._thread = threading.Thread(target=_run_loop, args=(self._loop,), name="z4-client", daemon=True)
        self._pid = os.getpid()
        finalize(self, _abandon, self._loop, self._pid).atexit = False

    def wait(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Return the result of running `coroutine` on the loop. A keyboard interrupt cancels it.

        Raises:
            Closed: The loop is stopped or was inherited from the parent process, or the interpreter is
                shutting down.
            RuntimeError: The caller is the loop's own thread, which would deadlock.
        """
        if self._pid != os.getpid():
            coroutine.close()
            raise Closed("cannot use an object that the parent process opened before a fork; open a new one")
        if sys.is_finalizing():
            coroutine.close()
            raise Closed("cannot use the client while the interpreter is shutting down")
        if threading.current_thread() is self._thread:
            coroutine.close()
            raise RuntimeError(
                "cannot call the client from its own background thread, because that would deadlock; "
                "use a separate client or another thread"
            )
        with self._lock:
            if not self._is_open:
                coroutine.close()
                raise Closed
            if self._thread.ident is None:
                self._thread.start()
            future: Future[T] = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        try:
            return future.result()
        except CancelledError:
            raise Closed from None
        except BaseException:
            future.cancel()
            raise

    def stop(self, cleanup: Callable[[], Coroutine[Any, Any, None]] | None = None) -> None:
        """Await ``cleanup()``, cancel all other work and stop the loop. This is idempotent."""
        with self._lock:
            if not self._is_open:
                return
            self._is_open = False
        if self._thread.ident is None:
            self._loop.close()
            return
        if sys.is_finalizing():
            # The loop's thread no longer runs during interpreter shutdown, so waiting for it would hang.
            return
        shutdown = _schedule_shutdown(self._loop, cleanup)
        if threading.current_thread() is self._thread:
            # The garbage collector may close a client in the loop's own thread, which cannot join itself.
            return
        try:
            shutdown.result()
        except BaseException:
            shutdown.cancel()
            raise
        finally:
            self._thread.join()


class _BlockingConnection(AdaptiveConnection):
    """A connection whose `call` method blocks instead of suspending.

    It also owns the asyncio client that opens gRPC streams.
    """

    def __init__(self, endpoints: Sequence[str], access: Access, timeout_s: float) -> None:
        super().__init__(endpoints, access)
        self._timeout_s = timeout_s
        self._streaming: dict[int, tuple[AsyncClient, _LoopThread]] = {}
        """The gRPC client and its event loop thread for each process ID, so that a forked child does not
        close its parent's client.
        """
        self._grpc_until_s = 0.0

    async def call(
        self,
        path: str,
        request: Message | bytes,
        response: type[R],
        timeout_s: float,
        *,
        is_long_running: bool = False,
    ) -> R:
        if time.monotonic() >= self._grpc_until_s or not can_use_grpc():
            try:
                return self.http.call(path, request, response, timeout_s, is_long_running=is_long_running)
            except HttpUnsupported:
                if not can_use_grpc():
                    raise
                self._grpc_until_s = time.monotonic() + _GRPC_FALLBACK_S
        client, thread = self.get_streaming()
        return thread.wait(
            client._connection.call(path, request, response, timeout_s, is_long_running=is_long_running)
        )

    def get_streaming(self) -> tuple[AsyncClient, _LoopThread]:
        """Return this process's gRPC client and the thread in which it must be used."""
        if self._is_closed:
            raise Closed
        if (pid := os.getpid()) not in self._streaming:
            token, tls = self._access.token, self._access.tls
            client = AsyncClient(
                self._discovery.endpoints, timeout_s=self._timeout_s, token=token, tls=tls or False
            )
            client._connection._discovery.cluster_id = self.http.cluster_id
            self._streaming.setdefault(pid, (client, _LoopThread()))
        return self._streaming[pid]

    async def close(self) -> None:
        self._is_closed = True
        self.http.close()
        if (streaming := self._streaming.get(os.getpid())) is not None:
            client, thread = streaming
            thread.stop(client.close)


class _InlineClient(AsyncClient):
    """An `AsyncClient` whose unary methods never suspend, so that `_Runner` can run them."""

    _connection: _BlockingConnection

    def __init__(self, endpoints: str | Sequence[str] | None, **settings: Any) -> None:
        super().__init__(endpoints, **settings)
        self._thread_batcher = ThreadBatcher(self._sender)

    def _create_connection(self, endpoints: Sequence[str], access: Access) -> _BlockingConnection:
        return _BlockingConnection(endpoints, access, self._timeout_s)

    def _add_to_batch(self, request: pb.CreateTaskRequest) -> Awaitable[str]:
        return self._thread_batcher.add(request)

    async def close(self) -> None:
        if not sys.is_finalizing():
            self._thread_batcher.drain(2 * self._timeout_s)
        await self._connection.close()


class _Blocking(Generic[A]):
    """A base class for blocking wrappers that run the methods of an asyncio object."""

    def __init__(self, inner: A, runner: _Runner) -> None:
        self._inner = inner
        self._runner = runner

    def __reduce__(self) -> NoReturn:
        raise TypeError(f"cannot pickle a {type(self).__name__}; create a separate client in each process")


def _blocking_call(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[_Blocking[A], P], T]:
    """Wrap an async method as a blocking method with the same signature and docstring."""

    @wraps(method)
    def wait(self: _Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._runner.wait(method(self._inner, *args, **kwargs))

    return wait


def _blocking_iterator(
    method: Callable[Concatenate[A, P], AsyncIterator[T]],
) -> Callable[Concatenate[_Blocking[A], P], Iterator[T]]:
    """Wrap a method that returns an async iterator as one that returns a blocking iterator."""

    @wraps(method)
    def iterate(self: _Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        return self._runner.iterate(method(self._inner, *args, **kwargs))

    return iterate


class Client(_Blocking[AsyncClient]):
    """A blocking client with the same methods as `AsyncClient`. It is safe to share between threads.

    It also works in the child of any fork, and cooperates with gevent. Only `consume` and the watches,
    mirrors and self-renewing leases of `keys` need gRPC and a background thread.

    Use the client as a context manager, or call `close`.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        timeout_s: float = 10.0,
        token: str | TokenFile | None = None,
        tls: Tls | Literal[False] | None = None,
    ) -> None:
        """Create a client. It connects on the first call.

        Args:
            endpoints: The ``HOST:PORT`` addresses of one or more peers (default: ``Z4_ENDPOINT``, or else
                ``127.0.0.1:6355``).
            timeout_s: The timeout of each call in seconds, including its retries (default: 10).
            token: The access token (default: ``Z4_TOKEN``, or else the file ``Z4_TOKEN_FILE``, or else none).
                It requires `tls` unless the endpoints are loopback addresses.
            tls: The TLS configuration, or False for plaintext (default: TLS with the CA certificate in
                ``Z4_TLS_CA_FILE``, or else plaintext).

        Raises:
            ValueError: An endpoint, the timeout or a TLS file is invalid, or a token would be sent in
                plaintext.
            OSError: A TLS file cannot be read.
        """
        inner, runner = _InlineClient(endpoints, timeout_s=timeout_s, token=token, tls=tls), _Runner()
        super().__init__(inner, runner)
        self._connection = inner._connection
        self.namespaces = BlockingNamespaces(self._inner.namespaces, runner)
        """The methods that manage namespace settings and limits."""
        self.quotas = BlockingQuotas(self._inner.quotas, runner)
        """The methods that manage the quotas of namespaces and namespace patterns."""
        self.schedules = BlockingSchedules(self._inner.schedules, runner)
        """The methods that manage existing schedules. Use `schedule` to create a schedule."""
        self.keys = BlockingKeys(self._inner.keys, self._connection)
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

    create = _blocking_call(AsyncClient.create)
    create_many = _blocking_call(AsyncClient.create_many)
    schedule = _blocking_call(AsyncClient.schedule)
    get = _blocking_call(AsyncClient.get)
    wait = _blocking_call(AsyncClient.wait)
    list = _blocking_iterator(AsyncClient.list)
    cancel = _blocking_call(AsyncClient.cancel)
    reschedule = _blocking_call(AsyncClient.reschedule)
    run_now = _blocking_call(AsyncClient.run_now)
    update = _blocking_call(AsyncClient.update)
    redrive = _blocking_call(AsyncClient.redrive)
    delete = _blocking_call(AsyncClient.delete)
    change_tasks = _blocking_call(AsyncClient.change_tasks)
    cluster_info = _blocking_call(AsyncClient.cluster_info)

    def consume(
        self,
        namespaces: str | Sequence[str],
        *,
        prefetch: int = 100,
        lease: timedelta | None = None,
        limit: int | None = None,
        name: str = "",
        report_start: bool = False,
        timeout: timedelta | None = None,
    ) -> BlockingConsumer:
        """Create a consumer that receives due tasks.

        Args:
            namespaces: One or more namespaces or patterns, such as ``mail.*``.
            prefetch: The maximum number of unsettled tasks, including those that wait to be iterated, from 1
                to 10,000 (default: 100).
            lease: The time after which an unsettled task is redelivered (default: the namespace's ack
                deadline).
            limit: The number of tasks after which iteration stops (default: no limit).
            name: The name that is recorded as the lease owner of each task (default: assigned by the leader).
            report_start: Whether the caller calls `BlockingDelivery.report_start` for each task (default:
                False). If True, a lease that expires before that call does not count as an attempt.
            timeout: The time after which the leader fails an attempt and revokes its lease (default: the
                namespace's). It counts from the delivery, or from the report of its start.

        Returns:
            A consumer to use with ``with`` and ``for``. It connects when its context is entered.

        Raises:
            ValueError: `prefetch` or `limit` is out of range.
            InvalidArgument: `lease` is negative or too long.
        """
        client, thread = self._connection.get_streaming()

        async def create_inner() -> Consumer:
            return client.consume(
                namespaces,
                prefetch=prefetch,
                lease=lease,
                limit=limit,
                name=name,
                report_start=report_start,
                timeout=timeout,
            )

        return BlockingConsumer(thread.wait(create_inner()), thread)


class BlockingNamespaces(_Blocking[AsyncNamespaces]):
    """The blocking version of `AsyncNamespaces`, available as ``client.namespaces``."""

    get = _blocking_call(AsyncNamespaces.get)
    consumers = _blocking_call(AsyncNamespaces.consumers)
    set = _blocking_call(AsyncNamespaces.set)
    set_limit = _blocking_call(AsyncNamespaces.set_limit)
    limit = _blocking_call(AsyncNamespaces.limit)
    limits = _blocking_iterator(AsyncNamespaces.limits)
    delete = _blocking_call(AsyncNamespaces.delete)
    pause = _blocking_call(AsyncNamespaces.pause)
    resume = _blocking_call(AsyncNamespaces.resume)
    list = _blocking_iterator(AsyncNamespaces.list)


class BlockingQuotas(_Blocking[AsyncQuotas]):
    """The blocking version of `AsyncQuotas`, available as ``client.quotas``."""

    set = _blocking_call(AsyncQuotas.set)
    delete = _blocking_call(AsyncQuotas.delete)
    list = _blocking_iterator(AsyncQuotas.list)


class BlockingSchedules(_Blocking[AsyncSchedules]):
    """The blocking version of `AsyncSchedules`, available as ``client.schedules``."""

    get = _blocking_call(AsyncSchedules.get)
    list = _blocking_iterator(AsyncSchedules.list)
    pause = _blocking_call(AsyncSchedules.pause)
    resume = _blocking_call(AsyncSchedules.resume)
    run_now = _blocking_call(AsyncSchedules.run_now)
    delete = _blocking_call(AsyncSchedules.delete)


class BlockingKeys(_Blocking[AsyncKeys]):
    """The blocking version of `AsyncKeys`, available as ``client.keys``."""

    def __init__(self, inner: AsyncKeys, connection: _BlockingConnection) -> None:
        super().__init__(inner, _Runner())
        self._connection = connection

    get = _blocking_call(AsyncKeys.get)
    set = _blocking_call(AsyncKeys.set)
    delete = _blocking_call(AsyncKeys.delete)
    write = _blocking_call(AsyncKeys.write)
    renew_lease = _blocking_call(AsyncKeys.renew_lease)
    revoke_lease = _blocking_call(AsyncKeys.revoke_lease)
    list = _blocking_iterator(AsyncKeys.list)

    def watch(self, prefix: str = "") -> Iterator[KeyChange]:
        """Return an iterator over a snapshot of the keys with `prefix` and their changes.

        See `AsyncKeys.watch` for details.
        """
        keys, thread = self._get_streaming()
        return thread.iterate(keys.watch(prefix))

    def in_shard(self, name: str) -> BlockingKeys:
        """Return an object with the same methods that accesses the key-value store in another shard.

        Args:
            name: The name of a shard that was created with ``z4t shard create``.
        """
        return BlockingKeys(self._inner.in_shard(name), self._connection)

    def _get_streaming(self) -> tuple[AsyncKeys, _LoopThread]:
        client, thread = self._connection.get_streaming()
        return client.keys.in_shard(self._inner._shard), thread

    def lease(
        self, name: str = "", *, ttl: timedelta = timedelta(seconds=10)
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
    def _enter_context(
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


class BlockingDelivery(_Blocking[Delivery]):
    """The blocking version of `Delivery`: a leased task that must be settled exactly once."""

    def __init__(self, delivery: Delivery, thread: _LoopThread) -> None:
        super().__init__(delivery, thread)
        self.task = delivery.task
        self.lost = delivery.lost
        """An event that is set while the lease has ended or may have ended.

        Check it with `lost.is_set()`, because `lost.wait()` requires asyncio.
        """

    @property
    def revocation(self) -> str:
        """Why the task was taken from this consumer, or an empty string. See `Delivery.revocation`."""
        return self._inner.revocation

    report_start = _blocking_call(Delivery.report_start)
    ack = _blocking_call(Delivery.ack)
    nack = _blocking_call(Delivery.nack)
    dead = _blocking_call(Delivery.dead)
    release = _blocking_call(Delivery.release)
    snooze = _blocking_call(Delivery.snooze)
    extend = _blocking_call(Delivery.extend)
    report_progress = _blocking_call(Delivery.report_progress)


class BlockingConsumer:
    """The blocking version of `Consumer`: a context manager and an iterator of deliveries."""

    def __init__(self, consumer: Consumer, thread: _LoopThread) -> None:
        self._consumer = consumer
        self._thread = thread

    def __enter__(self) -> Self:
        self._thread.wait(self._consumer.__aenter__())
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def __iter__(self) -> Iterator[BlockingDelivery]:
        for delivery in self._thread.iterate(self._consumer):
            yield BlockingDelivery(delivery, self._thread)

    def drain(self) -> None:
        """Stop receiving new tasks.

        Tasks already received can still be acked or nacked. This method is thread-safe.
        """
        self._thread.wait(self._consumer.drain())

    def close(self) -> None:
        """Wait up to 5 seconds for the responses to pending requests, then close the stream."""
        with suppress(Closed):
            self._thread.wait(self._consumer.close())


def _run_loop(loop: asyncio.AbstractEventLoop) -> None:
    try:
        loop.run_forever()
    finally:
        loop.close()


def _schedule_shutdown(
    loop: asyncio.AbstractEventLoop, cleanup: Callable[[], Coroutine[Any, Any, None]] | None
) -> Future[None]:
    """Schedule `loop` to run `cleanup`, cancel its remaining asyncio tasks and stop.

    Returns:
        A future that completes when the cleanup and the cancellations are done.
    """
    shutdown = asyncio.run_coroutine_threadsafe(_shut_down(cleanup), loop)
    shutdown.add_done_callback(lambda _: loop.call_soon_threadsafe(loop.stop))
    return shutdown


def _abandon(loop: asyncio.AbstractEventLoop, pid: int) -> None:
    """Stop the event loop of a client that was garbage-collected without being closed.

    `pid` is the process that created the loop. In any other process, this function does nothing.
    """
    if pid == os.getpid() and loop.is_running() and not sys.is_finalizing():
        _schedule_shutdown(loop, None)


async def _shut_down(cleanup: Callable[[], Coroutine[Any, Any, None]] | None) -> None:
    try:
        if cleanup is not None:
            await cleanup()
    finally:
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)


async def _next(items: AsyncIterator[T]) -> T:
    return await anext(items)


async def _exit_context(context: AbstractAsyncContextManager[Any]) -> None:
    await context.__aexit__(None, None, None)
