"""Tests for the grammar: accepted syntax, error positions and the resulting syntax tree."""

import json
from pathlib import Path

import pytest
from sqlglot import exp

from tests.mysql.front_driver import FrontDriver
from z4sql.mysql.errors import SqlError
from z4sql.mysql.parser.grammar import parse
from z4sql.mysql.parser.nodes import column_header

MYSQL = [
    "SELECT 1 <=> NULL, 5<-1, 5 - -1, 5--1, 5 & ~1, 5<<1, 16>>2, 5 ^ 3, !1, NOT 1, ~~5, ~ -1, 5 MOD 3, 5*-1",
    "SELECT @a := 1, @`b c` := @a, @a.b:=2, @'d' := -1, @@autocommit",
    "SELECT DATE '2020-01-01', TIME'10:00:00', TIMESTAMP '2020-01-01 00:00:00', BINARY 'a', _utf8mb4'x'",
    "SELECT NOW() + INTERVAL 1 DAY, INTERVAL '1:30' HOUR_MINUTE + NOW(), NOW() - INTERVAL -1*2 MONTH",
    "SELECT DATE_ADD(NOW(), INTERVAL (1+2) HOUR), INTERVAL(23, 1, 15, 17), NOW() - INTERVAL @x day",
    "SELECT NOW() - INTERVAL CASE WHEN 1 AND 1 THEN 1 END MINUTE, NOW() + INTERVAL HOUR(NOW()) SECOND",
    "SELECT EXTRACT(DAY_HOUR FROM NOW()), TIMESTAMPDIFF(minute, NOW(), NOW()), TIMESTAMPADD(WEEK, 1, NOW())",
    "SELECT CAST('1' AS UNSIGNED INTEGER), CAST(1 AS DECIMAL(5, 2)), CONVERT('a' USING utf8mb4)",
    "SELECT CONVERT(1, CHAR), CONVERT(GREATEST(1, 2), SIGNED)",
    "SELECT CAST('1' AS char(5) CHARACTER SET utf8mb4) AS x, CAST((SELECT 1 AS y) AS SIGNED)",
    "SELECT name FROM namespaces n LIMIT 1 OFFSET 2",
    "SELECT name FROM namespaces LIMIT 1, 2 FOR UPDATE",
    "SELECT t.keys, t.fetch, `keys`, `to`, name AS 'fetch' FROM x t",
    "SELECT COUNT(*), COUNT(DISTINCT name) FROM namespaces GROUP BY name WITH ROLLUP",
    "SELECT FIRST_VALUE(name) RESPECT NULLS OVER (PARTITION BY name ORDER BY name) FROM namespaces",
    "SELECT a.* FROM namespaces a WHERE a.name IS NOT NULL AND a.name NOT IN ('a') AND 1 = ANY (SELECT 1)",
    "WITH split (a) AS (SELECT 1), median AS (SELECT 2) SELECT * FROM split, median",
    "SELECT metadata->'$.a', metadata->>'$.b' FROM tasks",
    "SELECT IF (1, 2, 3), ISNULL(1), 'a' 'b', GROUPING(name) FROM namespaces GROUP BY name WITH ROLLUP",
    "SELECT * FROM namespaces USE INDEX (PRIMARY) WHERE name NOT BETWEEN 'a' AND 'b' OR name NOT LIKE 'x'",
    "SELECT {fn NOW()}, {d '2020-01-01'}, 1 IS NOT TRUE, 1 IS UNKNOWN 'x', NULL 'y'",
    "SELECT * FROM namespaces UNION ALL (SELECT * FROM namespaces) EXCEPT SELECT * FROM namespaces",
]
"""Valid MySQL statements that resemble syntax from other dialects."""


def test_syntax_error_positions_match_mysql() -> None:
    """The parser reports syntax errors at the same positions as MySQL 9.7.

    `syntax_errors.jsonl` holds the invalid statements with the positions that MySQL reported.
    """
    lines = (Path(__file__).parent / "syntax_errors.jsonl").read_text().splitlines()
    wrong = []
    for sql, near in map(json.loads, lines):
        try:
            found: object = parse(sql)
        except SqlError as error:
            found = error.message.partition("to use near ")[2]
        if found != f"'{near}' at line 1":
            wrong.append((sql, found, near))
    assert wrong == []


