"""Tests for ``on_enqueue``, for hooks in `App.capture`, and for code that must work or fail at startup."""

from __future__ import annotations

import asyncio
import functools
import threading
import uuid
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from typing import Any

import pytest
from opentelemetry import baggage, context, propagate

from tests.waiting import HANG_TIMEOUT_S
from z4sql.app import App
from z4sql.client import Attempt, InvalidArgument, TaskFailed, Worker, current_attempt, without_origin
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]

tenant: ContextVar[Any] = ContextVar("tenant", default="none")


def add_tenant(metadata: dict[str, str]) -> None:
    metadata["tenant"] = tenant.get()


@pytest.fixture(params=["cluster", "capture"])
def hooked(request: pytest.FixtureRequest, cluster: TestCluster) -> Iterator[Any]:
    app = App(uuid.uuid4().hex, cluster.address, on_enqueue=[add_tenant, propagate.inject])
    token = tenant.set("none")
    with app.client, app.capture() if request.param == "capture" else nullcontext():
        yield app.task(name="hooked")(lambda: None)
    tenant.reset(token)


@asynccontextmanager
async def serving(app: App, **options: Any) -> AsyncIterator[None]:
    working = asyncio.create_task(app.run_worker_async(**options))
    try:
        yield
    finally:
        working.cancel()
        with suppress(asyncio.CancelledError):
            await working


@pytest.mark.parametrize("has_request_id", [False, True])
async def test_on_enqueue_sees_the_callers_context_on_every_path(hooked: Any, has_request_id: bool) -> None:
    def configure(name: str, **options: object) -> Any:
        return hooked.using(request_id=name * has_request_id, **options)

    tenant.set("acme")
    context.attach(baggage.set_baggage("plan", "gold"))
    prepared = configure("prepared").prepare()
    handles = [configure("plain").enqueue(), await configure("async").enqueue_async()]
    explicit = configure("explicit", metadata={"tenant": "other"}).enqueue()
    with without_origin():
        assert configure("none").enqueue().get().metadata == {}
    tenant.set("later")
    for handle in (*handles, prepared.enqueue()):
        assert handle.get().metadata == {"tenant": "acme", "baggage": "plan=gold"}
    assert explicit.get().metadata["tenant"] == "other"
    if has_request_id:
        assert configure("plain").enqueue().id == handles[0].id
        assert handles[0].get().metadata["tenant"] == "acme"


def test_prepared_task_carries_the_entries_to_an_outbox_or_a_bulk_call(cluster: TestCluster) -> None:
    tenants = iter(["first", "second", "third"])
    app = App(uuid.uuid4().hex, on_enqueue=[lambda _: {"tenant": next(tenants)}])
    function = app.task(name="hooked")(lambda: None)
    assert function.prepare().task.metadata == {"tenant": "first"}
    ids = [cluster.client.create_many([function.using(request_id="same").prepare().task]) for _ in range(2)]
    assert ids[0] == ids[1]
    assert cluster.client.get(function.namespace, ids[0][0]).metadata == {"tenant": "second"}


@pytest.mark.parametrize("request_id", ["", "chosen"])
@pytest.mark.parametrize(
    ("value", "error"), [(7, TypeError), ("x" * 100_000, InvalidArgument)], ids=["int", "long"]
)
def test_entry_that_cannot_be_stored_fails_the_enqueue(
    hooked: Any, request_id: str, value: object, error: type[Exception]
) -> None:
    tenant.set(value)
    with pytest.raises(error):
        hooked.using(request_id=request_id).enqueue()


def test_exception_of_on_enqueue_reaches_the_caller_and_creates_no_task() -> None:
    app = App("failing", on_enqueue=[lambda metadata: metadata["missing"]])
    with app.capture() as tasks, pytest.raises(KeyError):
        app.task(name="hooked")(lambda: None).enqueue()
    assert not tasks


