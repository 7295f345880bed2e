"""Separates the parameters that the caller of a task passes from those that a decorator injects."""

from __future__ import annotations

import inspect
import traceback
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial, update_wrapper
from typing import Any, get_type_hints

from z4sql.client.errors import Misconfigured, PublicText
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
        self._injected: list[str] = []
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
        self._inner, self._injected = inner, [item.name for item in parameters if _is_injected(item, hints)]
        stored = [item for item in parameters if item.name not in self._injected]
        can_name_all = all(item.kind not in (item.POSITIONAL_ONLY, item.VAR_POSITIONAL) for item in stored)
        if self._injected and can_name_all:
            self._first_keyword = list(signature.parameters).index(self._injected[0])
        if self._injected or inspect.unwrap(function) is not inner:
            self.stand_in = update_wrapper(lambda: None, inner)
            vars(self.stand_in)["__signature__"] = signature.replace(parameters=stored)

    def check_decorators(self) -> None:
        """Raise `TypeError` if a decorator passes a surplus argument in every call."""
        from z4sql.client.source_checks import check_decorators

        stored = list(read_signature(self.stand_in).parameters.values())[: self._first_keyword]
        required = [
            one for one in stored if one.kind <= one.POSITIONAL_OR_KEYWORD and one.default is one.empty
        ]
        check_decorators(self._function, len(required))

    def __call__(self, bound: inspect.BoundArguments) -> Any:
        """Return the result of the function for arguments that are bound to the signature of `stand_in`.

        Raises:
            Misconfigured: The decorators have not supplied a parameter that the task does not store.
        """
        args, at = bound.args, self._first_keyword
        if not self._injected:
            return self._function(*args, **bound.kwargs)
        named = {} if at is None else dict(list(zip(bound.signature.parameters, args, strict=False))[at:])
        with self._check_injection():
            result = self._function(*args[:at], **named, **bound.kwargs)
        return self._await(result) if inspect.iscoroutine(result) else result

    async def _await(self, running: Awaitable[object]) -> object:
        with self._check_injection():
            return await running

    @contextmanager
    def _check_injection(self) -> Iterator[None]:
        """Detect a parameter that was not injected. Only a call can reveal what a decorator supplies."""
        try:
            yield
        except (TypeError, ValueError) as error:
            codes = [frame.f_code for frame, _ in traceback.walk_tb(error.__traceback__)]
            if getattr(self._inner, "__code__", None) in codes:
                raise
            from z4sql.client.source_checks import has_fixed_arguments

            for name in self._injected:
                if _is_missing(name, self._inner, error) and has_fixed_arguments(self._function):
                    problem = (
                        f"no decorator of {self._inner.__name__} supplies its parameter {name}, which a task "
                        "does not store"
                    )
                    raise Misconfigured(reason=PublicText(problem)) from error
            raise


def _is_missing(name: str, function: Callable[..., Any], error: BaseException) -> bool:
    """Return True if `error` reports that a call of `function` has no argument for the parameter `name`."""
    if isinstance(error, TypeError):
        return str(error).startswith(f"{function.__qualname__}() missing") and repr(name) in str(error)
    # FastDepends and `validate_call` check the arguments with pydantic first.
    cause: Any = getattr(error, "original_error", error)
    if getattr(cause, "title", None) not in (function.__name__, function.__qualname__):
        return False
    return any(item["type"].startswith("missing") and item["loc"] == (name,) for item in cause.errors())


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
