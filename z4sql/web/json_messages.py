"""Converts protobuf messages to and from JSON, with errors that name the field and the expected value.

The format is protobuf's JSON mapping with one extension. Each bytes field, which the mapping encodes as
base64, has a UTF-8 counterpart, such as ``payload_text`` for ``payload``.
"""

from __future__ import annotations

import json
import re
import sys
from base64 import urlsafe_b64decode
from collections import Counter
from collections.abc import Callable, Iterable
from difflib import get_close_matches
from functools import lru_cache
from itertools import chain, islice
from json.decoder import JSONArray, JSONObject  # type: ignore[attr-defined]  # typeshed leaves them out
from json.scanner import py_make_scanner  # type: ignore[attr-defined]
from typing import Any, Final, NamedTuple

from google.protobuf import json_format
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from z4sql.rpc.errors import invalid, malformed, truncate

TEXT: Final = "_text"
MEMBERS_MAX: Final = 10_000
"""Maximum number of values in one JSON array or object. No valid request needs more."""
VALUES_MAX: Final = 1_000_000
"""Maximum number of JSON values in a request. The largest batch, with all its metadata, has fewer."""
_DIGITS_MAX: Final = 1_000
"""Maximum number of digits in a JSON integer, which is far more than any field accepts."""
_SHOWN_MAX: Final = 80
_WHOLE: Final = "a whole number"
_TAKES: Final = {
    FieldDescriptor.CPPTYPE_STRING: "a text",
    FieldDescriptor.CPPTYPE_BOOL: "true or false",
    FieldDescriptor.CPPTYPE_DOUBLE: "a number",
    FieldDescriptor.CPPTYPE_INT32: f"{_WHOLE} of 32 bits",
    FieldDescriptor.CPPTYPE_INT64: f"{_WHOLE} of 64 bits",
    FieldDescriptor.CPPTYPE_UINT32: f"{_WHOLE} of 32 bits, 0 or more",
    FieldDescriptor.CPPTYPE_UINT64: f"{_WHOLE} of 64 bits, 0 or more",
    FieldDescriptor.CPPTYPE_MESSAGE: "an object",
}
_NUMBER: Final = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?")
_TIME: Final = re.compile(
    r"[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}:[0-9]{2}(\.[0-9]{1,9})?"
    r"(Z|[+-]([01][0-9]|2[0-3]):[0-5][0-9])"
)
_BASE64: Final = re.compile(r"([A-Za-z0-9+/_-]{2,}={0,2})?")
_FILTERS: Final = frozenset({"from", "to", "states", "task_ids"})
_TIMESTAMP: Final = "google.protobuf.Timestamp"
_FORMER_KEYS: Final = {
    "max_attempts": ("attempts_max", "attemptsMax"),
    "max_tasks": ("tasks_max", "tasksMax"),
    "max_concurrency": ("running_max", "runningMax"),
    "max_concurrency_per_key": ("key_running_max", "keyRunningMax"),
    "rate_limit": ("starts_per_second", "startsPerSecond"),
    "rate_limit_per_key": ("key_starts_per_second", "keyStartsPerSecond"),
    "min_backoff_ms": ("backoff_min_ms", "backoffMinMs"),
    "max_backoff_ms": ("backoff_max_ms", "backoffMaxMs"),
    "report_start": ("says_begun", "saysBegun"),
    "started_tokens": ("begun",),
    "replicas": ("copies",),
}
"""The JSON keys that request fields had in release 0.2.0. They are accepted until release 0.4.0."""


class _Place(NamedTuple):
    """The protobuf field for a JSON key. `as_text` is True if the key is the UTF-8 form of a bytes field."""

    field: FieldDescriptor
    as_text: bool


def read_message(data: bytes, message: Message, on_value: Callable[[], None] = lambda: None) -> None:
    """Parse JSON into `message`. Empty `data` is treated as an empty object.

    Unknown fields are rejected. If they were ignored, a misspelled delay would deliver a task immediately.
    See `read_json` for `on_value`.

    Raises:
        CallError: INVALID_ARGUMENT if the JSON is malformed, or if a field is unknown or has an invalid
            value. The error names the field.
    """
    _fill(message, read_json(data or b"{}", on_value), "")


def read_json(data: bytes, on_value: Callable[[], None]) -> object:
    """Parse a JSON request body, with limits on its number of values.

    Args:
        data: The JSON, encoded as UTF-8.
        on_value: Called before each value of an array or object. It can raise an error to abort parsing.

    Raises:
        CallError: INVALID_ARGUMENT if the JSON is malformed or exceeds a limit.
    """
    try:
        return _decoder(on_value).decode(data.decode("utf-8-sig"))
    except UnicodeDecodeError:
        raise malformed("the request must be JSON in UTF-8") from None
    except RecursionError:
        raise malformed("the request is nested too deeply") from None
    except ValueError as problem:
        raise malformed(f"the request is not valid JSON: {problem}") from None