class Staged:
    """An application that records its lifespan and its tasks."""

    def __init__(self, failing_stage: str = "") -> None:
        self.stages: list[str] = []
        self.failing_stage = failing_stage
        self.app = App("staged", lifespan=self.lifespan)
        self.tasks = [self.app.task(self.function), self.app.task(self.coroutine)]

    def record(self, stage: str) -> None:
        self.stages.append(stage)
        if stage == self.failing_stage:
            raise ConnectionError(stage)

    @asynccontextmanager
    async def lifespan(self, _: App) -> AsyncIterator[Staged]:
        self.loop = asyncio.get_running_loop()
        self.record("enter")
        yield self
        self.record("exit")

    async def coroutine(self) -> None:
        assert asyncio.get_running_loop() is self.loop
        assert current_attempt().lifespan_value is self
        self.record("task")

    def function(self) -> None:
        asyncio.run_coroutine_threadsafe(self.coroutine(), self.loop).result()


def test_capture_enters_the_lifespan_once_and_only_if_a_task_runs() -> None:
    staged, threads = Staged(), set(threading.enumerate())
    with staged.app.capture() as tasks:
        handles = [task.enqueue() for task in staged.tasks * 2]
        assert not staged.stages
        handles[0].wait()
        asyncio.run(handles[1].wait_async())
        tasks.run_all()
        late = staged.tasks[1].enqueue()
    assert staged.stages == ["enter", *["task"] * 4, "exit"]
    late.wait()
    assert staged.stages[6:] == ["enter", "task", "exit"]
    assert set(threading.enumerate()) <= threads


async def test_async_capture_enters_the_lifespan_on_the_callers_loop() -> None:
    staged = Staged()
    with staged.app.capture() as tasks:
        await asyncio.gather(*(task.enqueue().wait_async() for task in staged.tasks))
        for task in staged.tasks:
            task.enqueue()
        await tasks.run_all_async()
    assert staged.stages == ["enter", "task", "task", "exit"] * 2
    assert staged.loop is asyncio.get_running_loop()


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(("stage", "state"), [("enter", "scheduled"), ("exit", "done")])
def test_capture_raises_the_exception_of_the_lifespan(stage: str, state: str, is_async: bool) -> None:
    staged = Staged(stage)
    with pytest.raises(ConnectionError, match=stage), staged.app.capture() as tasks:
        staged.tasks[1].enqueue()
        asyncio.run(tasks.run_all_async()) if is_async else tasks.run_all()
    assert tasks[0].state == state


def wrap(function: Callable[..., Any]) -> Callable[..., Any]:
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))  # noqa: PLW0108


