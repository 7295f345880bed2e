"""Hypothesis strategies for MySQL SELECT statements over the corpus tasks.

The following are not generated, because z4's results are known to differ from MySQL's:

- the order of punctuation and symbols (z4 uses code points, and MySQL uses Unicode weights);
- regular expressions with an empty match (the engine skips the first one), and character classes with
  non-ASCII letters (``[[:alpha:]]`` is ASCII-only in z4);
- MIN and MAX of strings built by functions (MySQL 9.7 returns partial values);
- doubles from functions like SQRT inside strings (the last digit depends on the math library);
- decimals that pass through a derived table (MySQL either merges the table or rounds);
- quotients of exact numbers inside other arithmetic (MySQL rounds them to the displayed digits);
- INSTR and LOCATE with accented letters, and LPAD with an empty pad string;
- IF with a constant condition (the other branch no longer affects the type).
"""

from functools import lru_cache
from typing import NamedTuple

from hypothesis import strategies as st

Sql = st.SearchStrategy[str]


def call(template: str, *arguments: Sql) -> Sql:
    """Return a strategy that fills ``template`` with one value from each argument."""
    return st.tuples(*arguments).map(lambda values: template.format(*values))


def quoted(values: tuple[str, ...]) -> Sql:
    return st.sampled_from(["'" + value.replace("\\", "\\\\") + "'" for value in values])


BIG_NUMBERS: Sql = st.sampled_from(
    [
        *("9223372036854775807", "18446744073709551615", "(-9223372036854775807)", "9223372036854775808"),
        *("12345678901234567890", "1e18", "(-1e18)", "99999999999999999999", "(-99999999999999999999.5)"),
        *("2147483648", "(-2147483649)", "0.5", "2.5", "(-0.5)", "3.5e0", "x'41'", "b'1010'", "TRUE", "NULL"),
        *("'18446744073709551616'", "'-9223372036854775809'", "'1e3'", "'abc'", "''", "' 12x'", "'2.5'"),
    ]
)
ODD_TEXTS: Sql = quoted(
    ("é", "É", "ß", "ss", "日本 x", "𠮷", "naïve", "a-b_c", "a,b,c", "10.0.0.1", "::1", "a\\b", "tab\tx")
)
_EXPRESSIONS = quoted(("^a", "[0-9]+", "(e|u)(.)", "1$", "a*b", "[a-c]+", "-", "\\d", "é", "."))
_LOCALES = quoted(("en_US", "de_DE", "de_CH", "en_IN", "fr_FR", "sv_SE", "xx_XX"))
_COLLATIONS = st.sampled_from(["utf8mb4_bin", "utf8mb4_0900_bin", "utf8mb4_0900_ai_ci"])
_OPERATORS = st.sampled_from(["=", "<>", "<", "<=", ">", ">=", "<=>"])
_FEW = st.integers(-3, 8).map(str)
_BASES = st.integers(2, 36).map(str)
_PLACES = st.sampled_from(
    ["0", "1", "2", "5", "-1", "NULL", "'1'", "CHAR_LENGTH(id) % 4 - 1", "LENGTH(payload) % 3"]
)
_PLAIN = st.sampled_from(["CHAR_LENGTH(id)", "LENGTH(payload)", "2.50", "1e3", "10", "(-7)"])
ROW_CONDITIONS: Sql = st.sampled_from(
    ["CHAR_LENGTH(id) > 22", "LENGTH(payload) % 2", "namespace = 'billing'", "last_retry IS NULL", "id < '8'"]
)
"""Conditions whose value varies by row, so that they cannot be folded to a constant."""


