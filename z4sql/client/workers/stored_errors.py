"""Describes the exception of a step as JSON, and rebuilds it in a later attempt.

The description is untrusted. Rebuilding imports nothing and calls no constructor: it uses only exception
classes that the process has already loaded, and Python literals.
"""

from __future__ import annotations

import ast
import math
import sys
from contextlib import suppress
from datetime import date, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import PurePath
from types import MemberDescriptorType
from typing import Any, Final, NoReturn, TypedDict
from uuid import UUID

from z4sql.client.errors import Dead, PublicText, format_error

REMEDY: Final = "Catch the exception inside the step's function, and return a value instead"
_MAX_TEXT_CHARACTERS: Final = 500
_MAX_VALUE_CHARACTERS: Final = 1_000
"""The space for the arguments and attributes of one exception."""

_Value = str | dict[str, str]
"""A literal, or the text and the integer attributes of any other object, such as a response's status code."""
_TEXT: Final = "_text"
_PRINTABLE: Final = (Decimal, UUID, date, timedelta, Enum, PurePath, OSError)


class StoredError(TypedDict):
    """The description of an exception."""

    classes: list[str]
    """The class and its bases, as ``MODULE:NAME``."""
    is_global: bool
    """Whether the class could be found by its name."""
    message: str
    args: list[_Value]
    attributes: dict[str, _Value]
    members: list[StoredError]
    """The exceptions of a group."""
    is_complete: bool


class _Remnant:
    """Replaces an object that was not stored, and fails if the task depends on it."""

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("__"):
            raise AttributeError(name)
        self._fail()

    def _fail(self, *_: object) -> NoReturn:
        raise Dead(PublicText(f"the task uses a part of a step's exception that was not stored. {REMEDY}"))

    __bool__ = __eq__ = __hash__ = __iter__ = __getitem__ = __len__ = __call__ = _fail

    def __str__(self) -> str:
        return str(getattr(self, _TEXT))

    def __format__(self, specification: str) -> str:
        return self._fail() if specification else str(self)

    def __repr__(self) -> str:
        return "<not stored>"


def describe(error: BaseException) -> StoredError:
    """Return the description of `error`."""
    space = _MAX_VALUE_CHARACTERS

    def convert(value: object) -> _Value:
        nonlocal space
        with suppress(RecursionError, ValueError):
            if _is_literal(value) and len(text := repr(value)) <= min(space, _MAX_TEXT_CHARACTERS):
                space -= len(text)
                return text
        fields = getattr(value, "__dict__", {}).items()
        parts = {name: repr(item) for name, item in fields if type(item) is int and not name.startswith("_")}
        # The text of other objects may have credentials that the exception's message omits.
        if isinstance(value, _PRINTABLE) and isinstance(stored := convert(str(value)), str):
            parts[_TEXT] = stored
        return parts

    kind, message = type(error), format_error(error)
    members = list(map(describe, error.exceptions)) if isinstance(error, BaseExceptionGroup) else []
    args = [] if members else list(map(convert, error.args))
    # An empty slot of a built-in class reads as None, but behaves differently once it is set.
    slots = {name: value for name in _list_slots(kind) if (value := getattr(error, name, None)) is not None}
    attributes = {name: convert(value) for name, value in (slots | vars(error)).items() if name[:2] != "__"}
    return StoredError(
        classes=[_name(base) for base in kind.__mro__ if issubclass(base, Exception)][:-1],
        is_global=_find_global(_name(kind)) is kind,
        message=message[:_MAX_TEXT_CHARACTERS],
        args=args,
        attributes=attributes,
        members=members,
        is_complete=len(message) <= _MAX_TEXT_CHARACTERS
        and error.__cause__ is None
        and all(isinstance(value, str) for value in (*args, *attributes.values()))
        and all(member["is_complete"] for member in members),
    )


def rebuild(stored: StoredError) -> tuple[Exception, bool]:
    """Return an exception that the same ``except`` clauses catch, and whether it has all original details.

    Raises:
        Exception: The description is invalid, or its class was removed or cannot be instantiated.
    """
    own, *_ = names = [*stored["classes"], _name(Exception)]
    module, _, name = own.partition(":")
    kind = _find_global(own)
    if kind is None and stored["is_global"] and module in sys.modules:
        raise LookupError(f"the exception class {module}.{name} does not exist")
    members = [rebuild(member) for member in stored["members"]]
    leaves = [error for error, _ in members]
    is_complete = stored["is_complete"] and all(is_whole for _, is_whole in members)
    if kind is not None and format_error(error := _instantiate(kind, stored, leaves)) == stored["message"]:
        return error, is_complete
    # The message needs an object that was not stored, the class is local, or only the step imports it.
    found = [kind] if kind else [one for each in names for one in _find_loaded(each)]
    bases = tuple(one for one in found if not any(one in other.__mro__[1:] for other in found))
    namespace = {"__module__": module, "__qualname__": name, "__str__": lambda _: stored["message"]}
    kind = type(name.rpartition(".")[2], bases, namespace | {"_is_rebuilt": True})
    return _instantiate(kind, stored, leaves), False


def _instantiate(kind: Any, stored: StoredError, members: list[Exception]) -> Exception:
    error: Exception
    if members:
        error = BaseExceptionGroup.__new__(kind, str(_load(stored["attributes"]["message"])), members)
        return _restore(error, stored, skipped=("message", "exceptions"))
    if native := next((base for base in kind.__mro__ if base.__module__.startswith("pydantic_core")), None):
        error = native.__new__(kind, stored["message"], [])
        vars(error).update(dict.fromkeys(("errors", "error_count", "json"), _Remnant()))
    else:
        error = next(base for base in kind.__mro__ if base.__module__ == "builtins").__new__(kind)
    object.__setattr__(error, "args", tuple(map(_load, stored["args"])))
    return _restore(error, stored)


def _restore(error: Exception, stored: StoredError, skipped: tuple[str, ...] = ()) -> Exception:
    slots = _list_slots(type(error))
    for name, value in stored["attributes"].items():
        if name in slots and name not in skipped:
            object.__setattr__(error, name, _load(value))
        elif name not in skipped:
            vars(error)[name] = _load(value)
    return error


def _load(value: _Value) -> object:
    if isinstance(value, str):
        return ast.literal_eval(value)
    remnant = _Remnant()
    vars(remnant).update({name: ast.literal_eval(text) for name, text in value.items()})
    return remnant


def _is_literal(value: Any) -> bool:
    if type(value) in (list, tuple, set, dict):
        return all(map(_is_literal, value.items() if type(value) is dict else value))
    return (
        value is None
        or type(value) in (str, bytes, int, bool)
        or (type(value) is float and math.isfinite(value))
    )


def _list_slots(kind: type) -> list[str]:
    fields = (field for base in kind.__mro__ for field in vars(base).items())
    return [name for name, field in fields if isinstance(field, MemberDescriptorType) and name[:2] != "__"]


def _name(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def _find_global(name: str) -> type[Exception] | None:
    module, _, path = name.partition(":")
    found: object = sys.modules.get(module)
    for part in path.split("."):
        # `getattr` could make a module import something.
        found = getattr(found, "__dict__", {}).get(part)
    return found if isinstance(found, type) and issubclass(found, Exception) else None


def _find_loaded(name: str) -> list[type[Exception]]:
    """Return all classes with a name. Each call of a function creates its local classes again."""
    kinds = [Exception]
    for kind in kinds:
        kinds += [one for one in type.__subclasses__(kind) if "_is_rebuilt" not in vars(one)]
    return [kind for kind in dict.fromkeys(kinds) if _name(kind) == name]