def write_message(message: Message) -> bytes:
    """Encode `message` as JSON, including fields that have their default value."""
    found = json_format.MessageToDict(message, always_print_fields_with_no_presence=True)
    _add_texts(message, found)
    return json.dumps(found, ensure_ascii=False, separators=(",", ":")).encode()


def did_you_mean(name: str, known: Iterable[str]) -> str:
    """Return a "did you mean" hint with the entry of `known` closest to `name`, or "" if none is close."""
    near = nearest(name, known)
    return f"did you mean {near}?" if near else ""


def nearest(name: str, known: Iterable[str]) -> str:
    """Return the entry of `known` that is most similar to `name`, or an empty string if none is close.

    The comparison is slow for long, similar names.
    """
    near = get_close_matches(name, known, n=1) if len(name) <= _SHOWN_MAX else ()
    return near[0] if near else ""


def _whole(digits: str) -> int:
    if len(digits) > _DIGITS_MAX:
        raise ValueError(f"a number has {len(digits)} digits")
    return int(digits)


def _decoder(on_value: Callable[[], None]) -> json.JSONDecoder:
    """Create a pure-Python JSON decoder. The C decoder would hold the GIL until it has finished."""
    decoder = json.JSONDecoder(object_pairs_hook=_unique, parse_int=_whole)
    left = VALUES_MAX

    def counting(scan: Callable[[str, int], Any]) -> Callable[[str, int], Any]:
        members_left = MEMBERS_MAX

        def scan_member(text: str, at: int) -> Any:
            nonlocal left, members_left
            left -= 1
            members_left -= 1
            if left < 0 or members_left < 0:
                raise malformed(
                    f"the request has more than {MEMBERS_MAX} values in one list or object, "
                    f"or {VALUES_MAX} in all: split it"
                )
            on_value()
            return scan(text, at)

        return scan_member

    def read_array(place: tuple[str, int], scan: Callable[[str, int], Any]) -> Any:
        return JSONArray(place, counting(scan))

    def read_object(
        place: tuple[str, int], strict: bool, scan: Callable[[str, int], Any], *hooks: object
    ) -> Any:
        return JSONObject(place, strict, counting(scan), *hooks)

    decoder.parse_array, decoder.parse_object = read_array, read_object  # type: ignore[attr-defined]
    decoder.scan_once = py_make_scanner(decoder)  # type: ignore[attr-defined]
    return decoder


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    members = dict(pairs)
    "".join(members).encode()  # Raises ValueError if a key contains a lone surrogate.
    if len(members) != len(pairs):
        ((twice, _),) = Counter(name for name, _ in pairs).most_common(1)
        raise ValueError(f"{truncate(twice)!r} is given twice")
    return members


def _fill(message: Message, given: object, within: str) -> None:
    """Copy the JSON object `given` into `message`. `within` is its field path, which is empty at the root."""
    if not isinstance(given, dict):
        where = within.removesuffix(".")
        raise invalid(where, "must be an object") if where else malformed("the request must be an object")
    places = _places(message.DESCRIPTOR)
    filled: dict[str, str] = {}
    for name, value in given.items():
        place = places.get(name)
        if place is None:
            known = ", ".join(field.name for field in message.DESCRIPTOR.fields) or "none"
            hint = did_you_mean(name, places.keys() - chain(*_FORMER_KEYS.values())) or f"known: {known}"
            raise invalid(within + truncate(name), f"there is no such field; {hint}")
        field = place.field
        # An omitted filter selects all tasks, which an explicitly empty one must never do.
        if field.name in _FILTERS and (value is None or value == []):
            raise invalid(within + name, "selects nothing; leave it out for all")
        if value is None:
            continue
        choice = field.containing_oneof.name if field.containing_oneof is not None else field.name
        if choice in filled and not (
            places[filled[choice]].field is field and _says_again(message, place, value)
        ):
            raise invalid(within + name, f"cannot go with {filled[choice]}: give one of them")
        filled[choice] = name
        _set(message, place, value, within + name)


def _says_again(message: Message, place: _Place, value: object) -> bool:
    """Return True if `value` equals the bytes that its field already holds.

    A response contains each bytes field both as base64 and as text, and a client may send both back.
    """
    if place.field.type != FieldDescriptor.TYPE_BYTES or not isinstance(value, str):
        return False
    before: bytes = getattr(message, place.field.name)
    try:
        return before == (value.encode() if place.as_text else _from_base64(value))
    except ValueError:
        return False