def wider_numbers(numbers: Sql, texts: Sql, conditions: Sql) -> Sql:
    any_texts = st.one_of(texts, ODD_TEXTS)
    any_numbers = st.one_of(numbers, BIG_NUMBERS)
    return st.one_of(
        call("({} {} {})", any_numbers, st.sampled_from(["&", "|", "^"]), any_numbers),
        call("({} {} {})", any_numbers, st.sampled_from(["<<", ">>"]), st.integers(0, 70).map(str)),
        call("{}({})", st.sampled_from(["~", "BIT_COUNT"]), any_numbers),
        call("CAST({} AS {})", any_numbers, st.sampled_from(["SIGNED", "UNSIGNED"])),
        call("{}({}, {})", st.sampled_from(["ROUND", "TRUNCATE"]), numbers, _PLACES),
        call(
            "{}({})", st.sampled_from(["ORD", "BIT_LENGTH", "OCTET_LENGTH", "INET_ATON", "CRC32"]), any_texts
        ),
        call("UNCOMPRESSED_LENGTH(COMPRESS({}))", any_texts),
        call("STRCMP({}, {})", any_texts, any_texts),
        call("FIELD({}, {}, {})", any_texts, any_texts, any_texts),
        call("FIELD({}, {}, {})", numbers, numbers, texts),
        call("FIND_IN_SET({}, {})", any_texts, any_texts),
        call("INTERVAL({}, {}, {}, {})", numbers, _FEW, numbers, _FEW),
        call("REGEXP_INSTR({}, {})", any_texts, _EXPRESSIONS),
        call("IF({}, {}, {})", ROW_CONDITIONS, numbers, numbers),
        call("CASE WHEN {} THEN {} ELSE {} END", conditions, numbers, numbers),
        call("MOD({}, {})", numbers, numbers),
    )


def wider_texts(numbers: Sql, texts: Sql, conditions: Sql) -> Sql:
    any_texts = st.one_of(texts, ODD_TEXTS)
    any_numbers = st.one_of(numbers, BIG_NUMBERS)
    return st.one_of(
        ODD_TEXTS,
        call("HEX({})", any_numbers),
        call("{}({})", st.sampled_from(["BIN", "OCT"]), numbers),
        call("CONV({}, {}, {})", st.one_of(numbers, any_texts), _BASES, _BASES),
        call("FORMAT({}, {})", numbers, _PLACES),
        call("FORMAT({}, {}, {})", numbers, st.integers(0, 4).map(str), _LOCALES),
        call(
            "{}({})",
            st.sampled_from(["UPPER", "LOWER", "SOUNDEX", "QUOTE", "TO_BASE64", "REVERSE", "HEX", "LTRIM"]),
            any_texts,
        ),
        call("SHA2({}, {})", any_texts, st.sampled_from(["224", "256", "0", "512", "1"])),
        call("CONVERT(FROM_BASE64(TO_BASE64({})) USING utf8mb4)", any_texts),
        call("CONVERT(UNHEX(HEX({})) USING utf8mb4)", any_texts),
        call("{}({}, {}, CONCAT('+', {}))", st.sampled_from(["LPAD", "RPAD"]), any_texts, _FEW, any_texts),
        call("SUBSTRING_INDEX({}, {}, {})", any_texts, any_texts, _FEW),
        call("INSERT({}, {}, {}, {})", any_texts, _FEW, _FEW, any_texts),
        call("REPLACE({}, {}, {})", any_texts, any_texts, any_texts),
        call("TRIM({} {} FROM {})", st.sampled_from(["LEADING", "TRAILING", "BOTH"]), any_texts, any_texts),
        call("MAKE_SET({}, {}, {}, {})", any_numbers, texts, any_texts, texts),
        call("EXPORT_SET({}, {}, {}, '', {})", any_numbers, any_texts, any_texts, _FEW),
        call("CONCAT('[', SPACE({}), ']')", _FEW),
        call("INET_NTOA({})", any_numbers),
        call("CAST({} AS CHAR({}))", any_texts, st.integers(0, 6).map(str)),
        call("CONVERT(CONVERT({} USING {}) USING utf8mb4)", any_texts, st.sampled_from(["latin1", "ascii"])),
        call("HEX(CAST({} AS BINARY({})))", any_texts, st.integers(0, 6).map(str)),
        call("HEX(CHAR({}, {}))", any_numbers, _FEW),
        call("REGEXP_REPLACE({}, {}, {})", any_texts, _EXPRESSIONS, quoted(("", "<>", "$0"))),
        call("REGEXP_SUBSTR({}, {})", any_texts, _EXPRESSIONS),
        call("{}({}, {})", st.sampled_from(["GREATEST", "LEAST"]), any_texts, any_texts),
        call("{}({}, {}, {})", st.sampled_from(["GREATEST", "LEAST"]), texts, _PLAIN, _PLAIN),
        call("COALESCE({}, {}, {})", texts, numbers, texts),
        call("IF({}, {}, {})", ROW_CONDITIONS, texts, numbers),
        call("ELT({}, {}, {})", _FEW, numbers, any_texts),
    )


