"""Tests the folding of search terms, which is a stored format, on every code point."""

import sys
from hashlib import sha256

import duckdb
import pytest

from z4sql.mysql.lowering.tree import MACROS
from z4sql.tasks.formats.folding import fold


@pytest.mark.slow
def test_folding_is_the_same_in_every_release_and_python_version() -> None:
    """A different digest means that searches would miss stored tasks. Never update it."""
    folded = fold("\0".join(map(chr, range(sys.maxunicode + 1))))
    assert (
        sha256(folded.encode()).hexdigest()
        == "996aca58f23ea2e514b45513b76df41ab23811f5cb3bc71993059088fa53a5f0"
    )


@pytest.mark.slow
def test_characters_fold_like_their_comparison_keys() -> None:
    """Strings with equal keys then fold equally, because `fold` handles each character separately."""
    with duckdb.connect() as database:
        for line in MACROS.splitlines():
            if line.partition("(")[0].endswith((" my_ci", " my_nfc", " my_as_ci")):
                database.execute(line)
        pairs = database.execute(
            """select distinct text, key from (
                select chr(n::int) as text,
                    unnest([my_ci(text), my_as_ci(text), my_nfc(text), lower(text)]) as key
                from range(1114112) t(n) where n not between 55296 and 57343) where key <> text"""
        ).fetchall()
    assert len(pairs) > 5_000
    # The column `keywords` is lowercased in Python.
    pairs += [(one, one.lower()) for one in map(chr, range(sys.maxunicode + 1)) if one.lower() != one]
    assert [pair for pair in pairs if fold(pair[0]) != fold(pair[1])] == []


def test_folding_keeps_the_letters_of_every_script() -> None:
    assert fold("Søren ŁUKASZ Đức Straße Νίκος Юля 山田 \ud800") == "soren lukasz duc strasse νικοσ юля 山田 "
