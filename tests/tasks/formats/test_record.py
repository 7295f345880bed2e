"""Tests that task metadata is encoded as MySQL prints JSON, and that records survive a round trip."""

import json
import re
import struct
from pathlib import Path

import numpy as np
import pytest

from raftcore.core.errors import InvariantViolation
from raftcore.storage.kv import Batch, Store
from z4sql.tasks.formats import record as record_module
from z4sql.tasks.formats.events import EventKind, TaskEvent, append_event
from z4sql.tasks.formats.keys import PAYLOAD, TASK, encode_suffix, format_id
from z4sql.tasks.formats.model import Task
from z4sql.tasks.formats.record import (
    HEADER_BYTES,
    NONE,
    Header,
    Record,
    State,
    inline_payload,
    metadata_json,
    new_record,
    read_header,
)
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.transitions.table import decode_task_id

TASK_KEY = b"\1n" + encode_suffix(7, 9)


@pytest.mark.parametrize(
    ("metadata", "text"),
    [
        ({}, "{}"),
        ({"b": "1", "aa": "2", "a": "3"}, '{"a": "3", "b": "1", "aa": "2"}'),
        # Keys are ordered by their length in bytes, and é takes two.
        ({"é": "1", "zz": "2", "abc": "3"}, '{"zz": "2", "é": "1", "abc": "3"}'),
        ({"k": 'a"b\\c/d'}, '{"k": "a\\"b\\\\c/d"}'),
        ({"k": "\b\t\n\f\r"}, '{"k": "\\b\\t\\n\\f\\r"}'),
        ({"k": "\x00\x01\x1f\x7f"}, '{"k": "\\u0000\\u0001\\u001f\x7f"}'),
        ({"k": "日本 \U0001f600\u2028"}, '{"k": "日本 \U0001f600\u2028"}'),
        ({"": "empty"}, '{"": "empty"}'),
        ({'q"': "v"}, '{"q\\"": "v"}'),
    ],
)
def test_metadata_is_mysqls_canonical_json(metadata: dict[str, str], text: str) -> None:
    assert metadata_json(metadata).decode() == text
    assert json.loads(metadata_json(metadata)) == metadata
    reordered = dict(reversed(metadata.items()))
    assert metadata_json(reordered).decode() == text


@pytest.mark.slow
def test_metadata_encoder_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    plans: dict[tuple[str, ...], tuple[tuple[str, str], ...]] = {}
    monkeypatch.setattr(record_module, "_plans", plans)
    metadata_json({"x" * 5000: "v"})
    metadata_json({str(number): "v" for number in range(100)})
    assert not plans
    for number in range(3000):
        assert metadata_json({f"name{number}": "v"}) == f'{{"name{number}": "v"}}'.encode()
    assert 0 < len(plans) <= 1024


@pytest.mark.parametrize("size", [0, 1, 4096, 4097, 100_000])
def test_record_round_trips_for_any_payload_size(size: int) -> None:
    payload = bytes(size)
    record = new_record(
        created_at_us=5, due_us=7, metadata_text=b'{"a": "\xc3\xa9"}', payload=payload, request_id=b"r1"
    )
    assert inline_payload(record, read_header(record)) == (None if size > 4096 else payload)
    assert len(record) < 4096 + 200
    task = Task(TASK_KEY, record, payload)
    assert (task.namespace, task.deliver_at_us, task.created_at_us) == ("n", 7, 5)
    assert (task.metadata, task.payload, task.record.request_id) == ({"a": "é"}, payload, b"r1")
    assert (task.state, task.attempts, task.next_attempt_at_us) == (State.SCHEDULED, 0, 7)
    assert (task.lease_owner, task.last_error) == ("", "")
    assert task.lease_until_us is task.finished_at_us is task.last_attempt_at_us is None


def test_every_part_of_an_attempted_and_moved_task_is_read() -> None:
    events = append_event(append_event(b"", EventKind.LEASED, 20, 3, b"owner"), EventKind.EXTENDED, 25, 3)
    header = struct.pack(
        "<BBHIqqqqqIIHHHHQq", 2, State.LEASED, 2, 3, 1, NONE, 30, NONE, 20, 2, 4, 5, 6, 3, len(events), 77, 90
    )
    assert len(header) == HEADER_BYTES
    record = header + b"{}" + b"owner" + b"error!" + b"req"
    record += (-8).to_bytes(8, "little", signed=True) + events + b"load"
    task = Task(TASK_KEY, record, b"load")
    assert (task.lease_owner, task.last_error) == ("owner", "error!")
    assert (task.record.request_id, inline_payload(record, read_header(record))) == (b"req", b"load")
    assert (task.attempts, task.lease_until_us, task.last_attempt_at_us) == (3, 30, 20)
    assert task.next_attempt_at_us is None
    assert (task.lease_token, task.expire_at_us) == (77, 90)
    assert task.events == (
        TaskEvent(EventKind.CREATED, 1, 0, ""),
        TaskEvent(EventKind.LEASED, 20, 3, "owner"),
        TaskEvent(EventKind.EXTENDED, 25, 3, ""),
    )
    assert task.deliver_at_us == 7
    assert Record(record).encode() == record
    assert task.id == decode_task_id(TASK_KEY, record) == format_id(-8, 9)


def test_missing_or_truncated_payload_raises_error(tmp_path: Path) -> None:
    record = new_record(created_at_us=5, due_us=7, metadata_text=b"{}", payload=bytes(5000), request_id=b"")
    store = Store.open(tmp_path, wal=False)
    for stored in (b"", bytes(4999)):
        batch = Batch()
        batch.put(TASK + TASK_KEY, record)
        if stored:
            batch.put(PAYLOAD + TASK_KEY, stored)
        store.write(batch)
        with pytest.raises(InvariantViolation):
            TaskReader(store).task_at(TASK_KEY)
    store.close()


def test_documented_record_layout_matches_header() -> None:
    manual = (Path(__file__).parents[3] / "docs" / "concepts" / "storage.md").read_text()
    rows = re.findall(r"^\| (\d+) \| (\w[\w ]*) \| ([ui])(\d+) \|", manual, re.MULTILINE)
    documented_fields = [
        (int(at), name.replace(" ", "_"), kind, int(bits) // 8) for at, name, kind, bits in rows
    ]
    header = np.dtype(Header)
    assert documented_fields == [
        (header.fields[name][1], name.removesuffix("_us"), header[name].kind, header[name].itemsize)
        for name in header.names
    ]


def test_encoding_fails_when_field_overflows_its_length() -> None:
    record = Record(new_record(created_at_us=5, due_us=7, metadata_text=b"{}", payload=b"", request_id=b""))
    record.last_error = bytes(1 << 16)
    with pytest.raises(InvariantViolation):
        record.encode()
