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
from z4sql.client.forks import has_channel, take_across
from z4sql.client.keys import AsyncKeys, KeptLease, Mirror
from z4sql.client.model import NewTask
from z4sql.client.namespaces import AsyncNamespaces
from z4sql.client.quotas import AsyncQuotas
from z4sql.client.schedules import AsyncSchedules

A = TypeVar("A")
P = ParamSpec("P")
T = TypeVar("T")


_REST_TIMEOUT_S: Final = 0.5
_POLL_S: Final = 0.001


class _LoopThread:
    """An event loop in a dedicated thread, which runs from first use until `stop` or garbage collection."""

    def __init__(self) -> None:
        check_threads()
        self._loop = asyncio.new_event_loop()
        self._lock = threading.RLock()
        """A reentrant lock, because a signal handler or finalizer may run in the thread that holds it."""
        self._open = True
        self._thread = threading.Thread(target=_run, args=(self._loop,), name="z4-client", daemon=True)
        self._process = os.getpid()
        self._going_on = threading.Event()
        finalize(self, _abandon, self._loop, self._process).atexit = False

    def wait(self, work: Coroutine[Any, Any, T]) -> T:
        """Return the result of running the coroutine `work` on the loop. An interrupt cancels it.

        Raises:
            Closed: The loop is stopped or belongs to the parent of a fork, or the interpreter is shutting
                down.
            RuntimeError: The caller is the loop's own thread, which would deadlock.
        """
        if self._process != os.getpid():
            work.close()
            raise Closed("this was begun before a fork, and belongs to the parent process")
        if sys.is_finalizing():
            work.close()
            raise Closed("the interpreter ends, and the client's thread has stopped")
        if threading.current_thread() is self._thread:
            work.close()
            raise RuntimeError(
                "this is the client's own thread, which would wait for itself: use another client here, or "
                "another thread"
            )
        with self._lock:
            if not self._open:
                work.close()
                raise Closed
            if self._thread.ident is None:
                self._thread.start()
            future: Future[T] = asyncio.run_coroutine_threadsafe(work, self._loop)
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

    def hold(self, hang_up: Callable[[], Coroutine[Any, Any, None]]) -> threading.Event:
        """Close the channels with `hang_up` before a fork, and block the loop until `go_on` is called.

        Returns:
            An event that is set once all gRPC channels are gone, or waiting for that has timed out.
        """
        held = threading.Event()

        async def hold() -> None:
            deadline = self._loop.time() + _REST_TIMEOUT_S
            await hang_up()
            while has_channel() and self._loop.time() < deadline:
                await asyncio.sleep(_POLL_S)
                await hang_up()
            held.set()
            self._going_on.wait()

        self._lock.acquire()
        self._going_on.clear()
        if self._open and self._thread.ident is not None:
            asyncio.run_coroutine_threadsafe(hold(), self._loop)
        else:
            held.set()
        return held

    def go_on(self) -> None:
        """Unblock the loop after `hold`."""
        self._going_on.set()
        self._lock.release()

    def stop(self, last: Callable[[], Coroutine[Any, Any, None]] | None = None) -> None:
        """Run the coroutine function `last`, cancel all other work and stop the loop. This is idempotent."""
        with self._lock:
            if not self._open:
                return
            self._open = False
        if self._thread.ident is None:
            self._loop.close()
            return
        if sys.is_finalizing():
            # The loop's thread no longer runs during interpreter shutdown, so waiting for it would hang.
            return
        ending = _end(self._loop, last)
        if threading.current_thread() is self._thread:
            # The garbage collector may close a client in the loop's own thread, which cannot join itself.
            return
        try:
            ending.result()
        except BaseException:
            ending.cancel()
            raise
        finally:
            self._thread.join()


_of_the_parent: list[_LoopThread] = []
"""The loops inherited from the parent of a fork. Closing them would unregister the parent's sockets."""


class _Blocking(Generic[A]):
    """A base class for blocking wrappers that run the methods of an asyncio object on a `_LoopThread`."""

    def __init__(self, inner: A, thread: _LoopThread) -> None:
        self._inner = inner
        self._thread = thread

    def __reduce__(self) -> NoReturn:
        raise TypeError(f"a {type(self).__name__} stays in its process: make one in each")


def _waits(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[_Blocking[A], P], T]:
    """Wrap an async method as a blocking method with the same signature and docstring."""

    @wraps(method)
    def wait(self: _Blocking[A], /, *arguments: P.args, **named: P.kwargs) -> T:
        return self._thread.wait(method(self._inner, *arguments, **named))

    return wait


