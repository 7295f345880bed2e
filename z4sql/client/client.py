"""The blocking client: the asyncio one on a thread of its own, for code without a loop."""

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
    """An event loop in a thread of its own, from the first work until `stop`, or until this is collected."""

    def __init__(self) -> None:
        check_threads()
        self._loop = asyncio.new_event_loop()
        self._lock = threading.RLock()
        """Reentrant: a signal handler or a finalizer may run in a thread that has it, and want it too."""
        self._open = True
        self._thread = threading.Thread(target=_run, args=(self._loop,), name="z4-client", daemon=True)
        self._process = os.getpid()
        self._going_on = threading.Event()
        finalize(self, _abandon, self._loop, self._process).atexit = False

    def wait(self, work: Coroutine[Any, Any, T]) -> T:
        """What ``work`` returns or raises. An interrupt cancels it.

        :raises Z4Error: when this is stopped. :raises RuntimeError: in the thread that would do the work.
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
        while True:
            try:
                yield self.wait(_next(items))
            except StopAsyncIteration:
                return

    def hold(self, hang_up: Callable[[], Coroutine[Any, Any, None]]) -> threading.Event:
        """Begin nothing until `go_on`; the event comes when gRPC is at rest, or does not get there."""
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
        self._going_on.set()
        self._lock.release()

    def stop(self, last: Callable[[], Coroutine[Any, Any, None]] | None = None) -> None:
        """Do what is ``last``, then end whatever still waits; once is enough."""
        with self._lock:
            if not self._open:
                return
            self._open = False
        if self._thread.ident is None:
            self._loop.close()
            return
        if sys.is_finalizing():
            # Its thread has stopped, and would be waited for until the process is killed.
            return
        ending = _end(self._loop, last)
        if threading.current_thread() is self._thread:
            # Objects that close their clients may be collected in any thread.
            return
        try:
            ending.result()
        except BaseException:
            ending.cancel()
            raise
        finally:
            self._thread.join()


_of_the_parent: list[_LoopThread] = []
"""Kept for ever: to close their event loops would take the parent's sockets from its own."""


class _Blocking(Generic[A]):
    """An object of asyncio for blocking code: its methods run on ``thread``."""

    def __init__(self, inner: A, thread: _LoopThread) -> None:
        self._inner = inner
        self._thread = thread

    def __reduce__(self) -> NoReturn:
        raise TypeError(f"a {type(self).__name__} stays in its process: make one in each")


def _waits(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[_Blocking[A], P], T]:
    """A method of the asyncio object, with its arguments and its description."""

    @wraps(method)
    def wait(self: _Blocking[A], /, *arguments: P.args, **named: P.kwargs) -> T:
        return self._thread.wait(method(self._inner, *arguments, **named))

    return wait


def _iterates(
    method: Callable[Concatenate[A, P], AsyncIterator[T]],
) -> Callable[Concatenate[_Blocking[A], P], Iterator[T]]:
    """As `_waits`, of a method that gives one after the other."""

    @wraps(method)
    def iterate(self: _Blocking[A], /, *arguments: P.args, **named: P.kwargs) -> Iterator[T]:
        return self._thread.iterate(method(self._inner, *arguments, **named))

    return iterate


