"""Tests of typed tasks that need no server: serialization, registration and the capture helper."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import fields
from datetime import UTC, datetime, timedelta
from functools import partial, wraps
from typing import Any
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, ConfigDict, Field, SecretStr

from z4sql.app import App, EnqueueOptions, TaskPolicy
from z4sql.client import Attempt, NewTask, PreconditionFailed, TaskFailed, current_attempt
from z4sql.client.serialization.serializer import Serializer


class User(BaseModel):
    model_config = ConfigDict(strict=True)

    id: UUID
    email: str = Field(alias="emailAddress")
    joined_at: datetime


ADA = User(id=UUID(int=1), emailAddress="ada@example.com", joined_at=datetime(2026, 1, 1, tzinfo=UTC))
JSON_VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=6,
)


def every_kind(first, /, second=2, *rest, flag=False, **extra):
    return first, second, rest, flag, extra


@given(args=st.lists(JSON_VALUES, min_size=1, max_size=4), value=JSON_VALUES)
def test_function_receives_the_arguments_that_were_enqueued(args: list[Any], value: Any) -> None:
    serializer = Serializer(every_kind)
    kwargs = {"flag": value, "other": value}
    bound = serializer.decode_arguments(serializer.encode_arguments(tuple(args), kwargs))
    assert every_kind(*bound.args, **bound.kwargs) == every_kind(*args, **kwargs)


def typed(
    user: User | None = None, secret: SecretStr | None = None, count: int = 0, anything=None
) -> None: ...


@pytest.mark.parametrize(
    "kwargs",
    [
        {"count": "many"},
        {"user": {"id": 1}},
        {"secret": SecretStr("sesame")},
        {"anything": ADA},
        {"anything": object()},
        {"anything": "\ud800"},
        {"misspelled": 1},
    ],
    ids=lambda kwargs: next(iter(kwargs)),
)
def test_argument_that_is_invalid_or_would_change_is_rejected_by_name(kwargs: dict[str, object]) -> None:
    with pytest.raises(TypeError, match=repr(next(iter(kwargs)))):
        Serializer(typed).encode_arguments((), kwargs)


def test_option_passed_as_an_argument_is_rejected_with_the_function_and_the_remedy() -> None:
    app = App("shop")

    @app.task
    def greet(name: str) -> None: ...

    with pytest.raises(TypeError, match=r"greet\(name\).*'delay'.*using\(delay="):
        greet.prepare("Ada", delay=3)


@pytest.mark.parametrize("payload", [b"[1]", b"not json", b'{"nope": 1}', b'{"second": 1}', b"\xff"])
def test_payload_that_does_not_fit_the_signature_is_rejected(payload: bytes) -> None:
    with pytest.raises((TypeError, ValueError)):
        Serializer(every_kind).decode_arguments(payload)


def test_payload_without_a_required_argument_is_rejected_by_name() -> None:
    with pytest.raises(TypeError, match="'second'"):
        Serializer(lambda first, second, third=0: None).decode_arguments(b'{"first": 1}')


def test_using_offers_every_option_of_create() -> None:
    assert EnqueueOptions.__optional_keys__ == {field.name for field in fields(NewTask)} - {
        "namespace",
        "payload",
    }


def test_calling_the_result_of_using_raises_instead_of_running_the_function() -> None:
    calls = []

    @App("shop").task
    def remind(email: str) -> None:
        calls.append(email)

    for configured in (remind.using(delay=60), remind.using(), remind.using(priority=1).using()):
        with pytest.raises(TypeError, match=r"\.enqueue\("):
            configured("later")
    remind("now")
    assert calls == ["now"]


def test_capture_records_and_runs_tasks_without_a_server() -> None:
    events = []

    @contextmanager
    def middleware(attempt: Attempt) -> Iterator[None]:
        events.append(attempt.task.namespace)
        yield

    app = App("shop", "127.0.0.1:1", middleware=[middleware])

    @app.task
    async def audit(email: str) -> None:
        events.append((email, current_attempt().task.attempts))

    @app.task(max_attempts=5)
    def welcome(user: User, greeting: str = "Hello") -> User:
        audit.enqueue(user.email)
        return user

    with app.capture() as tasks:
        handle = welcome.using(delay=timedelta(minutes=10)).enqueue(ADA)
        canceled = welcome.enqueue(ADA)
        canceled.cancel()
        assert tasks[0].arguments == {"user": ADA, "greeting": "Hello"}
        assert [task.options.delay for task in tasks] == [timedelta(minutes=10), None]
        assert not events
        tasks.run_all()
        assert events == ["shop.welcome", "shop.audit", (ADA.email, 1)]
        assert handle.wait() == ADA and handle.get().state == "done"
        with pytest.raises(PreconditionFailed):
            handle.cancel()
        with pytest.raises(TaskFailed):
            canceled.wait()
        with pytest.raises(ValueError):
            welcome.using(deliver_at=datetime(2030, 1, 1)).enqueue(ADA)


async def test_waiting_runs_a_captured_task_on_the_callers_loop() -> None:
    app = App("shop")

    @app.task
    async def double(number: int) -> int:
        return number * 2 if number else "zero"

    with app.capture():
        assert await (await double.enqueue_async(21)).wait_async() == 42
        with pytest.raises(ValueError, match="could not be stored"):
            await (await double.enqueue_async(0)).wait_async()


def test_invalid_declarations_are_rejected_at_import_time() -> None:
    app = App("shop")
    app.task(typed)
    with pytest.raises(ValueError, match="shop.typed"):
        app.task(typed)
    with pytest.raises(TypeError, match="first"):
        app.task(cron="0 3 * * *")(every_kind)
    with pytest.raises(TypeError, match="retries"):
        app.task(retries=3)
    with pytest.raises(TypeError, match="countdown"):
        app.functions["shop.typed"].using(countdown=3)
    with pytest.raises(ValueError, match="name"):
        App("shop.eu")


class Mailer:
    def send(self) -> None: ...


def test_mistakes_with_the_decorator_are_rejected_at_import_time() -> None:
    app = App("shop")
    for function in (Mailer.send, partial(typed), "name"):
        with pytest.raises(TypeError):
            app.task(function)
    for option in ("attempt_timeout", "min_backoff", "max_backoff", "retention", "every"):
        with pytest.raises(TypeError, match=option):
            app.task(**{option: "30s"})(typed)
    with pytest.raises(TypeError, match="time_zone"):
        app.task(time_zone="Europe/Berlin")(typed)
    assert not app.functions
    app.task(Mailer().send)
    app.task(name="partial", attempt_timeout=None)(partial(typed))


@pytest.mark.parametrize("option", [*sorted(TaskPolicy.__optional_keys__), "name", "process"])
def test_option_of_the_wrong_type_is_rejected_at_import_time(option: str) -> None:
    with pytest.raises((TypeError, ValueError), match=f"^{option}: must be"):
        App("shop").task(**{option: b"3"})


@pytest.mark.parametrize(
    ("option", "value"),
    [
        *(("max_attempts", value) for value in ("3", 3.0, True, None, 0)),
        ("max_concurrency", -1),
        ("rate_limit", 0),
        ("max_backoff", timedelta(days=8)),
        ("overlap", "never"),
    ],
)
def test_invalid_option_is_rejected_at_import_time(option: str, value: object) -> None:
    with pytest.raises((TypeError, ValueError), match=f"^{option}: must be"):
        App("shop").task(**{option: value})


def test_other_mismatch_of_arguments_does_not_mention_options() -> None:
    function = App("shop").task(name="wait")(lambda delay, count: None)
    for kwargs in ({}, {"delay": 1}, {"delay": 1, "cuont": 1}):
        with pytest.raises(TypeError) as raised:
            function.prepare(**kwargs)
        assert "using" not in str(raised.value)


def test_unresolvable_annotation_is_reported_with_the_name_of_its_function() -> None:
    def charge(amount: Undefined) -> None: ...  # noqa: F821

    with pytest.raises(NameError, match="charge.*Undefined"):
        Serializer(charge)


@pytest.mark.parametrize("blocks", [False, True])
def test_async_function_runs_under_a_synchronous_decorator(blocks: bool) -> None:
    app = App("shop")

    async def count(extra: int) -> int:
        return current_attempt().task.attempts + extra

    @app.task
    @wraps(count)
    def decorated(*args):
        return asyncio.run(count(*args)) if blocks else count(*args)

    with app.capture():
        assert decorated.enqueue(2).wait() == 3
