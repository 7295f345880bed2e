"""Parses JSON paths. MySQL manual: JSON Path Syntax."""

from __future__ import annotations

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


@cache_patterns
def path_legs(text: str) -> JsonPath:
    """Parse a JSON path such as ``$.a[0]`` into its steps.

    Raises:
        UdfError: If the path is invalid (3143).
    """
    found, legs, at = _START.match(text), [], 0
    while found is not None and found.end() < len(text):
        at = found.end()
        found = _LEG.match(text, at)
        if found is not None:
            legs.append(_leg(found))
    if found is None:
        raise udf_error(ErrorCode.INVALID_JSON_PATH, at)
    return tuple(legs)


def _leg(found: re.Match[str]) -> Leg:
    match found.lastgroup:
        case "any" | "members" | "cells" as kind:
            return (kind,)
        case "name" if is_identifier(found["name"]):
            return found["name"]
        case "name":
            raise udf_error(ErrorCode.INVALID_JSON_PATH, found.end("name"))
        case "quoted":
            return str(json.loads(found["quoted"], strict=False))
    first, last = (_position(found[each] or "0") for each in ("first", "last"))
    if max(abs(first), abs(last)) >= _POSITION_END:
        raise udf_error(ErrorCode.INVALID_JSON_PATH, found.start("first"))
    if found["last"] is None:
        return first
    if (first < 0) == (last < 0) and first > last:
        raise udf_error(ErrorCode.INVALID_JSON_PATH, found.start("last"))
    return ("to", first, last)


def is_identifier(name: str) -> bool:
    """Return whether ``name`` may appear without quotes in a JSON path.

    As in MySQL, only the lowest byte of each character is checked.
    """
    lowest = "".join(chr(ord(letter) & 0xFF) for letter in name)
    return re.fullmatch(_NAME, lowest, re.ASCII) is not None


def _position(text: str) -> int:
    digits = int(re.sub(r"\D", "", text) or 0)
    return -1 - digits if text.startswith("last") else digits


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
