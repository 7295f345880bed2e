"""Tests that DuckDB reads the fields of awkward payloads exactly as Python and MySQL do."""

import json
import random
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from unittest.mock import Mock

import pyarrow as pa
import pytest

from tests.mysql.reference.reference_server import ReferenceServer
from tests.sql.json_spellings import PATHS, random_document
from tests.sql.service import create_service, run_query
from tests.tasks.stores import add_tasks, open_machine
from z4sql.mysql.lowering.functions.json_documents import compute_json_keys, json_key
from z4sql.mysql.lowering.functions.json_implementations import json_find
from z4sql.sql.executor import payload_columns
from z4sql.sql.executor.executor import QueryService
from z4sql.sql.executor.payload_columns import payload_json
from z4sql.tasks.formats.model import NewTask


@contextmanager
def serve(folder: Path, payloads: Sequence[bytes]) -> Iterator[QueryService]:
    with closing(open_machine(folder / "state")) as machine:
        tasks = [NewTask("a", {}, payload, 10**15 + at) for at, payload in enumerate(payloads)]
        add_tasks(machine, tasks)
        service, _ = create_service(machine)
        with closing(service):
            yield service


def measure(document: str | None) -> int | None:
    if document is None:
        return None
    value = json.loads(document)
    return len(value) if isinstance(value, dict | list) else 1


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.long_after(1)
async def test_fields_equal_those_of_the_python_implementation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    choose = random.Random(seed)
    payloads = [random_document(choose) for _ in range(900)]
    payloads += [b'{"k": [0, {"j": 1}]}', b'[0, {"k": {"0": 1}}]']
    documents = list(map(payload_json, payloads))
    monkeypatch.setattr(payload_columns, "read_json", read_json := Mock(wraps=payload_columns.read_json))

    with serve(tmp_path, payloads) as service:
        for path in PATHS:
            expected = [document and json_find(document, json.dumps([path])) for document in documents]
            assert any(expected), path

            for field, values in (
                (f"payload_json->'{path}'", expected),
                (f"JSON_LENGTH(payload_json, '{path}')", list(map(measure, expected))),
            ):
                read_json.reset_mock()
                rows = await run_query(service, f"SELECT {field} FROM all_tasks ORDER BY deliver_at")
                for payload, (found,), value in zip(payloads, rows, values, strict=True):
                    assert found == value, (field, payload)
                if path in ("$", "$.k", "$.k.k"):
                    assert 0 < read_json.call_count < len(payloads) * 0.7, "DuckDB must read the plain rows"

            keys = compute_json_keys(pa.chunked_array([expected], pa.string()))
            assert keys.to_pylist() == [value and json_key(value) for value in expected]


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT payload_json->>'$.currency', SUM(payload_json->>'$.amount') FROM all_tasks GROUP BY 1",
        "SELECT id FROM all_tasks WHERE payload_json->'$.amount' > 1 ORDER BY payload_json->'$.items[0].n'",
        "SELECT id FROM all_tasks WHERE JSON_LENGTH(payload_json, '$.items') < JSON_LENGTH(payload_json)",
        "SELECT MAX(JSON_VALUE(payload_json, '$.amount' RETURNING DECIMAL(9, 2))) FROM all_tasks",
    ],
)
async def test_ordinary_payloads_are_not_parsed_in_python(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sql: str
) -> None:
    orders = [{"currency": "€", "amount": number / 4, "items": [{"n": number}]} for number in range(50)]
    monkeypatch.setattr(payload_columns, "read_json", None)
    with serve(tmp_path, [json.dumps(order).encode() for order in orders]) as service:
        assert await run_query(service, sql)


@pytest.mark.system
async def test_fields_equal_those_of_mysql(tmp_path: Path, reference_server: ReferenceServer) -> None:
    choose = random.Random(0)
    # MySQL rejects half of a surrogate pair even in a member that a later one replaces.
    generated = [random_document(choose) for _ in range(400)]
    payloads = [payload for payload in generated if payload_json(payload) and rb"\ud800" not in payload]
    fields = [f"payload_json->>'{path}'" for path in PATHS]
    fields += [f"JSON_LENGTH(payload_json, '{path}')" for path in PATHS]
    fields += ["payload_json->'$.k' = 77", "payload_json->'$.k' < 'ana'"]
    sql = f"SELECT {', '.join(fields)} FROM all_tasks ORDER BY deliver_at"

    with reference_server.connect() as connection, connection.cursor() as cursor:
        cursor.execute("CREATE DATABASE IF NOT EXISTS payload_fields")
        cursor.execute("USE payload_fields")
        cursor.execute("CREATE TEMPORARY TABLE all_tasks (deliver_at int, payload_json json)")
        cursor.executemany(
            "INSERT INTO all_tasks VALUES (%s, %s)", list(enumerate(map(bytes.decode, payloads)))
        )
        cursor.execute(sql)
        expected = [[cell.decode() if isinstance(cell, bytes) else cell for cell in row] for row in cursor]

    with serve(tmp_path, payloads) as service:
        rows = await run_query(service, sql)
    assert len(rows) > 200
    for payload, row, expected_row in zip(payloads, rows, expected, strict=True):
        assert [None if cell is None else str(cell) for cell in row] == expected_row, payload
