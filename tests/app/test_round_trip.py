"""Tests that the receiver gets an equal value of the same type, or that no code sees the value."""

import json
import math
import os
import sys
import typing
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Literal, Union
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import AfterValidator, AnyUrl, Base64Bytes, BaseModel, ConfigDict, SecretStr
from typing_extensions import TypedDict

from tests.app.values import (
    Approved,
    Box,
    Color,
    Declined,
    Escalated,
    Level,
    Light,
    Moment,
    Paid,
    Quote,
    Rejected,
    Review,
    Span,
    Text,
    Times,
    snapshot,
)
from z4sql.app import App
from z4sql.arguments import format_argument_values, format_arguments
from z4sql.client import Dead, InvalidArgument, current_attempt
from z4sql.client.serialization.converters import Converter
from z4sql.client.serialization.serializer import Serializer

pytestmark = pytest.mark.system

BERLIN = ZoneInfo("Europe/Berlin")
REPEATED = datetime(2027, 10, 31, 2, 15, tzinfo=BERLIN, fold=1)
KEYS = {"key": os.urandom(32)}
USES = ("argument", "result", "step", "progress")


def annotate(function: Any, **annotations: Any) -> Any:
    function.__annotations__ = annotations
    return function


def build(annotation: Any) -> Serializer:
    return Serializer(annotate(lambda value: None, value=annotation, **{"return": annotation}))


@contextmanager
def hide_pydantic(is_hidden: bool = True) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        if is_hidden:
            patch.setitem(sys.modules, "pydantic", None)
        yield


def transfer(use: str, annotation: Any, value: Any, seen: list[Any], *, encrypts: bool = False) -> None:
    """Send `value` through a task that sleeps once, and add each value that the receiver gets to `seen`."""

    def run(argument=None):
        attempt = current_attempt()
        if use == "argument":
            seen.append(argument)
        elif use == "step":
            seen.append(attempt.step("load", annotate(lambda: value, **{"return": annotation})))
        elif use == "progress" and not attempt.task.steps:
            attempt.report_progress(value)
        elif use == "progress":
            seen.append(
                attempt.task.progress if isinstance(value, str) else json.loads(attempt.task.progress)
            )
        attempt.sleep("pause", 1)
        return value if use == "result" else None

    annotate(run, **{"return" if use == "result" else "argument": annotation} if use in USES[:2] else {})
    app = App("shop", encryption_keys=KEYS)
    task = app.task(encrypt=["argument", "return"] if encrypts else [])(run)
    with app.capture():
        result = task.enqueue(*[value] if use == "argument" else []).wait()
    seen += [result] if use == "result" else []


ZONES = st.sampled_from(
    [
        None,
        UTC,
        BERLIN,
        ZoneInfo("UTC"),
        timezone(timedelta(hours=1), "CET"),
        timezone(timedelta(seconds=-61)),
    ]
)
TIMES = st.datetimes(datetime(1900, 1, 1), datetime(2100, 1, 1), timezones=ZONES) | st.just(REPEATED)
TEXTS = st.text(max_size=3) | st.sampled_from(["red", "1", "NaN", "null", "2027-01-01T00:00:00Z", ":types"])
PAYMENTS = st.builds(Paid, TEXTS) | st.builds(Declined, TEXTS)
OUTCOMES = st.one_of(st.builds(kind, by=TEXTS) | st.builds(kind) for kind in (Approved, Rejected))
STANDARD = {
    int: st.integers() | st.just(2**70),
    bool: st.booleans(),
    float: st.floats() | st.just(-0.0),
    str: TEXTS,
    bytes: st.binary(max_size=3),
    None: st.none(),
    Decimal: st.decimals(allow_nan=False, allow_infinity=False) | st.just(Decimal("1.0E+3")),
    UUID: st.uuids(),
    datetime: TIMES,
    date: st.dates(),
    time: st.times(timezones=ZONES),
    timedelta: st.timedeltas(),
}
HASHABLE = STANDARD | {Paid | Declined: PAYMENTS, Span: st.builds(Span, TIMES, st.integers())}
HASHABLE |= {kind: st.sampled_from(kind) for kind in (Color, Light, Level)}
MODELS = {
    Approved | Rejected: OUTCOMES,
    Rejected: st.builds(Escalated, level=st.integers()),
    Quote: st.builds(Quote, total=st.integers(), discount=st.integers(0, 1)),
    Review: st.builds(Review, Outcome=OUTCOMES, at=TIMES, other=st.tuples(TEXTS)),
    Times: st.lists(TIMES, max_size=2).map(Times),
}
UNTYPED = st.recursive(
    st.one_of(*STANDARD.values()),
    lambda inner: (
        st.lists(inner, max_size=2)
        | st.tuples(inner)
        | st.frozensets(TIMES | TEXTS, max_size=2)
        | st.dictionaries(TEXTS, inner, max_size=3)
        | st.dictionaries(st.integers() | st.tuples(TEXTS), inner, max_size=2).map(OrderedDict)
    ),
    max_leaves=4,
)