class Client(_Blocking[AsyncClient]):
    """`AsyncClient` for blocking code; safe to share between threads."""

    def __init__(
        self,
        endpoints: str | Sequence[str] = "127.0.0.1:6355",
        *,
        timeout_s: float = 10.0,
        token: str | TokenFile = "",
        tls: Tls | None = None,
    ) -> None:
        """As `AsyncClient`."""

        async def make() -> AsyncClient:
            return AsyncClient(endpoints, timeout_s=timeout_s, token=token, tls=tls)

        thread = _LoopThread()
        try:
            super().__init__(thread.wait(make()), thread)
        except BaseException:
            thread.stop()
            raise
        self.namespaces = BlockingNamespaces(self._inner.namespaces, thread)
        """Settings of namespaces."""
        self.quotas = BlockingQuotas(self._inner.quotas, thread)
        """Quotas of namespaces and patterns."""
        self.schedules = BlockingSchedules(self._inner.schedules, thread)
        """Schedules that are there; `schedule` makes them."""
        self.keys = BlockingKeys(self._inner.keys, thread)
        """Keys and values beside the tasks."""
        take_across(self)

    def hold(self) -> threading.Event:
        """Hang up for a fork, and begin nothing until `go_on`. The event comes when that is done."""
        return self._thread.hold(self._inner.hang_up)

    def go_on(self) -> None:
        """Connect again after a fork, when there is something to do."""
        self._thread.go_on()

    def begin_anew(self) -> None:
        """Be a client of the child process, with a thread and connections of its own."""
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
        """Send what is queued, then end; who still waits in another thread has a `Z4Error`."""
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
        """As `AsyncClient.create_many`."""
        # Made in the caller's thread, whatever makes them.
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
        """As `AsyncClient.consume`: ``with client.consume("emails") as tasks: for delivery in tasks: ...``"""

        async def make() -> Consumer:
            return self._inner.consume(namespaces, credit=credit, lease=lease, limit=limit, name=name)

        return BlockingConsumer(self._thread.wait(make()), self._thread)


class BlockingNamespaces(_Blocking[AsyncNamespaces]):
    """`AsyncNamespaces` for blocking code."""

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
    """`AsyncQuotas` for blocking code."""

    set = _waits(AsyncQuotas.set)
    delete = _waits(AsyncQuotas.delete)
    list = _iterates(AsyncQuotas.list)


class BlockingSchedules(_Blocking[AsyncSchedules]):
    """`AsyncSchedules` for blocking code."""

    get = _waits(AsyncSchedules.get)
    list = _iterates(AsyncSchedules.list)
    pause = _waits(AsyncSchedules.pause)
    resume = _waits(AsyncSchedules.resume)
    run_now = _waits(AsyncSchedules.run_now)
    delete = _waits(AsyncSchedules.delete)


class BlockingKeys(_Blocking[AsyncKeys]):
    """`AsyncKeys` for blocking code."""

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
        """As `AsyncKeys.in_shard`."""
        return self._in_shards.setdefault(name, BlockingKeys(self._inner.in_shard(name), self._thread))

    def stores(self) -> Iterator[BlockingKeys]:
        """These, and all that `in_shard` gave."""
        yield self
        for store in self._in_shards.values():
            yield from store.stores()

    def lease(
        self, name: str = "", *, ttl: timedelta = timedelta(seconds=10)
    ) -> AbstractContextManager[KeptLease]:
        """As `AsyncKeys.lease`."""
        return self._entered(lambda: self._inner.lease(name, ttl=ttl))

    def mirror(
        self, prefix: str = "", on_change: Callable[[str, bytes | None], None] = lambda _key, _value: None
    ) -> AbstractContextManager[Mirror]:
        """As `AsyncKeys.mirror`. ``on_change`` is called in the client's thread.

        ``dict(mirror.items())`` is as of one moment; between two reads keys may go.
        """
        return self._entered(lambda: self._inner.mirror(prefix, on_change))

    @contextmanager
    def _entered(self, make: Callable[[], AbstractAsyncContextManager[T]]) -> Iterator[T]:
        """What is made and runs in the client's thread, and may be read in any."""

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
    """`Delivery` for blocking code."""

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
    """`Consumer` for blocking code: a context manager and an iterator of deliveries."""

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
        """Take no more; from any thread."""
        self._thread.wait(self._consumer.drain())

    def close(self) -> None:
        """Wait for the answers to what was said, then end the stream."""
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
    """Have the loop do what is last, and stop."""
    ending = asyncio.run_coroutine_threadsafe(_ended(last), loop)
    ending.add_done_callback(lambda _: loop.call_soon_threadsafe(loop.stop))
    return ending


def _abandon(loop: asyncio.AbstractEventLoop, process: int) -> None:
    """Stop the loop of a client that was collected and never closed. ``process``: the one that made it."""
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
