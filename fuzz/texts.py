"""Converts the fuzzer's bytes to SQL, either directly or by splicing known statements."""

import json
import logging
import re
from pathlib import Path

from fuzz.choices import Choices

logging.getLogger("sqlglot").disabled = True

_TESTS = Path(__file__).parent.parent / "tests"
_WORD = re.compile(r"\s+|[A-Za-z_@][\w@$.]*|\d+(?:\.\d+)?|'(?:[^'\\]|\\.|'')*'|\"[^\"]*\"|`[^`]*`|.", re.S)
_UNUSUAL_TOKENS = [
    "'",
    '"',
    "`",
    "(",
    ")",
    "/*",
    "*/",
    "/*!50000 ",
    "-- ",
    "\0",
    "\\",
    "?",
    "@@",
    "{ts '",
    "}",
    "9" * 70,
]


def _load_statements() -> list[list[str]]:
    """Return every statement of the recorded corpora as a list of tokens."""
    found = []
    for file in sorted((*_TESTS.glob("corpus/tools/*.jsonl"), *_TESTS.glob("corpus/*.jsonl"))):
        for line in file.read_text().splitlines():
            record = json.loads(line)
            if not isinstance(record, dict):
                continue  # Some corpus files hold rows instead of statements.
            for key in ("sql", "expression", "query"):
                if isinstance(text := record.get(key), str) and len(text) < 4_000:
                    found.append(_WORD.findall(text if key != "expression" else f"SELECT {text}"))
    return found


STATEMENTS = _load_statements()

_CALLS = sorted(
    {
        words[at].upper()
        for words in STATEMENTS
        for at in range(len(words) - 1)
        if words[at + 1] == "(" and words[at].isidentifier()
    }
)
_ARGUMENTS = ("", ", 1", ", 'a'", ", 'a', 'b'", " AS CHAR", ", INTERVAL 1 DAY", " = 1", " USING utf8mb4")
_INNERMOST = ("1", "'a'", "name", "created_at", "NULL", "NOW(6)")


def generate_sql(data: bytes) -> str:
    """Return the remaining bytes as SQL if the first is even, and otherwise a generated statement."""
    if not data or data[0] % 2 == 0:
        return data[1:].decode(errors="replace")
    numbers = Choices(data[1:], narrow=False)
    return _nest_calls(numbers) if data[0] % 4 == 3 else _splice_statements(numbers)


def _nest_calls(numbers: Choices) -> str:
    """Return deeply nested function calls, so that exponential work shows up as a timeout."""
    calls = [
        (_CALLS[numbers.below(len(_CALLS))], _ARGUMENTS[numbers.below(len(_ARGUMENTS))])
        for _ in range(1 + numbers.below(3))
    ]
    text = _INNERMOST[numbers.below(len(_INNERMOST))]
    for depth in range(numbers.below(90)):
        name, arguments = calls[depth % len(calls)]
        text = f"{name}({text}{arguments})"
    return f"SELECT {text} FROM namespaces"  # noqa: S608 - deliberately malicious input


def _splice_statements(numbers: Choices) -> str:
    words = list(STATEMENTS[numbers.below(len(STATEMENTS))])
    for _ in range(6):
        if not numbers.has_bytes:
            break
        at, replaced = numbers.below(len(words) + 1), numbers.below(6)
        other = STATEMENTS[numbers.below(len(STATEMENTS))]
        begin, length = numbers.below(len(other)), numbers.below(12)
        piece = other[begin : begin + length] if length else [_UNUSUAL_TOKENS[begin % len(_UNUSUAL_TOKENS)]]
        words[at : at + replaced] = piece
    return "".join(words)
