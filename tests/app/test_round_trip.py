"""Tests that the receiver gets an equal value of the same type, or that no code sees the value."""

import itertools
import json
import math
import re
import traceback
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial, reduce
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Literal
from uuid import UUID, uuid4

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import (
    AfterValidator,
    AnyUrl,
    Base64Bytes,
    BaseModel,
    ConfigDict,
    Field,
    SecretStr,
    field_validator,
)

from tests.app.round_trips import (
    BERLIN,
    KEYS,
    REJECTIONS,
    REPEATED,
    SKIPPED,
    STANDARD,
    USES,
    ZONED,
    annotate,
    build,
    draw_types,
    transfer,
)
from tests.app.values import (
    Approved,
    Box,
    Card,
    Color,
    Declined,
    Invoice,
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
from tests.app.workers import working
from tests.cli.runner import run_cli
from tests.waiting import HANG_TIMEOUT_S, until
from z4sql.app import App
from z4sql.arguments import format_argument_values, format_arguments
from z4sql.client import Dead, current_attempt
from z4sql.client.serialization.codec import Codec
from z4sql.client.serialization.serializer import Serializer
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]


@pytest.mark.essential
@given(data=st.data(), is_doubtful=st.booleans(), encrypts=st.booleans())
def test_receiver_gets_an_equal_value_or_none(data: st.DataObject, is_doubtful: bool, encrypts: bool) -> None:
    annotation, values = data.draw(draw_types(is_doubtful))
    value = data.draw(values)
    expected = snapshot(value)

    for use in USES:
        seen: list[Any] = []
        allowed_errors = REJECTIONS if is_doubtful or use == "progress" else ()
        with suppress(*allowed_errors):
            transfer(use, annotation, value, seen, encrypts=encrypts)
            assert seen
        assert snapshot(value) == expected

        for received in seen:
            # An enum member may arrive as its string or number, and a named tuple as a tuple.
            is_converted = is_doubtful and any(name in repr(value) for name in ("Color", "Level", "Span"))
            assert snapshot(received) == expected or (is_converted and received == value)


@given(value=STANDARD, position=st.integers(0, 5), encrypts=st.booleans())
def test_standard_type_needs_no_annotation(value: Any, position: int, encrypts: bool) -> None:
    annotation, value = [
        (Any, value),
        (list, [value]),
        (tuple, (value,)),
        (dict | None, {"z4_class": value}),
        (Mapping[str, Any], {"z4_class": "Paid", "z4_value": value}),
        (Box[Any], Box(value)),
    ][position]
    for use in USES[:3]:
        transfer(use, annotation, value, seen := [], encrypts=encrypts)
        assert seen and all(snapshot(received) == snapshot(value) for received in seen)


@pytest.mark.parametrize("zone", [None, UTC, BERLIN])
@pytest.mark.parametrize("value", [REPEATED, SKIPPED, SKIPPED.replace(day=1), time(9)])
def test_fold_arrives_without_an_annotation(value: datetime | time, zone: Any) -> None:
    serializer, sent = build(Any), [value.replace(tzinfo=zone, fold=fold) for fold in (0, 1)]
    received = serializer.load_result(serializer.encode_result(sent))
    assert list(map(repr, received)) == list(map(repr, sent))


@pytest.mark.parametrize(
    "value",
    [
        REPEATED,
        SKIPPED.replace(tzinfo=UTC),
        date.min,
        time(9, 0, 1, 500),
        timedelta(400, 1),
        Decimal("9.90"),
        uuid4(),
        (1, ("a",)),
    ],
    ids=lambda value: type(value).__name__,
)
def test_wrapper_is_searched_like_an_annotated_value_and_survives_adding_the_annotation(value: Any) -> None:
    wrapped, annotated = (build(kind).encode_arguments((value,), {}) for kind in (Any, type(value)))
    for show in (format_arguments, format_argument_values):
        assert show(wrapped) == show(annotated) and "z4_" not in show(wrapped)
    assert snapshot(build(type(value)).decode_arguments(wrapped).args) == snapshot((value,))
    variadic = Serializer(lambda *args, **kwargs: None).encode_arguments((value,), {"key": value})
    assert format_argument_values(variadic) == format_argument_values(annotated)


class Upload(BaseModel):
    content: Base64Bytes
    url: AnyUrl
    at: datetime
    score: float = 0


Size = Enum("Size", ["SMALL"])


