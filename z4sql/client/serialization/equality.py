"""Defines when a received value is equal to the value that was sent, and which conversions lose nothing.

``==`` is too weak. It ignores types, time zones, the order of keys and the exponent of a `Decimal`, all of
which change what a program does next. ``docs/reference/values.md`` has the rules for users.
"""

from __future__ import annotations

import json
import marshal
import re
from base64 import b64encode
from collections import deque
from collections.abc import Iterator, Mapping, Sequence, Set, ValuesView
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property
from numbers import Number
from types import NoneType
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

from z4sql.client.serialization.annotations import (
    get_field_options,
    is_record,
    is_root_model,
    list_alternatives,
    map_keys,
    resolve_fields,
)

Path = tuple[str, ...]
"""The location of a part of a value, such as ``(".lines", "[0]")``."""
IS_ITERATOR: Final = (
    "is an iterator, which can be read only once. Call list(...), and annotate a field as a list"
)
_SEQUENCES: Final = (list, tuple, deque)
_STANDARD: Final = frozenset(
    {
        str,
        bytes,
        int,
        float,
        Decimal,
        UUID,
        date,
        datetime,
        time,
        timedelta,
        dict,
        set,
        frozenset,
        *_SEQUENCES,
    }
)
"""The types as which the instances of their subclasses may arrive."""
_NANOSECONDS: Final = re.compile(r"[.,]\d{6}0*[1-9]")
_encode_json: Final = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False, allow_nan=False).encode


class ValueChanged(ValueError):
    """A part of a value would not arrive unchanged. `problem` names types and a remedy, but never content."""

    def __init__(self, path: Path, problem: str) -> None:
        super().__init__(path, problem)
        self.path, self.problem = path, problem

    def describe(self, name: str, is_confidential: bool) -> str:
        """Return a sentence about the value `name`. It omits the keys and indexes of a confidential value."""
        parts = ("[*]" if is_confidential and part[0] == "[" else part for part in self.path)
        return f"{name}{''.join(parts)} {self.problem}"


class TypeChanged(ValueChanged):
    """A part would arrive as another type. `Codec` finds the remedy by trying annotations with `value`."""

    def __init__(self, path: Path, problem: str, value: object) -> None:
        super().__init__(path, problem)
        self.value = value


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
    """Return True if `value` is equal to the JSON value `plain`. This is much faster than `check_equal`."""
    try:
        return dump_builtin(value) == dump_builtin(plain)
    except ValueError:
        return False


def dump_builtin(value: Any) -> bytes:
    """Return the exact types and content of `value`, or raise `ValueError` if a type is not built in."""
    return marshal.dumps(value, 2)  # Later versions depend on which objects are shared.


def check_equal(before: Any, after: Any, path: Path = (), declared: Any = None) -> None:
    """Raise `ValueChanged` for the first difference. A field has the annotation `declared`."""
    if before is after:
        return
    kind: Any = type(after)
    # pydantic validates neither defaults nor the fields of a dataclass, so ``price: float = 0`` has an int.
    if type(before) is int and kind in (float, Decimal) and before == after:
        return
    if isinstance(before, Iterator):
        raise ValueChanged(path, IS_ITERATOR)
    if type(before) is not kind and not (kind in _STANDARD and isinstance(before, kind)):
        if [one for one in list_alternatives(declared) if one is not NoneType] == [type(before)]:
            raise ValueChanged(path, "is not restored by its class. Pass an ID, or a plain pydantic model")
        raise TypeChanged(path, f"would arrive as {kind.__name__}", before)
    if isinstance(before, datetime | time) and identify_zone(before) != identify_zone(after):
        remedy = "Use a fixed offset, or a datetime with ZoneInfo in an annotation that does not allow str"
        raise ValueChanged(path, f"would lose its time zone. {remedy}")
    parts, other_parts = _list_parts(before, path), _list_parts(after, path)
    if isinstance(before, Set) and len(before) == len(after):
        # NaN, and a time that the clocks repeat, do not compare equal to their copies.
        matches = {_identify(element): element for element in after}
        for element in before:
            check_equal(element, matches.get(_identify(element)), (*path, "[*]"))
    elif parts is not None and other_parts is not None and len(parts) == len(other_parts):
        fields = resolve_fields(kind) if is_record(after) else {}
        for (label, part), (_, other) in zip(parts, other_parts, strict=True):
            check_equal(part, other, (*path, label), fields.get(label[1:]))
    elif parts is not None or _identify(before) != _identify(after):
        raise ValueChanged(
            path,
            f"would arrive as a different {kind.__name__}. Keep all of its content in ordinary fields of "
            "standard types, and make sure that validators accept their own output unchanged",
        )


