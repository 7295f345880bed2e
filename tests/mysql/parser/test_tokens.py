"""Tests for the tokenizer: comments, quotes, SQL modes and pathological input."""

from contextlib import suppress

import pytest
from sqlglot.tokenizer_core import TokenType as T

from tests.waiting import HANG_TIMEOUT_S
from z4sql.mysql.errors import SqlError
from z4sql.mysql.parser.tokens import MAX_TEXT_BYTES, NO_MODES, read_statement


def words(text: str, *modes: str) -> str:
    """Return the decoded text of every token, separated by spaces."""
    return " ".join(token.text for token in read_statement(text, frozenset(modes)).tokens)


@pytest.mark.parametrize(
    ("text", "read"),
    [
        ("SELECT/*c*/1", "SELECT 1"),
        ("SELECT 1 -- c\n+ 1 # c", "SELECT 1 + 1"),
        ("SELECT /*! 1 */, /*!90704 2 */ /*!90705 , 5 */ /*!99999 , 3 /* inner */ , 4 */", "SELECT 1 , 2"),
        ("SELECT 1 /*M! + 1 */ /*M!100100 + 1 */", "SELECT 1"),
        ("SELECT '/* no */', \"# no\", `-- no`", "SELECT /* no */ , # no , -- no"),
        ("SELECT /*!40101 '*/' */", "SELECT */"),
        ("SELECT 5--1, 5 --\t1", "SELECT 5 - - 1 , 5"),
        ("SELECT 1e3+1, 1.5UNION, t.1, 2a, 1*/*c*/2", "SELECT 1e3 + 1 , 1.5 UNION , t . 1 , 2a , 1 * 2"),
        ("SELECT 'it\\'s', 'it''s', \"a'b\"; ;", "SELECT it's , it's , a'b"),
        ("SELECT {d '2025-01-01'}, { fn NOW() }, {ts'x'}", "SELECT DATE 2025-01-01 , NOW ( ) , TIMESTAMP x"),
        ("SELECT N'a', x'4142', 0x41, b'01'", "SELECT a , 4142 , 41 , 01"),
    ],
)
def test_tokenization_matches_mysql(text: str, read: str) -> None:
    assert words(text) == read


@pytest.mark.parametrize(
    ("text", "near"),
    [
        ("SELECT 'abc", "'abc"),
        ("SELECT 1 /* open", "/* open"),
        ("SELECT 1 /*! + 1", ""),
        ("SELECT 1; SELECT 2", "SELECT 2"),
        ("SELECT 1 == 1", "== 1"),
        ("SELECT x'123'", "x'123'"),
        ("SELECT {", "{"),
        ("SELECT 1}", "}"),
        ("SELECT {d '2025-01-01'", ""),
        ("SELECT \u00a01 [2]", "[2]"),
    ],
)
def test_invalid_token_is_a_syntax_error_at_its_start(text: str, near: str) -> None:
    with pytest.raises(SqlError) as caught:
        read_statement(text)
    assert caught.value.code == 1064
    assert f"near '{near}" in caught.value.message


def test_sql_mode_controls_quotes_pipes_and_backslashes() -> None:
    quoted = read_statement('SELECT "a""b"', frozenset({"ANSI_QUOTES"})).tokens[1]
    assert (quoted.token_type, quoted.text) == (T.IDENTIFIER, 'a"b')
    assert read_statement('SELECT "a"').tokens[1].token_type is T.STRING
    assert words(r"SELECT 'a\', 'b'", "NO_BACKSLASH_ESCAPES") == "SELECT a\\ , b"
    alone, joined = (
        read_statement("a || b", modes).tokens[1].token_type for modes in (NO_MODES, {"PIPES_AS_CONCAT"})
    )
    assert alone is not joined


HOSTILE = [
    *(("'", "a"), ("/*!99999", "/*"), ("/*!99999 /* a */", " /*"), ("`", "``"), ("'", "''"), ('"', '""')),
    *(("", unit) for unit in ("\\'", "'\\", "/*", " /*", "/*+", "/*!", "-", "-- ", "#", "1", "1.", "1e")),
    *(("", unit) for unit in ("a", "{a ", "x'", "0x", "N'")),
]
"""Inputs that are designed to cause backtracking, each as a prefix and a unit that is repeated."""


@pytest.mark.slow_after(1)
@pytest.mark.timeout(HANG_TIMEOUT_S)
@pytest.mark.parametrize(("prefix", "unit"), HOSTILE)
def test_pathological_input_of_the_maximum_size_does_not_hang_the_tokenizer(prefix: str, unit: str) -> None:
    """An earlier regular expression took quadratic time, which amounts to 20 minutes at this size."""
    odd_count = (MAX_TEXT_BYTES - 100) // len(unit) | 1
    with suppress(SqlError):
        read_statement(prefix + unit * odd_count)
