"""Tests with the values that real drivers and libraries return, compared with Celery's JSON serializer."""

import math
import re
import subprocess
import sys
from base64 import b64encode
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from pathlib import Path
from typing import Any, Literal, NamedTuple, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import httpx
import msgspec
import numpy as np
import pandas as pd
import pendulum
import pytest
import pytz
import sqlalchemy
from asyncpg.pgproto.pgproto import UUID as DriverUUID  # noqa: N811 - a class
from dateutil.tz import gettz
from django.db.models import TextChoices
from django.utils.datastructures import MultiValueDict
from django.utils.functional import lazystr
from django.utils.safestring import SafeString
from kombu.exceptions import EncodeError
from kombu.serialization import dumps
from pydantic import Base64Bytes, BaseModel, HttpUrl
from starlette.datastructures import QueryParams

from tests.app.round_trips import REJECTIONS, USES, build, transfer
from tests.app.values import snapshot

pytestmark = pytest.mark.system

ID = UUID(int=7)
DRIVER_ID = DriverUUID(str(ID))
BERLIN = ZoneInfo("Europe/Berlin")
NOON = datetime(2027, 3, 27, 12, tzinfo=UTC)
LOCAL_NOON = NOON.replace(tzinfo=BERLIN)


class Status(TextChoices):
    PAID = "paid"


class Outcome(StrEnum):
    SENT = "sent"


class Priority(IntEnum):
    HIGH = 1


class Plan(Enum):
    FREE = "free"


class Order(BaseModel):
    id: UUID
    currency: str = "EUR"


@dataclass
class Address:
    street: str
    since: date


class Point(NamedTuple):
    x: float
    y: float


class Event(TypedDict):
    plan: Plan
    count: int


def fetch_row() -> Any:
    engine = sqlalchemy.create_engine("sqlite://")
    with engine.connect() as connection:
        row = connection.execute(sqlalchemy.text("SELECT 7 AS id, 'Ada' AS name")).one()
    engine.dispose()
    return row


@pytest.mark.parametrize("use", USES[:3])
@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (UUID, DRIVER_ID, ID),
        (list[Order], [Order(id=DRIVER_ID)], [Order(id=ID)]),
        (dict[UUID, set[UUID]], {DRIVER_ID: {DRIVER_ID}}, {ID: {ID}}),
        (Any, [Status.PAID, Outcome.SENT, Priority.HIGH, SafeString("<p>")], ["paid", "sent", 1, "<p>"]),
        (dict, {Status.PAID: pd.Series([1, 2]).mean()}, {"paid": 1.5}),
        (Any, [defaultdict(list, a=[1]), Counter("a"), OrderedDict(a=1)], [{"a": [1]}, {"a": 1}, {"a": 1}]),
        (tuple[int, float, bool], (np.int64(1), np.float32(0.5), np.bool_(True)), (1, 0.5, True)),
        (datetime, pd.Timestamp(LOCAL_NOON), LOCAL_NOON),
        (datetime, pendulum.datetime(2027, 3, 27, 12, tz="Europe/Berlin"), LOCAL_NOON),
        (datetime, pytz.timezone("Europe/Berlin").localize(datetime(2027, 3, 27, 12)), LOCAL_NOON),
        (timedelta, pd.Timedelta(hours=1), timedelta(hours=1)),
        (tuple[int, str], fetch_row(), (7, "Ada")),
        (dict[str, Any], fetch_row()._mapping, {"id": 7, "name": "Ada"}),
        (Any, [DRIVER_ID, Point(1.0, 2.0), pd.Timedelta(hours=1)], [ID, (1.0, 2.0), timedelta(hours=1)]),
        (Any, [pd.Timestamp(LOCAL_NOON), pendulum.instance(LOCAL_NOON).replace(fold=0)], [LOCAL_NOON] * 2),
        (Any, pytz.timezone("Europe/Berlin").localize(datetime(2027, 3, 27, 12)), LOCAL_NOON),
        (dict, {"subject": lazystr("Welcome")}, {"subject": "Welcome"}),
    ],
    ids=lambda item: type(item).__name__,
)
def test_subclass_arrives_as_the_standard_type(use: str, annotation: Any, value: Any, expected: Any) -> None:
    transfer(use, annotation, value, seen := [])
    assert snapshot(seen[-1]) == snapshot(expected)


@attrs.define
class AttrsUser:
    name: str


class StructUser(msgspec.Struct):
    name: str


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (list, pd.DataFrame({"a": [1]})),
        (list[float], pd.Series([1.0], index=["a"])),
        (datetime, pd.Timestamp("2027-01-01T00:00:00.000000001")),
        (timedelta, pd.Timedelta(1)),
        (datetime, pd.NaT),
        *(
            (Any, value)
            for value in (pd.Timestamp(1), pd.Timedelta(1), pd.NaT, NOON.replace(tzinfo=gettz("CET")))
        ),
        (dict, MultiValueDict({"a": ["1", "2"]})),
        (Any, MultiValueDict({"a": ["1", "2"]})),
        (dict[str, str], QueryParams("a=1&a=2")),
        *((kind, value) for value in (AttrsUser("a"), StructUser("a")) for kind in (Any, type(value))),
        (list[AttrsUser], []),
    ],
    ids=lambda item: type(item).__name__,
)
def test_value_that_would_lose_content_is_rejected_with_its_name(annotation: Any, value: Any) -> None:
    with pytest.raises(TypeError, match="invalid argument 'argument'"):
        transfer("argument", annotation, value, [])


class Case(NamedTuple):
    """A value and its annotation. If z4 rejects it, the error must name `hint`, and `remedy` must work."""

    annotation: Any
    value: Any
    hint: str = ""
    remedy: Any = None


