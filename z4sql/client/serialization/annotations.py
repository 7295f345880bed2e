"""Inspects type annotations."""

from __future__ import annotations

import dataclasses
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints


def list_alternatives(annotation: Any) -> list[Any]:
    """Return the members of a union, without aliases and `Annotated`."""
    if type(annotation) is type:
        return [annotation]
    if type(get_class(annotation)).__name__ in ("TypeAliasType", "NewType"):
        value = getattr(annotation, "__value__", None) or annotation.__supertype__
        return list_alternatives(bind_type_variables(value, annotation))
    if get_origin(annotation) is Annotated:
        return list_alternatives(get_args(annotation)[0])
    if get_origin(annotation) in (Union, UnionType):
        return [kind for member in get_args(annotation) for kind in list_alternatives(member)]
    return [annotation]


def bind_type_variables(annotation: Any, owner: Any) -> Any:
    """Return `annotation` with the type arguments of `owner`, such as ``list[int]`` for ``Box[int]``."""
    if not (arguments := get_args(owner)):
        return annotation
    bound = dict(zip(getattr(get_origin(owner), "__parameters__", ()), arguments, strict=False))
    if variables := getattr(annotation, "__parameters__", ()):
        return annotation[tuple(bound.get(variable, variable) for variable in variables)]
    return next((kind for variable, kind in bound.items() if variable is annotation), annotation)


def get_class(kind: Any) -> Any:
    """Return a generic type without its arguments."""
    return get_origin(kind) or kind


def is_record(value: Any) -> bool:
    """Return True if `value` is a dataclass or pydantic model, or an instance of one."""
    return dataclasses.is_dataclass(value) or hasattr(value, "__pydantic_fields_set__")


def is_root_model(value: Any) -> bool:
    """Return True if `value` is a pydantic ``RootModel``, or an instance of one."""
    return getattr(value, "__pydantic_root_model__", False) is True


def get_field_options(kind: Any) -> Mapping[str, Any]:
    """Return pydantic's ``FieldInfo`` for each field of a class. Other classes than pydantic's have none."""
    return getattr(kind, "__pydantic_fields__", {})


@lru_cache(1024)
def resolve_fields(kind: Any) -> dict[str, Any]:
    """Return the annotations of the fields of a model, dataclass, `TypedDict` or named tuple."""
    if hasattr(kind, "__pydantic_fields_set__"):
        return {name: field.annotation for name, field in get_field_options(kind).items()}
    is_dataclass = dataclasses.is_dataclass(kind)
    names = (
        [field.name for field in dataclasses.fields(kind)] if is_dataclass else getattr(kind, "_fields", ())
    )
    hints = {}
    with suppress(NameError, TypeError, AttributeError, SyntaxError):
        hints = get_type_hints(kind) if names or hasattr(kind, "__required_keys__") else {}
    return {name: hints.get(name, Any) for name in names or hints}


@lru_cache(1024)
def map_keys(kind: Any) -> dict[str, str]:
    """Return the name of the field for each key that the JSON of a class may have, including aliases."""
    names = {name: name for name in resolve_fields(kind)}
    for name, field in get_field_options(kind).items():
        aliases = getattr(field.validation_alias, "choices", [field.validation_alias])
        names |= {key: name for key in (*aliases, field.serialization_alias) if isinstance(key, str)}
    return names


def walk(annotation: Any) -> Iterator[list[Any]]:
    """Yield the alternatives of `annotation`, and of the annotations of its items and fields."""
    pending, seen = [annotation], defaultdict[str, list[Any]](list)
    while pending:
        # A generic recursive alias yields a new object at each level. Annotations may be unhashable.
        annotation = pending.pop()
        if annotation in (similar := seen[repr(annotation)]):
            continue
        similar.append(annotation)
        yield (kinds := list_alternatives(annotation))
        for kind in kinds:
            pending += get_args(kind)
            pending += resolve_fields(get_class(kind)).values() if isinstance(get_class(kind), type) else ()
