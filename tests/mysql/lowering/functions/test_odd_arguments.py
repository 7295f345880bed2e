"""Tests that unusual arguments produce MySQL 9.7's result or a descriptive error."""

import pytest

from tests.mysql.front_driver import FrontDriver
from tests.sql.service import run_query
from z4sql.mysql.errors import SqlError
from z4sql.sql.executor.executor import QueryService

PATTERNS = {
    "(": 3691,
    ")": 3691,
    "[[:foo:]]": 3685,
    "a{2,1}": 3693,
    "\\\\": 3689,
    "[z-a]": 3697,
    "[a": 3696,
    "*": 3688,
    "$**.a": 3688,
    "(?z)": 3688,
    "(a)\\\\2": 3694,
    "(?R)": 3688,
    "[[:<:]]a": 3685,
    "a{": 3692,
    "\\\\p{Foo}": 3685,
    "": 3685,
    "((a{1,1000}){1,1000}){1,1000}": 3700,
}
PARTS = "FROM (SELECT 'a.b.c' AS s, '.' AS d UNION ALL SELECT 'a\\\\', '' UNION ALL SELECT '', 'é') t"


@pytest.mark.slow_after(2)
@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("SUBSTRING_INDEX('www.mysql.com', '.', 2)", "www.mysql"),
        ("SUBSTRING_INDEX('www.mysql.com', '.', -2)", "mysql.com"),
        ("SUBSTRING_INDEX('www.mysql.com', '.', 9)", "www.mysql.com"),
        ("SUBSTRING_INDEX('www.mysql.com', '.', -9)", "www.mysql.com"),
        ("SUBSTRING_INDEX('www.mysql.com', '', 1)", ""),
        ("SUBSTRING_INDEX('aXXbXXc', 'XX', -1)", "c"),
        ("SUBSTRING_INDEX('aXXbXXc', 'XX', 0)", ""),
        ("SUBSTRING_INDEX('aXXbXXc', NULL, 1)", None),
        ("SUBSTRING_INDEX('é.🦀.x', '.', 2)", "é.🦀"),
        ("SUBSTRING_INDEX('a.b', '.', -9223372036854775808)", "a.b"),
        ("SUBSTRING_INDEX('a1b', CONCAT(NOT ('a')), 1)", "a"),
        ("'abc\\\\' LIKE 'abc\\\\'", 1),
        ("'abc' LIKE 'abc\\\\'", 0),
        ("'abc\\\\' LIKE 'abc\\\\\\\\'", 1),
        ("'a|' LIKE 'a|' ESCAPE '|'", 1),
        ("'a|' LIKE 'a||' ESCAPE '|'", 1),
        ("'a|' LIKE 'a|||' ESCAPE '|'", 0),
        ("'a' NOT LIKE 'a' ESCAPE ''", 0),
        ("CONV(1, 18446744073709551615, 1)", None),
        ("TIME_TO_SEC('2026-02-30 10:00:00')", 36_000),
        ("HOUR('2026-02-00 10:00:00')", 10),
        ("HOUR('2026-02-32 10:00:00')", None),
        (
            "DATE_FORMAT('2026-03-00 10:11:12.5', '%d.%m.%Y %M %D %W %U %H:%i:%s.%f %%Y')",
            "00.03.2026 March 0th Saturday 08 10:11:12.500000 %Y",
        ),
        ("DATE_FORMAT(20260000, '%Y-%m-%d')", "2026-00-00"),
        ("DATE_FORMAT('2026-00-05', '%b')", None),
        ("EXTRACT(WEEK FROM '2026-03-00')", 8),
        ("QUARTER('2026-05-00')", 2),
        ("MONTHNAME('2026-03-00')", "March"),
        ("CONCAT(LAST_DAY('2026-02-00'))", "2026-02-28"),
        ("LAST_DAY('2026-00-01')", None),
        ("CONCAT(TIMESTAMP('2026-03-02') + INTERVAL '1e2' SECOND)", "2026-03-02 00:01:40.000000"),
        ("CONCAT(TIMESTAMP('2026-03-02') + INTERVAL '.5' SECOND)", "2026-03-02 00:00:00.500000"),
        ("COLLATION(JSON_KEYS('{}'))", "utf8mb4_bin"),
        ("CONV(5, 37, 2)", None),
        ("CONV('ff', 16, -10)", "255"),
        ("REGEXP_SUBSTR('a', '_', 1, 18446744073709551615)", None),
        ("REGEXP_SUBSTR('foo@bar.com', '(?<=@).+')", "bar.com"),
        ("REGEXP_REPLACE('aabb', '(?=b)', '-')", "aa-b-b"),
        ("REGEXP_REPLACE('aabb', 'a*', '-', 1, 2)", "aa-bb"),
        ("REGEXP_REPLACE('john smith', '(\\\\w+) (\\\\w+)', '$2 $1')", "smith john"),
        ("REGEXP_REPLACE('abc', '(b)', '$11\\\\u0041')", "ab1Ac"),
        ("REGEXP_REPLACE('abc', 'b', '\\\\u0041\\\\uD83D\\\\uDE00')", "aA\U0001f600c"),
        ("REGEXP_SUBSTR('aa-bb', '(\\\\w)\\\\1', 2)", "bb"),
        ("REGEXP_INSTR('a-é', '[[:alpha:]]', 2, 1, 1)", 4),
        ("'ab\\n' REGEXP 'b$'", 1),
        ("'Straße' REGEXP 'SS'", 1),
        ("'b' REGEXP '[a-c&&[^b]]'", 0),
        ("'ab' REGEXP '(?>a++)b'", 1),
        ("X'61FF' REGEXP X'61'", 1),
        ("HEX(REVERSE(CONVERT(0x65CC81 USING utf8mb4)))", "CC8165"),
        ("EXPORT_SET(5, 'Y', 'N', CONCAT('+', NOT ('a')), 4)", "Y+1N+1Y+1N"),
        ("EXPORT_SET(5, 'Y', 'N', ',', 0)", ""),
        ("EXPORT_SET(6, '1', '0', ',', 10)", "0,1,1,0,0,0,0,0,0,0"),
        ("EXPORT_SET(5, 'Y', 'N', NULL, 4)", None),
    ],
)
async def test_unusual_argument_returns_the_mysql_result(
    service: QueryService, expression: str, expected: str | int | None
) -> None:
    ((found,),) = await run_query(service, f"SELECT {expression}")
    assert found == expected