class Settings(BaseModel, use_enum_values=True):
    color: Color = Color.RED
    tags: list[str] = None
    token: UUID = Field(default_factory=uuid4)


@dataclass
class Line:
    name: str
    price: float


@dataclass
class Refund:
    order: int
    amount: int | None = None


class Comment(BaseModel):
    at: datetime
    replies: list[Comment] = []


@pytest.mark.parametrize("use", USES[:3])
@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Paid | Declined | None, Declined("ch_1")),
        (Times | Span, Times([REPEATED])),
        (Times | Span, Span(REPEATED, 1)),
        (Annotated[Card | Invoice, Field(discriminator="kind")], Card(charged_at=REPEATED)),
        (Comment, Comment(at=REPEATED, replies=[Comment(at=SKIPPED)])),
        (dict[int, int], {17: 30}),
        (frozenset[datetime], frozenset([REPEATED, SKIPPED])),
        (list[float], [math.nan, -math.inf, -0.0]),
        (Any, [True, 1, 1.0, -0.0, 2**200, {"b": 1, "a": 2}, ZONED, {"z4_class": "Paid", "z4_unset": []}]),
        (tuple[AnyUrl, IPv4Address, Path, datetime], (AnyUrl("a://b"), IPv4Address(1), Path("a"), REPEATED)),
        (Upload, Upload(content=b"/w==", url="a://b", at=REPEATED)),
        (list[Settings], [Settings(), Settings(color=Color.RED), Settings(tags=[])]),
        (Iterable[datetime], [REPEATED]),
        (defaultdict[str, list[int]], defaultdict(list, a=[1])),
        (dict, {":types": ["tuple", []], "value": []}),
    ],
    ids=lambda item: re.sub(r"UUID\(.*", "", str(item))[:30],
)
def test_common_value_arrives_unchanged(use: str, annotation: Any, value: Any) -> None:
    transfer(use, annotation, value, seen := [], encrypts=use == "argument")
    assert snapshot(seen[-1]) == snapshot(value)


@pytest.mark.parametrize(
    ("annotation", "value", "stored"),
    [
        (datetime, REPEATED, "2027-10-31T02:15:00+01:00[Europe/Berlin]"),
        (
            Any,
            REPEATED,
            {"z4_class": "datetime", "z4_value": "2027-10-31T02:15:00+01:00[Europe/Berlin][fold=1]"},
        ),
        (
            Any,
            (Decimal("9.90"),),
            {"z4_class": "tuple", "z4_value": [{"z4_class": "Decimal", "z4_value": "9.90"}]},
        ),
        (Moment | dict, {"at": REPEATED}, {"at": "2027-10-31T02:15:00+01:00[Europe/Berlin]"}),
        (Paid | Declined, Declined("x"), {"z4_class": "Declined", "charge": "x"}),
        (Color | Light, Light.RED, {"z4_class": "Light", "z4_value": "red"}),
        (Rejected | None, Rejected(), {"by": "", "z4_unset": ["by"]}),
        (Card | Invoice, Invoice(kind="invoice", charged_at=""), {"kind": "invoice", "charged_at": ""}),
        (Quote, Quote(total=1), {"total": 1}),
        (set[str], set("abcdefgh"), list("abcdefgh")),
    ],
)
def test_value_is_one_json_document_with_its_tags(annotation: Any, value: Any, stored: Any) -> None:
    assert json.loads(build(annotation).encode_result(value)) == stored
    assert json.loads(build(annotation).encode_arguments((value,), {})) == {"value": stored}


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (tuple[int, ...], [1], (1,)),
        (set[int], [1, 2], {1, 2}),
        (float, 1, 1.0),
        (float, Decimal("19.99"), 19.99),
        (Decimal, 0.1, Decimal("0.1")),
        (int, "7", 7),
        (str, Color.RED, "red"),
        (Color, "red", Color.RED),
        (dict[UUID, int], {UUID(int=1).hex: 1}, {UUID(int=1): 1}),
        (datetime, "2027-01-01T00:00:00.000Z", datetime(2027, 1, 1, tzinfo=UTC)),
        (Iterable[int], (1, 2), [1, 2]),
        (list[str], {"a": 1}.keys(), ["a"]),
        (Line, Line(Color.RED, 1), Line("red", 1.0)),
        (Refund, {"order": 7}, Refund(7)),
        (Annotated[str, AfterValidator(str.lower)], "Ada", "ada"),
    ],
)
def test_annotation_can_ask_for_a_conversion(annotation: Any, value: Any, expected: Any) -> None:
    transfer("argument", annotation, value, seen := [])
    assert snapshot(seen[0]) == snapshot(expected)


