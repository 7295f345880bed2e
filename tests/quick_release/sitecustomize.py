"""Makes the peers of tests release the tasks of a crashed Python worker after 3 s instead of 30 s.

Many tests kill a worker and wait for its tasks. A client relies only on the timeout that the leader confirms,
so it needs no change. ``conftest.py`` puts this directory on the ``PYTHONPATH`` of all child processes, most
of which are not peers, so this module imports nothing from z4. The marker ``real_reconnect_timeout`` turns it
off for the peers that a test module starts.
"""

from __future__ import annotations

import os
import sys
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

VARIABLE = "TESTS_QUICK_RELEASE"
_MODULES = ("z4sql.server.delivery.consumers.sessions", "z4sql.delivery.consumers.sessions")
"""The module that has the timeouts, and its name in release 0.8.0."""


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        vars(module).update(LONG_RECONNECT_TIMEOUT_S=3.0, FAILOVER_RECONNECT_TIMEOUT_S=30.0)


class _Finder:
    def find_spec(self, name: str, path: list[str] | None, _target: object = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name in _MODULES else None
        if spec is not None and spec.origin:
            spec.loader = _Loader(name, spec.origin)
        return spec


if __name__ == "sitecustomize" and os.environ.get(VARIABLE):
    sys.meta_path.insert(0, _Finder())  # type: ignore[arg-type]
