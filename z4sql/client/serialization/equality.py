"""Defines when a received value is equal to the value that was sent.

``==`` is too weak. It ignores types, time zones, the order of keys and the exponent of a `Decimal`, all of
which change what a program does next. ``docs/reference/typed-tasks.md`` has the definition for users.
"""

from __future__ import annotations

import dataclasses
import json
import marshal
from collections.abc import Collection, Iterator, Mapping, Set
from contextlib import suppress
from datetime import datetime, time, timezone
from decimal import Decimal
from enum import Enum
from functools import cached_property
from typing import Any, Final
from zoneinfo import ZoneInfo

from z4sql.client.serialization.annotations import NeedsPydantic, convert, resolve_fields

Path = tuple[str, ...]
"""The location of a part of a value, such as ``(".lines", "[0]")``."""
_encode_json: Final = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False, allow_nan=False).encode


class ValueChanged(ValueError):
    """A part of a value would not arrive unchanged. `problem` names types, but never content."""

    def __init__(self, path: Path, problem: str) -> None:
        super().__init__(path, problem)
        self.path, self.problem = path, problem

    def describe(self, name: str, is_confidential: bool) -> str:
        """Return a sentence about the value `name`. It omits the keys and indexes of a confidential value."""
        parts = ("[*]" if is_confidential and part[0] == "[" else part for part in self.path)
        return f"{name}{''.join(parts)} {self.problem}"


def to_json(value: object) -> bytes:
    """Return a JSON value as compact UTF-8 text."""
    return _encode_json(value).encode()


def is_plain(value: Any) -> bool:
    """Return True if JSON alone can represent `value` exactly."""
    try:
        return is_identical(value, json.loads(to_json(value)))
    except (TypeError, ValueError, RecursionError):
        return False


def is_identical(value: Any, plain: Any) -> bool:
    """Return True if `value` is equal to the JSON value `plain`. This is much faster than `is_equal`."""
    try:
        # Version 2 writes exact types in order, and does not depend on which objects are shared.
        return marshal.dumps(value, 2) == marshal.dumps(plain, 2)
    except ValueError:
        return False


def is_equal(before: Any, after: Any) -> bool:
    """Return True if `check_equal` finds no difference."""
    try:
        check_equal(before, after)
    except ValueChanged:
        return False
    return True


def check_equal(before: Any, after: Any, path: Path = ()) -> None:
    """Raise `ValueChanged` for the first part of `before` that is different in `after`."""
    if type(before) is not type(after) or isinstance(before, Iterator):
        raise ValueChanged(path, f"would arrive as {type(after).__name__} instead of {type(before).__name__}")
    if before is after:
        return
    parts, other_parts = _list_parts(before), _list_parts(after)
    if isinstance(before, Set):
        matches = {element: element for element in after}
        unmatched = [one for one in before if not is_equal(one, matches.get(one))]
        is_same = len(before) == len(after) and all(any(is_equal(a, b) for b in after) for a in unmatched)
    elif parts is None or other_parts is None:
        is_same = False
        with suppress(TypeError, ValueError):  # The comparison of arrays has no truth value.
            is_same = _identify(before) == _identify(after)
    else:
        is_same = len(parts) == len(other_parts)
        for (label, part), (_, other) in zip(parts, other_parts, strict=True) if is_same else ():
            check_equal(part, other, (*path, label))
    if not is_same:
        raise ValueChanged(path, f"would arrive as a different {type(before).__name__}")


