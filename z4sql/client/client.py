"""The blocking client, which runs the asyncio client on an event loop in a background thread."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Sequence
from concurrent.futures import CancelledError, Future
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager, suppress
from datetime import timedelta
from functools import wraps
from types import TracebackType
from typing import Any, Concatenate, Final, Generic, NoReturn, ParamSpec, Self, TypeVar
from weakref import finalize

from z4sql.client.async_client import AsyncClient
from z4sql.client.batcher import Created
from z4sql.client.connection import Tls, TokenFile, check_threads
from z4sql.client.consumer.consumer import Consumer
from z4sql.client.consumer.leases import Delivery
from z4sql.client.errors import Closed
from z4sql.client.forks import has_channel, register_fork_participant
from z4sql.client.keys import AsyncKeys, KeyLease, Mirror
from z4sql.client.model import NewTask
from z4sql.client.namespaces import AsyncNamespaces
from z4sql.client.quotas import AsyncQuotas
from z4sql.client.schedules import AsyncSchedules

A = TypeVar("A")
P = ParamSpec("P")
T = TypeVar("T")


_CHANNEL_CLOSE_TIMEOUT_S: Final = 0.5
_POLL_S: Final = 0.001


class _LoopThread:
    """An event loop in a dedicated thread, which runs from first use until `stop` or garbage collection."""

    def __init__(self) -> None:
        check_threads()
        self._loop = asyncio.new_event_loop()
        self._lock = threading.RLock()
        """A reentrant lock, because a signal handler or finalizer may run in the thread that holds it."""
        self._is_open = True
        self._thread = threading.Thread(target=_run_loop, args=(self._loop,), name="z4-client", daemon=True)
        self._pid = os.getpid()
        self._resumed = threading.Event()
        finalize(self, _abandon, self._loop, self._pid).atexit = False

    def wait(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Return the result of running the coroutine `coroutine` on the loop. An interrupt cancels it.

        Raises:
            Closed: The loop is stopped or belongs to the parent of a fork, or the interpreter is shutting
                down.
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

    def iterate(self, items: AsyncIterator[T]) -> Iterator[T]:
        """Convert an async iterator to a blocking one by fetching each item on the loop."""
        while True:
            try:
                yield self.wait(_next(items))
            except StopAsyncIteration:
                return

    def suspend(self, close_channels: Callable[[], Coroutine[Any, Any, None]]) -> threading.Event:
        """Call `close_channels` before a fork, and block the loop until `resume` is called.

        Returns:
            An event that is set once all gRPC channels are gone, or waiting for that has timed out.
        """
        suspended = threading.Event()

        async def block() -> None:
            deadline = self._loop.time() + _CHANNEL_CLOSE_TIMEOUT_S
            await close_channels()
            while has_channel() and self._loop.time() < deadline:
                await asyncio.sleep(_POLL_S)
                await close_channels()
            suspended.set()
            self._resumed.wait()

        self._lock.acquire()
        self._resumed.clear()
        if self._is_open and self._thread.ident is not None:
            asyncio.run_coroutine_threadsafe(block(), self._loop)
        else:
            suspended.set()
        return suspended

    def resume(self) -> None:
        """Unblock the loop after `suspend`."""
        self._resumed.set()
        self._lock.release()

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


_inherited_threads: list[_LoopThread] = []
"""The loops inherited from the parent of a fork. Closing them would unregister the parent's sockets."""


class _Blocking(Generic[A]):
    """A base class for blocking wrappers that run the methods of an asyncio object on a `_LoopThread`."""

    def __init__(self, inner: A, thread: _LoopThread) -> None:
        self._inner = inner
        self._thread = thread

    def __reduce__(self) -> NoReturn:
        raise TypeError(f"cannot pickle a {type(self).__name__}; create a separate client in each process")


