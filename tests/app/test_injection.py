"""Tests that decorators can inject parameters, and that annotations which cannot work stop the worker."""

from __future__ import annotations

import functools
import threading
from collections.abc import AsyncIterator, Callable
from typing import Annotated, Any

import pytest
from fast_depends import Depends, inject
from pydantic import BaseModel, SecretStr, validate_call

from z4sql.app import App
from z4sql.client.errors import Misconfigured

pytestmark = pytest.mark.fast


class Session:
    """A resource that JSON cannot represent."""

    is_open = True


async def open_session() -> AsyncIterator[Session]:
    yield (session := Session())
    session.is_open = False


def read_currency() -> str:
    return "EUR"


def pass_by_name(function: Callable[..., Any]) -> Callable[..., Any]:
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, session=Session(), **kwargs))


def pass_first(function: Callable[..., Any]) -> Callable[..., Any]:
    return functools.wraps(function)(lambda *args, **kwargs: function(Session(), *args, **kwargs))


@inject
async def by_default(order: int, count: int = 1, session: Session = Depends(open_session)) -> list[Any]:  # noqa: B008
    return [order, count, session.is_open]


@inject
async def by_annotation(
    order: int, session: Annotated[Session, Depends(open_session)], count: int = 1
) -> list[Any]:
    return [order, count, session.is_open]


@inject
def storable(currency: Annotated[str, Depends(read_currency)], order: int, count: int = 1) -> list[Any]:
    return [order, count, currency == "EUR"]


def with_session(session: Session, order: int, count: int = 1) -> list[Any]:
    return [order, count, session.is_open]


@pass_by_name
def with_options(order: int, count: int = 1, session: Any = None, **_options: int) -> list[Any]:
    return [order, count, session.is_open]


class Shop:
    def __call__(self, order: int, count: int = 1) -> list[Any]:
        return [order, count, True]


class AsyncShop:
    async def __call__(self, order: int, count: int = 1) -> list[Any]:
        return [order, count, True]


FUNCTIONS = {
    "by_default": by_default,
    "by_annotation": by_annotation,
    "storable": storable,
    "pass_by_name": pass_by_name(with_session),
    "pass_first": pass_first(with_session),
    "with_options": with_options,
    "partial": functools.partial(with_session, Session()),
    "object": Shop(),
    "async_object": AsyncShop(),
}


@pytest.mark.parametrize("name", FUNCTIONS)
def test_task_stores_and_validates_only_the_callers_arguments(name: str) -> None:
    app = App("shop")
    function = app.task(name=name)(FUNCTIONS[name])
    function._call.check_decorators()
    with app.capture() as tasks:
        assert function.enqueue(7).wait() == [7, 1, True]
        assert function.enqueue(7, 2).wait() == function.enqueue(count=2, order=7).wait() == [7, 2, True]
        assert tasks[0].options.payload == b'{"order":7}'
        for arguments in ((), ("seven",)):
            with pytest.raises(TypeError, match="order"):
                function.enqueue(*arguments)


def test_scheduled_function_may_have_injected_parameters() -> None:
    @(app := App("shop")).task(every=60)
    @inject
    def report(currency: Annotated[str, Depends(read_currency)]) -> str:
        return currency

    with app.capture():
        assert report.enqueue().wait() == "EUR"


def pass_nothing(function: Callable[..., Any]) -> Callable[..., Any]:
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))


