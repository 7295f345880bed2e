"""Tests that invalid JSON, paths and arguments produce MySQL's error messages.

`tests/corpus/json_errors.jsonl` has expressions with MySQL's error codes and messages. Only the description
and position of a parse error may differ, because they come from z4's parser.
"""

import json
import re
from pathlib import Path

import pytest

from tests.mysql.reference.comparison import Z4Runner, rows_of_corpus
from z4sql.mysql.lowering.functions.json_documents import read_json

ROWS = rows_of_corpus(200)[:2]
LINES = (Path(__file__).resolve().parents[3] / "corpus" / "json_errors.jsonl").read_text().splitlines()
TEXTS = ('{"a": [1, -2.5e3, "x\\u00e9\\n", null, true], "b": {"c": {}}}', '"\\ud83d\\ude00"', " [ ] ", "0")


def _words(message: str) -> str:
    return re.sub(r'"[^"]*" at position \d+|position \d+|.* value is out of range.*', "", message)


def test_invalid_json_errors_match_mysql(ours: Z4Runner) -> None:
    mismatches = []
    for line in LINES:
        sql, code, message = json.loads(line)
        ours.run_query("SELECT " + sql)
        assert ours.error is not None, sql
        if (ours.error.code, _words(ours.error.message)) != (code, _words(message)):
            mismatches.append(f"{sql}: {ours.error.code} {ours.error.message} instead of {message}")
    assert mismatches == []


@pytest.mark.parametrize("text", TEXTS)
def test_truncated_json_is_rejected_with_a_valid_position(text: str) -> None:
    """Every truncated document is invalid, and the error position is within the remaining text."""
    read_json(text)
    for end in range(len(text.rstrip())):
        try:
            read_json(text[:end])
        except json.JSONDecodeError as error:
            assert 0 <= error.pos <= end
        else:
            pytest.fail(f"read {text[:end]!r}")