def wider_conditions(numbers: Sql, texts: Sql) -> Sql:
    any_texts = st.one_of(texts, ODD_TEXTS)
    return st.one_of(
        call("({} {} {})", any_texts, _OPERATORS, any_texts),
        call("({} COLLATE {} {} {})", any_texts, _COLLATIONS, _OPERATORS, any_texts),
        call("({} {} {})", BIG_NUMBERS, _OPERATORS, numbers),
        call("({} LIKE {} ESCAPE '|')", any_texts, quoted(("a|%", "%|_%", "||", "%e%", "_|", "é%"))),
        call("({} BETWEEN {} AND {})", any_texts, any_texts, any_texts),
        call("({} IN ({}, {}, {}))", numbers, numbers, texts, numbers),
        call("REGEXP_LIKE({}, {}, '{}')", any_texts, _EXPRESSIONS, st.sampled_from(["c", "i"])),
        call("ISNULL({})", any_texts),
        call("(({}, {}) {} ({}, {}))", numbers, texts, st.sampled_from(["=", "<>"]), numbers, texts),
    )


def doubles(numbers: Sql) -> Sql:
    """Return a Hypothesis strategy for floating-point expressions whose last digits depend on the math
    library.

    Do not pass these expressions to SQL functions that convert them to text, because z4 and MySQL could then
    differ.
    """
    return st.one_of(
        call(
            "{}({})",
            st.sampled_from(["SQRT", "SIN", "COS", "ATAN", "LN", "LOG2", "LOG10", "RADIANS"]),
            numbers,
        ),
        call("{}({}, {})", st.sampled_from(["LOG", "ATAN2"]), numbers, numbers),
        call("POW({}, {})", st.integers(-9, 9).map(str), st.integers(0, 5).map(str)),
        call("({} / {})", numbers, numbers),
        call("CAST({} AS FLOAT)", numbers),
        call("CAST({} AS DECIMAL({}, 2))", numbers, st.integers(2, 20).map(str)),
        call("RAND({})", st.just("CHAR_LENGTH(id)")),
    )


def wider_aggregates(numbers: Sql, texts: Sql, conditions: Sql) -> Sql:
    return st.one_of(
        call("{}(DISTINCT {})", st.sampled_from(["SUM", "AVG", "MIN", "MAX"]), numbers),
        call("COUNT(DISTINCT {}, {})", texts, numbers),
        call("{}({})", st.sampled_from(["BIT_AND", "BIT_OR", "BIT_XOR"]), numbers),
        call(
            "{}({})",
            st.sampled_from(["MIN", "MAX"]),
            st.sampled_from(["id", "namespace", "DAYNAME(deliver_at)"]),
        ),
        call("{}({})", st.sampled_from(["STD", "VAR_POP", "STDDEV_SAMP"]), conditions),
        call(
            "GROUP_CONCAT(DISTINCT {} ORDER BY 1 SEPARATOR '|')",
            st.sampled_from(["namespace", "CHAR_LENGTH(id)"]),
        ),
        call("GROUP_CONCAT({} ORDER BY id)", numbers),
        call("CAST(AVG({}) AS DECIMAL(20, 2))", st.sampled_from(["CHAR_LENGTH(id)", "LENGTH(payload)"])),
    )


def window_calls(numbers: Sql, texts: Sql) -> Sql:
    window = "OVER (PARTITION BY namespace ORDER BY deliver_at, id)"
    return st.one_of(
        call(f"{{}}({{}}) {window}", st.sampled_from(["MIN", "MAX", "COUNT", "FIRST_VALUE", "LAG"]), numbers),
        call(f"{{}}({{}}) {window}", st.sampled_from(["FIRST_VALUE", "LEAD", "MAX"]), texts),
        call(f"{{}}(CHAR_LENGTH(id)) {window}", st.sampled_from(["SUM", "AVG", "STD", "BIT_OR"])),
    )


