"""Hypothesis strategies that generate arbitrary task records."""

from hypothesis import strategies as st

from z4sql.proto.fields import MAX_RESULT_BYTES, Extra
from z4sql.tasks.formats.events import MAX_EVENTS, EventKind, append_event
from z4sql.tasks.formats.model import MAX_DELIVER_AT_US
from z4sql.tasks.formats.record import MAX_SMALL_RESULT_BYTES, NONE, Record, State, metadata_json, new_record

TIMESTAMPS = st.one_of(
    st.integers(0, MAX_DELIVER_AT_US), st.sampled_from([0, 1, 999_999, 1_000_000, 1_700_000_000_000_000])
)
TOKENS = st.integers(1, (1 << 64) - 1) | st.integers(1, 1 << 22)
_MAYBE = st.just(NONE) | TIMESTAMPS
_NUMBERS = st.integers(0, 300) | st.just((1 << 32) - 1)
_TEXTS = st.text(st.characters(exclude_categories=["Cs"]), max_size=20)
_LONG = st.integers(100, 300).map(lambda length: "ü" * length)
_EXTRAS: list[dict[int, bytes]] = [
    {},
    {Extra.PRIORITY: b"\7"},
    {Extra.PRIORITY: b"\1", Extra.GROUP: "grün".encode()},
    {Extra.LIMIT_KEY: b"k" * 255},
    {Extra.UNIQUE_KEY: b"u", Extra.GROUP: b"g"},
    {Extra.PROGRESS: "schön".encode()},
]
_RESULT_SIZES = [0, 0, 0, 1, MAX_SMALL_RESULT_BYTES, MAX_SMALL_RESULT_BYTES + 1, MAX_RESULT_BYTES]
_RESULTS = st.sampled_from(_RESULT_SIZES).map(lambda size: b"\xff" * size)
_PAYLOADS = st.binary(max_size=40) | st.integers(100, 20_000).map(bytes)


@st.composite
def records(draw: st.DrawFn, *states: State) -> tuple[bytes, bytes]:
    """Generate an encoded task record in one of ``states`` (default: any state), and the task's payload.

    The record's history has any number of events up to the maximum. The payload is either part of the record
    or marked as stored separately.
    """
    record = Record(new_record(created_at_us=0, due_us=0, metadata_text=b"", payload=b"", request_id=b""))
    record.state = int(draw(st.sampled_from(states or tuple(State))))
    record.attempts = draw(_NUMBERS)
    record.created_at_us = draw(TIMESTAMPS)
    next_attempt_at_us = draw(TIMESTAMPS if record.state == State.SCHEDULED else _MAYBE)
    record.wait_until(next_attempt_at_us, by_clock=draw(st.booleans()))
    record.lease_until_us = draw(_MAYBE)
    record.finished_at_us = draw(_MAYBE)
    record.last_attempt_at_us = draw(_MAYBE)
    record.expire_at_us = draw(_MAYBE)
    record.origin_us = draw(_MAYBE)
    record.extras = dict(draw(st.sampled_from(_EXTRAS)))
    if result := draw(_RESULTS):
        record.result = result
    record.metadata = metadata_json(draw(st.dictionaries(_TEXTS, _TEXTS | _LONG, max_size=4)))
    payload = draw(_PAYLOADS)
    record.set_payload(payload)
    leased = record.state == State.LEASED
    record.lease_owner = draw(_TEXTS).encode() if leased else b""
    record.lease_token = draw(TOKENS) if leased or record.state == State.DONE else 0
    record.last_error = draw(_TEXTS | _LONG).encode()
    record.request_id = draw(_TEXTS).encode()
    record.request_id_length = len(record.request_id)
    record.events = b""
    for _ in range(draw(st.integers(0, MAX_EVENTS + 2))):
        kind = draw(st.sampled_from(EventKind))
        record.events = append_event(
            record.events, kind, draw(TIMESTAMPS), draw(_NUMBERS), draw(_TEXTS).encode()
        )
    return record.encode(), payload
