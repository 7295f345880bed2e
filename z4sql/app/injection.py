"""Separates the parameters that the caller of a task passes from those that a decorator injects."""

import inspect
from collections.abc import Callable, Collection
from functools import partial, update_wrapper
from typing import Any

from z4sql.client.runtime.hook_checks import find_original, read_signature


class QueuedCall:
    """The part of a function's signature that a task stores.

    Attributes:
        function: The function, including its decorators.
        stand_in: A function with the annotations of the original, and with only the stored parameters.
    """

    def __init__(self, function: Callable[..., Any], injected: Collection[str]) -> None:
        """Omit the parameters of `function` that `injected` names."""
        self.function = function
        self.stand_in = function
        self._first_keyword: int | None = None
        """The position of the first injected parameter, from which the arguments are passed by name."""

        original = find_original(function)
        if not injected and inspect.unwrap(function, stop=lambda one: isinstance(one, partial)) is original:
            return  # The function already has the right signature and annotations.

        signature = read_signature(function)
        stored = [item for item in signature.parameters.values() if item.name not in injected]

        # An argument after an injected parameter would take that parameter's position, so it needs its name.
        can_pass_by_name = all(
            item.kind not in (item.POSITIONAL_ONLY, item.VAR_POSITIONAL) for item in stored
        )
        if can_pass_by_name:
            names = list(signature.parameters)
            self._first_keyword = min((names.index(name) for name in injected), default=None)

        self.stand_in = update_wrapper(lambda: None, original)
        vars(self.stand_in)["__signature__"] = signature.replace(parameters=stored)

    def __call__(self, bound: inspect.BoundArguments) -> Any:
        """Return the result of the function for arguments that are bound to the signature of `stand_in`."""
        args = bound.args
        first_keyword = self._first_keyword
        if first_keyword is None:
            return self.function(*args, **bound.kwargs)

        names_and_values = list(zip(bound.signature.parameters, args, strict=False))
        named = dict(names_and_values[first_keyword:])
        return self.function(*args[:first_keyword], **named, **bound.kwargs)