NAMESPACES = ("welcome_emails", "billing", "Reports", "push-notifs")
_DAYS = ("2026-03-01", "2026-03-02", "2026-03-03", "2026-03-04", "2026-03-05", "2026-03-06", "2026-03-08")
_MEMBERS = ("user_id", "attempt", "region", "priority", "note", "amount", "ts", "missing")
_TEXTS = (
    "",
    "a",
    "A",
    "high",
    "HIGH",
    "us-east-1",
    "US-EAST-1 ",
    "5",
    " 5",
    "0",
    "10",
    "1e1",
    "é",
    "x y",
    "%",
    "_",
)
_SOUGHT = tuple(text for text in _TEXTS if text.isascii())
_PATTERNS = ("%", "a%", "%e%", "_igh", "%-1", "%-1 ", "H%", "\\%%", "us\\_%", "%1_", "")
_FORMATS = ("%Y-%m-%d", "%H:%i", "%d.%m.%y %T.%f", "%W %M %e", "%j %U %u", "%a %b %c", "%l %p", "%D", "%%x")


def member(name: str) -> str:
    return f"JSON_UNQUOTE(JSON_EXTRACT(metadata, '$.{name}'))"


whole_numbers: Sql = st.one_of(
    st.sampled_from(["0", "1", "2", "3", "7", "10", "100", "-1", "-7", "12345", "4294967296", "NULL"]),
    st.integers(-50, 50).map(lambda number: f"({number})"),
)
decimal_numbers: Sql = st.sampled_from(
    ["0.5", "1.5", "2.50", "0.001", "3.14159", "10.0", "(-0.25)", "99.995"]
)
double_numbers: Sql = st.sampled_from(["1e0", "2.5e0", "1e3", "(-1.5e1)"])
counts: Sql = st.integers(-3, 8).map(str)
moments: Sql = st.one_of(
    st.sampled_from(["deliver_at", "created_at", "last_retry"]),
    st.sampled_from(["TIMESTAMP '2026-03-03 00:00:00'", "TIMESTAMP '2026-03-02 10:11:12.250000'"]),
    call("CAST({} AS DATETIME(6))", st.sampled_from(["deliver_at", "last_retry", "'2026-03-04 01:02:03.4'"])),
)
days: Sql = st.one_of(call("DATE({})", moments), st.sampled_from([f"DATE '{day}'" for day in _DAYS]))


def _later(base: Sql) -> Sql:
    units = st.sampled_from(
        ["MICROSECOND", "SECOND", "MINUTE", "HOUR", "DAY", "WEEK", "MONTH", "QUARTER", "YEAR"]
    )
    return st.one_of(
        call("DATE_ADD({}, INTERVAL {} {})", base, counts, units),
        call("({} - INTERVAL {} {})", base, counts, units),
        call("DATE_ADD({}, INTERVAL CHAR_LENGTH(id) {})", base, units),
        call("TIMESTAMPADD(DAY, {}, {})", counts, base),
    )


def any_moment() -> Sql:
    return st.one_of(moments, days, _later(moments), _later(days), call("LAST_DAY({})", moments))


def _simple_texts() -> Sql:
    # A function of only NULLs returns a binary string, which cannot be mixed with text.
    members = map(member, _MEMBERS)
    return st.one_of(st.sampled_from(["namespace", "id", *members, "NULLIF(id, id)"]), quoted(_TEXTS))


def _simple_numbers() -> Sql:
    return st.one_of(
        whole_numbers,
        decimal_numbers,
        double_numbers,
        call("CHAR_LENGTH({})", st.sampled_from(["namespace", "id", member("user_id")])),
        st.just(f"CAST({member('attempt')} AS SIGNED)"),
        st.just(f"CAST({member('amount')} AS DECIMAL(12,2))"),
        st.just("(UNIX_TIMESTAMP(deliver_at) + 0)"),
        st.just("LENGTH(payload)"),
    )