def wrap_without_await(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    async def wrapper(*args: object, **kwargs: object) -> object:
        return function(*args, **kwargs)

    return wrapper


def build_layered_app(host: str, address: str | None = None) -> App:
    loops = set()

    @contextmanager
    def synchronous(_: Attempt) -> Iterator[None]:
        token = tenant.set(tenant.get() + " synchronous")
        try:
            yield
        finally:
            tenant.reset(token)

    @asynccontextmanager
    async def asynchronous(attempt: Attempt) -> AsyncIterator[None]:
        loops.add(asyncio.get_running_loop())
        assert len(loops) == 1 or host == "capture"
        if b"reject" in attempt.task.payload:
            raise PermissionError("rejected")
        token = tenant.set(tenant.get() + " asynchronous")
        try:
            async with asyncio.TaskGroup():
                yield
        except* KeyError:
            raise OSError("replaced") from None
        except* IndexError:
            await asyncio.sleep(0)
        finally:
            tenant.reset(token)

    def function(action: str) -> str | None:
        if action != "return":
            raise {"replace": KeyError, "suppress": IndexError, "raise": ValueError}[action]
        return tenant.get()

    async def coroutine(action: str) -> str | None:
        return function(action)

    app = App(f"layered_{host}", address, middleware=[synchronous, lambda a: asynchronous(a), synchronous])
    for index, kind in enumerate((function, coroutine, wrap(coroutine), wrap_without_await(coroutine))):
        app.task(name=str(index), process=host == "child", max_attempts=1)(kind)
    return app


layered_in_child = build_layered_app("child")


@pytest.mark.parametrize("host", ["worker", "child", "capture"])
async def test_every_kind_of_middleware_works_around_every_kind_of_function(
    cluster: TestCluster, host: str
) -> None:
    app, path = build_layered_app(host, cluster.address), f"{__name__}:layered_in_child" * (host == "child")
    with app.client, app.capture() if host == "capture" else nullcontext():
        async with nullcontext() if host == "capture" else serving(app, concurrency=1, import_path=path):
            for task in app.functions.values():
                result = await task.enqueue("return").wait_async(HANG_TIMEOUT_S)
                assert result == "none synchronous asynchronous synchronous"
                assert await task.enqueue("suppress").wait_async(HANG_TIMEOUT_S) is None
                for action, text in (
                    ("replace", "replaced"),
                    ("reject", "rejected"),
                    ("raise", "Group|Value"),
                ):
                    with pytest.raises((TaskFailed, OSError, ExceptionGroup)) as raised:
                        await task.enqueue(action).wait_async(HANG_TIMEOUT_S)
                    assert any(part in repr(raised.value) + str(raised.value) for part in text.split("|"))


def generator(_: object) -> Any:
    yield


async def async_generator(_: object) -> Any:
    yield


async def coroutine(_: object) -> None: ...


class Generates:
    def __call__(self, _: object) -> Iterator[None]:
        yield


NO_MANAGER_FACTORIES: dict[str, Any] = {
    "generator": generator,
    "async_generator": async_generator,
    "coroutine": coroutine,
    "generating_object": Generates(),
    "no_parameter": lambda: None,
    "two_parameters": lambda attempt, call_next: None,
    "manager": contextmanager(generator)(None),
    "class_without_enter": str,
    "name": "shop.middleware",
}


@pytest.mark.parametrize("name", NO_MANAGER_FACTORIES)
def test_hook_that_cannot_return_a_context_manager_is_rejected(name: str) -> None:
    hook = NO_MANAGER_FACTORIES[name]
    with pytest.raises(TypeError, match=r"^lifespan: "):
        App("wrong", lifespan=hook)
    for create in (functools.partial(App, "wrong"), Worker, functools.partial(Worker().handler, "wrong")):
        with pytest.raises(TypeError, match=r"^middleware: "):
            create(middleware=[hook])


@pytest.mark.parametrize(
    "hooks",
    [add_tenant, [coroutine], [generator], [contextmanager(generator)], [lambda: None], ["tenant"]],
    ids=["no_list", "coroutine", "generator", "manager", "no_parameter", "name"],
)
def test_on_enqueue_that_cannot_work_is_rejected(hooks: Any) -> None:
    with pytest.raises(TypeError, match=r"^on_enqueue: "):
        App("wrong", on_enqueue=hooks)


@pytest.mark.parametrize(
    "function", [generator, async_generator, Generates(), functools.partial(generator), 7]
)
def test_function_whose_body_cannot_run_is_rejected(function: Any) -> None:
    for register in (App("wrong").task(name="wrong"), Worker().handler("wrong")):
        with pytest.raises(TypeError):
            register(function)


def test_handler_that_cannot_take_a_task_is_rejected() -> None:
    with pytest.raises(TypeError, match=r"^handler: "):
        Worker().handler("wrong")(lambda: None)


async def test_worker_does_not_start_without_the_key_of_an_encrypted_function() -> None:
    app = App("wrong")
    app.task(name="secret", encrypt=["return"])(lambda: None)
    with pytest.raises(ValueError, match="encryption_keys"):
        await app.run_worker_async()


@contextmanager
def never_yield(_: Attempt) -> Iterator[None]:
    yield from ()


@pytest.mark.parametrize(
    ("middleware", "function", "text"),
    [
        ([lambda _: None], lambda _: None, "instead of a context manager"),
        ([lambda _: None], coroutine, "instead of a context manager"),
        ([never_yield], coroutine, "didn't yield"),
        ([], wrap(generator), "generator function"),
        ([], wrap(async_generator), "generator function"),
        ([], contextmanager(generator), "generator function"),
    ],
)
async def test_mistake_that_only_a_call_reveals_fails_the_attempt_and_not_the_worker(
    cluster: TestCluster, middleware: Any, function: Any, text: str
) -> None:
    app = App(uuid.uuid4().hex, cluster.address, middleware=middleware)
    task = app.task(name="wrong", max_attempts=1)(function)
    with app.client:
        async with serving(app):
            for number in range(2):
                with pytest.raises(TaskFailed, match=text):
                    await task.enqueue(number).wait_async(HANG_TIMEOUT_S)