def check_conversion(given: Any, valid: Any, path: Path = ()) -> None:
    """Raise `ValueChanged` unless the conversion of `given` to `valid` is known to retain the content."""
    if given is valid:
        return
    if type(given) is type(valid) and is_record(valid):
        check_equal(given, valid, path)
    elif (
        is_root_model(valid)
        or hasattr(type(valid), "get_secret_value")
        or isinstance(given, Enum) != isinstance(valid, Enum)
    ):
        check_conversion(_unwrap(given), _unwrap(valid), path)
    elif isinstance(given, Mapping) and (isinstance(valid, Mapping) or is_record(valid)):
        _check_members(_list_items(given, path), valid, path)
    elif _is_collection(given) and isinstance(valid, _SEQUENCES) and _has_same_shape(given, valid):
        for index, pair in enumerate(zip(given, valid, strict=True)):
            check_conversion(*pair, (*path, f"[{index}]"))
    elif _is_collection(given) and isinstance(valid, Set) and len(given) == len(valid):
        check_equal(set(given), set(valid), path)
    elif not _is_same_scalar(given, valid):
        if type(given) is type(valid):
            raise ValueChanged(path, "would be changed by its annotation. For Base64Bytes, pass base64")
        conversion = f"from {type(given).__name__} to {type(valid).__name__}"
        raise TypeChanged(path, f"may lose content in the conversion {conversion}", given)


def identify_zone(value: datetime | time) -> Any:
    """Return the IANA name of the zone of `value`, None for a fixed offset, or else the zone itself."""
    if isinstance(zone := value.tzinfo, ZoneInfo):
        return zone.key or zone
    if zone is None or zone.utcoffset(None) is not None:
        return None
    return getattr(zone, "zone", None) or zone  # pytz has the name in this attribute.


def label_field(value: Any, name: str) -> str:
    """Return the part of a `Path` for an attribute. A name that may come from data counts as a key."""
    is_key = not is_record(value) or name in (getattr(value, "__pydantic_extra__", None) or ())
    return f"[{name!r}]" if is_key else f".{name}"


def read_fields(value: Any) -> dict[str, Any]:
    """Return the fields of a dataclass or model, including the extra fields that a model allows."""
    fields = {name: getattr(value, name, None) for name in resolve_fields(value.__class__)}
    return fields | (getattr(value, "__pydantic_extra__", None) or {})


def _check_members(items: list[tuple[Any, Any]], valid: Any, path: Path) -> None:
    """Check the conversion of the `items` of a mapping to another mapping, a dataclass or a model."""
    members, names = (read_fields(valid), map_keys(valid.__class__)) if is_record(valid) else (valid, {})
    keys = [names.get(key, key) for key, _ in items]
    if not is_record(valid) and len(keys) == len(valid) and not all(map(valid.__contains__, keys)):
        check_conversion(keys, keys := list(valid), (*path, ".keys()"))
    unused = dict(members)
    for (key, item), name in zip(items, keys, strict=True):
        if name not in unused:
            raise ValueChanged(
                (*path, f"[{key!r}]"), "is not a field of its annotation. Remove or declare it"
            )
        check_conversion(item, unused.pop(name), (*path, f"[{key!r}]"))


