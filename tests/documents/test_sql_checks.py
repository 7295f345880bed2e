"""Checks that docs/sql-checks.md has every numbered check and cites only existing tests."""

from __future__ import annotations

import re

import pytest

from tests.documents.named_tests import TESTS, require_shown

pytestmark = pytest.mark.fast

ROW = re.compile(r"^\| (\d+) \| (.+?) \| (.+) \|$", re.MULTILINE)
TABLE = (TESTS.parent / "docs" / "sql-checks.md").read_text()
ROWS = [(int(number), shown) for number, _, shown in ROW.findall(TABLE)]
COUNT = 30


def test_every_check_of_the_endpoint_has_one_row() -> None:
    assert [number for number, _ in ROWS] == list(range(1, COUNT + 1))


@pytest.mark.parametrize("row", ROWS, ids=lambda row: str(row[0]))
def test_every_test_cited_by_an_sql_check_exists(row: tuple[int, str]) -> None:
    require_shown(row[1])
