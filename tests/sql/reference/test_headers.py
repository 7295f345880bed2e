"""Headers tell clients what those of MySQL do: which type values have, and whether they may be NULL."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.sql.reference.compared_answers import Ours, Theirs, rows_of_corpus
from z4sql.sql.wire.packets import ColumnType
from z4sql.sql.wire.resultset import wire_type

LINES = (Path(__file__).resolve().parents[2] / "corpus" / "queries.jsonl").read_text().splitlines()
QUERIES = [case["sql"] for case in map(json.loads, LINES) if "error" not in case and "only_here" not in case]
ROWS = rows_of_corpus(5)
WHOLE = (ColumnType.LONGLONG, ColumnType.LONG, ColumnType.TINY, ColumnType.YEAR)
TEXTS = (ColumnType.VAR_STRING, ColumnType.STRING, ColumnType.BLOB, 249, 250, 251)
"""Types that clients make one type of: they differ by how long values can be. Numbers: blobs by length."""
DIFFERENT = (
    "- -5",
    "1 + NULL",
    "FLOOR(AVG(",
    "INTERVAL 2 HOUR + '",
    "DATE_ADD('",
    "DATE_SUB('",
    "TIMESTAMPADD(",
)
"""Beginnings of headers. Moved constants are dates here, and texts in MySQL."""


def read_as(type_: int) -> int:
    """One type for all that a client reads alike."""
    return next((int(alike[0]) for alike in (WHOLE, TEXTS) if type_ in alike), type_)


@pytest.mark.parametrize("part", range(4))
@pytest.mark.long_after(1)
def test_types_and_nulls_are_told_as_by_the_server(ours: Ours, theirs: Theirs, part: int) -> None:
    wrong, compared = [], 0
    for sql in QUERIES[part::4]:
        if ours.answer(sql) == "error":
            continue
        for header, (name, type_, is_nullable) in zip(ours.headers, theirs.headers(sql), strict=True):
            compared += 1
            claims_too_much = is_nullable and not header.nullable and not header.original_table
            same_type = read_as(wire_type(header.type).type) == read_as(type_)
            if claims_too_much or not (same_type or name.startswith(DIFFERENT)):
                wrong.append((name, header.type.kind, type_, sql))
    assert compared > 50
    assert wrong == []
