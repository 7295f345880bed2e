"""Decides whether a value has survived its conversion to JSON and back.

``==`` is not sufficient. NaN is not equal to itself, an ambiguous local time is not equal to any time in
another zone, and a tuple is not equal to a list even if the annotation allows both.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Set
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints


def find_change(before: Any, after: Any, annotations: Iterable[Any], path: str) -> str:
    """Describe the first difference between two values, without revealing their content.

    Args:
        before: The original value. An iterator is consumed.
        after: The value that was decoded from JSON.
        annotations: The types that the value may have.
        path: The name of the value in the description.

    Returns:
        The description, or an empty string if the values are equivalent.
    """
    if _is_equivalent(before, after):
        return ""
    kinds = [kind for annotation in annotations for kind in _list_alternatives(annotation)]
    if isinstance(before, Mapping) and isinstance(after, Mapping):
        if len(before) != len(after):
            return f"{path} would have {len(after)} keys instead of {len(before)}"
        members = _compare_items(before, after, kinds, path)
    elif type(before) is not type(after) and not _may_change_container(before, after, kinds):
        change = f"{path} would arrive as {type(after).__name__} instead of {type(before).__name__}"
        return f"{change}, because JSON has no NaN or infinity" if _is_nonfinite(before) else change
    elif _is_container(before):
        members = _compare_elements(before, after, kinds, path)
    elif attributes := read_attributes(before):
        hints, decoded = resolve_hints(type(before)), read_attributes(after)
        members = (
            find_change(value, decoded.get(name), [hints.get(name)], f"{path}.{name}")
            for name, value in attributes.items()
        )
    else:
        return f"{path} would arrive with a different value"
    return next(filter(None, members), "")


def find_missing_type(value: Any, annotations: Iterable[Any]) -> type | None:
    """Return a class, such as `Decimal`, to which a part of the JSON value `value` must still be converted.

    The result is None if one of `annotations` allows the value as it is, or if they name only JSON types.
    """
    missing: type | None = None
    for kind in (kind for annotation in annotations for kind in _list_alternatives(annotation)):
        origin, arguments = get_origin(kind) or kind, get_args(kind)
        is_class = isinstance(origin, type) and not getattr(origin, "_is_protocol", False)
        if value is None or origin is Any or not is_class:
            return None
        members: list[tuple[Any, Iterable[Any]]]
        if hasattr(origin, "__required_keys__") and isinstance(value, dict):
            members = [(value.get(name), [hint]) for name, hint in resolve_hints(origin).items()]
        elif isinstance(value, dict) and (issubclass(origin, dict) or _is_abstract_base(origin, value)):
            if value and arguments[:1] == (int,):
                missing = int  # The keys of a JSON object are strings.
                continue
            members = [(key, arguments[:1]) for key in value]
            members += [(item, arguments[1:]) for item in value.values()]
        elif issubclass(origin, str | int | float | dict | None):
            if issubclass(origin, type(value)):
                return None
            continue
        elif isinstance(value, list) and (origin is tuple or isinstance(value, origin)):
            members = [(item, [hint for hint in arguments if hint is not ...]) for item in value]
        elif isinstance(value, origin):
            return None
        else:
            missing = missing or (None if origin is tuple or issubclass(list, origin) else origin)
            continue
        if (missing := next(filter(None, (find_missing_type(*member) for member in members)), None)) is None:
            return None
    return missing


def resolve_hints(owner: Any) -> dict[str, Any]:
    """Return the annotations of a class or function, or an empty mapping if they cannot be resolved."""
    if isinstance(fields := getattr(owner, "model_fields", None), Mapping):
        return {name: field.annotation for name, field in fields.items()}
    with suppress(NameError, TypeError, AttributeError, SyntaxError):
        return get_type_hints(owner)
    return {}


def _is_equivalent(before: Any, after: Any) -> bool:
    # Comparing arrays or signaling NaNs raises.
    with suppress(ValueError, ArithmeticError):
        if before == after:
            return True
    if isinstance(before, datetime) and isinstance(after, datetime) and before.tzinfo and after.tzinfo:
        return before.astimezone(UTC) == after.astimezone(UTC)
    return _is_nonfinite(before) and _is_nonfinite(after) and str(before) == str(after)


def _is_nonfinite(value: object) -> bool:
    if isinstance(value, Decimal):
        return not value.is_finite()
    return isinstance(value, float) and not math.isfinite(value)


def _is_container(value: object) -> bool:
    return isinstance(value, Collection | Iterator) and not isinstance(
        value, str | bytes | bytearray | Mapping
    )


def _may_change_container(before: object, after: object, kinds: Iterable[Any]) -> bool:
    """Return True if both values are containers, and an annotation explicitly allows the type of `after`."""
    origins = (get_origin(kind) or kind for kind in kinds)
    return (
        _is_container(before)
        and _is_container(after)
        and any(origin in type(after).__mro__[:-1] or _is_abstract_base(origin, after) for origin in origins)
    )


def _is_abstract_base(origin: Any, value: object) -> bool:
    return getattr(origin, "__module__", "") == "collections.abc" and isinstance(value, origin)


def _list_alternatives(annotation: Any) -> list[Any]:
    """Return the members of a union, without aliases and `Annotated`."""
    if type(annotation).__name__ == "TypeAliasType":
        return _list_alternatives(annotation.__value__)
    if get_origin(annotation) is Annotated:
        return _list_alternatives(get_args(annotation)[0])
    if get_origin(annotation) in (Union, UnionType):
        return [kind for member in get_args(annotation) for kind in _list_alternatives(member)]
    return [annotation]


def _compare_items(
    before: Mapping[Any, Any], after: Mapping[Any, Any], kinds: list[Any], path: str
) -> Iterator[str]:
    arguments = [argument for kind in kinds for argument in get_args(kind)]
    fields = [resolve_hints(kind) for kind in kinds if hasattr(kind, "__required_keys__")]
    for (key, value), decoded_key in zip(before.items(), after, strict=True):
        if key not in after:
            yield find_change(key, decoded_key, arguments, f"a key of {path}")
        annotations = [*arguments, *(hints.get(key) for hints in fields)]
        yield find_change(value, after[key if key in after else decoded_key], annotations, f"{path}[{key!r}]")


def _compare_elements(
    before: Iterable[Any], after: Iterable[Any], kinds: list[Any], path: str
) -> Iterator[str]:
    arguments = [argument for kind in kinds for argument in get_args(kind)]
    if hasattr(before, "_fields"):
        arguments += resolve_hints(type(before)).values()
    is_unordered = isinstance(before, Set) and isinstance(after, Set)
    elements, decoded = list(before), list(after)
    if len(elements) != len(decoded):
        yield f"{path} would have {len(decoded)} elements instead of {len(elements)}"
    for index, element in enumerate(elements):
        if not is_unordered:
            yield find_change(element, decoded[index], arguments, f"{path}[{index}]")
        elif element not in after and all(find_change(element, other, arguments, path) for other in decoded):
            yield f"an element of {path} would change"


def read_attributes(value: Any) -> dict[str, Any]:
    """Return the fields of a dataclass or a pydantic model. Other values have none."""
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    if not hasattr(value, "__pydantic_private__"):
        return {}
    fields = {name: getattr(value, name, None) for name in type(value).model_fields}
    return fields | (value.__pydantic_extra__ or {}) | (value.__pydantic_private__ or {})
