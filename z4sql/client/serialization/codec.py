"""Stores one value as pydantic's JSON for its annotation, after checking that it loads as an equal value."""

from __future__ import annotations

import inspect
import json
import math
import sys
from collections import Counter
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import chain
from types import NoneType, UnionType
from typing import Any, Final, Union, get_args, get_origin

import pydantic_core
from pydantic import PydanticSchemaGenerationError, PydanticUserError, TypeAdapter, ValidationError

from z4sql.client.serialization.annotations import get_class, is_record, list_alternatives, walk
from z4sql.client.serialization.equality import (
    IS_ITERATOR,
    Path,
    TypeChanged,
    ValueChanged,
    check_conversion,
    check_equal,
    dump_builtin,
    is_identical,
    read_fields,
    to_json,
)
from z4sql.client.serialization.tags import (
    NEEDS_ENCRYPTION,
    UNSUPPORTED,
    TagReader,
    add_tags,
    get_adapter,
    may_have_tags,
    validate_built,
)
from z4sql.proto.fields import CLASS_TAG

_SCALARS: Final = (str, int, float, bool, NoneType)
_CLASS_MARKER: Final = CLASS_TAG.encode()
_USE_SUPPORTED: Final = "Use a dataclass, a pydantic model or plain JSON values such as an ID"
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
        self._annotation = annotation
        self._name = name
        self._is_confidential = is_confidential

        try:
            self._adapter: TypeAdapter[Any] = TypeAdapter(annotation)
        except PydanticUserError as error:
            remedy = _USE_SUPPORTED if isinstance(error, PydanticSchemaGenerationError) else error.message
            raise TypeError(
                f"{name} has the unsupported type {inspect.formatannotation(annotation)}. {remedy}"
            ) from error
        self._kinds = list_alternatives(annotation)

        # These types bypass pydantic. Unlike `_kinds`, `members` retains `Annotated`, which may validate.
        members = get_args(annotation) if get_origin(annotation) in (Union, UnionType) else (annotation,)
        self._scalars: tuple[Any, ...] = ()
        if annotation is Any:
            self._scalars = _SCALARS
        elif all(member in _SCALARS for member in members):
            self._scalars = members

    def is_plain_scalar(self, value: Any) -> bool:
        """Return True if `value` is valid and survives JSON unchanged, so that it needs no further check."""
        kind = type(value)
        if kind not in self._scalars:
            return False

        if kind is str:
            return str.isascii(value)
        if kind in (int, bool):
            return int.bit_length(value) < 64
        if kind is float:
            return math.isfinite(value)
        return value is None

    def encode(self, value: Any) -> Any:
        """Return the JSON of `value`, from which `decode` has been checked to restore it.

        Raises:
            ValueError: The value is invalid, or a part of it cannot be stored.
        """
        if self.is_plain_scalar(value) or self._is_own_json(value):
            return value
        try:
            return self._convert(value)
        except Exception as error:  # A validator may raise anything.
            raise self._explain(error, self._is_confidential, is_sender=True) from None

    def decode(self, stored: Any, source: bytes, is_decrypted: bool = False) -> Any:
        """Return the value for JSON that another version of the code, or an attacker, may have written.

        `source` is the document that contains `stored`.

        Raises:
            ValueError: The value is invalid, or loading it would drop a field or change a JSON type. The
                message does not quote a value that `is_decrypted`.
        """
        if self._annotation is Any and _CLASS_MARKER not in source:
            return stored
        try:
            return stored if self.is_plain_scalar(stored) else self._load(stored)
        except Exception as error:  # A validator may raise anything.
            raise self._explain(error, is_decrypted or self._is_confidential, is_sender=False) from None

    def check_defined(self) -> None:
        """Raise pydantic's error if a class in the annotation refers to an undefined name."""
        self._adapter.core_schema.get("type")

    def check_storable(self) -> None:
        """Raise `TypeError` if the annotation names a class whose instances `encode` rejects."""
        for kind in chain(*self._unions):
            if hasattr(kind, "get_secret_value") and not self._is_confidential:
                raise TypeError(f"{kind.__name__} {NEEDS_ENCRYPTION}")
        _check_schema(self._adapter.core_schema)

    def _is_own_json(self, value: Any) -> bool:
        """Return True if `value` loads from its own JSON. This is the fast path for containers."""
        with suppress(Exception):  # The slow path reports the error.
            expected = dump_builtin(value)  # This rejects an iterator, which pydantic would consume.
            if self._annotation is Any:
                # pydantic is faster, but also writes sets and bytes, which only an annotation would restore.
                text = pydantic_core.to_json(value, inf_nan_mode="null")
            else:
                text = to_json(value)
            return not may_have_tags(text) and dump_builtin(self._validate(text)) == expected
        return False

    def _convert(self, value: Any) -> Any:
        """Validate `value`, check that the validation lost nothing, and return the JSON with its tags."""
        classes = list(map(get_class, self._kinds))
        if type(value) is tuple and Sequence in classes and tuple not in classes:
            value = list(value)  # pydantic retains a tuple for `Sequence`, but would load it as a list.
        value = _resolve_lazy(value, ())

        check = check_equal if self._has_class_or_mapping else check_conversion
        valid = self._settle(self._adapter.validate_python(value))
        check(value, valid)

        with suppress(ValueError):
            return self._encode_valid(valid, by_alias=True)
        # A model cannot read the key that it writes for a field with only a ``serialization_alias``.
        return self._encode_valid(valid, by_alias=False)

    def _encode_valid(self, valid: Any, *, by_alias: bool) -> Any:
        """Return the JSON of a valid value with its tags, after checking that it loads as an equal value."""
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
            received = self._load(json.loads(to_json(stored)))
            check_equal(valid, received)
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
        """Return the value for the JSON `stored`, unless pydantic would ignore or coerce a member."""
        reader = TagReader()
        if self._annotation is Any:
            _, built = reader.read(stored, self._kinds)
            return built

        # `plain` is the JSON without its tags. In `built`, the tagged parts are already objects.
        text = json.dumps(stored).encode()
        plain = stored
        if may_have_tags(text):
            plain, built = reader.read(stored, self._kinds)

        if plain is stored or plain == stored:
            loaded = self._validate(text)
        else:
            loaded = self._settle(validate_built(self._adapter, built))

        # Nothing was lost if the value, or else its own JSON, is identical to the JSON that was read.
        if is_identical(loaded, plain):
            return loaded
        dumped = self._dump(loaded)
        if not is_identical(dumped, plain):
            selected = [(get_adapter(kind), part) for kind, part in reader.selected]
            self._check_differences(plain, dumped, [(self._adapter, plain), *selected])
        return loaded

    def _settle(self, value: Any) -> Any:
        """Replace pydantic's iterators for `Iterable`, which can be read only once, with lists."""
        if not self._is_lazy:
            return value

        if is_record(value):
            # This rejects an iterator in a field, because the next step would consume it.
            self._settle(_resolve_lazy(read_fields(value), ()))

        if type(value) is dict:
            return {key: self._settle(item) for key, item in value.items()}
        if type(value) is tuple:
            return tuple(map(self._settle, value))
        if type(value) is list or type(value).__name__ == "ValidatorIterator":
            return list(map(self._settle, value))
        return value

    def _check_differences(self, plain: Any, dumped: Any, parts: list[tuple[TypeAdapter[Any], Any]]) -> None:
        """Raise `ValueError` if pydantic has ignored or coerced a member of `plain` to produce `dumped`.

        An alias or a validator can also rename or convert a member deliberately. Stricter validation of the
        `parts` distinguishes these cases, because it still accepts such a member.
        """
        sent = Counter(_list_members(plain))
        kept = Counter(_list_members(dumped))

        # A member may have been ignored if its path occurs less often than before.
        sent_paths = Counter(path for path, _ in sent.elements())
        kept_paths = Counter(path for path, _ in kept.elements())
        dropped_paths = sent_paths - kept_paths
        dropped_fields = {path[-1]: path for path in dropped_paths if path[-1] is not None}
        if dropped_fields:
            self._reject_unknown_fields(dropped_fields, parts)

        # A member may have been coerced if its path remains, but with another type.
        coerced_keys = {_find_last_key(path) for path, _ in sent - kept if path not in dropped_paths}
        if coerced_keys:
            for error in _list_errors(parts, strict=True):
                # A member without a key cannot be matched to a location, so any error counts.
                if None in coerced_keys or not coerced_keys.isdisjoint(error["loc"]):
                    raise ValueError(_describe_error(error))

    def _reject_unknown_fields(
        self, paths_by_key: Mapping[str, tuple[str | None, ...]], parts: list[tuple[TypeAdapter[Any], Any]]
    ) -> None:
        """Raise `ValueError` if a member in `paths_by_key` was dropped because no class has such a field."""
        # The option ``extra`` reaches neither a model's __init__ nor a lazy iterable.
        if self._is_lazy or self._has_custom_init:
            first_path = next(iter(paths_by_key.values()))
            location = ".".join(key for key in first_path if key)
            raise ValueError(f"unknown field {location!r}")

        for error in _list_errors(parts, extra="forbid"):
            is_unknown = error["type"] in ("extra_forbidden", "unexpected_keyword_argument")
            if is_unknown and error["loc"][-1] in paths_by_key:
                location = ".".join(map(str, error["loc"]))
                raise ValueError(f"unknown field {location!r}")

    @cached_property
    def _unions(self) -> list[list[Any]]:
        """The classes that the annotation allows at each of its positions."""
        self.check_defined()
        return [[*map(get_class, kinds)] for kinds in walk(self._annotation)]

    @cached_property
    def _has_class_or_mapping(self) -> bool:
        """True if a union allows a record and a mapping, so that converting a mapping would be a guess."""
        for kinds in self._unions:
            if any(map(is_record, kinds)) and any(kind in _MAPPINGS for kind in kinds):
                return True
        return False

    @cached_property
    def _is_lazy(self) -> bool:
        return any(Iterable in kinds or Generator in kinds for kinds in self._unions)

    @cached_property
    def _has_custom_init(self) -> bool:
        return any(getattr(kind, "__pydantic_custom_init__", False) for kind in chain(*self._unions))

    def _explain(self, error: Exception, is_confidential: bool, *, is_sender: bool) -> ValueError:
        """Return the error for a rejected value. It has no cause, because pydantic's errors quote values."""
        if isinstance(error, ValueChanged):
            remedy = self._advise(error.value, error.path) if isinstance(error, TypeChanged) else ""
            return ValueError(error.describe(self._name, is_confidential) + remedy)

        if is_confidential:
            return ValueError(
                "it does not match its annotation; the details are omitted because the value is encrypted"
            )
        if not isinstance(error, ValidationError):
            return ValueError(str(error) if isinstance(error, ValueError) else repr(error))

        # Only the sender can correct a value of the wrong type, so only its error has a remedy.
        first = error.errors()[0]
        remedy = ""
        if is_sender and first["type"].endswith(("_type", "none_required")):
            given = "None" if first["input"] is None else type(first["input"]).__name__
            remedy = f", not {given}{self._advise(first['input'], ())}"
        return ValueError(_describe_error(first) + remedy)

    def _advise(self, value: Any, path: Path) -> str:
        """Return the remedy for a part of the wrong type. An annotation that it names has been tried."""
        if value is None:
            return ". Convert it, or use an annotation that allows None"

        # Suggest the most specific class that works as an annotation. The last one, `object`, is omitted.
        label = path[-1] if path else ""
        for kind in type(value).__mro__[:-1]:
            with suppress(Exception):  # A validator may raise anything.
                Codec(kind, self._name, self._is_confidential)._convert(value)
                if label == ".keys()":
                    return f". Annotate the dictionary as dict[{kind.__name__}, Any], or convert its keys"
                has_string_key = label.startswith(("['", '["'))
                place = " in a TypedDict or a model" if has_string_key else ""
                return f". Annotate it as {kind.__name__} alone{place}, or convert it"

        if hasattr(type(value), "tolist"):  # The items of a NumPy array are not Python's numbers.
            return ". Convert it with tolist()"
        if type(value) is list:
            return ". Annotate it as list[...] with the class of its items"
        # The items of a data frame or a mapping are only its keys.
        if isinstance(value, Iterable) and not hasattr(type(value), "keys"):
            return ". Convert it with list(...)"
        return f". {_USE_SUPPORTED}"