def fill(box: Box[Any], count: int) -> Box[Any]:
    box.count = count
    return box


@st.composite
def draw_types(draw: st.DrawFn, has_models: bool, depth: int = 2) -> tuple[Any, st.SearchStrategy[Any]]:
    """Return an annotation, and the strategy for values that have exactly that type."""
    others = {Any: UNTYPED, Text | Moment: st.fixed_dictionaries({"at": TEXTS | TIMES})}
    leaves = st.sampled_from([*(HASHABLE | others | (MODELS if has_models else {})).items()])
    if depth == 0 or draw(st.booleans()):
        return draw(leaves)
    (one, ones), (two, twos) = (draw(draw_types(has_models, depth - 1)) for _ in range(2))
    key, keys = draw(st.sampled_from([*HASHABLE.items()]))
    choices = [
        (list[one], st.lists(ones, max_size=3)),
        (tuple[one, two], st.tuples(ones, twos)),
        (Sequence[one], st.lists(ones, max_size=2) | st.tuples(ones)),
        (set[key], st.sets(keys, max_size=3)),
        (dict[key, one], st.dictionaries(keys, ones, max_size=2)),
        (Box[one], st.builds(fill, st.builds(Box, ones), st.integers(0, 1))),
        (Union[one, two], ones | twos),  # noqa: UP007 - `None | None` is an error.
    ]
    return draw(st.sampled_from(choices))


def draw_cases(has_models: bool) -> st.SearchStrategy[tuple[Any, Any]]:
    return draw_types(has_models).flatmap(lambda pair: st.tuples(st.just(pair[0]), pair[1]))


@pytest.mark.parametrize("has_pydantic", [True, False])
@given(data=st.data(), encrypts=st.booleans())
def test_receiver_gets_an_equal_value_or_none(
    has_pydantic: bool, data: st.DataObject, encrypts: bool
) -> None:
    annotation, value = data.draw(draw_cases(has_pydantic))
    expected = snapshot(value)
    for use in USES:
        seen: list[Any] = []
        with hide_pydantic(not has_pydantic), suppress(TypeError, Dead, InvalidArgument):
            transfer(use, annotation, value, seen, encrypts=encrypts)
            assert seen
        assert [snapshot(one) for one in (value, *seen)] == [expected] * (len(seen) + 1)
        if use != "progress":
            assert seen


@given(case=draw_cases(has_models=True), sender_has_pydantic=st.booleans())
def test_value_is_equal_or_rejected_when_only_one_side_has_pydantic(
    case: tuple[Any, Any], sender_has_pydantic: bool
) -> None:
    annotation, value = case
    with hide_pydantic():
        plain = build(annotation)
    sender, receiver = (build(annotation), plain) if sender_has_pydantic else (plain, build(annotation))
    with suppress(ValueError):
        assert snapshot(receiver.decode_result(sender.encode_result(value))) == snapshot(value)


class Upload(BaseModel):
    content: Base64Bytes
    url: AnyUrl
    at: datetime
    score: float = 0


class Settings(BaseModel, use_enum_values=True):
    color: Color = Color.RED
    tags: list[str] = None


@dataclass
class Line:
    name: str
    price: float


@pytest.mark.parametrize("use", USES[:3])
@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Paid | Declined, Declined("ch_1")),
        (Approved | Rejected, Rejected(by="Ada")),
        (Quote, Quote(total=100, discount=30)),
        (dict, {17: 30}),
        (datetime, REPEATED),
        (Text | Moment, {"at": REPEATED.astimezone(UTC)}),
        (Color | Light | str, Light.RED),
        (
            Any,
            [True, 1, 1.0, -0.0, math.nan, 2**200, Decimal("1.10"), b"\xff", Counter("aa"), {"b": 1, "a": 2}],
        ),
        (tuple[AnyUrl, IPv4Address, Path, datetime], (AnyUrl("a://b"), IPv4Address(1), Path("a"), REPEATED)),
        (Upload, Upload(content=b"/w==", url="a://b", at=REPEATED, score=1)),
        (Settings, Settings()),
        (list[Settings], [Settings(color=Color.RED), Settings(tags=[])]),
        (Iterable[datetime], [REPEATED]),
        (defaultdict[str, list[int]], defaultdict(list, a=[1])),
        (dict, {":types": ["tuple", []], "value": []}),
    ],
    ids=lambda item: str(item)[:30],
)
@pytest.mark.parametrize("encrypts", [False, True])
def test_common_value_arrives_unchanged(use: str, annotation: Any, value: Any, encrypts: bool) -> None:
    transfer(use, annotation, value, seen := [], encrypts=encrypts)
    assert snapshot(seen[-1]) == snapshot(value)