def await_only(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    async def call(*args: Any, **kwargs: Any) -> Any:
        return await function(*args, **kwargs)

    return call


def log_call(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        print(f"{function.__name__} {kwargs}", args, kwargs)
        return function(*args, **kwargs)

    return call


async def await_session(order: int, *, session: Session) -> None: ...


@pytest.mark.parametrize(
    "function",
    [
        pass_nothing(with_session),
        pass_nothing(await_session),
        await_only(await_session),
        log_call(with_session),
        inject(with_session),
        inject(await_session),
        validate_call(config={"arbitrary_types_allowed": True})(with_session),
    ],
)
def test_parameter_that_no_decorator_supplies_is_a_mistake_that_stops_the_worker(function: Any) -> None:
    task = (app := App("shop")).task(function)
    with app.capture(), pytest.raises(Misconfigured, match="its parameter session"):
        task.enqueue(7).wait()


@pass_by_name
def call_again(session: Session) -> None:
    call_again.__wrapped__()


def fail_to_open() -> Session:
    raise TypeError("missing 'session'")


@inject
def with_failing_dependency(session: Annotated[Session, Depends(fail_to_open)]) -> None: ...


@pytest.mark.parametrize("function", [call_again, with_failing_dependency])
def test_error_of_the_body_or_of_a_dependency_is_an_ordinary_failure(function: Any) -> None:
    task = (app := App("shop")).task(function)
    with app.capture(), pytest.raises(TypeError, match="session"):
        task.enqueue().wait()


class Incomplete(BaseModel):
    part: Undefined  # noqa: F821


def unresolved(order: Undefined) -> None: ...  # noqa: F821
def incomplete(order: Incomplete) -> None: ...
def not_injected(session: Session) -> None: ...
def returns_lock() -> threading.Event: ...
def returns_secret() -> SecretStr: ...
def returns_function() -> Callable[[], None]: ...


@pytest.mark.parametrize(
    "function", [unresolved, incomplete, not_injected, returns_lock, returns_secret, returns_function]
)
async def test_worker_does_not_start_with_an_annotation_that_fails_every_attempt(function: Any) -> None:
    app = App("shop", "127.0.0.1:1")
    app.task(function)
    with pytest.raises(TypeError, match=f"cannot run shop.{function.__name__}"):
        await app.run_worker()


def store_keyword(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    async def call(*args: Any, **kwargs: Any) -> Any:
        with threading.Lock():
            kwargs["session"] = Session()
            try:
                return await function(*args, **kwargs)
            except KeyError as error:
                raise ValueError from error

    return call


@pytest.mark.parametrize("decorate", [pass_by_name, pass_first, store_keyword])
@pytest.mark.parametrize("function", [lambda order: 1, pass_nothing(lambda order: 1), lambda session: 1])
async def test_surplus_argument_stops_the_worker_at_startup(decorate: Any, function: Any) -> None:
    (app := App("shop")).task(name="wrong")(pass_nothing(decorate(function)))
    with pytest.raises(TypeError, match="passes a surplus argument"):
        await app.run_worker()


def pass_if_positive(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def call(order: Any) -> Any:
        if order < 0:
            return function(order=order)
        return function(order=order, session=Session())

    return call


def spread(function: Callable[..., Any]) -> Callable[..., Any]:
    return functools.wraps(function)(lambda *args: function(*args[0]))


def use_session(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        del kwargs["session"]
        return function(*args, **kwargs)

    return call


def session_last(order: int, session: Session) -> int:
    return order


@functools.wraps(session_last)
def choose_call(order: int) -> int:
    return session_last(order, Session()) if order > 0 else session_last(order)


@functools.wraps(session_last)
def extend_args(*args: Any) -> int:
    args += (Session(),) * args[0]
    return session_last(*args)


@functools.wraps(session_last)
def update_kwargs(order: int, **kwargs: Any) -> int:
    kwargs.update([(Session.__name__.lower(), Session())] * order)
    return session_last(order, **kwargs)


@functools.wraps(session_last)
def delegate(order: int) -> int:
    return pass_by_name(session_last)(order) if order > 0 else session_last(order)


@pytest.mark.parametrize(
    ("function", "good", "bad"),
    [
        *((pass_nothing(one), [1], [-1]) for one in (choose_call, extend_args, update_kwargs, delegate)),
        (pass_if_positive(lambda order: 1), [-1], [1]),
        (pass_if_positive(with_session), [1], [-1]),
        (spread(lambda order: 1), [[1]], [[1, 2]]),
        (pass_by_name(lambda session=None: 1), [], [1]),
        (pass_first(lambda first=None: 1), [], [1]),
        (pass_by_name(use_session(lambda order: -order)), [1], ["a"]),
    ],
)
def test_payload_cannot_stop_the_worker(function: Any, good: list[Any], bad: list[Any]) -> None:
    task = (app := App("shop")).task(name="picky")(function)
    task._call.check_decorators()
    with app.capture():
        assert task.enqueue(*good).wait()
        handle = task.enqueue(*bad)
        with pytest.raises(TypeError):
            handle.wait()
