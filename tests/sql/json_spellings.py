"""Generates awkward JSON documents, and the many spellings of a condition on one of their fields."""

import json
import random
from typing import NamedTuple

from tests.sql.searches import COLLATIONS, VALUES, quote

STRINGS = (
    *("ana", "Ana", "ana ", "anä", "ANA@x.org", "77", "77abc", "77.0", "1.5", "", " ", "true", "null", "a_a"),
    *('a"na', "a\nna", "[77]", "straße", "strasse", "\u212aai", "kai", "\u0131nk", "ink", '"ana"', "a\\na"),
)
NUMBERS = (
    *("77", "77.0", "7.7e1", "770e-1", "-77", "-0", "-0.0", "0", "0.0", "1.5", "1.50", "15e-1", "0.1", "100"),
    *("1e2", "1e15", "1e16", "1e20", "1e-7", "0.000001", "0.0000001", "0.1234567890123456789"),
    *("123456789012345.6", "9007199254740992", "9007199254740993", "9007199254740993.0"),
    *("9223372036854775807", "9223372036854775808", "-9223372036854775808", "-9223372036854775809"),
    *("18446744073709551615", "18446744073709551616"),
)
_ODD_VALUES = (
    *("1e999", "-1E+400", "1e-999", "NaN", "nan", "-inf", "Infinity", "true", "false", "null", "01", "1."),
    *("+1", "0x10", "'a'", "/* c */ 1", "1 // c\n", "\f1", "\u00a01", "9" * 400, "-0e0", ".5"),
    *(
        r'"\u0061na"',
        r'"\ud800"',
        r'"\ud83d\ude00"',
        r'"\u001f\/"',
        r'"\u0000"',
        r'"\x41"',
        '"\x7f"',
        '"a\tb"',
    ),
    *('"z4enc:1:ana"', '"\u2028"', '": NaN,"', '",]"', "[" * 99 + "]" * 99, "[" * 101 + "]" * 101),
)
_NAMES = (*['"k"'] * 5, '"j"', '"j"', '"0"', '"K"', r'"\u006b"', r'"k\u0000"', '"é x"', '"*"')
PATHS = (
    *("$", "$.k", "$.K", "$.k.k", "$.k[0]", "$.k[1].j", "$[0]", "$[1]", '$."0"', '$.k."0"', "$.k[0][0]"),
    *("$.k[*]", "$.k[last]", '$."é x"', '$."*"', "$[0].k"),
)


def random_document(choose: random.Random) -> bytes:
    """Return a payload that is usually JSON, and on which JSON parsers may disagree."""
    text = _random_value(choose, 3, is_object=choose.random() < 0.85)
    if choose.random() < 0.95:
        return text.encode()
    prefix, suffix = choose.choice(
        ((b" ", b""), (b"\xef\xbb\xbf", b""), (b"", b" x"), (b"", b"\0"), (b"", b"\n"))
    )
    return choose.choice((prefix + text.encode() + suffix, b"", b'{"k":"\xff"}', b'{"k":"\xed\xa0\x80"}'))


def _random_value(choose: random.Random, depth: int, *, is_object: bool = False) -> str:
    kinds = ("string", "string", "number", "number", "double", "odd", *(("array", "object") * bool(depth)))
    separator = choose.choice((",", ", ", " ,\n"))
    end = "," if choose.random() < 0.02 else ""
    match "object" if is_object else choose.choice(kinds):
        case "string":
            return json.dumps(choose.choice(STRINGS), ensure_ascii=choose.random() < 0.4)
        case "number":
            return choose.choice(NUMBERS)
        case "double":
            return repr(round(choose.uniform(-1, 1) * 10 ** choose.randrange(-8, 18), choose.randrange(14)))
        case "odd":
            return choose.choice(_ODD_VALUES)
        case "array":
            elements = [_random_value(choose, depth - 1) for _ in range(choose.randrange(3))]
            return f"[{separator.join(elements)}{end}]"
        case _:
            names = choose.choices(_NAMES, k=choose.randrange(1, 4))
            members = [f"{name}:{_random_value(choose, depth - 1)}" for name in names]
            return f"{{{separator.join(members)}{end}}}"


