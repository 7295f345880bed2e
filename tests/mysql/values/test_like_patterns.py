"""Compares the LIKE matcher of JSON_SEARCH with SQLite's."""

import sqlite3
from contextlib import closing
from itertools import product

from z4sql.mysql.values import like_patterns


def list_strings(*symbols: str) -> list[str]:
    return ["".join(chosen) for length in range(6) for chosen in product(symbols, repeat=length)]


def test_all_short_patterns_match_as_in_sqlite() -> None:
    texts = [*list_strings(".", "%"), "\n", ".\n", "é.\n%"]
    with closing(sqlite3.connect(":memory:")) as database:
        for pattern in list_strings(".", "%", "_", "|%"):
            compiled = like_patterns.LikePattern(pattern, "|")
            for text in texts:
                (expected,) = database.execute("SELECT ? LIKE ? ESCAPE '|'", (text, pattern)).fetchone()
                assert compiled.matches(text) == expected, (pattern, text)
