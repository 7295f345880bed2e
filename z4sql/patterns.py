"""Matches namespaces against patterns, in the same way for permissions, delivery, settings and clients.

A pattern is a name that ends with the wildcard: ``mail.*`` matches all namespaces that start with ``mail.``.
Any other name matches only itself. The state machine depends on this rule, so a change needs a new cluster
version.
"""

from collections.abc import Callable, Collection
from typing import Final

WILDCARD: Final = "*"
WILDCARD_BYTES: Final = WILDCARD.encode()


def is_pattern(name: str) -> bool:
    return name.endswith(WILDCARD)


def matches_pattern(name: str, pattern: str) -> bool:
    """Return True if `name` matches `pattern`, which may also be a single name."""
    if pattern.endswith(WILDCARD):
        return name.startswith(pattern[:-1])
    return name == pattern


def extract_prefixes(names: Collection[str]) -> tuple[str, ...]:
    """Return the patterns among `names` without their wildcards, as an argument for `str.startswith`."""
    return tuple(name[:-1] for name in names if is_pattern(name))


def compile_patterns(patterns: Collection[str]) -> Callable[[str], bool]:
    """Return a function that tests whether a name matches any of `patterns`."""
    names = frozenset(patterns)
    prefixes = extract_prefixes(patterns)
    return lambda name: name in names or name.startswith(prefixes)
