"""Tests for the computed column `payload_json`."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.sql.service import create_service, run_query
from tests.tasks.stores import add_tasks, open_machine
from z4sql.sql.executor.executor import QueryService
from z4sql.tasks.formats.model import NewTask

BOUND = "namespace = 'mail' AND deliver_at BETWEEN '2023-01-01' AND '2024-01-01'"
VALID = [
    b'{"user":{"email":"a@b.c"},"n":10}',
    json.dumps({"user": {"email": "é@b.c"}, "n": 9, "large": "x" * 200_000}).encode(),
    b" null ",
]
INVALID = [
    *(b"", b"\xff", b"{'a': 1}", b"NaN", b"1e999", b"[1,]", b"1 2", b'"\\ud800"', b'"\n"', b"\xef\xbb\xbf{}"),
    *("{}".encode("utf-16"), b"[" * 101 + b"]" * 101, b"[" * 100_000),
]


@pytest.fixture
def tasks(tmp_path: Path) -> Iterator[QueryService]:
    machine = open_machine(tmp_path / "state")
    payloads = enumerate(VALID + INVALID, 1_690_000_000_000_000)
    add_tasks(machine, [NewTask("mail", deliver_at_us=at_us, payload=payload) for at_us, payload in payloads])
    service, _ = create_service(machine)
    yield service
    service.close()
    machine.close()


QUERIES = {
    f"SELECT payload_json FROM tasks WHERE {BOUND} LIMIT 1": [('{"n": 10, "user": {"email": "a@b.c"}}',)],
    f"SELECT COUNT(Payload_Json), COUNT(*) FROM tasks WHERE {BOUND}": [(3, 3 + len(INVALID))],
    f"SELECT payload_json->>'$.user.email' FROM tasks WHERE {BOUND} AND payload_json->'$.n' > 0"
    " ORDER BY payload_json->'$.n'": [("é@b.c",), ("a@b.c",)],
    f"SELECT COUNT(*) FROM tasks t WHERE {BOUND} AND t.payload_json->>'$.user.email' = 'a@b.c'": [(1,)],
    f"SELECT JSON_TYPE(payload_json) AS kind, COUNT(*) FROM tasks WHERE {BOUND} GROUP BY kind ORDER BY 2": [
        ("NULL", 1),
        ("OBJECT", 2),
        (None, len(INVALID)),
    ],
    f"SELECT COUNT(*) FROM (SELECT payload_json FROM tasks WHERE {BOUND} GROUP BY payload_json) d"
    " WHERE payload_json IS NOT NULL": [(3,)],
    f"SELECT payload_json->>'$.n' FROM tasks WHERE {BOUND} GROUP BY namespace, id ORDER BY id LIMIT 1": [
        ("10",)
    ],
    f"SELECT COUNT(payload_json) FROM namespaces JOIN tasks ON name = namespace WHERE {BOUND}": [(3,)],
    "SELECT COUNT(payload_json) FROM due_next": [(3,)],
}


async def test_payload_json_is_a_document_or_null(tasks: QueryService) -> None:
    assert {sql: await run_query(tasks, sql) for sql in QUERIES} == QUERIES
