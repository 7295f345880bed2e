"""Stores a value as readable JSON and, if that would arrive as another value, a note about its types.

A note is a list. It is empty for a plain value, and otherwise starts with the name of a class:

- ``["datetime", "Europe/Berlin", 1]`` has the zone and the fold. The name of a fixed zone is in a list.
- ``["tuple", NOTES]`` and ``["dict", NOTES, KEY_NOTES]`` have a note for each item, or one for all of them.
- ``["Quote", {"discount": NOTE}, SET]`` has notes for the fields that the class's own JSON would change,
  and the names of the fields that a model has set.
- ``["Color", NOTE]`` stands for a class that wraps one value, such as an enum.
- ``["as annotated"]`` marks JSON that only needs the conversion that its annotation asks for.

Notes are untrusted. They can name only a standard type, or a class that the annotation leads to.
"""

from __future__ import annotations

import dataclasses
import json
import math
import re
from collections import Counter, OrderedDict, deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from copy import deepcopy
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from functools import cached_property
from itertools import cycle
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

from z4sql.client.serialization.annotations import (
    SCALARS,
    NeedsPydantic,
    convert,
    get_class,
    has_rivals,
    is_standard,
    resolve_fields,
    walk,
)
from z4sql.client.serialization.converters import Converter, get_converter, list_members
from z4sql.client.serialization.equality import (
    Path,
    ValueChanged,
    check_conversion,
    check_equal,
    identify_zone,
    is_equal,
    is_identical,
    is_plain,
    is_record,
    label_field,
    read_fields,
    to_json,
)

Note = list[Any]
_SEQUENCES: Final = (list, tuple, set, frozenset, deque)
_MAPPINGS: Final = (dict, OrderedDict, Counter)
_LEAVES: Final[dict[Any, Any]] = {
    float: (json.dumps, float),
    Decimal: (str, Decimal),
    UUID: (str, UUID),
    date: (date.isoformat, date.fromisoformat),
    bytes: (lambda value: value.decode("latin-1"), lambda text: text.encode("latin-1")),
    timedelta: (lambda span: [span.days, span.seconds, span.microseconds], lambda parts: timedelta(*parts)),
}
"""The functions that convert each standard type to and from JSON."""
_STANDARD: Final = {kind.__name__: kind for kind in (*_SEQUENCES, *_MAPPINGS, *_LEAVES, datetime, time)}
_ABSTRACT: Final = ("collections", "typing")
_QUOTED: Final = "json key"
"""The name in the note of a key that is stored as JSON text, because its JSON is not a string."""
AS_ANNOTATED: Final[Note] = ["as annotated"]
"""The note of a value such as a tuple, which a 0.4.0 worker without pydantic would pass on as JSON."""
_NEEDS_ENCRYPTION: Final = "is a secret, which requires the task option encrypt"


