"""Tests the rule by which the table ``search`` compares strings."""

import sys
import unicodedata

import pyarrow as pa
import pytest

from tests.mysql.front_driver import engine
from tests.sql.searches import VALUES
from z4sql.sql.planner.value_matches import normalize_value
from z4sql.tasks.formats.folding import fold

pytestmark = pytest.mark.slow

UNASSIGNED = ("Cn", "Co", "Cs")


def test_equal_values_have_the_same_term_in_the_index() -> None:
    texts = (one for one in map(chr, range(sys.maxunicode)) if unicodedata.category(one) not in UNASSIGNED)
    assert [text for text in texts if fold(normalize_value(text)) != fold(text)] == []


def test_values_are_compared_as_the_declared_collation_compares_them() -> None:
    """Python and the engine have different versions of Unicode, so recent characters are omitted."""
    texts = [one for one in map(chr, range(0x10000)) if unicodedata.ucd_3_2_0.category(one) not in UNASSIGNED]
    texts += VALUES
    query = engine().run("select my_ci(lower(text)) from input", {"input": pa.table({"text": texts})})
    keys = pa.Table.from_batches(query.batches()).column(0).to_pylist()
    query.close()
    assert [text for text, key in zip(texts, keys, strict=True) if normalize_value(text) != key] == []