def _deeper_numbers(numbers: Sql, texts: Sql, conditions: Sql) -> Sql:
    moment = any_moment()
    parts = st.sampled_from(["YEAR", "MONTH", "DAY", "HOUR", "MINUTE", "SECOND", "QUARTER", "YEAR_MONTH"])
    names = st.sampled_from(
        [
            "YEAR",
            "MONTH",
            "DAYOFMONTH",
            "DAYOFWEEK",
            "WEEKDAY",
            "DAYOFYEAR",
            "HOUR",
            "MINUTE",
            "SECOND",
            "WEEK",
        ]
        + ["WEEKOFYEAR", "YEARWEEK", "TO_DAYS", "MICROSECOND", "QUARTER", "TO_SECONDS"]
    )
    return st.one_of(
        call("({} {} {})", numbers, st.sampled_from(["+", "-", "*", "DIV", "%"]), numbers),
        call("{}({})", st.sampled_from(["ABS", "SIGN", "FLOOR", "CEIL", "ROUND", "-"]), numbers),
        call("{}({}, {})", st.sampled_from(["ROUND", "TRUNCATE"]), numbers, st.integers(-2, 5).map(str)),
        call(
            "CAST({} AS {})", numbers, st.sampled_from(["SIGNED", "DECIMAL(20,3)", "DECIMAL(6,1)", "DOUBLE"])
        ),
        call(
            "CAST({} AS {})", texts, st.sampled_from(["SIGNED", "UNSIGNED", "DECIMAL(20,3)", "DECIMAL(6,1)"])
        ),
        call("({} + {})", texts, numbers),
        call("{}({})", st.sampled_from(["CHAR_LENGTH", "LENGTH", "ASCII", "CRC32"]), texts),
        call("INSTR({}, {})", texts, quoted(_SOUGHT)),
        call("LOCATE({}, {}, {})", quoted(_SOUGHT[1:]), texts, st.integers(1, 4).map(str)),
        call("EXTRACT({} FROM {})", parts, moment),
        call("{}({})", names, moment),
        call("DATEDIFF({}, {})", moment, moment),
        call(
            "TIMESTAMPDIFF({}, {}, {})",
            st.sampled_from(
                ["MICROSECOND", "SECOND", "MINUTE", "HOUR", "DAY", "WEEK", "MONTH", "QUARTER", "YEAR"]
            ),
            moment,
            moment,
        ),
        call("IF({}, {}, {})", conditions, numbers, numbers),
        call("COALESCE({}, {})", numbers, numbers),
        call("NULLIF({}, {})", numbers, numbers),
        call("{}({}, {})", st.sampled_from(["GREATEST", "LEAST"]), numbers, numbers),
        call("CASE {} WHEN {} THEN {} ELSE {} END", numbers, numbers, numbers, numbers),
        call("CASE WHEN {} THEN {} WHEN {} THEN {} END", conditions, numbers, conditions, numbers),
        call("({} {} {})", whole_numbers, st.sampled_from(["&", "|", "^"]), whole_numbers),
        call("({} {} {})", whole_numbers, st.sampled_from(["<<", ">>"]), st.integers(-1, 70).map(str)),
        conditions,
    )


def _deeper_texts(numbers: Sql, texts: Sql, conditions: Sql) -> Sql:
    return st.one_of(
        call("CONCAT({}, {})", texts, texts),
        call("CONCAT({}, {})", texts, numbers),
        call("CONCAT_WS({}, {}, {})", quoted(_TEXTS), texts, texts),
        call(
            "{}({})",
            st.sampled_from(["LOWER", "REVERSE", "TRIM", "LTRIM", "RTRIM", "HEX", "TO_BASE64", "QUOTE"]),
            texts,
        ),
        call("{}({}, {})", st.sampled_from(["LEFT", "RIGHT", "SUBSTRING", "REPEAT"]), texts, counts),
        call("SUBSTRING({}, {}, {})", texts, counts, counts),
        call("{}({}, {}, '*')", st.sampled_from(["LPAD", "RPAD"]), texts, st.integers(0, 9).map(str)),
        call("REPLACE({}, {}, {})", texts, quoted(("a", "e", "1", "-")), quoted(("", "zz"))),
        call(
            "SUBSTRING_INDEX({}, {}, {})",
            texts,
            quoted(("-", "@", "e")),
            st.sampled_from(["1", "2", "-1", "0"]),
        ),
        call("CONCAT(CAST({} AS CHAR), '')", numbers),
        call("CAST({} AS CHAR)", any_moment()),
        call("DATE_FORMAT({}, {})", any_moment(), quoted(_FORMATS)),
        call("{}({})", st.sampled_from(["DAYNAME", "MONTHNAME"]), any_moment()),
        call("IF({}, {}, {})", conditions, texts, texts),
        call("COALESCE({}, {})", texts, texts),
        call("IFNULL({}, {})", texts, numbers),
        call("NULLIF({}, {})", texts, texts),
        call("ELT({}, {}, {})", counts, texts, texts),
        call("CASE WHEN {} THEN {} ELSE {} END", conditions, texts, texts),
        call("INSERT({}, {}, 2, 'Q')", texts, counts),
    )