def _resolve_lazy(value: Any, path: Path) -> Any:
    """Return `value` with strings for Django's lazy translations, and reject the iterators in it."""
    if type(value) is dict:
        return {key: _resolve_lazy(item, (*path, f"[{key!r}]")) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_resolve_lazy(item, (*path, f"[{index}]")) for index, item in enumerate(value))

    if isinstance(value, Iterator):
        # pydantic would consume it, and a union would give its second member only the remaining items.
        raise ValueChanged(path, IS_ITERATOR)

    # No value is an instance of the empty tuple, which applies if the application has not imported Django.
    promise_class = getattr(sys.modules.get("django.utils.functional"), "Promise", ())
    if isinstance(value, promise_class):
        text = str(value)
        if value == text:  # A promise may also stand for another type than a string.
            return text
    return value


def _mark_unsupported(_value: object) -> str:
    return UNSUPPORTED


def _check_schema(schema: Any) -> None:
    """Raise `TypeError` if a pydantic schema requires code, or an arbitrary class that it cannot convert."""
    if isinstance(schema, dict):
        kind = str(schema.get("type"))

        # These parts are accepted without checking the schemas that they contain.
        if kind in ("default", "json-or-python") or kind.startswith("function-") or "serialization" in schema:
            return
        if kind in ("is-instance", "is-subclass", "callable"):
            raise TypeError(f"JSON cannot represent {getattr(schema.get('cls'), '__name__', kind)}")

        for name, member in schema.items():
            if name not in ("metadata", "strict_schema"):
                _check_schema(member)
    elif isinstance(schema, list):
        for member in schema:
            _check_schema(member)


