"""Describes how a handler process loads the application itself, so that it inherits nothing from the worker.

A handler process may start days after its worker, when a deploy has already replaced the files. It therefore
runs the source code that the worker has read, for each module that has since changed on disk.
"""

from __future__ import annotations

import os
import subprocess
import sys
import zlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from types import CodeType
from typing import Final, NamedTuple, Protocol

from z4sql.client.model import Task
from z4sql.client.workers.lifespans import Lifespan

_BOOTSTRAP: Final = (
    "import os, sys; os.chdir(sys.argv[2]); sys.path[:] = sys.argv[3:]; "
    "from z4sql.client.workers.processes import run_template; run_template(int(sys.argv[1]))"
)


class ChildHandler(NamedTuple):
    """A handler for child processes, with its worker's lifespan and its `Registration.may_need_loop`."""

    function: Callable[[Task], object]
    lifespan: Lifespan | None = None
    may_need_loop: bool = False


class HandlerSource(Protocol):
    """The interface through which a handler process accesses its own copy of the `Worker`."""

    def list_child_handlers(self) -> Mapping[str, ChildHandler]:
        """Return the handlers that run in child processes, by a key that is the same in every process."""


class _Source(NamedTuple):
    """The source file of a module, as the worker has read it."""

    path: str
    package_path: list[str] | None
    checksum: int
    compressed: bytes


@dataclass
class Program:
    """The way in which a new process builds the same worker. Create it before the application is imported.

    Attributes:
        build_worker: A picklable function that imports the application and returns its worker.
    """

    build_worker: Callable[[], HandlerSource]
    _directory: str = field(default_factory=os.getcwd)
    _path: list[str] = field(default_factory=lambda: list(map(str, sys.path)))
    _argv: list[str] = field(default_factory=lambda: list(sys.argv))
    _environment: dict[str, str] = field(default_factory=lambda: dict(os.environ), repr=False)
    _sources: dict[str, _Source] = field(default_factory=dict, repr=False)

    def spawn_template(self, control: int) -> int:
        """Start an interpreter that serves the socket `control` as a template, and return its process ID."""
        flags = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]  # As in multiprocessing.
        argv = [sys.executable, "-P", *flags, "-c", _BOOTSTRAP, str(control), self._directory, *self._path]
        os.set_inheritable(control, True)
        return os.posix_spawn(argv[0], argv, self._environment)

    def with_sources(self) -> Program:
        """Return a copy that has the source code of every module that this process has imported."""
        sources = {}
        for name, module in list(sys.modules.items()):
            with suppress(AttributeError, OSError):  # The module has no source file.
                # Plain attribute access would load a lazy module.
                spec = object.__getattribute__(module, "__spec__")
                is_standard = name.partition(".")[0] in sys.stdlib_module_names
                if spec.name == name and spec.origin.endswith(".py") and not is_standard:
                    text, locations = Path(spec.origin).read_bytes(), spec.submodule_search_locations
                    sources[name] = _Source(
                        spec.origin, locations and list(locations), zlib.crc32(text), zlib.compress(text, 1)
                    )
        return Program(self.build_worker, self._directory, self._path, self._argv, {}, sources)

    def load(self) -> Mapping[str, ChildHandler]:
        """Import the application in a handler process, and return its handlers."""
        sys.argv = self._argv
        sys.meta_path.insert(0, _ChangedModuleFinder(self._sources))
        return self.build_worker().list_child_handlers()


class _ChangedModuleFinder:
    """Imports the worker's version of each module whose file has changed or is missing."""

    def __init__(self, sources: Mapping[str, _Source]) -> None:
        self._sources = sources

    def find_spec(self, name: str, /, *_: object, **_options: object) -> ModuleSpec | None:
        if (source := self._sources.get(name)) is None:
            return None
        with suppress(OSError):
            if zlib.crc32(Path(source.path).read_bytes()) == source.checksum:
                return None
        return spec_from_file_location(
            name,
            source.path,
            loader=_SourceLoader(name, source),
            submodule_search_locations=source.package_path,
        )


class _SourceLoader(SourceFileLoader):
    def __init__(self, name: str, source: _Source) -> None:
        super().__init__(name, source.path)
        self._source = source

    def get_code(self, fullname: str) -> CodeType:
        return self.source_to_code(zlib.decompress(self._source.compressed), self.path)