def _set(message: Message, place: _Place, value: object, path: str) -> None:
    field = place.field
    kind = field.message_type
    if kind is None or kind.GetOptions().map_entry or kind.file is not message.DESCRIPTOR.file:
        _set_value(message, place, value, path)
    elif not field.is_repeated:
        part = getattr(message, field.name)
        part.SetInParent()
        _fill(part, value, f"{path}.")
    elif isinstance(value, list):
        for number, one in enumerate(value):
            _fill(getattr(message, field.name).add(), one, f"{path}[{number}].")
    else:
        raise invalid(path, "must be a list")


def _set_value(message: Message, place: _Place, value: object, path: str) -> None:
    """Set a scalar, map or timestamp field, or a list of such values, from its JSON value."""
    field = place.field
    try:
        _check_form(field, value)
        if place.as_text:
            if not isinstance(value, str):
                raise invalid(path, "must be a text")
            setattr(message, field.name, value.encode())
        elif field.type == FieldDescriptor.TYPE_BYTES:
            setattr(message, field.name, _from_base64(value))
        else:
            json_format.ParseDict({field.name: value}, message)
    except (json_format.ParseError, ValueError):
        raise invalid(path, f"must be {_takes(place)}, is {_shown(value)}") from None


def _shown(value: object) -> str:
    """Return the start of `value` as JSON for an error message, without encoding the rest."""
    return truncate("".join(islice(json.JSONEncoder().iterencode(value), _SHOWN_MAX + 1)))


def _check_form(field: FieldDescriptor, value: object) -> None:
    """Reject values that the protobuf library accepts but its JSON mapping does not allow.

    Examples are the number ``1_0`` and a UTC offset of 99 hours.

    Raises:
        ValueError: If `value` does not have the form that `field` requires.
    """
    kind = field.message_type
    if kind is not None and kind.full_name == _TIMESTAMP:
        times = value if field.is_repeated else [value]
        is_right = isinstance(times, list) and all(
            isinstance(one, str) and _TIME.fullmatch(one) is not None for one in times
        )
    elif kind is not None:
        is_right = isinstance(value, dict)
    elif field.cpp_type in (FieldDescriptor.CPPTYPE_STRING, FieldDescriptor.CPPTYPE_BOOL):
        is_right = True
    elif field.is_repeated:
        is_right = isinstance(value, list) and all(map(_is_number, value))
    else:
        is_right = _is_number(value)
    if not is_right:
        raise ValueError("another form")


def _is_number(value: object) -> bool:
    number = float(value) if isinstance(value, str) and _NUMBER.fullmatch(value) else value
    return (
        isinstance(number, int | float) and not isinstance(number, bool) and abs(number) <= sys.float_info.max
    )


def _takes(place: _Place) -> str:
    field = place.field
    if place.as_text:
        return "a text without half of a surrogate pair"
    if field.type == FieldDescriptor.TYPE_BYTES:
        return f"base64; for text there is {field.name}{TEXT}"
    kind = field.message_type
    if kind is not None and kind.GetOptions().map_entry:
        return "an object whose values are texts"
    if kind is not None and kind.full_name == _TIMESTAMP:
        one = "a time such as 2026-12-24T18:00:00Z"
    else:
        one = _TAKES[field.cpp_type]
    return f"a list, each {one}" if field.is_repeated else one


def _from_base64(value: object) -> bytes:
    """Decode standard or URL-safe base64, with or without padding.

    Raises:
        ValueError: If `value` is not a base64 string.
    """
    if not isinstance(value, str) or not _BASE64.fullmatch(value):
        raise ValueError("not base64")
    bare = value.rstrip("=").replace("+", "-").replace("/", "_")
    return urlsafe_b64decode(bare + "=" * (-len(bare) % 4))


def _add_texts(message: Message, found: dict[str, Any]) -> None:
    for field in message.DESCRIPTOR.fields:
        if field.type == FieldDescriptor.TYPE_BYTES and field.json_name in found:
            try:
                found[f"{field.json_name}Text"] = getattr(message, field.name).decode()
            except UnicodeDecodeError:
                continue
        elif field.message_type is not None and field.message_type.file is message.DESCRIPTOR.file:
            if field.message_type.GetOptions().map_entry or field.json_name not in found:
                continue
            part = getattr(message, field.name)
            if field.is_repeated:
                for one, one_found in zip(part, found[field.json_name], strict=True):
                    _add_texts(one, one_found)
            else:
                _add_texts(part, found[field.json_name])


@lru_cache
def _places(kind: Descriptor) -> dict[str, _Place]:
    """Return the fields of a message type by every accepted JSON key, in snake case and camel case."""
    places = {}
    for field in kind.fields:
        places[field.name] = places[field.json_name] = _Place(field, as_text=False)
        for former_key in _FORMER_KEYS.get(field.name, ()):
            places[former_key] = places[field.name]
        if field.type == FieldDescriptor.TYPE_BYTES:
            places[field.name + TEXT] = places[f"{field.json_name}Text"] = _Place(field, as_text=True)
    return places
