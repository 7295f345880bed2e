"""Tests the matching of namespaces, on which permissions and delivery must agree."""

import pytest

from z4sql.patterns import compile_patterns, matches_pattern

NAMES = ["a", "a.", "a.b", "ab", "A.b", "ba."]


@pytest.mark.parametrize(("pattern", "expected"), [("a", ["a"]), ("a.*", ["a.", "a.b"]), ("*", NAMES)])
def test_only_a_wildcard_matches_longer_names(pattern: str, expected: list[str]) -> None:
    assert [name for name in NAMES if matches_pattern(name, pattern)] == expected
    assert list(filter(compile_patterns([pattern]), NAMES)) == expected
