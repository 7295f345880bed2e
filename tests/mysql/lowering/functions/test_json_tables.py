"""Tests that JSON_TABLE returns the same rows and errors as MySQL.

`tests/corpus/json_tables.jsonl` has the queries, each with MySQL's rows or error code.
"""

import json
from pathlib import Path

import pytest

from tests.mysql.reference.comparison import Z4Runner, rows_of_corpus

ROWS = rows_of_corpus(200)[:20]
LINES = (Path(__file__).resolve().parents[3] / "corpus" / "json_tables.jsonl").read_text().splitlines()


@pytest.mark.parametrize("line", LINES, ids=lambda line: json.loads(line)[0][25:90])
def test_json_table_matches_recorded_results(ours: Z4Runner, line: str) -> None:
    sql, expected = json.loads(line)
    found = ours.run_query(sql)
    if isinstance(expected, int):
        assert ours.error is not None
        assert ours.error.code == expected
        return
    assert ours.error is None
    assert not isinstance(found, str)
    assert [[None if cell is None else cell.decode() for cell in row] for row in found] == expected


def test_every_task_is_joined_with_the_rows_of_its_own_metadata(ours: Z4Runner) -> None:
    document = "JSON_TABLE(metadata, '$.*' COLUMNS(at FOR ORDINALITY, member TEXT PATH '$')) AS members"
    joined = ours.run_query(f"SELECT id, at, member FROM tasks, {document} ORDER BY id, at")
    expected = []
    for row in sorted(ROWS, key=lambda row: row["id"]):
        names = sorted(row["metadata"], key=lambda name: (len(name.encode()), name.encode()))
        members = enumerate((row["metadata"][name] for name in names), 1)
        expected += [(row["id"].encode(), b"%d" % at, member.encode()) for at, member in members]
    assert joined == expected