@pytest.mark.parametrize(
    "call",
    ["NVL(NULL, 1)", "LEN('a')", "STRPOS('a', 'b')", "STRING_AGG('a', ',')", "date_trunc('day', NOW())"],
)
async def test_functions_of_other_servers_do_not_exist(call: str) -> None:
    error = await FrontDriver().error(f"SELECT {call}")
    assert (error.code, error.message) == (1305, f"FUNCTION z4.{call.partition('(')[0]} does not exist")


@pytest.mark.parametrize("sql", MYSQL)
def test_unusual_but_valid_syntax_is_parsed(sql: str) -> None:
    assert parse(sql)


# Each expression is paired with its fully parenthesized equivalent.
MEANT = [
    ("1 + 2 * 3 - 4 / 5 DIV 6", "(1 + (2 * 3)) - ((4 / 5) DIV 6)"),
    ("NOT a = b AND c OR d XOR e", "((NOT (a = b)) AND c) OR (d XOR e)"),
    ("a = b IS NULL", "(a = b) IS NULL"),
    ("-a ^ 2 | b & c << 1 + d", "((-a) ^ 2) | (b & (c << (1 + d)))"),
    ("'a' + 'b' COLLATE utf8mb4_bin", "'a' + ('b' COLLATE utf8mb4_bin)"),
    ("a BETWEEN 1 + 2 AND 3 AND b", "(a BETWEEN (1 + 2) AND 3) AND b"),
    ("a IN (1) = b", "(a IN (1)) = b"),
    ("! a + b", "(! a) + b"),
    ("NOT a + b", "NOT (a + b)"),
    ("LOWER(m->'$.k') LIKE 'a%' OR b", "((LOWER(m->'$.k')) LIKE 'a%') OR b"),
]


@pytest.mark.parametrize(("written", "meant"), MEANT)
def test_operator_precedence_matches_mysql(written: str, meant: str) -> None:
    def bare(sql: str) -> str:
        tree = parse(f"SELECT {sql}")
        for node in list(tree.find_all(exp.Paren)):
            node.replace(node.this)
        return repr(tree)

    assert bare(written) == bare(meant)


def test_sql_mode_controls_pipes_and_double_quotes() -> None:
    joined, chosen = parse('SELECT a || "b"'), parse('SELECT a || "b"', {"PIPES_AS_CONCAT", "ANSI_QUOTES"})
    assert isinstance(joined, exp.Select)
    assert isinstance(chosen, exp.Select)
    assert isinstance(joined.expressions[0], exp.Or)
    assert isinstance(joined.expressions[0].expression, exp.Literal)
    assert chosen.expressions[0].name == "CONCAT"
    assert isinstance(chosen.expressions[0].expressions[1], exp.Column)


@pytest.mark.parametrize(
    ("written", "header"),
    [
        ("COUNT( * )", "COUNT( * )"),
        ("'a' 'b'", "a"),
        ("('a')", "a"),
        ("+1", "1"),
        ("- 1", "- 1"),
        ("((n.name))", "name"),
        ("1 /* x */ + 2", "1 /* x */ + 2"),
        ("1 /*! + 3 */", "1  + 3"),
        ("{fn NOW()} + 1", "{fn NOW()} + 1"),
        ("{d '2020-01-01'}", "{d '2020-01-01'}"),
        ("' x' AS '  y'", "y"),
        ("_utf8mb4'a'", "a"),
        ("_binary'c'", "c"),
        ("_utf8mb4 0x61", "_utf8mb4 0x61"),
        ("_utf8mb4'a' COLLATE utf8mb4_bin", "_utf8mb4'a' COLLATE utf8mb4_bin"),
        ("metadata->>'$.k' 'Key'", "Key"),
    ],
)
def test_column_names_match_the_query_text(written: str, header: str) -> None:
    """Result columns are named after their text in the query, exactly as in MySQL 9.7."""
    query = parse(f"SELECT 0, {written} FROM namespaces n")
    assert isinstance(query, exp.Select)
    assert column_header(query, 1) == header