def _list_errors(parts: list[tuple[TypeAdapter[Any], Any]], **strictness: Any) -> Iterator[Any]:
    """Yield the errors of validating the JSON of each part again, with pydantic's options `strictness`."""
    for adapter, plain in parts:
        try:
            adapter.validate_json(json.dumps(plain), by_name=True, **strictness)
        except ValidationError as error:
            yield from error.errors(include_url=False)


def _describe_error(error: Mapping[str, Any]) -> str:
    """Return an item of a `ValidationError` as one line that omits the value."""
    location = ".".join(map(str, error["loc"]))
    return ": ".join(part for part in (location, error["msg"]) if part)


def _find_last_key(path: tuple[str | None, ...]) -> str | None:
    """Return the innermost key in a path of `_list_members`, or None if it has no nonempty key."""
    return next((key for key in reversed(path) if key), None)


def _list_members(value: Any, path: tuple[str | None, ...] = ()) -> Iterator[tuple[tuple[Any, ...], type]]:
    """Yield the path and type of a JSON value and of its members. None stands for any index of an array.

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


def _spell_nonfinite(value: Any) -> Any:
    """Replace NaN and infinity, which JSON lacks, with the strings that pydantic accepts for a float."""
    if isinstance(value, dict):
        return {key: _spell_nonfinite(member) for key, member in value.items()}
    if isinstance(value, list):
        return [_spell_nonfinite(member) for member in value]
    if isinstance(value, float) and not math.isfinite(value):
        return json.dumps(value)
    return value
