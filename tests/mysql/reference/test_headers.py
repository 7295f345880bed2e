"""Tests that result columns report the same types and nullability as in MySQL."""

import json
from pathlib import Path

import pytest

from tests.mysql.reference.comparison import MySqlRunner, Z4Runner, rows_of_corpus
from z4sql.mysql.wire.packets import ColumnType
from z4sql.mysql.wire.resultset import wire_type

pytestmark = [pytest.mark.system, pytest.mark.expensive]

LINES = (Path(__file__).resolve().parents[2] / "corpus" / "queries.jsonl").read_text().splitlines()
QUERIES = [case["sql"] for case in map(json.loads, LINES) if "error" not in case and "only_here" not in case]
ROWS = rows_of_corpus(5)
WHOLE = (ColumnType.LONGLONG, ColumnType.LONG, ColumnType.TINY, ColumnType.YEAR)
TEXTS = (ColumnType.VAR_STRING, ColumnType.STRING, ColumnType.BLOB, 249, 250, 251)
"""Types that differ only in maximum length, so clients treat them alike. 249 to 251 are BLOB sizes."""
DIFFERENT = (
    "- -5",
    "1 + NULL",
    "FLOOR(AVG(",
    "INTERVAL 2 HOUR + '",
    "DATE_ADD('",
    "DATE_SUB('",
    "TIMESTAMPADD(",
)
"""The name prefixes of result columns whose types are known to differ between z4 and MySQL.

For example, date arithmetic on constants returns dates in z4 and strings in MySQL.
"""


def read_as(type_: int) -> int:
    """Normalize a column type, so that types that a client decodes in the same way compare equal."""
    return next((int(alike[0]) for alike in (WHOLE, TEXTS) if type_ in alike), type_)


@pytest.mark.parametrize("part", range(4))
def test_column_types_and_nullability_match_mysql(ours: Z4Runner, theirs: MySqlRunner, part: int) -> None:
    wrong, compared = [], 0
    for sql in QUERIES[part::4]:
        if ours.run_query(sql) == "error":
            continue
        for header, (name, type_, is_nullable) in zip(ours.headers, theirs.headers(sql), strict=True):
            compared += 1
            claims_too_much = is_nullable and not header.nullable and not header.original_table
            same_type = read_as(wire_type(header.type).type) == read_as(type_)
            if claims_too_much or not (same_type or name.startswith(DIFFERENT)):
                wrong.append((name, header.type.kind, type_, sql))
    assert compared > 50
    assert wrong == []
