"""Tests that a task's digests cover its searchable values, at a bounded cost."""

import json
from typing import Any
from zlib import crc32

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from tests.celery_payloads import celery_payload
from tests.tasks.hostile_payloads import build_hostile_payloads
from z4sql.arguments import read_arguments
from z4sql.tasks.formats import terms
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.formats.record import Record, new_record

_TEXT = st.text('aZ ø"\\\n\0\u0301', max_size=4) | st.sampled_from(["z4enc:1", "z4_class", "a:types", "args"])
_VALUES = st.recursive(
    _TEXT | st.integers() | st.floats() | st.booleans() | st.none(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(_TEXT, inner, max_size=3),
    max_leaves=6,
)
_OPTIONS: list[dict[str, Any]] = [
    *({}, {"protocol": 1}, {"serializer": "pickle"}, {"compression": "zlib"}, {"argsrepr": "('a', ...)"}),
]
_PAYLOADS = st.one_of(
    st.builds(json.dumps, _VALUES | st.dictionaries(_TEXT, _VALUES), ensure_ascii=st.booleans()).map(
        str.encode
    ),
    st.builds(
        lambda value, options: celery_payload("a", value, **options), _VALUES, st.sampled_from(_OPTIONS)
    ),
    st.binary(),
)


def _read_digests(payload: bytes) -> set[int]:
    data = new_record(created_at_us=0, due_us=0, metadata_text=b'{"to": "ana"}', payload=b"", request_id=b"")
    return set(memoryview(terms.TermEncoder().encode_stored(Record(data), payload, terms.MAX_WORK)).cast("I"))


@settings(max_examples=200, deadline=None)
@given(_PAYLOADS)
@example(b'{"n": -0}')
@example(b' {"n": 1, "text": "\\ud800"}')
def test_digests_cover_each_visible_argument(payload: bytes) -> None:
    digests, arguments = _read_digests(payload), read_arguments(payload)
    for value in ("ana", *(arguments.values if arguments else ())):
        assert terms.compute_digests([value]) <= digests
    assert arguments is None or arguments.covers_payload or terms.OTHER_SCALARS in digests
    (created,) = terms.encode_new_digests([NewTask("n", {"to": "ana"}, payload)])
    assert set(memoryview(created).cast("I")) in (digests, {terms.PENDING})


def test_digests_keep_their_stored_format() -> None:
    assert terms.compute_digests(["ANA ", 'Søren"x"Y\nz']) == set(map(crc32, (b"ana", b"soren", b"y")))


@pytest.mark.parametrize("size_bytes", [100, 2_000, 40_000, 1_000_000])
def test_hostile_payload_remains_searchable(size_bytes: int) -> None:
    for kind, payload in build_hostile_payloads(size_bytes).items():
        digests = _read_digests(payload)
        assert terms.compute_digests(["ana"]) <= digests, kind
        if terms.UNREAD_ARGUMENTS not in digests:
            assert (arguments := read_arguments(payload)), kind
            assert terms.compute_digests([*arguments.values]) <= digests, kind


def test_costly_payloads_are_left_to_the_background_job() -> None:
    payloads = [
        payload for kind, payload in build_hostile_payloads(6_000).items() if kind not in ("terms", "floats")
    ]
    payloads.append(celery_payload(compression="zlib").replace(b"compression", b"\\u0063ompression"))
    assert {*terms.encode_new_digests([NewTask("n", payload=one) for one in payloads])} == {
        terms.PENDING_DIGESTS
    }


def test_task_keeps_its_share_of_a_command_after_costly_tasks() -> None:
    costly = NewTask("attacker", payload=json.dumps([0] * 800).encode())
    *others, last = terms.encode_new_digests(
        [*[costly] * 255, NewTask("victim", payload=celery_payload("ana", 7))]
    )
    assert others.count(terms.PENDING_DIGESTS) > 150
    assert last != terms.PENDING_DIGESTS
