"""Describes how a handler process imports the application, so that it inherits nothing from the worker."""

import os
import re
import subprocess
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pkgutil import resolve_name
from typing import ClassVar, Final, NamedTuple, Protocol

from z4sql.client.workers.executor import WrappedHandler
from z4sql.client.workers.lifespans import Lifespan

_BOOTSTRAP: Final = (
    "import os, sys; os.chdir(sys.argv[2]); sys.path[:] = sys.argv[3:]; "
    "from z4sql.client.workers.processes import run_template; run_template(int(sys.argv[1]))"
)


class HandlerKey(NamedTuple):
    """The position of a handler among those of its worker, and the namespaces that it serves."""

    position: int
    namespaces: Sequence[str]


class ChildHandler(NamedTuple):
    """A handler for child processes, with its worker's lifespan and its `Registration.may_need_loop`."""

    function: WrappedHandler
    lifespan: Lifespan | None = None
    may_need_loop: bool = False


class HandlerSource(Protocol):
    """The interface through which a handler process accesses its own copy of the `Worker`."""

    def _find_child_handler(self, key: HandlerKey) -> ChildHandler | None:
        """Return the handler for `key`, or None if this version of the code has none."""


@dataclass
class Program:
    """The way in which a new process builds the same worker.

    It records the working directory, the module path, the arguments and the environment at its creation.

    Attributes:
        build_worker: A picklable function that imports the application and returns its worker.
        is_loading: Whether this is a handler process that is importing the application.
    """

    is_loading: ClassVar[bool] = False

    build_worker: Callable[[], HandlerSource]
    _directory: str = field(default_factory=os.getcwd)
    _path: list[str] = field(default_factory=lambda: list(map(str, sys.path)))
    _argv: list[str] = field(default_factory=lambda: list(sys.argv))
    _environment: dict[str, str] = field(default_factory=lambda: dict(os.environ), repr=False)

    def spawn_template(self, control: int) -> int:
        """Start an interpreter that serves the socket `control` as a template, and return its process ID."""
        # No public function returns options such as -O and -X. multiprocessing uses this one too.
        flags = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]
        # `_BOOTSTRAP` reads these from `sys.argv`.
        arguments = [str(control), self._directory, *self._path]
        argv = [sys.executable, "-P", *flags, "-c", _BOOTSTRAP, *arguments]

        os.set_inheritable(control, True)
        return os.posix_spawn(argv[0], argv, self._environment)

    def load(self) -> HandlerSource:
        """Import the application in a handler process, and return its worker."""
        sys.argv = self._argv
        Program.is_loading = True
        try:
            return self.build_worker()
        finally:
            Program.is_loading = False


def check_import_path(path: str) -> None:
    """Raise `ValueError` unless `path` is empty, or has the form of a variable that a process can import."""
    if path and not re.fullmatch(r"(?!__main__:)[\w.]+:[\w.]+", path):
        raise ValueError(
            f"import_path: must be MODULE:VARIABLE, got {path!r}; for the script jobs.py, use 'jobs:VARIABLE'"
        )


def import_object[T](path: str, kind: type[T]) -> T:
    """Return the variable at the import path `path`, or raise `TypeError` if it is not a `kind`."""
    found = resolve_name(path)
    if not isinstance(found, kind):
        raise TypeError(f"import_path: {path} must be of type {kind.__name__}, got {type(found).__name__}")
    return found
