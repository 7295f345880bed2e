"""Tests that a literal with a character set introducer equals the plain literal in every context."""

import pytest

from tests.mysql.front_driver import FrontDriver
from tests.mysql.reference.comparison import Z4Runner, rows_of_corpus
from tests.sql.planner_tables import ranges
from z4sql.mysql.errors import SqlError

TEXTS = [
    ("_utf8mb4'a'", "a"),
    ("_UTF8MB4 'é'", "é"),
    ("_utf8'a' 'b'", "ab"),
    ("_utf8mb3'x'", "x"),
    ("_ascii'a'", "a"),
    ("_latin1'a'", "a"),
    ("_utf8mb4 0x61", "a"),
    ("_utf8mb4 x'C3A9'", "é"),
    ("_utf8mb4 b'1100001'", "a"),
]
ROWS = rows_of_corpus(5)
REJECTED = [("_ascii'é'", 1300), ("_utf8mb4 0xff", 1300), ("_latin1'é'", 1235), ("_koi8r'a'", 1235)]


@pytest.mark.parametrize(("written", "text"), TEXTS)
async def test_introducer_literal_has_same_value_in_planner_engine_and_set(
    ours: Z4Runner, written: str, text: str
) -> None:
    where = "deliver_at >= '2022-01-01' AND deliver_at < '2022-01-02'"
    for condition in (f"namespace = {written}", f"{written} = namespace", f"namespace IN ({written})"):
        (only,) = ranges(f"SELECT id FROM tasks WHERE {condition} AND {where}")
        assert only[0] == text
    assert ours.run_query(f"SELECT {written}, CONCAT({written}, 'z')") == [
        (text.encode(), (text + "z").encode())
    ]
    assert ours.run_query(f"SELECT DISTINCT {written} = '{text}' FROM tasks") == [(b"1",)]
    driver = FrontDriver()
    await driver.run(f"SET @a = {written}")
    assert driver.session.user_variables["a"] == text


def test_binary_introducer_returns_bytes(ours: Z4Runner) -> None:
    assert ours.run_query("SELECT _binary'é', HEX(_binary 0xff), _binary'a' = 'A'") == [
        ("é".encode(), b"FF", b"0")
    ]


@pytest.mark.parametrize(("written", "code"), REJECTED)
def test_invalid_or_unsupported_introducer_literal_is_rejected(
    ours: Z4Runner, written: str, code: int
) -> None:
    assert ours.run_query(f"SELECT {written}") == "error"
    assert ours.error is not None
    assert ours.error.code == code
    with pytest.raises(SqlError) as caught:
        ranges(f"SELECT id FROM tasks WHERE namespace = {written} AND deliver_at = '2022-01-01'")
    assert caught.value.code == code