def _deeper_conditions(numbers: Sql, texts: Sql, conditions: Sql) -> Sql:
    operators = st.sampled_from(["=", "<>", "<", "<=", ">", ">=", "<=>"])
    moment = any_moment()
    members = st.sampled_from(["namespace", *map(member, _MEMBERS)])
    return st.one_of(
        call("({} {} {})", numbers, operators, numbers),
        call("({} {} {})", texts, st.sampled_from(["=", "<>", "<=>"]), texts),
        call("({} {} {})", texts, operators, numbers),
        call("({} {} {})", moment, operators, moment),
        call("({} {} '2026-03-03 12:00:00.5')", moments, operators),
        call("({} {} {})", conditions, st.sampled_from(["AND", "OR", "XOR"]), conditions),
        call("(NOT {})", conditions),
        call("({} IS {} NULL)", st.one_of(texts, numbers), st.sampled_from(["", "NOT"])),
        call("({} IS {} {})", conditions, st.sampled_from(["", "NOT"]), st.sampled_from(["TRUE", "FALSE"])),
        call("({} {} IN ({}, {}))", numbers, st.sampled_from(["", "NOT"]), numbers, numbers),
        call("({} {} IN ({}, {}))", texts, st.sampled_from(["", "NOT"]), quoted(_TEXTS), texts),
        call("({} {} BETWEEN {} AND {})", numbers, st.sampled_from(["", "NOT"]), numbers, numbers),
        call("({} BETWEEN {} AND {})", members, quoted(_TEXTS), quoted(_TEXTS)),
        call("({} {} {})", members, operators, texts),
        call("({} BETWEEN {} AND {})", moment, moment, moment),
        call("({} {} LIKE {})", texts, st.sampled_from(["", "NOT"]), quoted(_PATTERNS)),
        call("({} REGEXP {})", texts, quoted(("^a", "[0-9]+", "e|u", "1$"))),
    )


class Words(NamedTuple):
    """Strategies for numeric, string and Boolean expressions."""

    numbers: Sql
    texts: Sql
    conditions: Sql


@lru_cache
def words(depth: int) -> Words:
    """Return strategies for expressions that are nested at most ``depth`` levels deep."""
    numbers, texts = _simple_numbers(), _simple_texts()
    conditions = _deeper_conditions(numbers, texts, st.sampled_from(["TRUE", "FALSE", "NULL"]))
    for _ in range(depth):
        known = (numbers, texts, conditions)
        numbers = st.one_of(numbers, _deeper_numbers(*known), wider_numbers(*known))
        texts = st.one_of(texts, _deeper_texts(*known), wider_texts(*known))
        conditions = st.one_of(conditions, _deeper_conditions(*known), wider_conditions(*known[:2]))
    return Words(numbers, texts, conditions)


def bounds(alias: str = "") -> Sql:
    """Return a Hypothesis strategy for the conditions on namespace and time that every query on tasks
    needs.
    """
    prefix = f"{alias}." if alias else ""
    return st.builds(
        lambda name, first, last: (
            f"{prefix}namespace = '{name}' AND {prefix}deliver_at >= '{first}' "
            f"AND {prefix}deliver_at < '{last}'"
        ),
        st.sampled_from(NAMESPACES),
        st.sampled_from(_DAYS[:3]),
        st.sampled_from(_DAYS[3:]),
    )


def cells() -> Sql:
    numbers, texts, _ = words(1)
    return st.one_of(*words(2), any_moment(), doubles(numbers), window_calls(numbers, texts))


