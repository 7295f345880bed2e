"""Generates values, payloads and conditions that are difficult for the search index."""

import json
import random

import pytest

from tests.celery_payloads import celery_payload
from z4sql.sql.scan.sources import search_index

VALUES = (
    *("ana", "Ana", "ANA ", "aná", "ana\u0301", " ana", "ana\t", "\u0301ana", "ana%", "an_", "anx", "k", "K"),
    *(
        "straße",
        "STRASSE",
        "STRAẞE",
        "İ",
        "i",
        "\u212a",
        "Σας",
        "σασ",
        "한",
        "\u1112\u1161\u11ab",
        "😀",
        "😁",
    ),
    *("", " ", "\u0301", "e", "é\0x", "e\0x", "E\0y", "\0", "\n", ", ", ": ", "{", "\x7f", "\u2028"),
    *('a"b', 'A"B ', '"ana"', 'say "ana', "a\\b", "A\\B", "\\", 'ana\\"', '{"k": "ana"}', '["ana"]'),
    *("Søren", "SOREN", "Łuk", "luk", "Đức", "duc", "कमल", "कोमल", "ᾳ", "\u03b1", "Ა", "ა", "a", "b"),
    *("7", "7.0", "07", " 7", "7 days", "7e0", "0", "true", "null", "2024-01-02", "2024-01-02 00:00:00"),
)
"""Strings that are equal to each other in some comparisons but not in others."""
COLLATIONS = (
    "",
    "",
    *(
        f" COLLATE utf8mb4_{name}"
        for name in ("bin", "0900_as_ci", "0900_as_cs", "0900_bin", "0900_ai_ci", "general_ci")
    ),
)
OPERANDS = (
    *("metadata->>'$.k'", "metadata->'$.k'", "JSON_UNQUOTE(JSON_EXTRACT(metadata, '$.k'))", "request_id"),
    *("task_name", "batch"),
    *("JSON_VALUE(metadata, '$.k')", "JSON_VALUE(metadata, '$.k' DEFAULT 'ana' ON EMPTY)", "group_name"),
    *("JSON_VALUE(metadata, '$.k' RETURNING SIGNED)", "metadata->>'$.*'", "metadata->>'$'", "metadata"),
)
NOT_STRINGS = ("7", "7.0", "0", "TRUE", "NULL", "DATE '2024-01-02'", "x'616e61'", "CAST('7' AS JSON)")
SCALARS = (*VALUES, "long " * 1_000, "z4enc:1:a", "\ud800", 7, -7, 7.0, 1e20, 1e-5, 2**64, 2**63, True, None)


def prefer_index(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make searches use the index even if the store has only a few tasks."""
    monkeypatch.setattr(search_index, "_LOOKUP_CANDIDATES", 0)


def quote(text: str) -> str:
    return "'" + text.replace("\\", "\\\\").replace("'", "''").replace("\0", "\\0") + "'"


def random_field_condition(choose: random.Random, value: str, depth: int = 0) -> str:
    def constant() -> str:
        text = quote(choose.choice((value, value, value.upper(), choose.choice(VALUES)))) + choose.choice(
            COLLATIONS
        )
        return choose.choice(NOT_STRINGS) if choose.random() < 0.15 else text

    if depth < 2 and choose.random() < 0.25:
        operator = choose.choice((" OR ", " OR ", " AND ", " OR NOT "))
        first, second = (
            random_field_condition(choose, one, depth + 1) for one in (value, choose.choice(VALUES))
        )
        return f"({first}{operator}{second})"
    operand = choose.choice(OPERANDS) + (choose.choice(COLLATIONS) if choose.random() < 0.3 else "")
    encoded = json.dumps(value, ensure_ascii=choose.random() < 0.2)
    pattern = encoded.replace("\\", "\\\\")
    pattern = choose.choice((pattern, pattern[:-1], pattern.replace("%", "\\%").replace("_", "\\_")))
    like = choose.choice(("LIKE", "LIKE", "NOT LIKE"))
    return choose.choice(
        (
            f"{operand} {choose.choice(('=', '=', '<=>', '<>'))} {constant()}",
            f"{constant()} = {operand}",
            f"{operand} = {quote(encoded)}",
            f"{operand} {choose.choice(('IN', 'IN', 'NOT IN'))} ({constant()}, {constant()})",
            f"last_error {like} {quote(f'%{value}%')}{choose.choice(COLLATIONS)}",
            f"LOWER({quote(value)}) MEMBER OF (keywords)",
            f"keywords {like} {quote(f'%{pattern}%')}{choose.choice(COLLATIONS)}",
            f"JSON_CONTAINS(metadata, {quote('{' + json.dumps('k') + ':' + encoded + '}')})",
            f"JSON_CONTAINS(metadata, {quote(encoded)}, '$.k')",
            f"JSON_CONTAINS(metadata->'$.*', JSON_QUOTE({quote(value)}))",
            f"JSON_CONTAINS(metadata, JSON_OBJECT('k', {constant()}))",
            f"{constant()} MEMBER OF (metadata->'{choose.choice(('$.*', '$.k', '$'))}')",
        )
    )


def random_payload(choose: random.Random, value: object) -> bytes:
    """Return a payload that contains `value`, although not always as a visible argument."""
    nested = choose.choice((value, value, value, [value], {"k": [[{"k": value}]]}, [*range(9), value]))
    document = json.dumps({"k": nested}, ensure_ascii=value == "\ud800" or choose.random() < 0.5).encode()
    if choose.random() < 0.6:
        return document
    return choose.choice(
        (
            document[:-1],
            json.dumps({"args": [nested], "kwargs": {}}).encode(),
            celery_payload(nested),
            celery_payload(nested, argsrepr="***"),
            celery_payload(nested, compression="zlib"),
        )
    )


def random_argument_condition(choose: random.Random, value: object) -> str:
    """Return a condition that is likely to match the tasks that have `value`."""
    text = value.replace("\ud800", "?") if isinstance(value, str) else json.dumps(value)
    text = choose.choice((text, text, text.replace("e+", "e").replace("e-0", "e-"), text.upper()))
    literal, collation = quote(text), choose.choice(COLLATIONS)
    pattern = json.dumps(choose.choice((text, text.rpartition('"')[2])), ensure_ascii=False)
    pattern = pattern.replace("\\", "\\\\").replace("%", "\\%").replace("_", "\\_")
    path = choose.choice(("$.k", "$.k", "$.k[0]", "$.body[0][0]", "$.args[0]"))
    return choose.choice(
        (
            f"{literal} MEMBER OF (argument_values)",
            f"{text if isinstance(value, int | float) else literal} MEMBER OF (argument_values)",
            f"argument_values LIKE {quote(f'%{pattern}%')}{collation}",
            f"JSON_CONTAINS(argument_values, JSON_QUOTE({literal}))",
            f"payload_json->>'{path}' = {literal}{collation}",
            f"payload_json->>'$.k' IN ({literal}, {quote(json.dumps([value]))})",
            f"payload_json->'{path}' = {literal} OR task_name = 'b'",
            f"{literal} MEMBER OF (payload_json->'$**.k') OR metadata->>'$.n' = '3'",
        )
    )
