"""Detects the members of a JSON value that pydantic has silently ignored or coerced while loading it.

An alias or a validator can also rename or convert a member deliberately. Stricter validation distinguishes
these cases, because it still accepts such a member.
"""

import json
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Set
from typing import Any, NamedTuple

from pydantic import TypeAdapter, ValidationError

from z4sql.client.serialization.equality import is_identical
from z4sql.client.serialization.schema import Schema, spell_nonfinite
from z4sql.client.serialization.tags import get_adapter

_MemberPath = tuple[str | None, ...]
"""The keys that lead to a member of a JSON value. None stands for any index of an array."""
_Part = tuple[TypeAdapter[Any], Any]
"""A JSON value, and the converter that has loaded it."""


class _Differences(NamedTuple):
    """The members of a JSON value that differ after it was loaded and dumped again.

    Attributes:
        dropped: The paths that occur less often than before, by their last key.
        retyped: The innermost keys of the paths that remain with another type, or None for those without one.
    """

    dropped: Mapping[str, _MemberPath]
    retyped: Set[str | None]


def check_lossless(schema: Schema, plain: Any, loaded: Any, tagged: Iterable[tuple[type, Any]]) -> None:
    """Raise `ValueError` if pydantic has ignored or coerced a member of `plain` to produce `loaded`.

    `tagged` holds the parts of `plain` that had a tag, each with the class that the tag has selected.
    """
    if is_identical(loaded, plain):
        return
    dumped = schema.dump(loaded)
    if is_identical(dumped, plain):
        return

    parts = [(schema.adapter, plain), *((get_adapter(kind), part) for kind, part in tagged)]
    dropped, retyped = _compare(plain, spell_nonfinite(dumped))
    if dropped:
        _reject_unknown_fields(schema, dropped, parts)
    if retyped:
        _reject_coercions(retyped, parts)


def describe_error(error: Mapping[str, Any]) -> str:
    """Return an item of a `ValidationError` as one line that omits the value."""
    location = ".".join(map(str, error["loc"]))
    return ": ".join(part for part in (location, error["msg"]) if part)


def _compare(before: Any, after: Any) -> _Differences:
    sent = Counter(_list_members(before))
    kept = Counter(_list_members(after))
    sent_paths = Counter(path for path, _ in sent.elements())
    kept_paths = Counter(path for path, _ in kept.elements())

    dropped_paths = sent_paths - kept_paths
    return _Differences(
        dropped={path[-1]: path for path in dropped_paths if path[-1] is not None},
        retyped={_find_last_key(path) for path, _ in sent - kept if path not in dropped_paths},
    )


def _reject_unknown_fields(schema: Schema, dropped: Mapping[str, _MemberPath], parts: list[_Part]) -> None:
    """Raise `ValueError` if a member was dropped because no class has such a field."""
    if not schema.can_forbid_extra:
        first_path = next(iter(dropped.values()))
        location = ".".join(key for key in first_path if key)
        raise ValueError(f"unknown field {location!r}")

    for error in _list_errors(parts, extra="forbid"):
        is_unknown = error["type"] in ("extra_forbidden", "unexpected_keyword_argument")
        if is_unknown and error["loc"][-1] in dropped:
            location = ".".join(map(str, error["loc"]))
            raise ValueError(f"unknown field {location!r}")


def _reject_coercions(retyped: Set[str | None], parts: list[_Part]) -> None:
    """Raise `ValueError` if a member has changed its type only because the validation was lax."""
    for error in _list_errors(parts, strict=True):
        # A member without a key cannot be matched to a location, so any error counts.
        if None in retyped or not retyped.isdisjoint(error["loc"]):
            raise ValueError(describe_error(error))


def _list_errors(parts: list[_Part], **strictness: Any) -> Iterator[Any]:
    """Yield the errors of validating the JSON of each part again, with pydantic's options `strictness`."""
    for adapter, plain in parts:
        try:
            adapter.validate_json(json.dumps(plain), by_name=True, **strictness)
        except ValidationError as error:
            yield from error.errors(include_url=False)


def _find_last_key(path: _MemberPath) -> str | None:
    """Return the innermost key in `path`, or None if it has no nonempty key."""
    return next((key for key in reversed(path) if key), None)


def _list_members(value: Any, path: _MemberPath = ()) -> Iterator[tuple[_MemberPath, type]]:
    """Yield the path and type of a JSON value and of its members.

    For example, ``{"a": [1]}`` yields ``((), dict)``, ``(("a",), list)`` and ``(("a", None), float)``.
    """
    # JSON has only one type of number.
    kind = float if type(value) is int else type(value)
    yield path, kind

    if isinstance(value, dict):
        for key, member in value.items():
            yield from _list_members(member, (*path, key))
    elif isinstance(value, list):
        for member in value:
            yield from _list_members(member, (*path, None))
