"""Python functions that the engine calls by a name, and the types that it calls them with."""

from __future__ import annotations

import pkgutil
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from functools import cache, wraps
from importlib import import_module
from types import NoneType
from typing import Any, Final, TypeVar, get_args, get_type_hints

P = TypeVar("P", bound=Callable[..., object])


@dataclass(slots=True, frozen=True)
class PythonCode:
    """What the engine calls ``name``. ``over_columns``: with Arrow arrays, else with a row's values."""

    name: str
    call: Callable[..., Any]
    arguments: tuple[str, ...]
    result: str
    warns: bool
    over_columns: bool
    copies: int = 0
    """Memory that one call needs, as a multiple of the length of its string arguments."""


_known: dict[str, PythonCode] = {}

_TYPES: Final = {
    str: "VARCHAR",
    int: "BIGINT",
    float: "DOUBLE",
    bool: "BOOLEAN",
    bytes: "BLOB",
    datetime: "TIMESTAMP",
    list[list[str | None]]: "VARCHAR[][]",
}


def in_python(name: str, *, warns: bool = False, copies: int = 32) -> Callable[[P], P]:
    """Register a function that the engine calls for each row, by the types of its parameters.

    One with a parameter that may be None gets NULLs; of all others NULL makes NULL. ``warns``: the engine has
    to call it as often as rows ask for it, and only then. ``copies``: see `PythonCode`. The default
    is enough for a function that creates an object for every few characters, as a JSON parser does.
    """

    def register(call: P) -> P:
        hints = get_type_hints(call)
        result, *parameters = _engine_type(hints.pop("return")), *map(_engine_type, hints.values())
        takes_null = any(NoneType in get_args(hint) for hint in hints.values())
        _known[name] = PythonCode(
            name, call if takes_null else _on_null_null(call), tuple(parameters), result, warns, False, copies
        )
        return call

    return register


def over_columns(name: str, arguments: str, result: str, *, warns: bool = True) -> Callable[[P], P]:
    """Register what the engine calls with Arrow arrays. ``arguments``: types, with spaces between."""

    def register(call: P) -> P:
        _known[name] = PythonCode(name, call, tuple(arguments.split()), result, warns, True)
        return call

    return register


def _engine_type(hint: Any) -> str:
    inner = [each for each in get_args(hint) if each is not NoneType]
    return _TYPES[hint] if hint in _TYPES else _TYPES[inner[0]]


def _on_null_null(call: Callable[..., Any]) -> Callable[..., Any]:
    # The engine counts the parameters of what is registered: `wraps` shows it those of the implementation.
    @wraps(call)
    def unless_null(*arguments: object) -> Any:
        return None if None in arguments else call(*arguments)

    return unless_null


@cache
def load_domains() -> None:
    """Every domain registers its functions when it is imported."""
    package = import_module(__name__.rpartition(".")[0])
    for module in pkgutil.iter_modules(package.__path__):
        import_module(f"{package.__name__}.{module.name}")


def python_code() -> list[PythonCode]:
    """All that the engine may call."""
    load_domains()
    return list(_known.values())