def build_cached_quote() -> Quote:
    quote = Quote(total=1)
    quote._cache = 1
    return quote


def build_line_with_attribute() -> Line:
    line = Line("a", 1.0)
    line.password = "sesame"
    return line


class Lazy(BaseModel):
    items: Iterable[int]


class Account(BaseModel):
    api_key: str = Field(exclude=True, repr=False)


class StoredRejection(Rejected):
    password_hash: str


@pytest.mark.parametrize("use", USES[:3])
@pytest.mark.parametrize("encrypts", [False, True])
@pytest.mark.parametrize(
    ("annotation", "create", "cause"),
    [
        (Any, lambda: {"sesame": Paid("sesame")}, r"\[.*\] would arrive as dict. Annotate it as Paid"),
        (Any, lambda: [object()], r"\[.\] has the unsupported type object. Use"),
        (Any, itertools.count, "iterator.*Call list"),
        (Iterable[int], itertools.count, "iterator.*Call list"),
        (Any, lambda: {"z4_class": "UUID", "z4_value": "sesame"}, "mistaken for z4's wrapper"),
        (list, lambda: [({"z4_value": [], "z4_class": "tuple"},)], r"\[.\]\[.\] would be mistaken"),
        (Any, lambda: Decimal("1E+9999"), "annotation"),
        (Any, lambda: ({1},), r"\[.\] would arrive as list. Annotate it as set"),
        (Any, lambda: ["sesame\ud800"], "surrogate"),
        (Any, lambda: [10**5000], "digits"),
        (bytes, lambda: b"sesame\xff", "Base64Bytes"),
        (Literal[Size.SMALL], lambda: Size.SMALL, "Literal that JSON cannot express"),
        (deque[int], lambda: deque([1], maxlen=1), r"\.maxlen"),
        (dict, lambda: {1: "sesame"}, r"\.keys\(\) would arrive as str. Annotate the dictionary"),
        (float, lambda: 2**60 + 1, "from int to float"),
        (float, lambda: Decimal("1.000000000000000001"), "from Decimal to float"),
        (int, lambda: "007", "from str to int"),
        (set[int], lambda: [1, 1], "from list to set"),
        (date, lambda: datetime(2027, 1, 1, tzinfo=BERLIN), "from datetime to date"),
        (datetime, lambda: "2027-01-01T00:00:00.000000001Z", "from str to datetime"),
        (Light, lambda: Color.RED, "from Color to Light"),
        (UUID | str, lambda: str(UUID(int=1)), "would arrive as UUID"),
        (Rejected | dict, lambda: Rejected().model_dump(), "would arrive as Rejected"),
        (str, lambda: type("DriverId", (UUID,), {})(int=1), "annotation|Annotate it as UUID alone"),
        (Base64Bytes, lambda: b"sesame!!!!AA", "pass base64"),
        (Line, lambda: Line("a", 2**60 + 1), r"\.price would arrive as float"),
        (Text, lambda: {"at": "", "sesame": 1}, "is not a field"),
        (Refund, lambda: {"order": 7, "ammount": 5}, r"\[.*\] is not a field"),
        (list[Approved], lambda: [{"buy": "sesame"}], r"\[.*\] is not a field"),
        (time, lambda: time(9, tzinfo=BERLIN), "time zone"),
        (Quote, build_cached_quote, r"\._cache"),
        (Quote, lambda: Quote(total=100, discount=30), r"\.discount has exclude=True"),
        (list[Account], lambda: [Account(api_key="sesame")], r"\.api_key has exclude=True"),
        (Rejected, lambda: StoredRejection(password_hash="sesame"), "would arrive as Rejected"),
        (Line, build_line_with_attribute, "different Line"),
        (Lazy, lambda: Lazy(items=[1]), r" is an iterator"),
        (list[list[int] | list[str]], lambda: [iter("ab")], r"\[.\] is an iterator"),
        (Annotated[str, AfterValidator(lambda text: text + "!")], lambda: "sesame", "different str"),
    ],
)
def test_error_names_the_part_that_would_change_but_no_content(
    use: str, encrypts: bool, annotation: Any, create: Any, cause: str
) -> None:
    with pytest.raises({"argument": TypeError, "result": ValueError, "step": Dead}[use]) as raised:
        transfer(use, annotation, create(), seen := [], encrypts=encrypts)
    assert not seen
    raised.match(("step 'load'.*" if use == "step" else "") + cause)
    text = "".join(traceback.format_exception(raised.value))
    assert "sesame" not in (text if encrypts else text.replace("['sesame']", ""))