def _iterates(
    method: Callable[Concatenate[A, P], AsyncIterator[T]],
) -> Callable[Concatenate[_Blocking[A], P], Iterator[T]]:
    """Wrap a method that returns an async iterator as one that returns a blocking iterator."""

    @wraps(method)
    def iterate(self: _Blocking[A], /, *arguments: P.args, **named: P.kwargs) -> Iterator[T]:
        return self._thread.iterate(method(self._inner, *arguments, **named))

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

        async def make() -> AsyncClient:
            return AsyncClient(endpoints, timeout_s=timeout_s, token=token, tls=tls)

        thread = _LoopThread()
        try:
            super().__init__(thread.wait(make()), thread)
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
        take_across(self)

    def hold(self) -> threading.Event:
        """Close the connections before a fork, and suspend all calls until `go_on`. The fork hooks call this.

        Returns:
            An event that is set once the client is ready for the fork.
        """
        return self._thread.hold(self._inner.hang_up)

    def go_on(self) -> None:
        """Resume calls in the parent process after a fork. The client reconnects on the next call."""
        self._thread.go_on()

    def begin_anew(self) -> None:
        """Reset the client in the child of a fork, so that it uses a new thread and new connections."""
        _of_the_parent.append(self._thread)
        self._inner.begin_anew()
        self._thread = _LoopThread()
        parts: tuple[_Blocking[Any], ...] = (
            self.namespaces,
            self.quotas,
            self.schedules,
            *self.keys.stores(),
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

    create = _waits(AsyncClient.create)
    schedule = _waits(AsyncClient.schedule)
    get = _waits(AsyncClient.get)
    wait = _waits(AsyncClient.wait)
    list = _iterates(AsyncClient.list)
    cancel = _waits(AsyncClient.cancel)
    reschedule = _waits(AsyncClient.reschedule)
    run_now = _waits(AsyncClient.run_now)
    update = _waits(AsyncClient.update)
    redrive = _waits(AsyncClient.redrive)
    remove = _waits(AsyncClient.remove)
    change_tasks = _waits(AsyncClient.change_tasks)
    cluster_info = _waits(AsyncClient.cluster_info)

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
        credit: int = 100,
        lease: timedelta | None = None,
        limit: int | None = None,
        name: str = "",
    ) -> BlockingConsumer:
        """Create a consumer that receives due tasks.

        Args:
            namespaces: One or more namespaces or patterns, such as ``mail.*``.
            credit: The maximum number of unsettled tasks, including those that wait to be iterated, from 1 to
                10,000 (default: 100).
            lease: The time after which an unsettled task is redelivered (default: the namespace's ack
                deadline).
            limit: The number of tasks after which iteration stops (default: no limit).
            name: The name that is recorded as the lease owner of each task (default: assigned by the leader).

        Returns:
            A consumer to use with ``with`` and ``for``. It connects when its context is entered.

        Raises:
            ValueError: `credit` or `limit` is out of range.
            InvalidTask: `lease` is negative or too long.
        """

        async def make() -> Consumer:
            return self._inner.consume(namespaces, credit=credit, lease=lease, limit=limit, name=name)

        return BlockingConsumer(self._thread.wait(make()), self._thread)


class BlockingNamespaces(_Blocking[AsyncNamespaces]):
    """The blocking version of `AsyncNamespaces`, available as ``client.namespaces``."""

    get = _waits(AsyncNamespaces.get)
    consumers = _waits(AsyncNamespaces.consumers)
    set = _waits(AsyncNamespaces.set)
    set_limit = _waits(AsyncNamespaces.set_limit)
    limit = _waits(AsyncNamespaces.limit)
    limits = _iterates(AsyncNamespaces.limits)
    delete = _waits(AsyncNamespaces.delete)
    pause = _waits(AsyncNamespaces.pause)
    resume = _waits(AsyncNamespaces.resume)
    list = _iterates(AsyncNamespaces.list)


class BlockingQuotas(_Blocking[AsyncQuotas]):
    """The blocking version of `AsyncQuotas`, available as ``client.quotas``."""

    set = _waits(AsyncQuotas.set)
    delete = _waits(AsyncQuotas.delete)
    list = _iterates(AsyncQuotas.list)