class Receipt(typing.TypedDict):
    total: Decimal


@pytest.mark.parametrize(("annotation", "value"), [(Receipt, {"total": Decimal(1)}), (Collection[int], {1})])
def test_step_stores_a_standard_type_that_pydantic_rejects(annotation: Any, value: Any) -> None:
    transfer("step", annotation, value, seen := [])
    assert snapshot(seen[-1]) == snapshot(value)


@pytest.mark.parametrize(("annotation", "value"), [(tuple[str], ("red",)), (list[Color], [Color.RED])])
def test_result_that_its_annotation_restores_is_plain_json(annotation: Any, value: Any) -> None:
    assert json.loads(build(annotation).encode_result(value)) == ["red"]


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (tuple[int, ...], [1], (1,)),
        (float, 1, 1.0),
        (str, Color.RED, "red"),
        (Color, "red", Color.RED),
        (dict[str, int], defaultdict(int, a=1), {"a": 1}),
        (Iterable[int], partial(iter, [1, 2]), [1, 2]),
        (Line, Line(Color.RED, 1), Line("red", 1.0)),
    ],
)
@pytest.mark.parametrize("has_pydantic", [True, False])
def test_annotation_can_ask_for_a_conversion(
    annotation: Any, value: Any, expected: Any, has_pydantic: bool
) -> None:
    with hide_pydantic(not has_pydantic):
        transfer("argument", annotation, value() if callable(value) else value, seen := [])
    assert snapshot(seen[0]) == snapshot(expected)


def build_cached_quote() -> Quote:
    quote = Quote(total=1)
    quote._cache = 1
    return quote


class OtherZone(ZoneInfo): ...


class Label(str):
    language = "en"


def build_label() -> Label:
    label = Label("sesame")
    label.language = "de"
    return label


class Lazy(BaseModel):
    items: Iterable[int]


@pytest.mark.parametrize("use", USES[:3])
@pytest.mark.parametrize("encrypts", [False, True])
@pytest.mark.parametrize(
    ("annotation", "create", "cause"),
    [
        (Any, lambda: {"sesame": Paid("sesame")}, r"\[.*\] has the type Paid, which no annotation names"),
        (Any, lambda: defaultdict(list), "defaultdict"),
        (Any, lambda: iter("sesame"), "iterator"),
        (Any, lambda: ["sesame\ud800"], "surrogate"),
        (Any, lambda: [10**5000], "digits"),
        (Any, lambda: deque([1], maxlen=1), r"\.maxlen"),
        (dict, lambda: {1: "sesame", "1": 2}, "same JSON"),
        (float, lambda: 2**60 + 1, "float instead of int"),
        (Line, lambda: Line("a", 2**60 + 1), r"\.price would arrive as float"),
        (Text, lambda: {"at": "", "sesame": 1}, "lose the keys"),
        (datetime, lambda: REPEATED.replace(tzinfo=OtherZone("Europe/Berlin")), "instead of ZoneInfo"),
        (Quote, build_cached_quote, r"\._cache"),
        (Lazy, lambda: Lazy(items=[1]), r"\.items"),
        (list[list[int] | list[str]], lambda: [iter("ab")], r"\[.\] would arrive as list"),
        (Annotated[str, AfterValidator(lambda text: text + "!")], lambda: "sesame", "different str"),
    ],
)
def test_error_names_the_part_that_would_change_but_no_content(
    use: str, encrypts: bool, annotation: Any, create: Any, cause: str
) -> None:
    with pytest.raises(TypeError if use == "argument" else Dead) as raised:
        transfer(use, annotation, create(), seen := [], encrypts=encrypts)
    assert not seen
    raised.match(("step 'load'.*" if use == "step" else "") + f"{cause}.*Annotate")
    assert "sesame" not in (str(raised.value) if encrypts else str(raised.value).replace("['sesame']", ""))


class Session(BaseModel):
    model_config = ConfigDict(arbitrary_types_allowed=True)

    error: Exception


class Login(BaseModel):
    token: SecretStr


