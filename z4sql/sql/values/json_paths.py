"""Parses JSON paths. MySQL manual: JSON Path Syntax."""

from __future__ import annotations

import json
import re
from typing import Any, Final

from z4sql.sql.errors import refused
from z4sql.sql.memory import cache_patterns

Leg = str | int | tuple[Any, ...]
"""A name, a position (-1 is the last), ``("members",)``, ``("cells",)``, ``("to", a, b)``, ``("any",)``."""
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
    """The legs of a path. :raises Rejected: (3143)"""
    found, legs, at = _START.match(text), [], 0
    while found is not None and found.end() < len(text):
        at = found.end()
        found = _LEG.match(text, at)
        if found is not None:
            legs.append(_leg(found))
    if found is None:
        raise refused(3143, at)
    return tuple(legs)


def _leg(found: re.Match[str]) -> Leg:
    match found.lastgroup:
        case "any" | "members" | "cells" as kind:
            return (kind,)
        case "name" if is_identifier(found["name"]):
            return found["name"]
        case "name":
            raise refused(3143, found.end("name"))
        case "quoted":
            return str(json.loads(found["quoted"], strict=False))
    first, last = (_position(found[each] or "0") for each in ("first", "last"))
    if max(abs(first), abs(last)) >= _POSITION_END:
        raise refused(3143, found.start("first"))
    if found["last"] is None:
        return first
    if (first < 0) == (last < 0) and first > last:
        raise refused(3143, found.start("last"))
    return ("to", first, last)


def is_identifier(name: str) -> bool:
    """As MySQL has it, which looks at the lowest byte of each character."""
    lowest = "".join(chr(ord(letter) & 0xFF) for letter in name)
    return re.fullmatch(_NAME, lowest, re.ASCII) is not None


def _position(text: str) -> int:
    digits = int(re.sub(r"\D", "", text) or 0)
    return -1 - digits if text.startswith("last") else digits


@cache_patterns
def read_paths(encoded: str) -> tuple[JsonPath, ...]:
    """The paths of a JSON list of texts. :raises Rejected: (3143)"""
    return tuple(map(path_legs, json.loads(encoded)))


def require_one_place(legs: JsonPath) -> JsonPath:
    """:raises Rejected: (3149) the path may lead to several places."""
    if any(isinstance(leg, tuple) for leg in legs):
        raise refused(3149)
    return legs