ARGUMENTS = [
    Case(int, 7),
    Case(str | None, None),
    Case(list[int], [1, 2]),
    Case(Sequence[str], ("a", "b")),
    Case(dict[str, Any], {"user": {"id": 7, "tags": ["a"]}}),
    Case(Mapping[int, Decimal], {7: Decimal("19.90")}),
    Case(Literal["daily", "weekly"], "daily"),
    Case(UUID, DRIVER_ID),
    Case(UUID, str(ID)),
    Case(Decimal, Decimal("19.90")),
    Case(datetime, LOCAL_NOON),
    Case(datetime, NOON.astimezone()),
    Case(date, NOON.date()),
    Case(time, time(9, 30)),
    Case(timedelta, timedelta(days=1)),
    Case(str, Status.PAID),
    Case(str, lazystr("Welcome")),
    Case(Plan, Plan.FREE),
    Case(Order, Order(id=ID)),
    Case(Address, Address("Main Street", NOON.date())),
    Case(set[str], {"a", "b"}),
    Case(Path, Path("reports/a.csv")),
    Case(HttpUrl, HttpUrl("https://example.com/hook")),
    Case(bytes, b"text"),
    Case(Any, SafeString("<p>")),
    Case(str, ID, "as UUID", UUID),
    Case(Any, NOON),
    Case(dict, {"id": ID, "count": 1}),
    Case(dict, {"plan": Plan.FREE, "count": 1}, "as Plan alone in a TypedDict", Event),
    Case(bytes, b"\x89PNG", "Base64Bytes", Base64Bytes),
]
RESULTS = [
    Case(None, None),
    Case(dict, {"status": Outcome.SENT}),
    Case(Any, defaultdict(int, sent=2)),
    Case(Any, {"mean": pd.Series([1, 2]).mean()}),
    Case(Point, Point(1.0, 2.0)),
    Case(dict, None, "allows None", dict | None),
    Case(Any, (2, "sent")),
    Case(Any, Decimal("19.90")),
    Case(Any, {7: "sent"}, "would arrive as str. Annotate the dictionary as dict[int, Any]", dict[int, Any]),
    Case(None, 5, "should be None, not int. Annotate it as int", int),
    Case(Address, [Address("Main", date.min)], "Annotate it as list[...]", list[Address]),
    Case(Any, math.inf, "as float", float),
    Case(Any, httpx.Response(200), "unsupported type Response"),
]


@pytest.mark.parametrize(
    ("use", "case"), [*(("argument", case) for case in ARGUMENTS), *(("result", case) for case in RESULTS)]
)
def test_value_that_celery_accepts_works_or_needs_the_annotation_that_the_error_names(
    use: str, case: Case
) -> None:
    annotation, value, seen = case.annotation, case.value, []
    if case.hint:
        with pytest.raises(REJECTIONS, match=re.escape(case.hint)):
            transfer(use, annotation, value, seen)
        if case.remedy is None:
            with pytest.raises(EncodeError):
                dumps(value, "json")
            return
        annotation = case.remedy
    transfer(use, annotation, b64encode(value) if annotation is Base64Bytes else value, seen)
    assert seen[-1] == value or str(seen[-1]) == value or tuple(seen[-1]) == value


class Rows:
    """Like Django's ``QuerySet``, this is iterable, but not a sequence."""

    def __iter__(self) -> Iterator[int]:
        return iter([1, 2])


@pytest.mark.parametrize("use", USES[:3])
@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        *((annotation, value) for annotation in (Any, list[int]) for value in (Rows(), np.array([1, 2]))),
        (list[float], np.array([1.5, 2.5])),
        (Any, np.int64(1)),
        *((Any, value) for value in ({1}, b"a", bytearray(b"a"), Path("a"), Plan.FREE, deque([1]), range(2))),
        (Any, type("Tags", (frozenset,), {})("a")),
        (str, DRIVER_ID),
        (set[int], [1, 1]),
    ],
    ids=lambda item: type(item).__name__,
)
def test_remedy_in_the_error_works(use: str, annotation: Any, value: Any) -> None:
    with pytest.raises(REJECTIONS) as raised:
        transfer(use, annotation, value, [])
    if named := re.search(r"Annotate it as (\w+)", str(raised.value)):
        annotation = next(kind for kind in reversed(type(value).__mro__) if kind.__name__ == named[1])
    else:
        raised.match(r"list\(\.\.\.\)|tolist\(\)")
        value = value.tolist() if "tolist" in str(raised.value) else list(value)
    transfer(use, annotation, value, seen := [])
    assert seen[-1] == value


class Table(BaseModel):
    """Like a table of SQLModel, this skips validation."""

    at: datetime | None

    def __init__(self, **fields: Any) -> None:
        self.__setstate__(self.model_construct(**fields).__getstate__())


def test_error_does_not_advise_the_annotation_that_a_field_has() -> None:
    with pytest.raises(TypeError, match=r"argument\.at is not restored by its class. Pass an ID"):
        transfer("argument", Table, Table(at=NOON), [])


def test_step_with_an_unsupported_return_type_is_rejected_by_name() -> None:
    with pytest.raises(TypeError, match="unsupported type.*StructUser.*dataclass"):
        build(StructUser)


def test_pydantic_is_imported_only_when_a_typed_value_is_converted() -> None:
    program = """
import sys
import z4sql.client.workers.steps
from z4sql.app import App
from z4sql.client import Worker

task = App("shop").task(name="echo")(lambda value: value)
assert "pydantic" not in sys.modules
task.prepare(1)
assert "pydantic" in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True)
