"""Removes everything from an exception that could depend on an encrypted value.

Searching a text for a secret cannot be complete, and it reveals whether a guess matches. The copy therefore
has only the classes and the code locations of the original.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from traceback import walk_tb
from types import FunctionType, TracebackType
from typing import Final

from z4sql.client.errors import Dead, PublicText, Retry, Snooze
from z4sql.client.workers.deploys import Incompatible
from z4sql.client.workers.failures import FailedAttempt
from z4sql.client.workers.steps import Sleep
from z4sql.proto.failures import OMITTED_TEXT

_MAX_LINKED_ERRORS: Final = 64
_BASES: Final = (
    Dead,
    FailedAttempt,
    Retry,
    Sleep,
    Incompatible,
    Snooze,
    asyncio.CancelledError,
    BaseExceptionGroup,
)
"""The classes that determine how the worker settles a task."""


def conceal_error(error: BaseException, copies: dict[int, BaseException] | None = None) -> BaseException:
    """Return a copy of `error`, its causes and its members, without messages, attributes or local variables.

    Args:
        error: The exception to copy. A message or a note that is a `PublicText` is retained.
        copies: The exceptions that are already copied, by the ID of the original (default: none).
    """
    copies = {} if copies is None else copies
    if id(error) in copies:
        return copies[id(error)]

    kind = type(error)
    text = OMITTED_TEXT
    with suppress(Exception):  # A subclass may redefine any attribute.
        if type(error.args[0]) is PublicText:
            text = error.args[0]

    # The new class has the original's name, but none of the application's code.
    base = next((base for base in _BASES if issubclass(kind, base)), Exception)
    attributes = {"__module__": kind.__module__, "__qualname__": kind.__qualname__}
    copy_class: Callable[..., BaseException] = type(kind.__name__, (base,), attributes)

    if isinstance(error, BaseExceptionGroup):
        copy = copy_class(text, [conceal_error(member, copies) for member in error.exceptions])
    elif isinstance(error, Sleep):
        copy = copy_class(error.delay, error.name)
    elif issubclass(base, Snooze):
        copy = copy_class(reason=text)
    else:
        copy = copy_class(text)

    # The copy is registered before its causes are copied, because they may refer back to it.
    copies[id(error)] = copy

    with suppress(Exception):
        copy.__traceback__ = _copy_traceback(error.__traceback__)
        if isinstance(error, Retry | Snooze):
            vars(copy)["delay"] = error.delay

    with suppress(Exception):
        if error.__cause__ is not None and len(copies) < _MAX_LINKED_ERRORS:
            copy.__cause__ = conceal_error(error.__cause__, copies)
        elif error.__context__ is not None and len(copies) < _MAX_LINKED_ERRORS:
            copy.__context__ = conceal_error(error.__context__, copies)
        copy.__suppress_context__ = error.__suppress_context__

        # An exception without notes lacks the attribute, so this must be the last step.
        copy.__notes__ = [note for note in error.__notes__ if type(note) is PublicText]
    return copy


def _copy_traceback(original: TracebackType | None) -> TracebackType | None:
    """Return a traceback whose frames are empty, because Sentry and structlog export local variables."""
    # Each entry refers to the next inner one, so the copy starts with the innermost frame.
    copy = None
    for frame, line in reversed(list(walk_tb(original))):
        line_number = line or 0
        code = _yield_nothing.__code__.replace(
            co_filename=frame.f_code.co_filename, co_name=frame.f_code.co_name, co_firstlineno=line_number
        )
        module = frame.f_globals.get("__name__", "")
        function = FunctionType(code, {"__name__": module})

        empty_frame = function().gi_frame
        copy = TracebackType(copy, empty_frame, tb_lasti=-1, tb_lineno=line_number)
    return copy


def _yield_nothing() -> Iterator[None]:
    """Provide the code of an empty frame. A generator has a frame although it has never run."""
    yield
