"""Stores the standard types that JSON lacks, at positions without an annotation.

A *wrapper* is an object such as ``{"z4_class": "Decimal", "z4_value": "9.90"}``. The name selects only from
the closed list in this module. The text is the one that an annotation gives, so that searches find both.
"""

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
        content = _format_time(value)
    elif kind is tuple:
        content = dumped
    else:
        content = to_jsonable_python(value)  # The options of an enclosing model do not apply.
    return {CLASS_TAG: kind.__name__, VALUE_TAG: content}


def _format_time(value: datetime | time) -> str:
    """Return text such as ``2026-10-25T02:30:00+01:00[Europe/Berlin][fold=1]``. The suffixes are optional."""
    zone = identify_zone(value)
    # pydantic would round an offset to minutes.
    text = re.sub(r"\+00:00$", "Z", value.isoformat())
    if isinstance(zone, str):
        text += f"[{zone}]"
    if value.fold:
        text += _FOLD
    return text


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
        parse = _PARSERS.get(kind, kind)
        return parse(content)

    # Remove the suffixes that `_format_time` appends, starting with the last one.
    text = content.removesuffix(_FOLD)
    zone_name: str | None = None
    if zoned := _ZONED.fullmatch(text):
        text, zone_name = zoned.groups()

    value = datetime.fromisoformat(text) if kind is datetime else time.fromisoformat(text)
    value = value.replace(fold=content.endswith(_FOLD))
    return value if zone_name is None else move_to_zone(value, zone_name)


def move_to_zone(value: Any, name: str) -> Any:
    """Return the same instant in the zone `name`. `astimezone` alone would change a time that clocks skip."""
    try:
        zone = ZoneInfo(name)
    except KeyError, OSError:
        raise ValueError(f"unknown time zone {name!r}; install or upgrade tzdata") from None

    if isinstance(value, time) or value.tzinfo is None:
        return value.replace(tzinfo=zone)

    # Retain the local time if the zone can give it the same offset. A time that clocks skip or repeat has
    # a different offset for each fold.
    for fold in (value.fold, 1 - value.fold):
        local = value.replace(tzinfo=zone, fold=fold)
        if local.utcoffset() == value.utcoffset():
            return local
    return value.astimezone(zone)


def _parse_decimal(text: str) -> Decimal:
    if len(text) <= _MAX_DIGITS:
        value = Decimal(text)
        # A short text can have a large exponent, as in "1e999999".
        if abs(value.adjusted()) <= _MAX_DIGITS:
            return value
    raise ValueError(f"a Decimal with more than {_MAX_DIGITS:,} digits needs an annotation")


_PARSERS: Final[dict[type, Callable[[Any], Any]]] = {
    date: date.fromisoformat,
    timedelta: TypeAdapter(timedelta).validate_python,
    Decimal: _parse_decimal,
}
