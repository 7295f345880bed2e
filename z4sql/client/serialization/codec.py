"""Stores one value as pydantic's JSON for its annotation, after checking that it loads as an equal value."""

from __future__ import annotations

import inspect
import json
import math
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from types import NoneType
from typing import Any, Final

from pydantic import PydanticSchemaGenerationError, PydanticUserError, TypeAdapter, ValidationError

from z4sql.client.serialization.annotations import get_class, is_record, list_alternatives, walk
from z4sql.client.serialization.equality import (
    Path,
    ValueChanged,
    check_conversion,
    check_equal,
    is_identical,
    is_plain,
    to_json,
)
from z4sql.client.serialization.tags import (
    NEEDS_ENCRYPTION,
    UNSUPPORTED,
    USE_SUPPORTED,
    TagReader,
    add_tags,
    get_adapter,
    may_have_tags,
    validate_built,
)

_SCALARS: Final = (str, int, float, bool, NoneType)
_COLLECTIONS: Final = (Iterable, Sequence, list, tuple, set, frozenset)
_USE_WRAPPER: Final = ". To annotate a lambda or a library's function, call it from your own function"
_NEEDS_JSON_LITERAL: Final = (
    "matches a Literal that JSON cannot express. Annotate its class, or use a StrEnum or an IntEnum"
)
_MAPPINGS: Final = (Any, Mapping, dict)


