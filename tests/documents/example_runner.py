"""Runs the Python examples of guides, each in a separate process.

The program reads one JSON array per line: the path of a guide and a working directory. It forks for each
guide, so that it imports the client only once, and prints the child's exit code. The child's output is in the
file `OUTPUT` in the working directory.
"""

from __future__ import annotations

import ast
import asyncio
import faulthandler
import inspect
import json
import logging
import os
import re
import signal
import sys
import threading
import time
import traceback
from concurrent.futures import Future
from contextlib import suppress
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, module_from_spec
from pathlib import Path
from types import ModuleType

from tests.documents.pages import Page
from tests.waiting import HANG_TIMEOUT_S
from z4sql.app import App
from z4sql.client import Worker  # noqa: F401 - The children share the imported modules.

OUTPUT = "examples.log"
_DRAIN_TIMEOUT_S = 30
_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef, ast.Import, ast.ImportFrom)


def fail(error: BaseException) -> None:
    """Print an error and exit from any thread, because the example may be waiting for the failed task."""
    traceback.print_exception(error)
    sys.stderr.flush()
    os._exit(1)


class TaskErrorHandler(logging.Handler):
    """Fails the guide if a task raises an exception other than with a ``raise`` statement of the guide."""

    def __init__(self, guide: Page) -> None:
        super().__init__(logging.ERROR)
        self._path = str(guide.path)

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info and (error := record.exc_info[1]):
            frames = traceback.extract_tb(error.__traceback__)
            if not (frames and frames[-1].filename == self._path and "raise" in frames[-1].line):
                fail(error)


class Workers:
    """The workers of a module's applications, which run on an event loop in another thread."""

    def __init__(self, module: ModuleType) -> None:
        self._module = module
        self._loop = asyncio.new_event_loop()
        self._apps: dict[str, App] = {}
        self._running: dict[str, Future[None]] = {}
        """The worker that serves each namespace."""
        threading.Thread(target=self._loop.run_forever, daemon=True).start()

    def serve_new_functions(self) -> None:
        """Start a worker for the functions that have none. An `App` replaces an earlier one of its name."""
        apps = {value.name: value for value in vars(self._module).values() if isinstance(value, App)}
        for name, app in apps.items():
            if (previous := self._apps.get(name, app)) is not app:
                for namespace in previous.functions.keys() & self._running.keys():
                    self._running.pop(namespace).cancel()
            self._apps[name] = app
            if namespaces := app.functions.keys() - self._running.keys():
                only = [namespace.removeprefix(f"{name}.") for namespace in namespaces]
                # Otherwise an example could enqueue a task before its function's policy applies.
                app._apply_policies()
                for function in app.functions.values():
                    function.runs_in_process = False  # A child process could not import the guide.
                running = app.run_worker_async(only=only, apply_policies=False)
                worker = asyncio.run_coroutine_threadsafe(running, self._loop)
                worker.add_done_callback(self._on_exit)
                self._running |= dict.fromkeys(namespaces, worker)

    def drain(self) -> None:
        """Wait until the due tasks have run. Limits may prevent that, so a timeout is not an error."""
        self.serve_new_functions()
        deadline_s = time.monotonic() + _DRAIN_TIMEOUT_S
        for app in self._apps.values():
            while app.functions and time.monotonic() < deadline_s and self._is_busy(app):
                time.sleep(0.05)

    @staticmethod
    def _is_busy(app: App) -> bool:
        return any(
            namespace.tasks.get("leased") or (namespace.due_tasks and not namespace.paused)
            for namespace in app.client.namespaces.list()
            if namespace.name in app.functions
        )

    @staticmethod
    def _on_exit(worker: Future[None]) -> None:
        if not worker.cancelled() and (error := worker.exception()):
            fail(error)


def create_module(guide: Page) -> ModuleType:
    """Create the module of a guide's examples, and register it under each module name in the guide."""
    spec = ModuleSpec("guide", None, origin=str(guide.path), is_package=True)
    spec.has_location = True  # Flask derives its directories from the module's file.
    module = sys.modules["guide"] = module_from_spec(spec)
    paths = re.findall(r"(?<![\w./-])(\w[\w/]*)\.py\b", guide.text)
    targets = re.findall(r"z4-worker (\w[\w.]*)", guide.text)
    for name in [path.replace("/", ".") for path in paths] + targets:
        package = name.partition(".")[0]
        if sys.modules.get(package) is module or not (package in sys.modules or find_spec(package)):
            sys.modules[package] = sys.modules[name] = module
    return module


def run_examples(guide: Page) -> None:
    """Run the Python blocks of a guide as one module, and then its tests that need no fixtures."""
    logging.getLogger("z4").addHandler(TaskErrorHandler(guide))
    logging.getLogger("z4").addHandler(logging.StreamHandler())
    module = create_module(guide)
    workers = Workers(module)
    loop = asyncio.new_event_loop()

    def finish(result: object) -> None:
        if inspect.iscoroutine(result):
            loop.run_until_complete(result)

    for block in guide.find_examples("python"):
        for statement in ast.parse(block.source).body:
            if not isinstance(statement, _DEFINITIONS):
                workers.serve_new_functions()
            flags = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
            code = compile(ast.Module([statement], []), guide.path, "exec", flags, dont_inherit=True)
            finish(eval(code, vars(module)))
    workers.serve_new_functions()
    for name, value in list(vars(module).items()):
        if name.startswith("test_") and inspect.isfunction(value) and not inspect.signature(value).parameters:
            finish(value())
    workers.drain()


def run_child(guide: Page, directory: str) -> None:
    os.setsid()
    os.chdir(directory)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    output = os.open(OUTPUT, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(output, 1)
    os.dup2(output, 2)
    faulthandler.dump_traceback_later(HANG_TIMEOUT_S, exit=True)
    try:
        run_examples(guide)
    except BaseException as error:
        fail(error)
    sys.stdout.flush()
    os._exit(0)


def main() -> None:
    for line in sys.stdin:
        path, directory = json.loads(line)
        if (child := os.fork()) == 0:
            run_child(Page(Path(path)), directory)
        _, status = os.waitpid(child, 0)
        with suppress(ProcessLookupError):
            os.killpg(child, signal.SIGKILL)
        print(os.waitstatus_to_exitcode(status), flush=True)


if __name__ == "__main__":
    main()