@pytest.mark.parametrize(
    ("annotation", "value", "cause", "encrypt"),
    [
        (dict, None, "allows None", []),
        (Any, object(), "unsupported type", []),
        (str, "x" * 70_000, "at most 65536 bytes", []),
        (Any, {"z4_not_stored": ""}, "reserved", []),
        (Any, {"sesame": {"sesame"}}, "would arrive as list", ["return"]),
    ],
    ids=["invalid", "unsupported", "large", "reserved", "encrypted"],
)
async def test_task_is_done_although_its_result_cannot_be_stored(
    cluster: TestCluster,
    caplog: pytest.LogCaptureFixture,
    annotation: Any,
    value: Any,
    cause: str,
    encrypt: list[str],
) -> None:
    app, runs = App(uuid4().hex, cluster.address, encryption_keys=KEYS), []
    send = app.task(name="send", encrypt=encrypt)(
        annotate(lambda: runs.append(1) or value, **{"return": annotation})
    )
    with app.client:
        handle = send.enqueue()
        async with working(app):
            with pytest.raises(ValueError, match=f"could not be stored.*{cause}"):
                await handle.wait_async(HANG_TIMEOUT_S)
            logged = await until(
                lambda: [one for one in caplog.records if "result_not_stored" in one.message]
            )
        task = handle.get()
    assert (task.state, runs, logged[0].levelname) == ("done", [1], "ERROR")
    assert cause in json.loads(task.result)["z4_not_stored"] and b"sesame" not in task.result
    with pytest.raises(ValueError, match=cause):
        cluster.client.wait(task.namespace, task.id)
    waited = run_cli("z4t", "-t", cluster.address, "task", "wait", task.namespace, task.id)
    assert (waited.returncode, waited.stdout) == (1, "") and cause in waited.stderr


class Session(BaseModel):
    model_config = ConfigDict(arbitrary_types_allowed=True)

    error: Exception


class Login(BaseModel):
    token: SecretStr


@pytest.mark.parametrize(
    "annotation",
    [Exception, Session, list[Login], Callable[[], int], Iterator[int], type[Paid], App | None],
    ids=str,
)
def test_step_does_not_run_when_its_annotation_cannot_be_stored(annotation: Any) -> None:
    app = App("shop")

    @app.task
    def run() -> None:
        current_attempt().step("load", annotate(lambda: pytest.fail("it ran"), **{"return": annotation}))

    with app.capture(), pytest.raises(TypeError, match="step 'load'"):
        run.enqueue().wait()


@pytest.mark.parametrize("use", USES[:3])
def test_secret_is_stored_only_when_it_is_encrypted(use: str) -> None:
    transfer(use, list[Login], logins := [Login(token="sesame")], seen := [], encrypts=True)
    assert seen[-1] == logins
    with pytest.raises(REJECTIONS, match="option encrypt"):
        transfer(use, list[Login], logins, seen)


def test_summary_and_search_values_omit_the_tags() -> None:
    review = Review(Outcome=Rejected(by="Ada"), at=REPEATED)
    payload = build(tuple[Review, Color | Light]).encode_arguments(((review, Light.RED),), {})
    plain = {"outcome": {"by": "Ada"}, "at": "2027-10-31T02:15:00+01:00", "kind": "review"}
    assert format_arguments(payload) == f"value={[plain, 'red']!r}"
    assert json.loads(format_argument_values(payload)) == ["Ada", plain["at"], "review", "red"]


class Approval(BaseModel):
    outcome: Approved | Rejected

    @field_validator("outcome")
    @classmethod
    def check(cls, outcome: Approved | Rejected) -> Approved:
        assert isinstance(outcome, Approved)
        return outcome