def check_conversion(given: Any, valid: Any, path: Path = ()) -> None:
    """Raise `ValueChanged` if validation has lost a part of `given`, which no annotation asks for."""
    if given is valid:
        return
    is_rounded = isinstance(given, int) and type(valid) is float and given != valid
    is_relabeled = type(given) is not type(valid) and all(
        isinstance(one, Enum) or hasattr(one, "_fields") for one in (given, valid)
    )
    # A union gives its second member only the items that the first has not consumed.
    if is_rounded or is_relabeled or isinstance(given, Iterator):
        check_equal(given, valid, path)
    elif isinstance(given, Mapping) and isinstance(valid, Mapping):
        if len(valid) < len(given):
            raise ValueChanged(path, "would lose the keys that its annotation does not allow")
        for key in filter(valid.__contains__, given):
            check_conversion(given[key], valid[key], (*path, f"[{key!r}]"))
    elif isinstance(given, list | tuple) and isinstance(valid, list | tuple):
        for index, pair in enumerate(zip(given, valid, strict=False)):
            check_conversion(*pair, (*path, f"[{index}]"))


def read_fields(value: Any) -> dict[str, Any]:
    """Return the fields of a dataclass or model.

    They get the types of their annotations, because a default such as ``price: float = 0`` is not validated.
    """
    fields = {}
    # Validation turns the enums of such a model into their values, but a default remains an enum.
    has_enum_values = getattr(type(value), "model_config", {}).get("use_enum_values")
    for name, annotation in resolve_fields(value.__class__).items():
        fields[name] = getattr(value, name, None)
        if has_enum_values and name not in value.model_fields_set:
            continue
        with suppress(NeedsPydantic):
            fields[name] = convert(fields[name], annotation)
    return fields | (getattr(value, "__pydantic_extra__", None) or {})


def is_record(value: Any) -> bool:
    """Return True if `value` is a dataclass or pydantic model, or an instance of one."""
    return dataclasses.is_dataclass(value) or hasattr(value, "__pydantic_fields_set__")


def identify_zone(value: datetime | time) -> Any:
    """Return the key of a `ZoneInfo`, the offset and name of a fixed zone, or else the zone itself."""
    if type(zone := value.tzinfo) is ZoneInfo:
        return zone.key or zone
    if zone is None or (offset := zone.utcoffset(None)) is None:
        return zone
    name = zone.tzname(None) if type(zone) is timezone else None
    return offset, None if name == timezone(offset).tzname(None) else name


def _identify(value: Any) -> Any:
    if isinstance(value, datetime | time):
        return value.replace(tzinfo=None), value.fold, value.utcoffset(), identify_zone(value)
    # A subclass of a scalar may have attributes.
    attributes = getattr(value, "__dict__", None) if isinstance(value, str | int | float) else None
    return repr(value) if isinstance(value, float | complex | Decimal) else value, attributes


def _list_parts(value: Any) -> list[tuple[str, Any]] | None:
    """Return the label and value of each part of a container or object, or None for any other value."""
    kind: Any = type(value)
    if isinstance(value, str | bytes | bytearray | Enum | Set):
        return None
    parts: list[tuple[str, Any]] = []
    if is_record(value) or (kind.__eq__ is object.__eq__ and getattr(value, "__dict__", None)):
        state = getattr(value, "__dict__", {}) | (getattr(value, "__pydantic_private__", None) or {})
        fields = read_fields(value)
        for name in fields | dict(sorted(state.items())):
            if not (name.startswith("__") or isinstance(getattr(kind, name, None), cached_property)):
                parts.append((label_field(value, name), fields[name] if name in fields else state[name]))
        return [*parts, (".model_fields_set", getattr(value, "__pydantic_fields_set__", None))]
    if hasattr(value, "get_secret_value"):
        return [(".get_secret_value()", value.get_secret_value())]
    if isinstance(value, Mapping):
        parts = [(".keys()", list(value)), *((f"[{key!r}]", item) for key, item in value.items())]
    elif isinstance(value, Collection):
        parts = [(f"[{index}]", item) for index, item in enumerate(value)]
    else:
        return None
    return parts + [(f".{name}", getattr(value, name, None)) for name in ("default_factory", "maxlen")]


def label_field(value: Any, name: str) -> str:
    """Return the part of a `Path` for an attribute. A name that may come from data counts as a key."""
    is_key = not is_record(value) or name in (getattr(value, "__pydantic_extra__", None) or ())
    return f"[{name!r}]" if is_key else f".{name}"