def _is_collection(value: Any) -> bool:
    """Return True if iteration yields all the content of `value`, which is not so for a data frame."""
    return isinstance(value, Sequence | Set | ValuesView) and not isinstance(value, str | bytes)


def _has_same_shape(given: Any, valid: Any) -> bool:
    names = getattr(given, "_fields", None), getattr(valid, "_fields", None)
    return len(given) == len(valid) and (None in names or names[0] == names[1])


def _is_same_scalar(given: Any, valid: Any) -> bool:
    """Return True if `valid` is equal to `given`, or is the value that the text `given` spells."""
    with suppress(ArithmeticError, TypeError, ValueError):  # The comparison of arrays has no truth value.
        if isinstance(given, Number) and isinstance(valid, Number):
            return given == valid or str(given) == str(valid) or Decimal(str(given)) == Decimal(str(valid))
        if isinstance(given, str) and isinstance(valid, date | time):
            return type(valid).fromisoformat(given) == valid and not _NANOSECONDS.search(given)
        if isinstance(given, str | bytes) and isinstance(valid, bytes):
            return (given.encode() if isinstance(given, str) else given) in (valid, b64encode(valid))
        if isinstance(given, str) and not isinstance(valid, Enum):
            # Only a validator of the application changes a string. pydantic adds a slash to a bare URL.
            return isinstance(valid, str | UUID | Decimal) or str(valid) in (given, given + "/")
        return not isinstance(given, Enum) and not hasattr(valid, "_fields") and bool(given == valid)
    return False


def _unwrap(value: Any) -> Any:
    """Return the content of an enum member, a root model or a secret. Other values are their own content."""
    if hasattr(type(value), "get_secret_value"):
        return value.get_secret_value()
    return value.value if isinstance(value, Enum) else value.root if is_root_model(value) else value


def _identify(value: Any) -> Any:
    """Return what must compare equal for a value that has no parts."""
    if isinstance(value, datetime | time):
        return value.replace(tzinfo=None), value.utcoffset()
    if isinstance(value, float):
        return float, float.__repr__(value)
    return (Decimal, Decimal.__str__(value)) if isinstance(value, Decimal) else value


def _list_items(mapping: Mapping[Any, Any], path: Path) -> list[tuple[Any, Any]]:
    """Return the items of a mapping that has no other content, unlike Django's ``QueryDict``."""
    items = list(mapping.items())
    if type(mapping) is not dict and mapping != dict(items):
        raise ValueChanged(path, f"has the type {type(mapping).__name__}, which is not a dict. Convert it")
    return items


def _list_parts(value: Any, path: Path) -> list[tuple[str, Any]] | None:
    """Return the label and value of each part of a container or object, or None for any other value."""
    kind: Any = type(value)
    if isinstance(value, Enum):
        return None
    if hasattr(kind, "get_secret_value"):
        return [(".get_secret_value()", value.get_secret_value())]
    if is_record(value) or (kind.__eq__ is object.__eq__ and getattr(value, "__dict__", None)):
        state = getattr(value, "__dict__", {}) | (getattr(value, "__pydantic_private__", None) or {})
        parts = [
            (label_field(value, name), part)
            for name, part in sorted((state | read_fields(value)).items())
            if not (name.startswith("__") or isinstance(getattr(kind, name, None), cached_property))
        ]
        stored = (name for name, field in get_field_options(kind).items() if not field.exclude)
        is_set = getattr(value, "__pydantic_fields_set__", ()).__contains__
        return [*parts, (".model_fields_set", ",".join(filter(is_set, stored)))]
    if isinstance(value, Mapping):
        items = _list_items(value, path)
        return [*((".keys()", key) for key, _ in items), *((f"[{key!r}]", item) for key, item in items)]
    if isinstance(value, _SEQUENCES):
        parts = [(f"[{index}]", item) for index, item in enumerate(value)]
        return [*parts, (".maxlen", getattr(value, "maxlen", None))]
    return None
