"""Tests that exactly the arguments that survive their conversion to JSON are accepted."""

import json
import math
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from enum import StrEnum
from functools import partial
from typing import Any, Literal
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, SecretStr
from typing_extensions import TypedDict

from z4sql.client import serialization
from z4sql.client.serialization import Serializer

pytestmark = pytest.mark.fast

AMBIGUOUS = datetime(2027, 10, 31, 2, 15, tzinfo=ZoneInfo("Europe/Berlin"))
REPEATED = AMBIGUOUS.replace(fold=1)


class Order(BaseModel):
    at: datetime = AMBIGUOUS
    items: Sequence[int] = (1, 2)
    score: float = math.nan


class RushOrder(Order):
    fee: int = 1


@dataclass(eq=False)
class Point:
    x: int


class Color(StrEnum):
    RED = "red"


def build(annotation: Any) -> Serializer:
    def function(value): ...

    function.__annotations__ = {"value": annotation, "return": annotation}
    return Serializer(function)


def send(annotation: Any, value: Any) -> Any:
    serializer = build(annotation)
    payload = serializer.encode_arguments((value,), {})
    json.loads(payload, parse_constant=pytest.fail)
    return serializer.decode_arguments(payload).arguments["value"]


@pytest.mark.parametrize(
    "annotation",
    [Any, None, str, int, float, bool, int | None, float | int, float | str, bool | int, Color | str],
)
def test_scalars_are_converted_as_if_they_were_validated(
    annotation: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    serializer = build(annotation)
    values = [
        None,
        True,
        0,
        -(2**63),
        2**64,
        1.0,
        -0.0,
        5e-324,
        0.1,
        1e308,
        math.inf,
        "",
        "1",
        "red",
        "\ud800",
    ]

    def list_outcomes() -> list[str]:
        outcomes = []
        for value in values:
            for convert in (
                partial(serializer.encode_arguments, (value,), {}),
                partial(serializer.decode_arguments, json.dumps({"value": value}).encode()),
                partial(serializer.encode_result, value),
                partial(serializer.decode_result, json.dumps(value).encode()),
            ):
                try:
                    outcomes.append(repr(convert()))
                except (TypeError, ValueError) as error:
                    outcomes.append(repr(error))
        return outcomes

    outcomes = list_outcomes()
    monkeypatch.setattr(serialization._PlainConverter, "is_plain_scalar", lambda *_: False)
    assert outcomes == list_outcomes()


@pytest.mark.parametrize(
    ("annotation", "value", "view"),
    [
        (datetime, AMBIGUOUS, datetime.timestamp),
        (datetime | None, REPEATED, datetime.timestamp),
        (set[datetime], {REPEATED}, lambda times: {at.astimezone(UTC) for at in times}),
        (dict[datetime, int], {REPEATED: 1}, lambda times: {at.astimezone(UTC) for at in times}),
        (Sequence[int], (1, 2), list),
        (Mapping[str, Sequence[int]] | None, {"a": (1,)}, json.dumps),
        (Iterable[int], [1, 2], list),
        (Iterable[int], {1, 2}, list),
        (Iterable[int], range(3), list),
        (float, math.nan, str),
        (list[float | None], [math.inf, None, -math.inf], str),
        (Decimal, Decimal("1.10"), str),
        (frozenset[int], {1, 2}, sorted),
        (str, Color.RED, str),
        (Point, Point(1), vars),
        (list[Order], [Order()], lambda all: [(o.at.timestamp(), [*o.items], str(o.score)) for o in all]),
    ],
)
def test_argument_that_survives_is_accepted(annotation: Any, value: Any, view: Any) -> None:
    assert view(send(annotation, value)) == view(value)


def test_generator_is_accepted_for_an_iterable() -> None:
    assert list(send(Iterable[int], (number for number in range(3)))) == [0, 1, 2]


@pytest.mark.parametrize(
    ("annotation", "value", "cause"),
    [
        (int, "many", "valid integer"),
        (Any, (1, 2), "list instead of tuple"),
        (Sequence[Any], [(1, 2)], r"value\[0\] would arrive as list"),
        (Any, {1, 2}, "instead of set"),
        (Any, Decimal(1), "str instead of Decimal"),
        (Any, [math.nan], "no NaN"),
        (float | str, math.nan, "no NaN"),
        (dict, {1: 2}, "a key of value"),
        (Order, RushOrder(), "Order instead of RushOrder"),
        (SecretStr, SecretStr("sesame"), "different value"),
    ],
)
def test_rejection_names_the_cause(annotation: Any, value: Any, cause: str) -> None:
    with pytest.raises(TypeError, match=cause) as rejection:
        send(annotation, value)
    assert "install pydantic" not in str(rejection.value)


def test_annotations_allow_other_containers_without_pydantic(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pydantic", None)
    assert send(Sequence[int], (1, 2)) == send(Iterable[int], iter((1, 2))) == [1, 2]
    assert send(str, Color.RED) == "red"
    for annotation, value in ((tuple[int], (1,)), (set[int], {1}), (float, math.nan), (Decimal, Decimal(1))):
        with pytest.raises(TypeError, match="install pydantic"):
            send(annotation, value)


class Line(TypedDict):
    price: Decimal | None


@pytest.mark.parametrize(
    ("annotation", "value", "missing"),
    [
        (Decimal, Decimal(10), "Decimal"),
        (datetime | int | None, AMBIGUOUS, "datetime"),
        (Sequence[Point] | None, [Point(1)], "Point"),
        (tuple[Decimal, ...], (Decimal(1),), "Decimal"),
        (Mapping[str, list[Line]], {"a": [{"price": Decimal(1)}]}, "Decimal"),
        (dict[int, str], {1: "a"}, "int"),
        (set[int], {1}, "set"),
        (Line, {"price": None}, ""),
        (Decimal | str, "ten", ""),
        (Point | dict, {"y": 1}, ""),
        (list[Point], [], ""),
        (list[float] | Literal["all"], [1], ""),
        (dict[str, Any], {"a": [{"b": 1}]}, ""),
        (object, {"a": 1}, ""),
        (Color, Color.RED, ""),
    ],
)
def test_process_without_pydantic_rejects_only_values_that_need_conversion(
    monkeypatch: pytest.MonkeyPatch, annotation: Any, value: Any, missing: str
) -> None:
    payload = build(annotation).encode_arguments((value,), {})
    monkeypatch.setitem(sys.modules, "pydantic", None)
    if missing:
        with pytest.raises(ValueError, match=f"to {missing} without pydantic"):
            build(annotation).decode_arguments(payload)
    else:
        assert build(annotation).decode_arguments(payload).args == (value,)


def test_result_that_loses_fields_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    serializer = build(Order)
    assert math.isnan(serializer.decode_result(serializer.encode_result(Order())).score)
    assert not caplog.text
    serializer.encode_result(RushOrder())
    assert "RushOrder" in caplog.text