def aggregates() -> Sql:
    numbers, texts, conditions = words(1)
    return st.one_of(
        wider_aggregates(numbers, texts, conditions),
        st.just("COUNT(*)"),
        call("COUNT({}{})", st.sampled_from(["", "DISTINCT "]), st.one_of(numbers, texts, any_moment())),
        call("{}({})", st.sampled_from(["SUM", "AVG", "MIN", "MAX"]), numbers),
        call("{}({})", st.sampled_from(["SUM", "AVG"]), st.sampled_from(list(map(member, _MEMBERS)))),
        call("{}({})", st.sampled_from(["MIN", "MAX"]), any_moment()),
        call("SUM({})", conditions),
        call("(SUM({}) / COUNT(*))", numbers),
        call("ROUND(AVG({}), 3)", numbers),
        call(
            "{}({})",
            st.sampled_from(["STDDEV_POP", "VAR_SAMP", "BIT_AND", "BIT_OR", "BIT_XOR"]),
            whole_numbers,
        ),
        call("GROUP_CONCAT({} ORDER BY id SEPARATOR '|')", st.sampled_from(["id", "deliver_at"])),
        call("IF(COUNT(*) > {}, MAX({}), MIN({}))", counts, numbers, numbers),
    )


@st.composite
def queries(draw: st.DrawFn) -> str:
    where = draw(bounds())
    condition = draw(words(2).conditions)
    one, two = draw(cells()), draw(cells())
    keys = st.one_of(*words(1)[:2], days)
    # Avoid two bugs of MySQL 9.7: wrong groups for MAKE_SET, and a truncated result of REPLACE in a UNION.
    keys = keys.filter(lambda text: "MAKE_SET" not in text and "REPLACE" not in text)
    key = draw(keys.filter(lambda text: not text.strip("()").lstrip("-").isdecimal()))
    total, other = draw(aggregates()), draw(aggregates())
    limit = draw(st.sampled_from(["", "LIMIT 5", "LIMIT 3 OFFSET 2", "LIMIT 0"]))
    direction = draw(st.sampled_from(["", "DESC"]))
    second = draw(bounds("y"))
    joined = where.replace(" AND deliver_at", " AND x.deliver_at")
    window = f"PARTITION BY CHAR_LENGTH(id) ORDER BY deliver_at {direction}, id"
    tasks = f"FROM tasks WHERE {where}"
    shapes = [
        f"SELECT {one} AS a, {two} AS b {tasks}",
        f"SELECT {one} AS a, {two} AS b, id {tasks} AND {condition}",
        f"SELECT id, {one} AS a {tasks} ORDER BY deliver_at {direction}, id {direction} {limit}",
        f"SELECT {total} AS a, {other} AS b {tasks} AND {condition}",
        f"SELECT {key} AS k, {total} AS a, {other} AS b {tasks} GROUP BY k",
        f"SELECT {key} AS k, {total} AS a {tasks} GROUP BY 1 HAVING COUNT(*) > 1",
        f"SELECT DISTINCT {key} AS k {tasks} AND {condition}",
        f"SELECT COUNT(*) AS n {tasks} AND {condition} HAVING n > 0",
        f"SELECT x.id, y.n FROM tasks x JOIN (SELECT CHAR_LENGTH(id) AS c, COUNT(*) AS n {tasks} "
        f"GROUP BY CHAR_LENGTH(id)) y ON CHAR_LENGTH(x.id) = y.c WHERE x.{joined}",
        f"SELECT id {tasks} AND id {draw(st.sampled_from(['', 'NOT']))} IN "
        f"(SELECT y.id FROM tasks y WHERE {second} AND {condition})",
        f"SELECT id, (SELECT COUNT(*) FROM tasks y WHERE {second} AND y.deliver_at > tasks.deliver_at) AS n "
        f"{tasks}",
        f"SELECT {key} AS k {tasks} UNION SELECT {key} {tasks} AND {condition}",
        f"SELECT id, ROW_NUMBER() OVER ({window}) AS r, "
        f"SUM({draw(whole_numbers)}) OVER (ORDER BY deliver_at, id) AS s {tasks}",
    ]
    return draw(st.sampled_from(shapes)).strip()
