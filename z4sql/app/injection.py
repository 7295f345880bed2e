"""Separates the parameters that the caller of a task passes from those that a decorator injects."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial, update_wrapper
from typing import Any, get_type_hints

from z4sql.client.hook_checks import read_signature


class QueuedCall:
    """The part of a function's signature that a task stores.

    An omitted parameter that has a default needs no special treatment. One without a default counts as
    injected if the function is decorated, and its annotation names a dependency or cannot be stored.

    Attributes:
        stand_in: A function with the annotations of the original, and with only the stored parameters.
    """

    def __init__(self, function: Callable[..., Any]) -> None:
        self.stand_in = self._function = function
        self._first_keyword: int | None = None
        """The position of the first injected parameter, from which the arguments are passed by name."""
        inner, is_decorated = function, False
        while isinstance(inner, partial) or hasattr(inner, "__wrapped__"):
            is_decorated |= hasattr(inner, "__wrapped__")
            inner = inner.func if isinstance(inner, partial) else inner.__wrapped__
        if not (inspect.isroutine(inner) or inspect.isclass(inner)):
            inner = type(inner).__call__
        if inner is function:
            return
        signature, hints = read_signature(function), {}
        with suppress(Exception):  # The serializer reports annotations that cannot be resolved.
            hints = get_type_hints(inner, include_extras=True) if is_decorated else {}
        parameters = list(signature.parameters.values())
        stored = [item for item in parameters if not _is_injected(item, hints)]
        can_name_all = all(item.kind not in (item.POSITIONAL_ONLY, item.VAR_POSITIONAL) for item in stored)
        if len(stored) < len(parameters) and can_name_all:
            self._first_keyword = next(at for at, item in enumerate(parameters) if _is_injected(item, hints))
        if len(stored) < len(parameters) or not inspect.isroutine(inspect.unwrap(function)):
            self.stand_in = update_wrapper(lambda: None, inner)
            vars(self.stand_in)["__signature__"] = signature.replace(parameters=stored)

    def __call__(self, bound: inspect.BoundArguments) -> Any:
        """Call the function with arguments that are bound to the signature of `stand_in`."""
        args, at = bound.args, self._first_keyword
        if at is None:
            return self._function(*args, **bound.kwargs)
        named = dict(list(zip(bound.signature.parameters, args, strict=False))[at:])
        return self._function(*args[:at], **named, **bound.kwargs)


def _is_injected(parameter: inspect.Parameter, hints: Mapping[str, Any]) -> bool:
    is_variadic = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    if is_variadic or parameter.default is not parameter.empty or parameter.name not in hints:
        return False
    hint = hints[parameter.name]
    # The markers of FastDepends, FastAPI and Taskiq have this attribute.
    if any(hasattr(marker, "dependency") for marker in getattr(hint, "__metadata__", ())):
        return True
    try:
        from pydantic import PydanticSchemaGenerationError, TypeAdapter
    except ImportError:
        return False
    try:
        TypeAdapter(hint)
    except PydanticSchemaGenerationError:
        return True
    return False