class Codec:
    """Encodes and decodes the values of one annotation exactly."""

    def __init__(self, converter: Converter, is_confidential: bool, classes: Iterable[Any] = ()) -> None:
        """Create a codec that stores secrets if `is_confidential`. Its notes may also name `classes`."""
        self.converter = converter
        self.is_confidential = is_confidential
        self.annotations = converter.annotation, *classes

    def encode(self, value: Any) -> tuple[Any, Note | None]:
        """Return the JSON of `value`, and its note if it needs one. `decode` has been checked to restore it.

        Raises:
            ValueChanged: A part of the value cannot be stored.
            Exception: The value is invalid. A validator may raise anything.
        """
        converter = self.converter
        if converter.is_plain_scalar(value):
            return value, None
        with suppress(ValueError):
            if is_plain(value) and converter.keeps(value):
                return value, None
        if converter.accepts_iterator and isinstance(value, Iterator):
            value = list(value)
        check_conversion(value, valid := converter.validate(value))
        if not converter.has_rivals or is_plain(valid):
            with suppress(Exception):
                dumped = json.loads(to_json(converter.dump(valid)))
                check_equal(valid, converter.load(dumped))
                try:  # A receiver without pydantic must not get another value either.
                    check_equal(valid, convert(dumped, converter.annotation))
                except NeedsPydantic as error:
                    if not issubclass(error.args[0], str | float | int | dict):
                        return dumped, None
                return dumped, None if is_identical(valid, dumped) else AS_ANNOTATED
        text = to_json(_Translator(self).describe(valid, ()))
        check_equal(valid, self.decode(*json.loads(text)))
        dumped, note = json.loads(text)
        return dumped, note

    def decode(self, dumped: Any, note: Note | None) -> Any:
        """Return the value for a result of `encode`, which another version of the code may have produced.

        Raises:
            Exception: The value is invalid, or would change. A validator may raise anything.
        """
        if note in (None, AS_ANNOTATED):
            return self.converter.load(dumped)
        built = _Translator(self).build(dumped, note or [])
        check_equal(built, valid := self.converter.validate(built))
        return valid

    def check_storable(self) -> None:
        """Raise `TypeError` if the annotation names a class whose instances `encode` rejects."""
        has_pydantic = self.converter.adapter is not None
        for kind in (get_class(kind) for kinds in walk(self.converter.annotation) for kind in kinds):
            if not isinstance(kind, type) or kind in (Any, *_STANDARD.values()):
                continue
            if hasattr(kind, "get_secret_value") and not self.is_confidential:
                raise TypeError(f"{kind.__name__} {_NEEDS_ENCRYPTION}")
            is_code = kind.__name__ in ("type", "Callable") or issubclass(kind, Iterator)
            is_known = is_record(kind) or issubclass(kind, str | int | float | tuple | dict | Enum)
            is_base = any(kind in known.__mro__ for known in SCALARS) or kind.__module__.startswith(_ABSTRACT)
            if (is_code and is_standard(kind)) or not (has_pydantic or is_known or is_base):
                raise TypeError(f"JSON cannot represent {kind.__name__}")
        if has_pydantic:
            _check_schema(self.converter.adapter.core_schema)


def _check_schema(schema: Any) -> None:
    """Raise `TypeError` if a pydantic schema requires an arbitrary class that it cannot convert."""
    if isinstance(schema, dict):
        kind = str(schema.get("type"))
        if kind in ("default", "json-or-python") or kind.startswith("function-") or "serialization" in schema:
            return
        if kind == "is-instance":
            raise TypeError(f"JSON cannot represent {schema['cls'].__name__}")
        schema = [member for name, member in schema.items() if name not in ("metadata", "strict_schema")]
    for member in schema if isinstance(schema, list) else ():
        _check_schema(member)