class Codec:
    """Encodes and decodes the values of one annotation."""

    def __init__(self, annotation: Any, name: str, is_confidential: bool) -> None:
        """Prepare pydantic's converter for `annotation`.

        Args:
            annotation: The type of the values.
            name: The name of the value in error messages.
            is_confidential: Whether the caller encrypts the JSON. It may then contain pydantic's secret
                types, and errors never quote it.

        Raises:
            TypeError: pydantic does not support the annotation.
        """
        self._annotation, self._name, self._is_confidential = annotation, name, is_confidential
        try:
            self._adapter: TypeAdapter[Any] = TypeAdapter(annotation)
        except PydanticUserError as error:
            is_unknown = isinstance(error, PydanticSchemaGenerationError)
            raise TypeError(
                f"{name} has the unsupported type {inspect.formatannotation(annotation)}. "
                + (USE_SUPPORTED if is_unknown else error.message)
            ) from error
        self._kinds = kinds = list_alternatives(annotation)
        is_scalar = all(kind in _SCALARS for kind in kinds) and "Annotated" not in repr(annotation)
        is_alias = type(annotation).__name__ == "TypeAliasType" or hasattr(annotation, "__supertype__")
        self._scalars = _SCALARS if annotation is Any else kinds if is_scalar and not is_alias else ()

    def is_plain_scalar(self, value: Any) -> bool:
        """Return True if `value` is valid and survives JSON unchanged, so that it needs no further check."""
        kind = type(value)
        return kind in self._scalars and (
            value is None
            or (kind is str and value.isascii())
            or (kind in (int, bool) and value.bit_length() < 64)
            or (kind is float and math.isfinite(value))
        )

    def encode(self, value: Any) -> Any:
        """Return the JSON of `value`, from which `decode` has been checked to restore it.

        Raises:
            ValueError: The value is invalid, or a part of it cannot be stored.
        """
        if self.is_plain_scalar(value) or self._is_own_json(value):
            return value
        try:
            classes = list(map(get_class, self._kinds))
            if isinstance(value, Iterator | tuple) and any(kind in _COLLECTIONS for kind in classes):
                # pydantic retains a tuple for `Sequence`, but would load it as a list.
                is_kept = isinstance(value, tuple) and (tuple in classes or type(value) is not tuple)
                value = value if is_kept else list(value)
            value = _resolve_lazy(value, ())
            check = check_equal if self._has_class_or_mapping else check_conversion
            check(value, valid := self._settle(self._adapter.validate_python(value)))
            with suppress(ValueError):
                return self._encode_valid(valid, by_alias=True)
            # A model cannot read the key that it writes for a field with only a ``serialization_alias``.
            return self._encode_valid(valid, by_alias=False)
        except Exception as error:  # A validator may raise anything.
            raise self._explain(error, self._is_confidential, is_sender=True) from None

    def decode(self, stored: Any, is_decrypted: bool = False) -> Any:
        """Return the value for JSON that another version of the code, or an attacker, may have written.

        Raises:
            ValueError: The value is invalid, or loading it would drop a field or change a JSON type. The
                message does not quote a value that `is_decrypted`.
        """
        try:
            return stored if self.is_plain_scalar(stored) else self._load(stored)
        except Exception as error:  # A validator may raise anything.
            raise self._explain(error, is_decrypted or self._is_confidential, is_sender=False) from None

    def check_defined(self) -> None:
        """Raise pydantic's error if a class in the annotation refers to an undefined name."""
        self._adapter.core_schema.get("type")

    def check_storable(self) -> None:
        """Raise `TypeError` if the annotation names a class whose instances `encode` rejects."""
        for kind in (get_class(kind) for kinds in walk(self._annotation) for kind in kinds):
            if hasattr(kind, "get_secret_value") and not self._is_confidential:
                raise TypeError(f"{kind.__name__} {NEEDS_ENCRYPTION}")
        _check_schema(self._adapter.core_schema)

    def _is_own_json(self, value: Any) -> bool:
        """Return True if `value` loads from its own JSON. This is the fast path for containers."""
        if self._annotation is Any:
            return is_plain(value)
        with suppress(Exception):  # The slow path reports the error.
            text = to_json(value)
            return not may_have_tags(text) and is_identical(self._validate(text), value)
        return False

    def _encode_valid(self, valid: Any, *, by_alias: bool) -> Any:
        try:
            dumped = self._dump(valid, by_alias)
            to_json(dumped)
        except ValueError as error:
            raise ValueChanged(
                (),
                f"cannot be converted to JSON ({type(error).__name__}). Text must have no unpaired "
                "surrogates, and a number at most 4,300 digits. For bytes that are not UTF-8, annotate "
                "pydantic's Base64Bytes and pass base64",
            ) from error
        stored = add_tags(valid, dumped, self._kinds, self._is_confidential)
        try:
            check_equal(valid, self._load(json.loads(to_json(stored))))
        except ValidationError as error:
            # The value itself is valid, so only its JSON fails to match the literal.
            if any(item["type"] == "literal_error" for item in error.errors()):
                raise ValueChanged((), _NEEDS_JSON_LITERAL) from error
            raise
        return stored

    def _dump(self, value: Any, by_alias: bool = True) -> Any:
        dumped = self._adapter.dump_python(
            value, mode="json", by_alias=by_alias, round_trip=True, warnings=False, fallback=_mark_unsupported
        )
        return _spell_nonfinite(dumped)

    def _validate(self, text: bytes) -> Any:
        # Strict models accept a timestamp or a UUID as a string only in JSON mode.
        return self._settle(self._adapter.validate_json(text, by_name=True))

    def _load(self, stored: Any) -> Any:
        if self._annotation is Any:
            return stored
        text, plain, reader = json.dumps(stored).encode(), stored, TagReader()
        if may_have_tags(text):
            plain, built = reader.read(stored, self._kinds)
        if plain is stored or plain == stored:
            loaded = self._validate(text)
        else:
            loaded = self._settle(validate_built(self._adapter, built))
        if is_identical(loaded, plain):
            return loaded
        # Dumping consumes the lazy iterables of a model.
        is_consumed = self._is_lazy and "'type': 'model'" in self._schema_text
        dumped = self._dump(self._validate(json.dumps(plain).encode()) if is_consumed else loaded)
        if not is_identical(dumped, plain):
            selected = [(get_adapter(kind), part) for kind, part in reader.selected]
            self._check_differences(plain, dumped, [(self._adapter, plain), *selected])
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

    def _check_differences(self, plain: Any, dumped: Any, parts: list[tuple[TypeAdapter[Any], Any]]) -> None:
        """Raise `ValueError` if pydantic has ignored or coerced a member of `plain` to produce `dumped`.

        An alias or a validator can also rename or convert a member deliberately. Stricter validation of the
        `parts` distinguishes these cases, because it still accepts such a member.
        """
        sent, kept = Counter(_list_members(plain)), Counter(_list_members(dumped))
        dropped = Counter(path for path, _ in sent.elements()) - Counter(path for path, _ in kept.elements())
        fields = {path[-1]: path for path in dropped if path[-1] is not None}
        # The option ``extra`` reaches neither a model's __init__ nor a lazy iterable.
        if fields and (self._is_lazy or "'custom_init': True" in self._schema_text):
            raise ValueError(f"unknown field {'.'.join(filter(None, next(iter(fields.values()))))!r}")
        for error in _list_errors(parts, extra="forbid") if fields else ():
            is_unknown = error["type"] in ("extra_forbidden", "unexpected_keyword_argument")
            if is_unknown and error["loc"][-1] in fields:
                raise ValueError(f"unknown field {'.'.join(map(str, error['loc']))!r}")
        coerced = {next(filter(None, reversed(path)), None) for path, _ in sent - kept if path not in dropped}
        for error in _list_errors(parts, strict=True) if coerced else ():
            if None in coerced or not coerced.isdisjoint(error["loc"]):
                raise ValueError(_describe_error(error))

    @cached_property
    def _schema_text(self) -> str:
        self.check_defined()
        return repr(self._adapter.core_schema)

    @cached_property
    def _has_class_or_mapping(self) -> bool:
        """True if a union allows a record and a mapping, so that converting a mapping would be a guess."""
        unions = ([*map(get_class, kinds)] for kinds in walk(self._annotation))
        return any(
            any(map(is_record, kinds)) and any(kind in _MAPPINGS for kind in kinds) for kinds in unions
        )

    @cached_property
    def _is_lazy(self) -> bool:
        return "'type': 'generator'" in self._schema_text

    def _explain(self, error: Exception, is_confidential: bool, *, is_sender: bool) -> ValueError:
        """Return the error for a rejected value. It has no cause, because pydantic's errors quote values."""
        if isinstance(error, ValueChanged):
            needs_wrapper = self._annotation is Any and self._name == "value"
            return ValueError(error.describe(self._name, is_confidential) + _USE_WRAPPER * needs_wrapper)
        if is_confidential:
            return ValueError(
                "it does not match its annotation; the details are omitted because the value is encrypted"
            )
        if not isinstance(error, ValidationError):
            return ValueError(str(error) if isinstance(error, ValueError) else repr(error))
        first, remedy = error.errors()[0], ""
        if is_sender and first["type"].endswith("_type"):
            given = "None" if first["input"] is None else type(first["input"]).__name__
            remedy = f", not {given}. Convert it, or use an annotation that allows {given}"
        return ValueError(_describe_error(first) + remedy)


