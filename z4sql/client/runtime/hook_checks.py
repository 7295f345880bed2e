"""Rejects handlers and hooks that no call could use, before a worker receives its first task."""

import inspect
from annotationlib import Format
from collections.abc import Callable, Iterable
from contextlib import AsyncContextDecorator, ContextDecorator
from functools import partial
from typing import Any


def read_signature(function: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return the signature of `function`, even if its annotations name types that do not exist yet."""
    if follow_wrapped:
        function = _remove_partial_names(function)
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)


def _remove_partial_names(function: Callable[..., object]) -> Callable[..., object]:
    """Undo ``update_wrapper(partial(f, ...), f)``, after which `inspect` ignores the bound arguments."""
    inner = inspect.unwrap(function, stop=_has_own_signature)
    if not isinstance(inner, partial):
        return function
    return partial(_remove_partial_names(inner.func), *inner.args, **inner.keywords)


def _has_own_signature(function: object) -> bool:
    if isinstance(function, partial):
        # A partial of another function, as in `update_wrapper(partial(retry, f), f)`, is a decorator.
        return find_original(function) == find_original(function.func)
    return inspect.ismethod(function) or hasattr(function, "__signature__")


def find_original(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return the callable that has the annotations, inside any decorators, partials and callable objects."""
    inner: Callable[..., Any] = inspect.unwrap(function)
    while isinstance(inner, partial):
        inner = inspect.unwrap(inner.func)

    if not (inspect.isroutine(inner) or inspect.isclass(inner)):
        inner = inspect.unwrap(type(inner).__call__)
    return inner


def is_generator(function: object) -> bool:
    """Return True if calling `function` only creates a generator, which may be asynchronous."""
    return any(
        inspect.isgeneratorfunction(item) or inspect.isasyncgenfunction(item)
        for item in (function, type(function).__call__)
    )


def is_async(function: object) -> bool:
    """Return True if calling `function` only creates a coroutine."""
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)


def list_hooks[T](field: str, hooks: Iterable[T]) -> tuple[T, ...]:
    """Return the items of the option `field`, or raise `TypeError` if it is a single function."""
    if not isinstance(hooks, Iterable):
        raise TypeError(f"{field}: must be a list of functions, got {hooks!r}")
    return tuple(hooks)


def check_call(field: str, function: object, *parameters: str) -> None:
    """Raise `TypeError` unless `function` can be called with one argument for each of `parameters`."""
    if not callable(function):
        raise TypeError(f"{field}: must be a function, got {function!r}")

    try:
        # A decorator may supply arguments itself.
        signature = read_signature(function, follow_wrapped=False)
    except ValueError:
        return  # Some built-in functions have no signature.

    try:
        signature.bind(*parameters)
    except TypeError as error:
        name = getattr(function, "__name__", "function")
        arguments = ", ".join(parameters)
        raise TypeError(f"{field}: cannot call {name}({arguments}): {error}") from None


def check_manager_factory(field: str, function: Any, *parameters: str) -> None:
    """Raise `TypeError` if calling `function` with `parameters` cannot return a context manager."""
    check_call(field, function, *parameters)

    if inspect.isclass(function):
        is_wrong = not (hasattr(function, "__enter__") or hasattr(function, "__aenter__"))
    else:
        # The result of a `@contextmanager` function is callable too, but only as a decorator.
        is_manager = type(function).__call__ in (ContextDecorator.__call__, AsyncContextDecorator.__call__)
        is_wrong = is_manager or is_generator(function) or is_async(function)

    if is_wrong:
        raise TypeError(
            f"{field}: {getattr(function, '__name__', function)} must be a function that returns a context "
            "manager; write it with yield, as a def with @contextmanager or an async def with "
            "@asynccontextmanager"
        )


def check_middleware[T](middleware: Iterable[T]) -> tuple[T, ...]:
    """Return the items of `middleware`, or raise `TypeError` if one of them cannot work."""
    functions = list_hooks("middleware", middleware)
    for function in functions:
        check_manager_factory("middleware", function, "attempt")
    return functions