class _Translator:
    """Converts one value to and from its JSON and its note."""

    def __init__(self, codec: Codec) -> None:
        self._codec = codec

    @cached_property
    def _classes(self) -> dict[str, Any]:
        """The classes that a note may name. A name has the module only if it must, so classes can move."""
        found = walk(*self._codec.annotations, with_subclasses=True)
        kinds = {get_class(kind) for kinds in found for kind in kinds if isinstance(get_class(kind), type)}
        named = [(kind.__qualname__, kind) for kind in kinds if not is_standard(kind)]
        named += [(f"{kind.__module__}.{name}", kind) for name, kind in named]
        counts = Counter([*_STANDARD, *(name for name, _ in named)])
        return {name: kind for name, kind in named if counts[name] == 1}

    def _get_converter(self, kind: type) -> Converter:
        converter_class: Any = type(self._codec.converter)
        return get_converter(converter_class, kind)

    def describe(self, value: Any, path: Path) -> tuple[Any, Note]:
        """Return the JSON and the note of `value`, or raise `ValueChanged`."""
        kind = type(value)
        if kind in SCALARS and (kind is not float or math.isfinite(value)):
            if not is_plain(value):
                raise ValueChanged(
                    path, "has an unpaired surrogate" if kind is str else "has too many digits"
                )
            return value, []
        if kind in _LEAVES:
            return _LEAVES[kind][0](value), [kind.__name__]
        if kind in (datetime, time):
            if not isinstance(zone := identify_zone(value), str | tuple | None):
                raise ValueChanged(path, f"has a time zone of type {type(zone).__name__} instead of ZoneInfo")
            zone = [zone[1]] if isinstance(zone, tuple) else zone
            return re.sub(r"\+00:00$", "Z", value.isoformat()), [kind.__name__, zone, value.fold]
        if kind in _SEQUENCES:
            items = [self.describe(item, (*path, f"[{index}]")) for index, item in enumerate(value)]
            # The order of a set depends on the process, but a repeated request must have the same payload.
            dumped, notes = _split(sorted(items, key=to_json) if kind in (set, frozenset) else items)
            return dumped, [kind.__name__, notes] if notes or kind is not list else []
        if kind in _MAPPINGS:
            keys, key_notes = _split([self._describe_key(key, (*path, ".keys()")) for key in value])
            if len(set(keys)) < len(keys):
                raise ValueChanged(path, "has keys of different types with the same JSON")
            dumped, notes = _split(
                [self.describe(item, (*path, f"[{key!r}]")) for key, item in value.items()]
            )
            note = [kind.__name__, notes, key_notes] if notes or key_notes or kind is not dict else []
            return dict(zip(keys, dumped, strict=True)), note
        if hasattr(kind, "get_secret_value") and not self._codec.is_confidential:
            raise ValueChanged(path, _NEEDS_ENCRYPTION)
        if not (name := next((name for name, known in self._classes.items() if known is kind), "")):
            raise ValueChanged(path, f"has the type {kind.__name__}, which no annotation names")
        if _is_wrapper(kind):
            dumped, note = self.describe(_unwrap(value), path)
            return dumped, [name, note]
        if is_record(kind):
            dumped, note = self._describe_record(value, path)
            return dumped, [name, *note]
        with suppress(Exception):
            return json.loads(to_json(self._get_converter(kind).dump(value))), [name]
        raise ValueChanged(path, f"has the type {kind.__name__}, which JSON cannot represent")

    def _describe_key(self, key: Any, path: Path) -> tuple[str, Note]:
        dumped, note = self.describe(key, path)
        return (dumped, note) if type(dumped) is str else (to_json(dumped).decode(), [_QUOTED, note])

    def _describe_record(self, value: Any, path: Path) -> tuple[Any, Note]:
        kind, fields, converter = value.__class__, read_fields(value), self._get_converter(type(value))
        dumped, loaded, set_names = {}, {}, sorted(getattr(value, "__pydantic_fields_set__", ()))
        with suppress(Exception):  # Then every field gets a note.
            dumped = json.loads(to_json(converter.dump(value)))
            loaded = read_fields(_mark_set(converter.load(dumped), set_names))
        notes = {}
        for name, field in fields.items():
            key = _get_key(kind, name, "serialization_alias")
            is_kept = name in loaded and is_equal(field, loaded[name])
            if is_kept and (is_plain(field) or not has_rivals(resolve_fields(kind).get(name))):
                continue
            dumped = dumped if isinstance(dumped, dict) else {}
            dumped[key], notes[key] = self.describe(field, (*path, label_field(value, name)))
        return dumped, [notes, set_names]

    def build(self, dumped: Any, note: Note) -> Any:
        """Return the value for a result of `describe`."""
        if note == []:
            return dumped
        name, *details = note
        if name == _QUOTED:
            return self.build(json.loads(dumped), *details)
        if (kind := _STANDARD.get(name) or self._classes.get(name)) is None:
            raise ValueError(f"unknown type {name!r}")
        if kind in _LEAVES:
            return _LEAVES[kind][1](dumped)
        if kind in (datetime, time):
            (zone, fold), fixed = details, kind.fromisoformat(dumped)
            if zone not in (None, [None]):
                zone = ZoneInfo(zone) if type(zone) is str else timezone(fixed.utcoffset(), *zone)
            value = fixed.replace(tzinfo=fixed.tzinfo if zone == [None] else zone, fold=fold)
            if value.utcoffset() != fixed.utcoffset():
                raise ValueError("the sender has other rules for the time zone; install the same tzdata")
            return value
        if kind in _SEQUENCES:
            return kind(self._build_all(dumped, *details))
        if kind in _MAPPINGS:
            keys, items = self._build_all(dumped, details[1]), self._build_all(dumped.values(), details[0])
            return kind(dict(zip(keys, items, strict=True)))
        if _is_wrapper(kind):
            inner = self.build(dumped, *details)
            check_equal(inner, _unwrap(value := kind(*inner) if hasattr(kind, "_fields") else kind(inner)))
            return value
        if is_record(kind):
            return self._build_record(kind, dumped, *details)
        return self._get_converter(kind).load(dumped)

    def _build_all(self, items: Iterable[Any], notes: list[Note]) -> list[Any]:
        return list(map(self.build, items, cycle(notes or [[]])))

    def _build_record(self, kind: Any, dumped: Any, notes: dict[str, Note], set_names: list[str]) -> Any:
        load = self._get_converter(kind).load
        value = self._build_fields(kind, dumped, notes, set_names) if notes or dumped == {} else load(dumped)
        return _mark_set(value, set_names)

    def _build_fields(
        self, kind: Any, dumped: dict[str, Any], notes: dict[str, Note], set_names: list[str]
    ) -> Any:
        """Return a record, some of whose fields have notes, after checking that it has all of them."""
        converter = self._get_converter(kind)
        names = {_get_key(kind, name, "serialization_alias"): name for name in resolve_fields(kind)}
        given = {names.get(key, key): self.build(deepcopy(dumped[key]), notes.get(key, [])) for key in dumped}
        late = [
            field.name for field in _list_dataclass_fields(kind) if not field.init and field.name in given
        ]
        # A model does not validate its defaults, so it may reject or change one that it is given.
        omitted = late + [
            name
            for name, field in getattr(kind, "model_fields", {}).items()
            if name in given and name not in set_names and is_equal(given[name], field.default)
        ]
        inputs = {
            _get_key(kind, name, "validation_alias"): given[name] for name in given if name not in omitted
        }
        has_pydantic = converter.adapter is not None
        others = {key: item for key, item in dumped.items() if key not in notes}
        if others and not has_pydantic:
            raise NeedsPydantic(kind)
        value = converter.validate(inputs, strict=False) if has_pydantic else kind(**inputs)
        noted = [names.get(key, key) for key in notes]
        for name in set(late).intersection(noted):
            object.__setattr__(value, name, given[name])
        fields = read_fields(value)
        if unknown := given.keys() - fields.keys():
            raise ValueError(f"unknown field {min(unknown)!r}")
        for name in noted:
            check_equal(given[name], fields[name], (label_field(value, name),))
        if others and Counter(list_members(others)) - Counter(
            list_members(converter.dump(value, exclude=set(noted)))
        ):
            raise ValueError(f"a field of {kind.__name__} is unknown or has another type")
        return value