@pytest.mark.parametrize(
    ("annotation", "members"),
    [
        (int, {"value": "1e99999999"}),
        (int, {"value": {"z4_class": "Decimal", "z4_value": "1e99999999"}}),
        (int | Decimal, {"value": {"z4_class": "Decimal", "z4_value": "1e99999999"}}),
        (
            Color | Light,
            {"value": reduce(lambda one, _: {"z4_class": "Color", "z4_value": one}, range(200), 1)},
        ),
        (Paid, {"value": {"z4_class": "Declined", "charge": "a"}}),
        (Rejected, {"value": {"z4_class": "Escalated", "level": 1}}),
        (tuple[Paid, Paid | Declined], {"value": [{"z4_class": "Declined", "charge": "a"}] * 2}),
        (Approval, {"value": {"outcome": {"z4_class": "Rejected", "by": "a"}}}),
        (Paid | Declined, {"value": {"z4_class": ["Paid"], "charge": "a"}}),
        (Paid | Line, {"value": {"z4_class": "Paid", "charge": "a", "name": "b", "price": 1.0}}),
        (Quote, {"value": {"total": "1", "z4_unset": []}}),
        (Quote, {"value": {"total": 1, "z4_unset": "total"}}),
        (Quote, {"value": {"total": 1, "new": 1, "z4_unset": ["new"]}}),
        *(
            (annotation, {"value": [{"z4_class": name, "z4_value": content}]})
            for annotation in (Any, list, list[int] | list)
            for name, content in [
                ("Decimal", "1e99999999"),
                ("Decimal", "9" * 500_000),
                ("Decimal", "nine"),
                ("Decimal", [0, [1], 2]),
                ("UUID", 7),
                ("tuple", "ab"),
                ("tuple", reduce(lambda one, _: [{"z4_class": "tuple", "z4_value": one}], range(400), [])),
                ("timedelta", "P9999999999999D"),
                ("datetime", "2027-01-01T00:00:00Z[/etc/passwd]"),
                ("datetime", "9999-12-31T23:59:59Z[Europe/Berlin]"),
                ("time", "09:00[../../etc/passwd]"),
                ("time", "[" * 500_000),
            ]
        ),
        (str, {"value": {"z4_class": "UUID", "z4_value": str(UUID(int=1))}}),
        (Lazy, {"value": {"items": [1]}}),
        (datetime, {"value": "2027-01-01T00:00:00Z[../../etc/passwd]"}),
        (datetime, {"value": "2027-01-01T00:00:00Z[/etc/passwd]"}),
        (datetime, {"value": "2027-01-01T00:00:00Z[Mars/Olympus]"}),
    ],
    ids=lambda item: str(item)[:60],
)
def test_stored_data_selects_only_what_the_annotation_allows_at_its_position(
    annotation: Any, members: Any
) -> None:
    with pytest.raises(ValueError, match="'value'"):
        build(annotation).decode_arguments(json.dumps(members).encode())


@pytest.mark.parametrize("name", ["Paid", "set", "os.system", "decimal.Decimal", ["UUID"], None])
def test_wrapper_selects_only_from_the_closed_list(name: Any) -> None:
    stored = {"z4_class": name, "z4_value": "1"}
    assert build(Any).load_result(json.dumps(stored).encode()) == stored


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (list[int], (1, 2), [1, 2]),
        (list[int] | None, (), []),
        (Sequence[Decimal], (Decimal("9.90"),), [Decimal("9.90")]),
        (dict[str, list[list[int]]], {"a": ((1,), [2])}, {"a": [[1], [2]]}),
        (list, ((1,),), [(1,)]),
        (list[int] | tuple[int, ...], (1,), (1,)),
        (list[int], ("1",), None),
        (list[int], (True,), None),
        (list[int], ((1,),), None),
        (list[str], (Decimal(1),), None),
        (set[int], (1, 1), None),
    ],
    ids=str,
)
def test_stored_tuple_is_accepted_as_a_list_if_its_items_match(
    annotation: Any, value: Any, expected: Any
) -> None:
    payload = build(Any).encode_arguments((value,), {})
    if expected is None:
        with pytest.raises(ValueError, match="'value'"):
            build(annotation).decode_arguments(payload)
    else:
        assert build(annotation).decode_arguments(payload).args == (expected,)


def test_advice_about_lambdas_is_given_only_for_steps() -> None:
    for use in USES[:3]:
        with pytest.raises(REJECTIONS) as raised:
            transfer(use, Any, {1}, [])
        assert ("lambda" in str(raised.value)) == (use == "step")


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
    monkeypatch.setattr(Codec, "is_plain_scalar", lambda *_: False)
    assert outcomes == list_outcomes()
