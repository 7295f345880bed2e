"""Converts the values of one annotation to and from plain JSON, with pydantic if it is installed."""

from __future__ import annotations

import inspect
import json
import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property, lru_cache
from importlib import import_module
from typing import Any, Final

from z4sql.client.serialization.annotations import SCALARS, convert, get_class, has_rivals, list_alternatives
from z4sql.client.serialization.equality import is_identical

_COLLECTIONS: Final = (Iterable, Sequence, list, tuple, set, frozenset)


class Converter:
    """The converter that needs no pydantic. It validates nothing, and dumps only JSON values."""

    adapter: Any = None
    """pydantic's ``TypeAdapter``, if the converter uses one."""

    def __init__(self, annotation: Any) -> None:
        self.annotation = annotation
        members = list_alternatives(annotation)
        is_scalar = all(member in SCALARS for member in members) and "Annotated" not in repr(annotation)
        is_alias = type(annotation).__name__ == "TypeAliasType" or hasattr(annotation, "__supertype__")
        self._scalars = SCALARS if annotation is Any else members if is_scalar and not is_alias else ()
        self.accepts_iterator = any(get_class(member) in _COLLECTIONS for member in members)

    @cached_property
    def has_rivals(self) -> bool:
        """Whether the JSON of an object does not determine its class."""
        return has_rivals(self.annotation)

    def is_plain_scalar(self, value: Any) -> bool:
        """Return True if `value` is valid and survives JSON unchanged, so that it needs no further check."""
        kind = type(value)
        return kind in self._scalars and (
            value is None
            or (kind is str and value.isascii())
            or (kind in (int, bool) and value.bit_length() < 64)
            or (kind is float and math.isfinite(value))
        )

    def keeps(self, value: Any) -> bool:
        """Return True if the JSON value `value` can be stored as it is."""
        self.load(value)
        return True

    def validate(self, value: Any, strict: bool | None = None) -> Any:
        """Return a Python value after the conversions that the annotation asks for."""
        return convert(value, self.annotation)

    def dump(self, value: Any, **options: Any) -> Any:
        """Return a valid value as a JSON value, which may lose information."""
        return value

    def load(self, value: Any) -> Any:
        """Return the object for a JSON value that another version of the code may have written.

        Raises:
            ValueError: The value is invalid, or loading it would drop a field or change a type.
        """
        return convert(value, self.annotation)