@pytest.mark.parametrize("has_pydantic", [True, False])
@pytest.mark.parametrize(
    "annotation",
    [Exception, Session, list[Login], Callable[[], int], Iterator[int], type[Paid], App | None],
    ids=str,
)
def test_step_does_not_run_when_its_annotation_cannot_be_stored(annotation: Any, has_pydantic: bool) -> None:
    app = App("shop")

    @app.task
    def run() -> None:
        current_attempt().step("load", annotate(lambda: pytest.fail("it ran"), **{"return": annotation}))

    with hide_pydantic(not has_pydantic), app.capture(), pytest.raises(TypeError, match="step 'load'"):
        run.enqueue().wait()


@pytest.mark.parametrize("use", USES[:3])
def test_secret_is_stored_only_when_it_is_encrypted(use: str) -> None:
    transfer(use, list[Login], logins := [Login(token="sesame")], seen := [], encrypts=True)
    assert seen[-1] == logins
    with pytest.raises((TypeError, Dead), match="option encrypt"):
        transfer(use, list[Login], logins, seen)


@pytest.mark.parametrize("value", [Paid("a"), Declined("a")])
def test_reordering_a_union_does_not_change_a_stored_value(value: Any) -> None:
    assert build(Declined | Paid).decode_result(build(Paid | Declined).encode_result(value)) == value


def test_arguments_with_notes_stay_readable_and_searchable() -> None:
    review = Review(Outcome=Rejected(by="Ada"), at=REPEATED)
    payload = build(Review).encode_arguments((review,), {})
    plain = {"Outcome": {"by": "Ada"}, "time": "2027-10-31T02:15:00+01:00", "kind": "review"}
    assert json.loads(payload)["value"] == plain
    assert format_arguments(payload) == f"value={plain!r}"
    assert json.loads(format_argument_values(payload)) == ["Ada", plain["time"], "review"]


@pytest.mark.parametrize(
    ("annotation", "value", "note"),
    [
        (Any, "a", ["App", []]),
        (Paid, {"charge": "a"}, ["Declined", {}, []]),
        (Paid, {"charge": 1}, ["Paid", {"charge": []}, []]),
        (Paid, {"charge": "a", "new": 1}, ["Paid", {"charge": []}, []]),
        (Quote, {"total": "1", "discount": 1}, ["Quote", {"discount": []}, []]),
        (Quote, {"total": 1, "discount": "1"}, ["Quote", {"discount": []}, []]),
        (list[int], [1], ["tuple", []]),
        (datetime, "2027-01-01T00:00:00+05:00", ["datetime", "Europe/Berlin", 0]),
        (datetime, "2027-01-01T00:00:00Z", ["datetime", "../../etc/passwd", 0]),
        (Any, 1, {"tuple": 1}),
    ],
)
def test_note_that_does_not_match_the_receivers_code_is_rejected(
    annotation: Any, value: Any, note: Any
) -> None:
    with pytest.raises(ValueError, match="'value'"):
        build(annotation).decode_arguments(json.dumps({"value": value, "value:types": note}).encode())


def test_attribute_of_a_string_subclass_is_not_dropped() -> None:
    with hide_pydantic(), pytest.raises(ValueError, match="different Label"):
        build(Label).encode_result(build_label())


def test_omitted_parameter_is_neither_converted_nor_passed() -> None:
    def confirm(order: int, app: App = None, note: str = "") -> None: ...

    serializer = Serializer(confirm)
    bound = serializer.decode_arguments(serializer.encode_arguments((1,), {"note": "a"}))
    assert (bound.args, bound.kwargs) == ((1,), {"note": "a"})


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
    monkeypatch.setattr(Converter, "is_plain_scalar", lambda *_: False)
    assert outcomes == list_outcomes()


class Item(TypedDict):
    price: Decimal | None


@pytest.mark.parametrize(
    ("annotation", "value", "missing"),
    [
        (Decimal, Decimal(10), "Decimal"),
        (datetime | int | None, datetime(2027, 1, 1), "datetime"),
        (Sequence[Paid] | None, [Paid("a")], "Paid"),
        (tuple[Decimal, ...], (Decimal(1),), "Decimal"),
        (Mapping[str, list[Item]], {"a": [{"price": Decimal(1)}]}, "Decimal"),
        (dict[int, str], {1: "a"}, "int"),
        (set[int], {1}, "set"),
        (Item, {"price": None}, ""),
        (Decimal | str, "ten", ""),
        (Paid | dict, {"y": 1}, ""),
        (list[Paid], [], ""),
        (list[float] | Literal["all"], [1], ""),
        (dict[str, Any], {"a": [{"b": 1}]}, ""),
        (object, {"a": 1}, ""),
        (Color, Color.RED, ""),
        (tuple[int], (1,), ""),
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
