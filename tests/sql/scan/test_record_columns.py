"""Tests that decoding records one at a time produces the same columns as decoding them in bulk."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.samples import examples
from tests.sql.scan.row_by_row import SmallRowBatch
from z4sql.proto.fields import Extra
from z4sql.sql.scan.columns.record_columns import (
    TYPES,
    JoinedRecords,
    Rows,
    join_key_suffixes,
)
from z4sql.tasks.formats.clock_steps import ClockSteps
from z4sql.tasks.formats.events import EventKind, append_event
from z4sql.tasks.formats.keys import TASK, encode_suffix, namespace_prefix
from z4sql.tasks.formats.record import (
    FLAG_BY_CLOCK,
    FLAG_EXTERNAL_PAYLOAD,
    FLAG_EXTRAS,
    FLAG_MOVED,
    NONE,
    RECORD_VERSION,
    Header,
    State,
    encode_extras,
)

pytestmark = pytest.mark.slow

INSTANT = st.integers(-(1 << 62), 1 << 62)
INSTANT_OR_NONE = st.one_of(st.just(NONE), INSTANT)
TEXT = st.text(max_size=20).map(str.encode)
BYTES = st.binary(max_size=20)
EVENTS = st.lists(
    st.builds(
        append_event,
        st.just(b""),
        st.sampled_from(EventKind),
        st.just(1),
        st.just(0),
        st.text("é/\0", max_size=20).map(str.encode),
    ),
    max_size=3,
).map(b"".join)
EXTRAS: list[dict[int, bytes]] = [
    {},
    {Extra.PRIORITY: b"\3"},
    {Extra.GROUP: "grün".encode(), Extra.PRIORITY: b"\1"},
    {Extra.LIMIT_KEY: b"k" * 40},
    {Extra.UNIQUE_KEY: b"u"},
    {Extra.RESULT: b"\xff" * 40},
]


@st.composite
def _task(draw: st.DrawFn) -> tuple[bytes, bytes, bytes | None]:
    """Generate a (key, record, payload) tuple. The payload is None unless it is stored separately."""
    at, origin = draw(INSTANT), draw(st.none() | INSTANT)
    metadata = draw(TEXT.filter(bool))
    texts = [metadata, draw(TEXT), draw(TEXT), draw(TEXT)]
    events, payload, apart = draw(EVENTS), draw(BYTES), draw(st.booleans())
    header = Header(
        version=RECORD_VERSION,
        state=draw(st.sampled_from(list(State))),
        flags=(FLAG_EXTERNAL_PAYLOAD if apart else 0)
        | (0 if origin is None else FLAG_MOVED)
        | draw(st.sampled_from([0, FLAG_BY_CLOCK])),
        attempts=draw(st.integers(0, (1 << 32) - 1)),
        created_at_us=draw(INSTANT_OR_NONE),
        next_attempt_at_us=draw(INSTANT_OR_NONE),
        lease_until_us=draw(INSTANT_OR_NONE),
        finished_at_us=draw(INSTANT_OR_NONE),
        # Lateness is the difference between this time and the due time, so keep them close.
        last_attempt_at_us=draw(
            st.one_of(st.just(NONE), st.integers(at, at + 10**9), st.integers(at - 10**9, at))
        ),
        metadata_length=len(metadata),
        payload_length=len(payload),
        lease_owner_length=len(texts[1]),
        last_error_length=len(texts[2]),
        request_id_length=len(texts[3]),
        events_length=len(events),
        lease_token=draw(st.integers(0, (1 << 64) - 1)),
        expire_at_us=draw(INSTANT_OR_NONE),
    )
    moved = b"" if origin is None else origin.to_bytes(8, "little", signed=True)
    extras = encode_extras(draw(st.sampled_from(EXTRAS)))
    header.flags |= FLAG_EXTRAS if extras else 0
    inside = b"" if apart else payload
    key = TASK + namespace_prefix(b"shop") + encode_suffix(at, draw(st.integers(0, (1 << 64) - 1)))
    return key, b"".join((header, *texts, moved, extras, events, inside)), payload if apart else None


@st.composite
def _clock(draw: st.DrawFn) -> ClockSteps:
    counts = sorted(draw(st.lists(INSTANT, max_size=3)))
    return ClockSteps(tuple(counts), tuple(draw(st.integers(-(1 << 50), 1 << 50)) for _ in counts))


@examples(150)
@given(st.lists(_task(), min_size=1, max_size=48), _clock())
def test_row_by_row_decoding_matches_bulk_decoding(
    tasks: list[tuple[bytes, bytes, bytes | None]], clock: ClockSteps
) -> None:
    keys, records = [key for key, _, _ in tasks], [record for _, record, _ in tasks]
    bulk = Rows("shop", join_key_suffixes(keys), JoinedRecords.of(records), clock)
    few = SmallRowBatch("shop", list(zip(keys, records, strict=True)), clock)
    assert few.has_external_payloads == bool(len(bulk.external_payload_rows))
    assert few.states.equals(bulk.states)
    for name, kind in TYPES.items():
        if name == "failures":
            continue  # It would convert the random times.
        if name == "payload" and few.has_external_payloads:
            continue
        one, other = few.column(name), bulk.column(name)
        assert one.type == other.type == kind
        assert one.equals(other), name