@pytest.mark.parametrize("replacement", [r"\\uD800", r"\\uDE00\\uD83D", r"\\uD83Dx\\uDE00"])
async def test_unpaired_surrogate_in_a_replacement_is_rejected(
    service: QueryService, replacement: str
) -> None:
    with pytest.raises(SqlError) as rejected:
        await run_query(service, f"SELECT REGEXP_REPLACE('abc', 'b', '{replacement}')")
    assert rejected.value.code == 1300


@pytest.mark.parametrize(
    ("document", "type_", "codes"),
    [
        ("x", "SIGNED", (3141, 3141)),
        ('{"a": "x"}', "SIGNED", (1690, 3156)),
        ('{"a": [1, 2]}', "SIGNED", (1690, 3666)),
        ('{"a": 1e30}', "SIGNED", (1690, 3669)),
        ('{"a": "x"}', "DATE", (1690, 3669)),
    ],
)
async def test_error_on_error_returns_the_specific_error_code(
    service: QueryService, document: str, type_: str, codes: tuple[int, int]
) -> None:
    column = f"a {type_.replace('SIGNED', 'INT')} PATH '$.a' ERROR ON ERROR"
    for sql, code in zip(
        (
            f"SELECT JSON_VALUE('{document}', '$.a' RETURNING {type_} ERROR ON ERROR)",
            f"SELECT a FROM JSON_TABLE('{document}', '$' COLUMNS({column})) t",
        ),
        codes,
        strict=True,
    ):
        with pytest.raises(SqlError) as rejected:
            await run_query(service, sql)
        assert rejected.value.code == code
    with pytest.raises(SqlError) as several:
        await run_query(service, """SELECT JSON_VALUE('{"a": [1, 2]}', '$.a[*]' ERROR ON ERROR)""")
    assert several.value.code == 3967


