"""Tests that decorators can inject parameters, and that annotations which cannot work stop the worker."""

from __future__ import annotations

import functools
import threading
from collections.abc import AsyncIterator, Callable
from typing import Annotated, Any

import pytest
from fast_depends import Depends, inject
from pydantic import BaseModel, SecretStr

from z4sql.app import App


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


def bind(function: Callable[..., Any], *args: Any) -> Callable[..., Any]:
    return functools.update_wrapper(functools.partial(function, *args), function)


def call(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    return function(*args, **kwargs)


def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
    return functools.update_wrapper(functools.partial(call, function), function)


FUNCTIONS = {
    "by_default": by_default,
    "by_annotation": by_annotation,
    "storable": storable,
    "pass_by_name": pass_by_name(with_session),
    "pass_first": pass_first(with_session),
    "with_options": with_options,
    "partial": functools.partial(with_session, Session()),
    "named_partial": bind(with_session, Session()),
    "nested_partials": bind(bind(with_session, Session())),
    "partial_method": bind(Shop.__call__, Shop()),
    "partial_as_decorator": decorate(Shop().__call__),
    "decorated_partial": decorate(bind(with_session, Session())),
    "object": Shop(),
    "async_object": AsyncShop(),
}
INJECTED = {
    "by_annotation": ["session"],
    "storable": ["currency"],
    "pass_by_name": ["session"],
    "pass_first": ["session"],
}


@pytest.mark.parametrize("name", FUNCTIONS)
def test_task_stores_and_validates_only_the_callers_arguments(name: str) -> None:
    app = App("shop")
    function = app.task(name=name, injected=INJECTED.get(name, ()))(FUNCTIONS[name])
    with app.capture() as tasks:
        assert function.enqueue(7).wait() == [7, 1, True]
        assert function.enqueue(7, 2).wait() == function.enqueue(count=2, order=7).wait() == [7, 2, True]
        assert tasks[0].options.payload == b'{"order":7}'
        for arguments in ((), ("seven",)):
            with pytest.raises(TypeError, match="order"):
                function.enqueue(*arguments)


def test_scheduled_function_may_have_injected_parameters() -> None:
    @(app := App("shop")).task(every=60, injected=["currency"])
    @inject
    def report(currency: Annotated[str, Depends(read_currency)]) -> str:
        return currency

    with app.capture():
        assert report.enqueue().wait() == "EUR"


@pytest.mark.parametrize(
    "options",
    [{"injected": "session"}, {"injected": ["db"]}, {"injected": ["session"], "encrypt": ["session"]}],
)
def test_option_that_names_no_suitable_parameter_is_rejected(options: dict[str, Any]) -> None:
    with pytest.raises(TypeError, match=f"^{min(options)} of shop.with_session: "):
        App("shop").task(**options)(pass_first(with_session))


@pytest.mark.parametrize("function", [with_session, pass_by_name(pass_first(with_session))])
def test_missing_or_surplus_argument_of_a_decorator_fails_the_attempt(function: Any) -> None:
    task = (app := App("shop")).task(injected=["session"])(function)
    with app.capture(), pytest.raises(TypeError, match="'session'"):
        task.enqueue(7).wait()


class Incomplete(BaseModel):
    part: Undefined  # noqa: F821


def unresolved(order: Undefined) -> None: ...  # noqa: F821
def incomplete(order: Incomplete) -> None: ...
def not_injected(session: Session) -> None: ...
def returns_lock() -> threading.Event: ...
def returns_secret() -> SecretStr: ...
def returns_function() -> Callable[[], None]: ...


@pytest.mark.parametrize(
    "function",
    [
        unresolved,
        incomplete,
        not_injected,
        pass_by_name(not_injected),
        returns_lock,
        returns_secret,
        returns_function,
    ],
)
async def test_worker_does_not_start_with_an_annotation_that_fails_every_attempt(function: Any) -> None:
    app = App("shop", "127.0.0.1:1")
    app.task(function)
    with pytest.raises(TypeError, match=f"cannot run shop.{function.__name__}"):
        await app.run_worker_async()