class BlockingSchedules(_Blocking[AsyncSchedules]):
    """The blocking version of `AsyncSchedules`, available as ``client.schedules``."""

    get = _waits(AsyncSchedules.get)
    list = _iterates(AsyncSchedules.list)
    pause = _waits(AsyncSchedules.pause)
    resume = _waits(AsyncSchedules.resume)
    run_now = _waits(AsyncSchedules.run_now)
    delete = _waits(AsyncSchedules.delete)


class BlockingKeys(_Blocking[AsyncKeys]):
    """The blocking version of `AsyncKeys`, available as ``client.keys``."""

    def __init__(self, inner: AsyncKeys, thread: _LoopThread) -> None:
        super().__init__(inner, thread)
        self._in_shards: dict[str, BlockingKeys] = {}

    get = _waits(AsyncKeys.get)
    set = _waits(AsyncKeys.set)
    delete = _waits(AsyncKeys.delete)
    write = _waits(AsyncKeys.write)
    keep_lease = _waits(AsyncKeys.keep_lease)
    end_lease = _waits(AsyncKeys.end_lease)
    list = _iterates(AsyncKeys.list)
    watch = _iterates(AsyncKeys.watch)

    def in_shard(self, name: str) -> BlockingKeys:
        """Return the calls for a separate key-value store.

        Args:
            name: The name of a shard that was created with ``z4t shard create``.
        """
        return self._in_shards.setdefault(name, BlockingKeys(self._inner.in_shard(name), self._thread))

    def stores(self) -> Iterator[BlockingKeys]:
        """Yield this object and, recursively, every object that its `in_shard` has returned."""
        yield self
        for store in self._in_shards.values():
            yield from store.stores()

    def lease(
        self, name: str = "", *, ttl: timedelta = timedelta(seconds=10)
    ) -> AbstractContextManager[KeptLease]:
        """Return a context manager that holds a lease and renews it automatically.

        Args:
            name: The name of the lease (default: a unique name that includes the host name and process ID).
            ttl: The time after which the lease expires unless it is renewed (default: 10 seconds).

        Returns:
            A context manager that yields the `KeptLease`, and revokes the lease when it exits.
        """
        return self._entered(lambda: self._inner.lease(name, ttl=ttl))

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
        return self._entered(lambda: self._inner.mirror(prefix, on_change))

    @contextmanager
    def _entered(self, make: Callable[[], AbstractAsyncContextManager[T]]) -> Iterator[T]:
        """Enter a new async context manager on the loop, and yield its value to the calling thread."""

        async def enter() -> tuple[AbstractAsyncContextManager[T], T]:
            made = make()
            return made, await made.__aenter__()

        made, entered = self._thread.wait(enter())
        try:
            yield entered
        finally:
            with suppress(Closed):
                self._thread.wait(_left(made))


class BlockingDelivery(_Blocking[Delivery]):
    """The blocking version of `Delivery`: a leased task that must be settled exactly once."""

    def __init__(self, delivery: Delivery, thread: _LoopThread) -> None:
        super().__init__(delivery, thread)
        self.task = delivery.task
        self.lost = delivery.lost
        """See `Delivery.lost`. Use `lost.is_set()`; `lost.wait()` is for asyncio only."""

    ack = _waits(Delivery.ack)
    nack = _waits(Delivery.nack)
    dead = _waits(Delivery.dead)
    release = _waits(Delivery.release)
    snooze = _waits(Delivery.snooze)
    extend = _waits(Delivery.extend)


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


def _run(loop: asyncio.AbstractEventLoop) -> None:
    try:
        loop.run_forever()
    finally:
        loop.close()


def _end(
    loop: asyncio.AbstractEventLoop, last: Callable[[], Coroutine[Any, Any, None]] | None
) -> Future[None]:
    """Schedule `last` on `loop`, then cancel its other tasks and stop it. Return the future of that work."""
    ending = asyncio.run_coroutine_threadsafe(_ended(last), loop)
    ending.add_done_callback(lambda _: loop.call_soon_threadsafe(loop.stop))
    return ending


def _abandon(loop: asyncio.AbstractEventLoop, process: int) -> None:
    """Stop the loop of an unclosed, garbage-collected client if `process` is this process's ID."""
    if process == os.getpid() and loop.is_running() and not sys.is_finalizing():
        _end(loop, None)


async def _ended(last: Callable[[], Coroutine[Any, Any, None]] | None) -> None:
    try:
        if last is not None:
            await last()
    finally:
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)


async def _next(items: AsyncIterator[T]) -> T:
    return await anext(items)


async def _left(context: AbstractAsyncContextManager[Any]) -> None:
    await context.__aexit__(None, None, None)