async def test_delimiter_and_pattern_can_vary_by_row(
    service: QueryService,
) -> None:
    rows = await run_query(
        service, f"SELECT SUBSTRING_INDEX(s, d, 2), s LIKE CONCAT(d, '%'), s LIKE s {PARTS}"
    )
    assert rows == [("a.b", 0, 1), ("", 1, 1), ("", 0, 1)]


@pytest.mark.parametrize(
    "count", ["'2'", "1.5", "1e3", "-1", "@a", "NULL", "0x10", "18446744073709551616", "9" * 3_999, "1, 1.5"]
)
async def test_limit_must_be_an_unsigned_integer_literal(count: str) -> None:
    driver = FrontDriver()
    for words in ("", "SQL_CALC_FOUND_ROWS "):
        assert (await driver.error(f"SELECT {words}name FROM namespaces LIMIT {count}")).code == 1064


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT {}",
        "SELECT 1e{}",
        "SELECT 1e309 -- {}",
        "SELECT name FROM namespaces ORDER BY {}",
        "SELECT name FROM namespaces LIMIT {}",
        "SELECT ROUND(1, {})",
        "SELECT NTILE({}) OVER ()",
        "SET @a = {}",
        "SET max_execution_time = {}",
        "KILL {}",
        "SHOW WARNINGS LIMIT {}",
    ],
)
async def test_number_with_thousands_of_digits_is_rejected(sql: str) -> None:
    assert (await FrontDriver().error(sql.format("9" * 5_000))).code == 1367


@pytest.mark.parametrize("pattern", PATTERNS)
@pytest.mark.parametrize(
    "form", ["'x' REGEXP '{}'", "REGEXP_REPLACE('x', '{}', 'b')", "REGEXP_INSTR('x', '{}')"]
)
async def test_invalid_regexp_returns_the_mysql_error_code(
    service: QueryService, form: str, pattern: str
) -> None:
    with pytest.raises(SqlError) as rejected:
        await run_query(service, f"SELECT {form.format(pattern)}")
    assert rejected.value.code == PATTERNS[pattern]


async def test_replacement_with_unknown_group_is_rejected(
    service: QueryService,
) -> None:
    with pytest.raises(SqlError) as rejected:
        await run_query(service, "SELECT REGEXP_REPLACE('abc', 'b', '$2')")
    assert rejected.value.code == 3686
    assert await run_query(service, "SELECT REGEXP_REPLACE('abc', 'b', '\\\\')") == [("ac",)]


async def test_precision_with_thousands_of_digits_is_rejected(service: QueryService) -> None:
    with pytest.raises(SqlError) as rejected:
        await run_query(service, "SELECT NOW(" + "9" * 3_999 + ")")
    assert rejected.value.code == 1426


@pytest.mark.parametrize("client_text", ["x", "[1]", '["a", 1, 2]', "{}", "null"])
async def test_client_text_in_an_error_is_not_parsed_as_a_z4_error(
    service: QueryService, client_text: str
) -> None:
    with pytest.raises(SqlError) as rejected:
        await run_query(service, f"SELECT 'a' REGEXP '(refused by z4: {client_text}'")
    assert rejected.value.code == PATTERNS["a{" if "{" in client_text else "("]


@pytest.mark.parametrize(
    ("call", "instead"),
    [
        ("JSON_SCHEMA_VALID('{}', '{}')", "JSON_TYPE()"),
        ("INET6_ATON('::1')", "LIKE"),
        ("IS_IPV4('10.0.0.1')", "REGEXP"),
    ],
)
async def test_unsupported_function_error_suggests_an_alternative(call: str, instead: str) -> None:
    rejected = await FrontDriver().error(f"SELECT {call}")
    assert rejected.code == 1235
    assert call.partition("(")[0] in rejected.message
    assert instead in rejected.message
