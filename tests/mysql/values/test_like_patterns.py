"""Compares the LIKE matcher of JSON_SEARCH with SQLite's, and checks that it can be canceled."""

from __future__ import annotations

import sqlite3
import time
from contextlib import closing
from itertools import count, product

import pytest

from tests.waiting import HANG_TIMEOUT_S
from z4sql.mysql.errors import Interrupted
from z4sql.mysql.memory import cancellation_scope
from z4sql.mysql.values import like_patterns


def list_strings(*symbols: str) -> list[str]:
    return ["".join(chosen) for length in range(6) for chosen in product(symbols, repeat=length)]


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("comparisons", [1, 4, 100])
def test_all_short_patterns_match_as_in_sqlite(comparisons: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(like_patterns, "_COMPARISONS_PER_STEP", comparisons)
    texts = [*list_strings(".", "%"), "\n", ".\n", "é.\n%"]
    with closing(sqlite3.connect(":memory:")) as database:
        for pattern in list_strings(".", "%", "_", "|%"):
            compiled = like_patterns.LikePattern(pattern, "|")
            for text in texts:
                (expected,) = database.execute("SELECT ? LIKE ? ESCAPE '|'", (text, pattern)).fetchone()
                assert compiled.matches(text) == expected, (pattern, text)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("unit", ["a_", "_a"])
def test_long_pattern_is_matched_in_short_steps(unit: str) -> None:
    """A step holds the GIL. If its cost were quadratic, these steps would take most of an hour."""
    compiled = like_patterns.LikePattern(f"%{unit * 50_000}b%", "|")
    steps, deadline_s = count(), time.monotonic() + HANG_TIMEOUT_S

    def cancel_after_many_steps() -> Interrupted | None:
        assert time.monotonic() < deadline_s, "the steps are too long"
        return Interrupted() if next(steps) == 200 else None

    with cancellation_scope(cancel_after_many_steps), pytest.raises(Interrupted):
        compiled.matches("a" * 1_000_000)
