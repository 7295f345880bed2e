"""Inspects type annotations, and applies the conversions that need no pydantic."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from contextlib import suppress
from enum import Enum
from functools import lru_cache
from itertools import combinations
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Literal, Union, get_args, get_origin, get_type_hints

SCALARS: Final = (str, int, float, bool, NoneType)
_NONFINITE: Final = ("NaN", "Infinity", "-Infinity")
_STANDARD_MODULES: Final = ("builtins", "collections", "collections.abc", "typing")


class NeedsPydantic(ValueError):
    """A JSON value stands for an instance of a class that only pydantic can create."""

    def __str__(self) -> str:
        return f"cannot convert JSON to {self.args[0].__name__} without pydantic; install pydantic"


def list_alternatives(annotation: Any) -> list[Any]:
    """Return the members of a union, without aliases and `Annotated`."""
    if type(annotation).__name__ in ("TypeAliasType", "NewType"):
        return list_alternatives(getattr(annotation, "__value__", None) or annotation.__supertype__)
    if get_origin(annotation) is Annotated:
        return list_alternatives(get_args(annotation)[0])
    if get_origin(annotation) in (Union, UnionType):
        return [kind for member in get_args(annotation) for kind in list_alternatives(member)]
    return [annotation]


def get_class(kind: Any) -> Any:
    """Return a generic type without its arguments."""
    return get_origin(kind) or kind


def is_standard(kind: Any) -> bool:
    """Return True if `kind` is a built-in class, a collection or a construct of `typing`."""
    return getattr(kind, "__module__", "typing") in _STANDARD_MODULES


@lru_cache(1024)
def resolve_fields(kind: Any) -> dict[str, Any]:
    """Return the annotations of the fields of a model, dataclass, `TypedDict` or named tuple."""
    if isinstance(fields := getattr(kind, "model_fields", None), Mapping):
        return {name: field.annotation for name, field in fields.items()}
    is_dataclass = dataclasses.is_dataclass(kind)
    names = (
        [field.name for field in dataclasses.fields(kind)] if is_dataclass else getattr(kind, "_fields", ())
    )
    hints = resolve_hints(kind) if names or hasattr(kind, "__required_keys__") else {}
    return {name: hints.get(name, Any) for name in names or hints}


def resolve_hints(owner: Any) -> dict[str, Any]:
    """Return the annotations of a class or function, or an empty mapping if they cannot be resolved."""
    with suppress(NameError, TypeError, AttributeError, SyntaxError):
        return get_type_hints(owner)
    return {}


def walk(*annotations: Any, with_subclasses: bool = False) -> Iterator[list[Any]]:
    """Yield the alternatives of each annotation, and of the annotations of its items and fields."""
    pending, seen = list(annotations), {}
    while pending:
        if id(annotation := pending.pop()) in seen:
            continue
        seen[id(annotation)] = annotation
        yield (kinds := list_alternatives(annotation))
        for kind in kinds:
            origin = get_class(kind)
            pending += map(type, get_args(kind)) if origin is Literal else get_args(kind)
            if isinstance(origin, type) and not is_standard(origin):
                pending += resolve_fields(origin).values()
                pending += type.__subclasses__(origin) if with_subclasses else ()


def has_rivals(annotation: Any) -> bool:
    """Return True if the order of a union in `annotation` may decide the class that a JSON value gets.

    A deploy can change that order. So can the order of imports, because `typing` caches equal annotations.
    """
    return any(_are_rivals(*pair) for kinds in walk(annotation) for pair in combinations(kinds, 2))


def _are_rivals(*kinds: Any) -> bool:
    if any(kind in SCALARS or get_class(kind) is Literal for kind in kinds):
        return False
    one, other = sorted((resolve_fields(get_class(kind)) for kind in kinds), key=len)
    if not one:
        return True
    has_tag = any(get_origin(hint) is Literal and other.get(name, hint) != hint for name, hint in one.items())
    return one.keys() <= other.keys() and not has_tag


def convert(value: Any, annotation: Any) -> Any:
    """Return `value` as the scalar, enum, list, tuple or dictionary that `annotation` asks for.

    This is not a validation, so a value that matches no annotation is returned as it is.

    Raises:
        NeedsPydantic: A part of `value` must be converted to another class, such as `Decimal`.
    """
    if value is None or annotation is Any or type(value) is annotation:
        return value
    missing = None
    for kind in sorted(list_alternatives(annotation), key=lambda kind: get_class(kind) is not type(value)):
        try:
            return _convert_to(value, get_class(kind), get_args(kind))
        except NeedsPydantic as error:
            missing = missing or error
        except (ValueError, OverflowError):
            continue
    if missing:
        raise missing
    return value


def _convert_to(value: Any, origin: Any, arguments: tuple[Any, ...]) -> Any:
    """Return `value` as an instance of `origin`. Raise `ValueError` if it has another JSON type."""
    if origin is Any or not isinstance(origin, type) or getattr(origin, "_is_protocol", False):
        return value
    if hasattr(origin, "__required_keys__") and isinstance(value, dict):
        fields = resolve_fields(origin)
        return {key: convert(value[key], fields.get(key, Any)) for key in fields | value if key in value}
    if isinstance(value, dict) and (origin is dict or (type(value) is dict and issubclass(dict, origin))):
        keys, items = arguments if len(arguments) == 2 else (Any, Any)
        if keys is not int or not any(isinstance(key, str) for key in value):
            return {convert(key, keys): convert(item, items) for key, item in value.items()}
        origin = int  # The keys of a JSON object are strings.
    elif type(value) in (list, tuple) and (origin in (list, tuple) or issubclass(type(value), origin)):
        is_fixed = origin is tuple and len(arguments) == len(value) and ... not in arguments
        converted = map(convert, value, arguments if is_fixed else (arguments or [Any])[:1] * len(value))
        return (origin if origin in (list, tuple) else type(value))(converted)
    elif origin is str and isinstance(value, str):
        return str.__str__(value)
    elif origin is float and (float(value) == value if type(value) is int else value in _NONFINITE):
        return float(value)
    elif issubclass(origin, Enum) and type(value) in SCALARS:
        return origin(value)
    elif origin in (*SCALARS, list, tuple, dict) or hasattr(origin, "__required_keys__"):
        if type(value) is origin:
            return value
        raise ValueError(origin)
    elif isinstance(value, origin):
        return value
    elif is_standard(origin) and (issubclass(list, origin) or issubclass(dict, origin)):
        raise ValueError(origin)
    raise NeedsPydantic(origin)