def _mark_set(value: Any, names: list[str]) -> Any:
    """Return a record. If it is a model, only the fields `names` count as set."""
    if hasattr(value, "__pydantic_fields_set__"):
        object.__setattr__(value, "__pydantic_fields_set__", read_fields(value).keys() & names)
    return value


def _list_dataclass_fields(kind: Any) -> tuple[Any, ...]:
    return dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else ()


def _split(items: list[tuple[Any, Note]]) -> tuple[list[Any], list[Note]]:
    """Return the JSON values of `items`, and their notes without repeating a note that all of them have."""
    notes = [note for _, note in items]
    is_uniform = all(note == notes[0] for note in notes)
    return [dumped for dumped, _ in items], list(filter(None, notes[:1])) if is_uniform else notes


def _get_key(kind: Any, name: str, alias_kind: str) -> str:
    field = getattr(kind, "__pydantic_fields__", None) or getattr(kind, "model_fields", {})
    alias = getattr(field.get(name), alias_kind, None)
    return next((choice for choice in getattr(alias, "choices", [alias]) if isinstance(choice, str)), name)


def _is_wrapper(kind: type) -> bool:
    is_root = getattr(kind, "__pydantic_root_model__", False)
    has_content = hasattr(kind, "_fields") or hasattr(kind, "get_secret_value")
    return is_root or has_content or issubclass(kind, Enum | str | int | float)


def _unwrap(value: Any) -> Any:
    """Return the value from which the constructor of a wrapper creates `value`."""
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, int | float):
        return int.__int__(value) if isinstance(value, int) else float.__float__(value)
    if isinstance(value, tuple):
        return list(read_fields(value).values())
    return value.get_secret_value() if hasattr(value, "get_secret_value") else value.root