class _PydanticConverter(Converter):
    """The converter that validates values, and supports every type that pydantic supports."""

    def __init__(self, annotation: Any) -> None:
        super().__init__(annotation)
        self.adapter = import_module("pydantic").TypeAdapter(annotation)

    def keeps(self, value: Any) -> bool:
        return self.annotation is Any or is_identical(self.adapter.validate_json(json.dumps(value)), value)

    def validate(self, value: Any, strict: bool | None = None) -> Any:
        return self._settle(self.adapter.validate_python(value, strict=strict))

    def dump(self, value: Any, **options: Any) -> Any:
        options = {"mode": "json", "by_alias": True, "round_trip": True, "warnings": False} | options
        return _spell_nonfinite(self.adapter.dump_python(value, **options))

    def load(self, value: Any) -> Any:
        if self.annotation is Any or self.is_plain_scalar(value):
            return value
        # Strict models accept a timestamp or a UUID as a string only in JSON mode.
        loaded = self._settle(self.adapter.validate_json(text := json.dumps(value)))
        if is_identical(loaded, value):
            return loaded
        # Dumping consumes the lazy iterables of a model.
        dumped = self.dump(self.adapter.validate_json(text) if self._is_lazy else loaded)
        if json.dumps(dumped) != text:
            self._check_differences(value, dumped)
        return loaded

    def _settle(self, value: Any) -> Any:
        """Replace pydantic's iterators for `Iterable`, which can be read only once, with lists."""
        if not self._is_lazy:
            return value
        if type(value) is dict:
            return {key: self._settle(item) for key, item in value.items()}
        if type(value) in (list, tuple) or type(value).__name__ == "ValidatorIterator":
            return (tuple if type(value) is tuple else list)(map(self._settle, value))
        return value

    def _check_differences(self, value: Any, loaded: Any) -> None:
        """Raise `ValueError` if pydantic has ignored or coerced a part of `value` to produce `loaded`.

        An alias or a validator can also rename or convert a member deliberately. Stricter validation
        distinguishes these cases, because it still accepts such a member.
        """
        sent, kept = Counter(list_members(value)), Counter(list_members(loaded))
        dropped = Counter(path for path, _ in sent.elements()) - Counter(path for path, _ in kept.elements())
        dropped_fields = [path for path in dropped if path[-1:] != (None,)]
        if dropped_fields and not self._can_forbid_extra:
            raise ValueError(f"unknown field {'.'.join(filter(None, dropped_fields[0]))!r}")
        for error in self._list_errors(value, extra="forbid") if dropped_fields else ():
            is_unknown = error["type"] in ("extra_forbidden", "unexpected_keyword_argument")
            if is_unknown and any(path[-1] == error["loc"][-1] for path in dropped_fields):
                raise ValueError(f"unknown field {'.'.join(map(str, error['loc']))!r}")
        coerced = [[key for key in path if key is not None] for path, _ in sent - kept if path not in dropped]
        for error in self._list_errors(value, strict=True) if coerced else ():
            if any(all(key in error["loc"] for key in keys) for keys in coerced):
                raise ValueError(describe_error(error))

    @cached_property
    def _is_lazy(self) -> bool:
        return "'type': 'generator'" in repr(self.adapter.core_schema)

    @cached_property
    def _can_forbid_extra(self) -> bool:
        # The argument was added in pydantic 2.12, and reaches neither a model's __init__ nor a lazy iterable.
        has_argument = "extra" in inspect.signature(self.adapter.validate_json).parameters
        return (
            has_argument and not self._is_lazy and "'custom_init': True" not in repr(self.adapter.core_schema)
        )

    def _list_errors(self, value: Any, **strictness: Any) -> list[Any]:
        try:
            self.adapter.validate_json(json.dumps(value), **strictness)
        except ValueError as error:
            return list_errors(error)
        return []


def select_converter() -> type[Converter]:
    """Return the class of the converters that use pydantic, or `Converter` if it is not installed."""
    try:
        import_module("pydantic")
    except ModuleNotFoundError as error:
        if error.name != "pydantic":
            raise
        return Converter
    return _PydanticConverter


@lru_cache(1024)
def get_converter(converter_class: type[Converter], kind: type) -> Converter:
    """Return the converter for the instances of one class."""
    return converter_class(kind)


def list_errors(error: Any) -> list[Any]:
    """Return the items of pydantic's `ValidationError`. Other exceptions have none."""
    is_pydantic = type(error).__module__.startswith("pydantic_core") and hasattr(error, "errors")
    return error.errors() if is_pydantic else []


def describe_error(error: Mapping[str, Any]) -> str:
    """Return an item of `list_errors` as one line that omits the value, which may be confidential."""
    return ": ".join(filter(None, (".".join(map(str, error["loc"])), error["msg"])))


def list_members(value: Any, path: tuple[str | None, ...] = ()) -> Iterator[tuple[tuple[Any, ...], type]]:
    """Yield the path and type of a JSON value and of its members. None stands for any index of an array."""
    yield path, float if type(value) is int else type(value)
    if isinstance(value, dict):
        for key, member in value.items():
            yield from list_members(member, (*path, key))
    elif isinstance(value, list):
        for member in value:
            yield from list_members(member, (*path, None))


def _spell_nonfinite(value: Any) -> Any:
    """Replace NaN and infinity, which JSON lacks, with the strings that pydantic accepts for a float."""
    if isinstance(value, dict):
        return {key: _spell_nonfinite(member) for key, member in value.items()}
    if isinstance(value, list):
        return [_spell_nonfinite(member) for member in value]
    return json.dumps(value) if isinstance(value, float) and not math.isfinite(value) else value
