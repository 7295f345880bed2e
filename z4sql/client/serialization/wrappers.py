"""Stores the standard types that JSON lacks, at positions without an annotation.

A *wrapper* is an object such as ``{"z4_class": "Decimal", "z4_value": "9.90"}``. The name selects only from
the closed list in this module. The text is the one that an annotation gives, so that searches find both.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

from pydantic import TypeAdapter
from pydantic_core import to_jsonable_python

from z4sql.client.serialization.equality import identify_zone
from z4sql.proto.fields import CLASS_TAG, VALUE_TAG

WRAPPED_TYPES: Final = (datetime, date, time, timedelta, Decimal, UUID, tuple)
"""The closed list. A datetime is also a date, so it comes first."""
_FOLD: Final = "[fold=1]"
_ZONED: Final = re.compile(r"(.*?)\[([\w/+-]{1,64})\]", re.ASCII)
_MAX_DIGITS: Final = 4_300
"""Python's limit for integers. The conversion of a larger `Decimal` to one could block a worker."""


def wrap(value: Any, dumped: Any) -> dict[str, Any]:
    """Return the wrapper for an instance of `WRAPPED_TYPES`. A tuple's items are those of `dumped`."""
    kind = next(kind for kind in WRAPPED_TYPES if isinstance(value, kind))
    if isinstance(value, datetime | time):
        # pydantic would round an offset to minutes.
        zone, text = identify_zone(value), re.sub(r"\+00:00$", "Z", value.isoformat())
        dumped = text + (f"[{zone}]" if isinstance(zone, str) else "") + (_FOLD if value.fold else "")
    elif kind is not tuple:
        dumped = to_jsonable_python(value)  # The options of an enclosing model do not apply.
    return {CLASS_TAG: kind.__name__, VALUE_TAG: dumped}


def find_wrapped_type(stored: Any) -> type | None:
    """Return the type that the JSON value `stored` selects, or None if it is not a wrapper."""
    if type(stored) is not dict or stored.keys() != {CLASS_TAG, VALUE_TAG}:
        return None
    return next((kind for kind in WRAPPED_TYPES if kind.__name__ == stored[CLASS_TAG]), None)


def unwrap(kind: type, content: Any) -> Any:
    """Return the value for the content of a wrapper, or raise `ValueError`."""
    expected: Any = list if kind in (tuple, list) else str
    if not isinstance(content, expected):
        raise ValueError(f"the {VALUE_TAG} of a {kind.__name__} cannot be a {type(content).__name__}")
    if kind not in (datetime, time):
        return _PARSERS.get(kind, kind)(content)
    zoned = _ZONED.fullmatch(text := content.removesuffix(_FOLD))
    value = (datetime if kind is datetime else time).fromisoformat(zoned[1] if zoned else text)
    value = value.replace(fold=content.endswith(_FOLD))
    return move_to_zone(value, zoned[2]) if zoned else value


def move_to_zone(value: Any, name: str) -> Any:
    """Return the same instant in the zone `name`. `astimezone` alone would change a time that clocks skip."""
    try:
        zone = ZoneInfo(name)
    except (KeyError, OSError):
        raise ValueError(f"unknown time zone {name!r}; install or upgrade tzdata") from None
    if isinstance(value, time) or value.tzinfo is None:
        return value.replace(tzinfo=zone)
    readings = (value.replace(tzinfo=zone, fold=fold) for fold in (value.fold, 1 - value.fold))
    return next((one for one in readings if one.utcoffset() == value.utcoffset()), None) or value.astimezone(
        zone
    )


def _parse_decimal(text: str) -> Decimal:
    if len(text) > _MAX_DIGITS or abs((value := Decimal(text)).adjusted()) > _MAX_DIGITS:
        raise ValueError(f"a Decimal with more than {_MAX_DIGITS:,} digits needs an annotation")
    return value


_PARSERS: Final[dict[type, Callable[[Any], Any]]] = {
    date: date.fromisoformat,
    timedelta: TypeAdapter(timedelta).validate_python,
    Decimal: _parse_decimal,
}