def _blocking_call(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[_Blocking[A], P], T]:
    """Wrap an async method as a blocking method with the same signature and docstring."""

    @wraps(method)
    def wait(self: _Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._thread.wait(method(self._inner, *args, **kwargs))

    return wait


def _blocking_iterator(
    method: Callable[Concatenate[A, P], AsyncIterator[T]],
) -> Callable[Concatenate[_Blocking[A], P], Iterator[T]]:
    """Wrap a method that returns an async iterator as one that returns a blocking iterator."""

    @wraps(method)
    def iterate(self: _Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        return self._thread.iterate(method(self._inner, *args, **kwargs))

    return iterate


class Client(_Blocking[AsyncClient]):
    """A blocking client with the same methods as `AsyncClient`. It is safe to share between threads.

    Use the client as a context manager, or call `close`.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] = "127.0.0.1:6355",
        *,
        timeout_s: float = 10.0,
        token: str | TokenFile = "",
        tls: Tls | None = None,
    ) -> None:
        """Create a client and start its background thread. It connects on the first call.

        Args:
            endpoints: The ``HOST:PORT`` addresses of one or more peers (default: ``127.0.0.1:6355``).
            timeout_s: The timeout of each call in seconds, including its retries (default: 10).
            token: The access token (default: none). It requires `tls` unless the endpoints are loopback
                addresses.
            tls: The TLS configuration (default: plaintext connections).

        Raises:
            ValueError: An endpoint, the timeout or a TLS file is invalid, or a token would be sent in
                plaintext.
            OSError: A TLS file cannot be read.
            RuntimeError: Threads or `select` are monkey-patched, for example by gevent.
        """

        async def create_inner() -> AsyncClient:
            return AsyncClient(endpoints, timeout_s=timeout_s, token=token, tls=tls)

        thread = _LoopThread()
        try:
            super().__init__(thread.wait(create_inner()), thread)
        except BaseException:
            thread.stop()
            raise
        self.namespaces = BlockingNamespaces(self._inner.namespaces, thread)
        """The calls for namespace settings and limits."""
        self.quotas = BlockingQuotas(self._inner.quotas, thread)
        """The calls for quotas of namespaces and patterns."""
        self.schedules = BlockingSchedules(self._inner.schedules, thread)
        """The calls for existing schedules. Use `schedule` to create one."""
        self.keys = BlockingKeys(self._inner.keys, thread)
        """The calls for the key-value store."""
        register_fork_participant(self)

    def _suspend_for_fork(self) -> threading.Event:
        """Close the connections before a fork, and suspend all calls until `_resume_after_fork`.

        Returns:
            An event that is set once the client is ready for the fork.
        """
        return self._thread.suspend(self._inner._close_channels)

    def _resume_after_fork(self) -> None:
        """Resume calls in the parent process after a fork. The client reconnects on the next call."""
        self._thread.resume()

    def _reset_after_fork(self) -> None:
        """Reset the client in the child of a fork, so that it uses a new thread and new connections."""
        _inherited_threads.append(self._thread)
        self._inner._reset_after_fork()
        self._thread = _LoopThread()
        parts: tuple[_Blocking[Any], ...] = (
            self.namespaces,
            self.quotas,
            self.schedules,
            *self.keys._walk_stores(),
        )
        for part in parts:
            part._thread = self._thread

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
        """Send the queued creates, then close the client. Calls waiting in other threads raise `Z4Error`."""
        self._thread.stop(self._inner.close)

    create = _blocking_call(AsyncClient.create)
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

    def create_many(self, tasks: Iterable[NewTask]) -> Created:
        """Create a batch of tasks. See `AsyncClient.create_many` for details.

        Args:
            tasks: The tasks to create. They may belong to different namespaces.

        Returns:
            The ID or the error of each task, in the order of `tasks`.

        Raises:
            Z4Error: A task cannot be encoded, or the first call failed as a whole.
            ValueError: A task has both a due time and a delay, or a time without a time zone.
        """
        # Iterate in the caller's thread, because `tasks` may be a generator that runs arbitrary code.
        return self._thread.wait(self._inner.create_many(tuple(tasks)))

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

        async def create_inner() -> Consumer:
            return self._inner.consume(
                namespaces,
                prefetch=prefetch,
                lease=lease,
                limit=limit,
                name=name,
                report_start=report_start,
                timeout=timeout,
            )

        return BlockingConsumer(self._thread.wait(create_inner()), self._thread)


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

    def __init__(self, inner: AsyncKeys, thread: _LoopThread) -> None:
        super().__init__(inner, thread)
        self._shard_stores: dict[str, BlockingKeys] = {}

    get = _blocking_call(AsyncKeys.get)
    set = _blocking_call(AsyncKeys.set)
    delete = _blocking_call(AsyncKeys.delete)
    write = _blocking_call(AsyncKeys.write)
    renew_lease = _blocking_call(AsyncKeys.renew_lease)
    revoke_lease = _blocking_call(AsyncKeys.revoke_lease)
    list = _blocking_iterator(AsyncKeys.list)
    watch = _blocking_iterator(AsyncKeys.watch)

    def in_shard(self, name: str) -> BlockingKeys:
        """Return the calls for a separate key-value store.

        Args:
            name: The name of a shard that was created with ``z4t shard create``.
        """
        return self._shard_stores.setdefault(name, BlockingKeys(self._inner.in_shard(name), self._thread))

    def _walk_stores(self) -> Iterator[BlockingKeys]:
        """Yield this object and, recursively, every object that its `in_shard` has returned."""
        yield self
        for store in self._shard_stores.values():
            yield from store._walk_stores()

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
        return self._enter_context(lambda: self._inner.lease(name, ttl=ttl))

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
        return self._enter_context(lambda: self._inner.mirror(prefix, on_change))

    @contextmanager
    def _enter_context(self, create_inner: Callable[[], AbstractAsyncContextManager[T]]) -> Iterator[T]:
        """Enter a new async context manager on the loop, and yield its value to the calling thread."""

        async def enter() -> tuple[AbstractAsyncContextManager[T], T]:
            manager = create_inner()
            return manager, await manager.__aenter__()

        manager, value = self._thread.wait(enter())
        try:
            yield value
        finally:
            with suppress(Closed):
                self._thread.wait(_exit_context(manager))


class BlockingDelivery(_Blocking[Delivery]):
    """The blocking version of `Delivery`: a leased task that must be settled exactly once."""

    def __init__(self, delivery: Delivery, thread: _LoopThread) -> None:
        super().__init__(delivery, thread)
        self.task = delivery.task
        self.lost = delivery.lost
        """See `Delivery.lost`. Use `lost.is_set()`; `lost.wait()` is for asyncio only."""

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
        """Stop receiving new tasks. Open deliveries can still be settled. Any thread may call this."""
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
    """Schedule `cleanup` on `loop`, then cancel its other tasks and stop it. Return the future."""
    shutdown = asyncio.run_coroutine_threadsafe(_shut_down(cleanup), loop)
    shutdown.add_done_callback(lambda _: loop.call_soon_threadsafe(loop.stop))
    return shutdown


def _abandon(loop: asyncio.AbstractEventLoop, pid: int) -> None:
    """Stop the loop of an unclosed, garbage-collected client if `pid` is this process's ID."""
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
