"""Tests for reading the arguments of typed, Django and Celery tasks from their payloads."""

import json
import math
from collections import OrderedDict
from datetime import UTC, datetime
from decimal import Decimal
from enum import IntEnum, StrEnum
from uuid import UUID

import pytest
from django.utils.functional import lazystr
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.celery_payloads import celery_payload
from tests.waiting import HANG_TIMEOUT_S
from z4sql.arguments import format_argument_values, format_arguments
from z4sql.contrib.celery import envelopes

ORDER = UUID(int=7)


def read_values(payload: bytes) -> list[str]:
    values: list[str] = json.loads(format_argument_values(payload).encode())
    return values


@pytest.mark.parametrize(
    "payload",
    [
        json.dumps({"args": ["Ada", 42], "kwargs": {"to": {"id": "cus_1"}}}).encode(),
        *(
            celery_payload("Ada", 42, kwargs={"to": {"id": "cus_1"}}, **options)
            for options in (
                {},
                {"protocol": 1, "callbacks": [{"args": ["other"]}]},
                {"protocol": 1, "compression": "zlib"},
                {"chain": [{"task": "next", "args": ["other"]}], "parent_id": "parent"},
                {"compression": "zlib"},
                {"compression": "bzip2"},
                {"compression": "lzma"},
            )
        ),
    ],
    ids=range(8),
)
def test_call_has_the_same_columns_in_every_format(payload: bytes) -> None:
    assert format_arguments(payload) == "'Ada', 42, to={'id': 'cus_1'}"
    assert read_values(payload) == ["Ada", "42", "cus_1"]


@pytest.mark.parametrize(
    ("payload", "shown", "values"),
    [
        (b'{"name": "Ada", "n": [1.5, true, null]}', "name='Ada', n=[1.5, True, None]", "Ada 1.5 true null"),
        (b'{"card": "z4enc:1:k:n:c", "id": 7}', "card=<encrypted>, id=7", "7"),
        (b'{"id": 7, "a,b:encrypted": "z4enc:2:k:n:c"}', "id=7, a=<encrypted>, b=<encrypted>", "7"),
        (b'["\\ud800"]', "'\\ud800'", "?"),
        (b"\xff", None, ""),
        (b"[" * 5_000 + b"]" * 5_000, None, ""),
        (celery_payload(), "", ""),
        (celery_payload(ORDER, Decimal("1.50")), f"'{ORDER}', '1.50'", f"{ORDER} 1.50"),
        (celery_payload("Ada", kwargs={"n": 7}, serializer="pickle"), "'Ada', {'n': 7}", "Ada 7"),
        (celery_payload("Ada", "pin", serializer="pickle", argsrepr="('Ada', ***)"), "'Ada', ***", "Ada"),
        (celery_payload("Ada", "pin", argsrepr="('Ada', ...)"), "'Ada', ...", "Ada"),
        (celery_payload("4242424242", argsrepr="('4242...',)"), "'4242...'", ""),
        (celery_payload("k" * 2_000, argsrepr="('...',)"), "'...'", ""),
        (celery_payload("cus_1234", 123, argsrepr="for cus_1234"), "for cus_1234", "cus_1234"),
        (celery_payload("pin", argsrepr=""), "", ""),
        (celery_payload([[["pin"]]], argsrepr="()"), "", ""),
        (celery_payload(ORDER, argsrepr="('***',)"), "'***'", ""),
        (celery_payload("Ada", kwargs={"pin": "1"}, kwargsrepr="hidden"), "'Ada', hidden", "Ada"),
        (celery_payload([[["pin"]]], argsrepr="(...)"), "...", ""),
        (celery_payload(["pin"], argsrepr="([],)"), "[]", ""),
        (celery_payload(b"pin", argsrepr="(b'xxx',)"), "b'xxx'", ""),
        (celery_payload(Decimal(7), argsrepr="(Decimal('0'),)"), "Decimal('0')", ""),
        (celery_payload(ORDER, argsrepr="(UUID('***'),)"), "UUID('***')", ""),
        (b'{"n": 1e400, "m": [-2.50E+999, 1.5]}', "n=1e400, m=[-2.50E+999, 1.5]", "inf -inf 1.5"),
        (b'[-1e400, "-inf", Infinity]', "-1e400, '-inf', inf", "-inf inf"),
    ],
    ids=range(25),
)
def test_columns_show_only_visible_arguments(payload: bytes, shown: str | None, values: str) -> None:
    assert (format_arguments(payload), read_values(payload)) == (shown, values.split())


def test_task_of_protocol_1_stores_its_name() -> None:
    envelope = envelopes.decode(celery_payload(protocol=1))
    assert envelopes.to_task(envelope, "shop.celery", 0).metadata == {"task": "charge", "z4_hold": "celery"}


def test_body_that_the_transport_compresses_is_searched_and_shortened() -> None:
    payload = celery_payload("word " * 300_000, "cus_1")
    assert b"body_base64" in payload
    assert read_values(payload)[1:] == ["cus_1"]
    assert len(format_arguments(payload) or "") < 300


