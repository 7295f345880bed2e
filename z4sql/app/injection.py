"""Separates the parameters that the caller of a task passes from those that a decorator injects."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection
from functools import partial, update_wrapper
from typing import Any

from z4sql.client.runtime.hook_checks import read_signature


class QueuedCall:
    """The part of a function's signature that a task stores.

    Attributes:
        function: The function, including its decorators.
        stand_in: A function with the annotations of the original, and with only the stored parameters.
    """

    def __init__(self, function: Callable[..., Any], injected: Collection[str]) -> None:
        """Omit the parameters of `function` that `injected` names."""
        self.stand_in = self.function = inner = function
        self._first_keyword: int | None = None
        """The position of the first injected parameter, from which the arguments are passed by name."""
        while isinstance(inner := inspect.unwrap(inner), partial):
            inner = inner.func
        if not (inspect.isroutine(inner) or inspect.isclass(inner)):
            inner = type(inner).__call__
        if not injected and inspect.unwrap(function) is inner:
            return
        signature = read_signature(function)
        stored = [item for item in signature.parameters.values() if item.name not in injected]
        if all(item.kind not in (item.POSITIONAL_ONLY, item.VAR_POSITIONAL) for item in stored):
            self._first_keyword = min(map(list(signature.parameters).index, injected), default=None)
        self.stand_in = update_wrapper(lambda: None, inner)
        vars(self.stand_in)["__signature__"] = signature.replace(parameters=stored)

    def __call__(self, bound: inspect.BoundArguments) -> Any:
        """Return the result of the function for arguments that are bound to the signature of `stand_in`."""
        args, at = bound.args, self._first_keyword
        named = {} if at is None else dict(list(zip(bound.signature.parameters, args, strict=False))[at:])
        return self.function(*args[:at], **named, **bound.kwargs)