def _resolve_lazy(value: Any, path: Path) -> Any:
    """Return `value` with strings for Django's lazy translations, and reject the iterators in it."""
    if type(value) is dict:
        return {key: _resolve_lazy(item, (*path, f"[{key!r}]")) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_resolve_lazy(item, (*path, f"[{index}]")) for index, item in enumerate(value))
    if isinstance(value, Iterator):
        # pydantic would consume it, and a union would give its second member only the remaining items.
        raise ValueChanged(path, "is an iterator, which can be read only once. Pass a list")
    is_lazy = isinstance(value, getattr(sys.modules.get("django.utils.functional"), "Promise", ()))
    return text if is_lazy and value == (text := str(value)) else value


def _mark_unsupported(_value: object) -> str:
    return UNSUPPORTED


def _check_schema(schema: Any) -> None:
    """Raise `TypeError` if a pydantic schema requires code, or an arbitrary class that it cannot convert."""
    if isinstance(schema, dict):
        kind = str(schema.get("type"))
        if kind in ("default", "json-or-python") or kind.startswith("function-") or "serialization" in schema:
            return
        if kind in ("is-instance", "is-subclass", "callable"):
            raise TypeError(f"JSON cannot represent {getattr(schema.get('cls'), '__name__', kind)}")
        schema = [member for name, member in schema.items() if name not in ("metadata", "strict_schema")]
    for member in schema if isinstance(schema, list) else ():
        _check_schema(member)


def _list_errors(parts: list[tuple[TypeAdapter[Any], Any]], **strictness: Any) -> Iterator[Any]:
    for adapter, plain in parts:
        try:
            adapter.validate_json(json.dumps(plain), by_name=True, **strictness)
        except ValidationError as error:
            yield from error.errors(include_url=False)


def _describe_error(error: Mapping[str, Any]) -> str:
    """Return an item of a `ValidationError` as one line that omits the value."""
    return ": ".join(filter(None, (".".join(map(str, error["loc"])), error["msg"])))


def _list_members(value: Any, path: tuple[str | None, ...] = ()) -> Iterator[tuple[tuple[Any, ...], type]]:
    """Yield the path and type of a JSON value and of its members. None stands for any index of an array."""
    yield path, float if type(value) is int else type(value)
    if isinstance(value, dict):
        for key, member in value.items():
            yield from _list_members(member, (*path, key))
    elif isinstance(value, list):
        for member in value:
            yield from _list_members(member, (*path, None))


def _spell_nonfinite(value: Any) -> Any:
    """Replace NaN and infinity, which JSON lacks, with the strings that pydantic accepts for a float."""
    if isinstance(value, dict):
        return {key: _spell_nonfinite(member) for key, member in value.items()}
    if isinstance(value, list):
        return [_spell_nonfinite(member) for member in value]
    return json.dumps(value) if isinstance(value, float) and not math.isfinite(value) else value
