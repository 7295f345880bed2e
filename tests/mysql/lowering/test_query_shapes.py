"""Compares clauses, joins, set operations, recursion and name resolution with MySQL.

``tests/corpus/query_shapes.jsonl`` has the results of MySQL 9.7 on empty tables: the column names and rows,
or the error code and message. ``session_shapes.jsonl`` has the statements of one session, in order.
"""

import asyncio
import json
from pathlib import Path
from typing import Any

import pymysql
import pytest
from pymysql.converters import encoders

from h2rpc.sockets import listening_sockets
from tests.sql.planner_tables import NOW_US
from tests.sql.service import create_service
from tests.tasks.stores import open_machine
from z4sql.mysql.statements.frontend import Front
from z4sql.mysql.wire.connections import ConnectionRegistry
from z4sql.mysql.wire.server import WireServer
from z4sql.sql.catalog.catalog import Z4Catalog

CORPUS = Path(__file__).resolve().parents[2] / "corpus"


def reference_outcome(port: int, statements: list[str]) -> list[dict[str, Any]]:
    """Run ``statements`` on the server at ``port`` and return the results in the corpus format."""
    responses: list[dict[str, Any]] = []
    with (
        pymysql.connect(
            host="127.0.0.1", port=port, user="root", database="z4", conv=dict[Any, Any](encoders)
        ) as connection,
        connection.cursor() as cursor,
    ):
        for sql in statements:
            try:
                cursor.execute(sql)
            except pymysql.err.MySQLError as error:
                responses.append({"sql": sql, "error": list(error.args)})
                continue
            rows = [[_text(cell) for cell in row] for row in cursor.fetchall()]
            columns = [each[0] for each in cursor.description or ()]
            responses.append({"sql": sql, "columns": columns, "rows": rows})
    return responses


def _text(cell: str | bytes | None) -> str | None:
    return cell.decode("latin-1") if isinstance(cell, bytes) else cell


async def z4_outcome(directory: Path, statements: list[str]) -> list[dict[str, Any]]:
    """Run ``statements`` on a temporary z4 server without tasks, and return the results like
    `reference_outcome`.
    """
    machine = open_machine(directory, offset_us=0)
    service, _ = create_service(machine)
    connections = ConnectionRegistry()
    front = Front(service, Z4Catalog(), connections, lambda: NOW_US)
    server = WireServer(front, None, connections=connections)
    port = await server.start(listening_sockets("127.0.0.1", 0))
    try:
        return await asyncio.to_thread(reference_outcome, port, statements)
    finally:
        await server.stop(1)
        service.close()
        machine.close()


@pytest.mark.expensive
@pytest.mark.parametrize("file", ["query_shapes.jsonl", "session_shapes.jsonl"])
async def test_statements_match_recorded_results(tmp_path: Path, file: str) -> None:
    cases = [json.loads(line) for line in (CORPUS / file).read_text().splitlines()]
    responses = await z4_outcome(tmp_path / "state", [case["sql"] for case in cases])
    wrong = [one for one, case in zip(responses, cases, strict=True) if _sorted(one) != _sorted(case)]
    assert wrong == []


def _sorted(response: dict[str, Any]) -> dict[str, Any]:
    """Return the result with its rows sorted, unless the query specifies an order."""
    if "rows" not in response or "ORDER BY" in response["sql"] or "ROLLUP" in response["sql"]:
        return response
    return response | {"rows": sorted(response["rows"], key=repr)}
