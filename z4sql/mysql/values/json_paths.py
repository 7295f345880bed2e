"""Parses JSON paths. MySQL manual: JSON Path Syntax."""

import json
import re
from typing import Any, Final

from z4sql.mysql.errors import udf_error
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.memory import cache_patterns

Leg = str | int | tuple[Any, ...]
"""One step of a JSON path.

It is a member name, an array index (-1 is the last element), ``("members",)`` for ``.*``, ``("cells",)`` for
``[*]``, ``("to", a, b)`` for ``[a to b]``, or ``("any",)`` for ``**``.
"""
JsonPath = tuple[Leg, ...]

_START: Final = re.compile(r"\s*\$\s*", re.ASCII)
_NAME: Final = r"(?!\d)(?:[\w$]|[^\x00-\x7F])+"
_POSITION: Final = r"last(?:\s*-\s*\d{1,10})?|\d{1,10}"
_POSITION_END: Final = 2**32
_LEG: Final = re.compile(
    rf"""
    (?: (?P<any>\*\*) (?=\s*[.\[])
      | \.\s* (?: (?P<members>\*) | (?P<name>{_NAME})
              | (?P<quoted>"(?:[^"\\]|\\["\\/bfnrt]|\\u[0-9A-Fa-f]{{4}})*") )
      | \[\s* (?: (?P<cells>\*) | (?P<first>{_POSITION}) (?:\s+to\s+(?P<last>{_POSITION}))? ) \s*\]
    )\s*""",
    re.ASCII | re.VERBOSE,
)
"""Pattern for one step: ``**``, ``.*``, ``.name``, ``."a name"``, ``[*]``, ``[1]`` or ``[1 to last-1]``.

Another step must follow ``**``.
"""


@cache_patterns
def path_legs(text: str) -> JsonPath:
    """Parse a JSON path such as ``$.a[0]`` into its steps.

    Raises:
        UdfError: If the path is invalid (3143).
    """
    root = _START.match(text)
    if root is None:
        raise udf_error(ErrorCode.INVALID_JSON_PATH, 0)

    legs = []
    at = root.end()
    while at < len(text):
        found = _LEG.match(text, at)
        if found is None:
            raise udf_error(ErrorCode.INVALID_JSON_PATH, at)
        legs.append(_leg(found))
        at = found.end()
    return tuple(legs)


def _leg(found: re.Match[str]) -> Leg:
    """Convert a match of `_LEG` to a step, or raise error 3143 if its name or indexes are invalid."""
    match found.lastgroup:
        case "any" | "members" | "cells" as kind:
            return (kind,)
        case "name" if is_identifier(found["name"]):
            return found["name"]
        case "name":
            raise udf_error(ErrorCode.INVALID_JSON_PATH, found.end("name"))
        case "quoted":
            return str(json.loads(found["quoted"], strict=False))

    # The remaining cases are `[first]` and `[first to last]`.
    first = _position(found["first"])
    last = _position(found["last"] or "0")
    if max(abs(first), abs(last)) >= _POSITION_END:
        raise udf_error(ErrorCode.INVALID_JSON_PATH, found.start("first"))
    if found["last"] is None:
        return first

    # If the indexes count from different ends, their order depends on the array.
    from_same_end = (first < 0) == (last < 0)
    if from_same_end and first > last:
        raise udf_error(ErrorCode.INVALID_JSON_PATH, found.start("last"))
    return ("to", first, last)


def is_identifier(name: str) -> bool:
    """Return whether ``name`` may appear without quotes in a JSON path.

    As in MySQL, only the lowest byte of each character is checked.
    """
    lowest = "".join(chr(ord(letter) & 0xFF) for letter in name)
    return re.fullmatch(_NAME, lowest, re.ASCII) is not None


def _position(text: str) -> int:
    """Convert an array position to an index: ``2`` is 2, ``last`` is -1 and ``last-2`` is -3."""
    number = int(re.sub(r"\D", "", text) or 0)
    return -1 - number if text.startswith("last") else number


@cache_patterns
def read_paths(encoded: str) -> tuple[JsonPath, ...]:
    """Parse a JSON array of path strings.

    Raises:
        UdfError: If a path is invalid (3143).
    """
    return tuple(map(path_legs, json.loads(encoded)))


def require_single_match(legs: JsonPath) -> JsonPath:
    """Check that a JSON path matches at most one value, and return the path.

    Raises:
        UdfError: If the path contains a wildcard or an array range (3149).
    """
    if any(isinstance(leg, tuple) for leg in legs):
        raise udf_error(ErrorCode.INVALID_JSON_PATH_WILDCARD)
    return legs
