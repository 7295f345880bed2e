"""Generates annotated values, and sends them through typed tasks."""

import json
import os
from collections.abc import Sequence
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any, Union
from uuid import UUID
from zoneinfo import ZoneInfo

from hypothesis import strategies as st

from tests.app.values import (
    Approved,
    Box,
    Card,
    Color,
    Declined,
    Escalated,
    Invoice,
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
)
from z4sql.app import App
from z4sql.client import Dead, InvalidArgument, current_attempt
from z4sql.client.serialization.serializer import Serializer

BERLIN = ZoneInfo("Europe/Berlin")
REPEATED = datetime(2027, 10, 31, 2, 15, tzinfo=BERLIN, fold=1)
SKIPPED = datetime(2027, 3, 28, 2, 30, tzinfo=BERLIN)
ZONED = "2027-01-01T00:00:00+01:00[Europe/Berlin]"
REJECTIONS = (TypeError, ValueError, Dead, InvalidArgument)
KEYS = {"key": os.urandom(32)}
USES = ("argument", "result", "step", "progress")


def annotate(function: Any, **annotations: Any) -> Any:
    function.__annotations__ = annotations
    return function


def build(annotation: Any) -> Serializer:
    return Serializer(annotate(lambda value: None, value=annotation, **{"return": annotation}))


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


ZONES = st.sampled_from([None, UTC, BERLIN, ZoneInfo("UTC"), timezone(timedelta(hours=1), "CET")])
TIMES = st.datetimes(datetime(1990, 1, 1), datetime(2100, 1, 1), timezones=ZONES) | st.sampled_from(
    [REPEATED, SKIPPED]
)
TEXTS = st.text(max_size=3) | st.sampled_from(["red", "1", "NaN", "2027-01-01T00:00:00Z", ZONED, "z4_class"])
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | TEXTS,
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(TEXTS, inner, max_size=2),
    max_leaves=4,
)
OFFSETS = st.builds(
    timezone,
    st.timedeltas(timedelta(hours=-23), timedelta(hours=23)).map(
        lambda one: one // timedelta(seconds=1) * timedelta(seconds=1)
    ),
)
STANDARD = st.recursive(
    st.one_of(
        JSON,
        TIMES,
        st.datetimes(timezones=ZONES | OFFSETS),
        st.dates(),
        st.times(timezones=ZONES | OFFSETS),
        st.timedeltas(),
        st.decimals() | st.sampled_from(["1.0E+3", "-0.00", "-NaN7", "sNaN", "1E-4000"]).map(Decimal),
        st.uuids(),
    ),
    lambda inner: (
        st.lists(inner, max_size=2)
        | st.tuples(inner, inner)
        | st.just(())
        | st.dictionaries(TEXTS, inner, max_size=2)
    ),
    max_leaves=5,
)
"""The values that need no annotation."""
OUTCOMES = st.one_of(st.builds(kind, by=TEXTS) | st.builds(kind) for kind in (Approved, Rejected))
KEYS_BY_TYPE = {int: st.integers(), str: TEXTS, UUID: st.uuids(), date: st.dates(), Color: st.just(Color.RED)}
SUPPORTED = KEYS_BY_TYPE | {
    Any: STANDARD,
    dict: st.dictionaries(TEXTS, STANDARD, max_size=2),
    None: st.none(),
    bool: st.booleans(),
    float: st.floats(),
    Decimal: st.decimals(allow_nan=False, allow_infinity=False) | st.just(Decimal("1.0E+3")),
    datetime: TIMES,
    time: st.times(),
    timedelta: st.timedeltas(timedelta(-9_999), timedelta(9_999)),
    Level: st.just(Level.LOW),
    Span: st.builds(Span, TIMES, st.integers()),
    Moment: st.fixed_dictionaries({"at": TIMES}),
    Times: st.lists(TIMES, max_size=2).map(Times),
    Quote: st.builds(Quote, total=st.integers()),
    Review: st.builds(Review, Outcome=OUTCOMES, at=TIMES, other=JSON),
    Color | Light: st.sampled_from([Color.RED, Light.RED]),
    Paid | Declined: st.builds(Paid, TEXTS) | st.builds(Declined, TEXTS),
    Approved | Rejected: OUTCOMES,
    Card | Invoice: st.builds(Card, charged_at=TIMES) | st.builds(Invoice, charged_at=TEXTS),
}
"""The values that z4 must accept, by their annotation."""
DOUBTFUL = [
    (Any, st.one_of(*SUPPORTED.values())),
    (bytes, st.binary(max_size=3)),
    (time, st.times(timezones=ZONES)),
    (datetime, st.datetimes(timezones=st.just(timezone(timedelta(seconds=-61))))),
    (dict[datetime, int], st.dictionaries(TIMES, st.integers(), max_size=2)),
    (Light, st.sampled_from(Light)),
    (Text | Moment, st.fixed_dictionaries({"at": TEXTS | TIMES})),
    (Rejected, st.builds(Escalated, level=st.integers())),
    (Quote, st.builds(Quote, total=st.integers(), discount=st.integers(1, 2))),
]
"""The values that z4 may reject."""


@st.composite
def draw_types(draw: st.DrawFn, is_doubtful: bool, depth: int = 2) -> tuple[Any, st.SearchStrategy[Any]]:
    """Return an annotation, and the strategy for values that have exactly that type."""
    if depth == 0 or draw(st.booleans()):
        return draw(st.sampled_from([*SUPPORTED.items(), *DOUBTFUL * is_doubtful]))
    (one, ones), (two, twos) = (draw(draw_types(is_doubtful, depth - 1)) for _ in range(2))
    key, keys = draw(st.sampled_from([*KEYS_BY_TYPE.items()]))
    choices = [
        (list[one], st.lists(ones, max_size=3)),
        (tuple[one, two], st.tuples(ones, twos)),
        (Sequence[one], st.lists(ones, max_size=2)),
        (set[key], st.sets(keys, max_size=3)),
        (dict[key, one], st.dictionaries(keys, ones, max_size=2)),
        (Box[one], st.builds(Box, ones)),
        *[(Union[one, two], ones | twos)] * 3 * is_doubtful,  # noqa: UP007 - `None | None` is an error.
    ]
    return draw(st.sampled_from(choices))