_JSON_FIELDS = ("{0}", *["{0}->'$.k'"] * 4, "{0}->'$.*'", "{0}->'$**.k'", "JSON_EXTRACT({0}, '$.k', '$.j')")
_FIELDS = (
    *_JSON_FIELDS,
    *["{0}->>'$.k'"] * 8,
    *("{0}->>'$.k.k'", "{0}->>'$'", "{0}->>'$.k[0]'", "JSON_UNQUOTE({0}->>'$.k')", "JSON_VALUE({0}, '$.k')"),
    *("JSON_VALUE({0}, '$.k' DEFAULT 'ana' ON EMPTY)", "JSON_VALUE({0}, '$.k' RETURNING CHAR(3))"),
    *("JSON_VALUE({0}, '$.k' RETURNING SIGNED)", "JSON_VALUE({0}, '$.k' RETURNING JSON)"),
)
_WRAPPERS = (
    *["{}"] * 16,
    *("LOWER({})", "LOWER({})", "UPPER({})", "CAST({} AS CHAR)", "CAST({} AS CHAR)", "CAST({} AS CHAR(3))"),
    *("CONVERT({} USING ascii)", "CONVERT({} USING utf8mb4)", "IFNULL({}, 'ana')", "CAST({} AS SIGNED)"),
    "{} COLLATE utf8mb4_0900_ai_ci",
)
_TESTS = (
    *["{field} = {value}"] * 8,
    *("{value} = {field}", "{field} <=> {value}", "{field} IN ({value}, 'zzz')", "{field} IN ({value}, 78)"),
    *("{field} LIKE {value}", "{field} LIKE CONCAT('%', {value}, '%')", "NOT ({field} = {value})"),
    *("{field} MEMBER OF (JSON_ARRAY({value}, 'zzz'))", "({field} = {value}) = 1", "({field} = {value}) = 0"),
    *("({field} = {value}) IS NOT TRUE", "{field} = {value} OR {field} IS NULL"),
)
_DOCUMENT_TESTS = (
    *("{value} MEMBER OF ({field})", "JSON_CONTAINS({field}, JSON_ARRAY({value}))"),
    *("JSON_CONTAINS({field}, JSON_OBJECT('k', {value})) = 1", "{field} = JSON_ARRAY({value})"),
    *("JSON_CONTAINS(JSON_ARRAY({value}), {field})", "JSON_OVERLAPS(JSON_ARRAY({value}, 'zzz'), {field})"),
    "JSON_OVERLAPS({field}, JSON_OBJECT('k', {value}, 'j', 'zzz'))",
    "JSON_SEARCH({field}, 'one', {value}) IS NOT NULL",
    "JSON_SEARCH({field}, 'one', {value}, 'a') IS NOT NULL",
    "JSON_SEARCH({field}, 'all', CONCAT({value}, '%'), NULL, '$') IS NOT NULL",
)
_OTHER_CONSTANTS = (
    *("TRUE", "NULL", "(70 + 7)", "(0.1e0 + 1.4e0)", "(3 / 2)", "UPPER('ana')", "CONCAT(7, 7)", "x'616e61'"),
    *("""CAST('"ana"' AS JSON)""", "CAST(77 AS JSON)", r"'a\_a'", "77.00000000000000000001"),
)


class Spelling(NamedTuple):
    """A field, and a condition with the placeholder ``{field}``."""

    field: str
    condition: str


def random_spelling(choose: random.Random, table: str = "t") -> Spelling:
    column = choose.choice(("metadata", "metadata", *["payload_json"] * 4, "argument_values"))
    if choose.random() < 0.3:
        field, test = choose.choice(_JSON_FIELDS), choose.choice(_DOCUMENT_TESTS)
    else:
        field, test = choose.choice(_WRAPPERS).format(choose.choice(_FIELDS)), choose.choice(_TESTS)

    value = (
        random_constant(choose, has_numbers=column == "payload_json").replace("{", "{{").replace("}", "}}")
    )
    return Spelling(field.format(f"{table}.{column}"), test.replace("{value}", value))


def random_constant(choose: random.Random, *, has_numbers: bool = True) -> str:
    collation = choose.choice(COLLATIONS) if choose.random() < 0.2 else ""
    text = quote(choose.choice(STRINGS)) + collation
    number = choose.choice(NUMBERS)
    others = (quote(number), quote(choose.choice(VALUES)), choose.choice(_OTHER_CONSTANTS))
    usual = (text, text, number) if has_numbers else (text,)
    return choose.choice(usual if choose.random() < 0.8 else (number, *others))