Color = StrEnum("Color", ["RED"])
Size = IntEnum("Size", ["SMALL"])
TEXTS = st.text(" a'\".\\,:()[]é😀\n")
SCALARS = st.one_of(
    *(
        st.none(),
        st.booleans(),
        st.integers(),
        st.floats(),
        st.decimals(),
        st.uuids(),
        st.dates(),
        st.times(),
    ),
    *(TEXTS, TEXTS.map(str.encode), TEXTS.map(lazystr), st.binary(), st.datetimes(timezones=st.just(UTC))),
    st.sampled_from([Color.RED, Size.SMALL, [], {}, (), b"\xff" * 1_100, "é".encode() * 600]),
    st.builds(str.__mul__, st.sampled_from(["x", "a b", "'"]), st.integers(100, 1_100)),
    st.integers(100, 400).map(lambda count: list(range(count))),
)
VALUES = st.recursive(
    SCALARS,
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.tuples(inner)
        | st.dictionaries(st.text("k'", max_size=3) | st.integers(), inner, max_size=3)
        | st.dictionaries(st.none() | st.booleans() | st.floats() | TEXTS, inner, max_size=1).map(OrderedDict)
    ),
    max_leaves=8,
)


@settings(max_examples=150, deadline=None)
@given(st.lists(VALUES, max_size=4), st.just(0) | st.integers(900, 1_000))
def test_every_value_of_a_call_with_the_default_repr_is_found(others: list[object], padding: int) -> None:
    """Protocol 1 has no repr, so it shows every value."""
    args = [[[["deep"]]], "x" * padding, *others]
    kwargs = {f"k{at}": value for at, value in enumerate(args)}
    expected = read_values(celery_payload(*args, protocol=1))
    assert "deep" in expected
    assert read_values(celery_payload(*args)) == read_values(celery_payload(kwargs=kwargs)) == expected


@pytest.mark.parametrize(
    "value",
    [
        *(UUID(int=7), datetime(2026, 1, 2, tzinfo=UTC), Decimal("1.5"), b"'a', 'b'", b"\xff", {"k'": 1.5}),
        *([[[1]]], {"cc": [], "bcc": {}}, {False: 1, math.inf: 2}, lazystr("it's a\n")),
    ],
    ids=repr,
)
def test_values_are_found_wherever_celery_truncates_its_repr(value: object) -> None:
    for length in range(925, 1_012):
        for later in ((), ("last",)):
            assert "deep" in read_values(celery_payload([[["deep"]]], "x" * length, value, *later)), length


def test_call_with_an_application_class_has_only_the_values_that_its_repr_shows() -> None:
    class Card:
        def __json__(self) -> str:
            return "pin"

    assert read_values(celery_payload("Ada", Card(), kwargs={"k": [[["deep"]]]})) == ["Ada", "deep"]


@settings(max_examples=50, deadline=None)
@given(st.lists(VALUES, max_size=3), st.lists(VALUES, max_size=3), st.sampled_from(["***", "...", None]))
def test_masked_value_is_neither_shown_nor_found(
    before: list[object], after: list[object], mask: str
) -> None:
    payload = celery_payload(*before, "secret", *after, argsrepr=repr((*before, mask, *after)))
    assert "secret" not in f"{format_arguments(payload)} {read_values(payload)}"


def build_hostile_payload(kind: str, count: int) -> bytes:
    """Return a message whose repr invites a search of the whole text for each of `count` values."""
    values: list[object] | None
    if kind == "constants":
        values, shown = [True] * count, "True" * count
    elif kind == "numbers":
        values, shown = [None, 1] * (count // 2), "None1" * (count // 2)
    elif kind == "substrings":
        shown = "".join(map(str, range(count // 3)))
        values = [shown[at : at + 6] for at in range(count)]
    else:
        values, shown = None, "'\\" * count
    envelope = json.loads(celery_payload()) | {"body": [values, {}, {}]}
    envelope["headers"]["argsrepr"] = shown  # The transport would compress a message with a repr this large.
    return json.dumps(envelope).encode()


HOSTILE_KINDS = pytest.mark.parametrize("kind", ["constants", "numbers", "substrings", "quotes"])


@pytest.mark.slow
@pytest.mark.timeout(HANG_TIMEOUT_S)
@HOSTILE_KINDS
def test_hostile_repr_does_not_hang_the_reader(kind: str) -> None:
    """The payload is so large that quadratic work would exceed the timeout on any machine."""
    assert format_arguments(build_hostile_payload(kind, 200_000))


@pytest.mark.parametrize("compression", ["zlib", "bzip2", "lzma"])
def test_body_is_unreadable_if_it_expands_far_beyond_its_stored_size(compression: str) -> None:
    for count, is_read in ((1_000, True), (300_000, False)):
        assert ("Ada" in read_values(celery_payload([0] * count, "Ada", compression=compression))) == is_read
