"""The ``manage.py z4_worker`` command."""

import runpy
import sys
from argparse import ArgumentParser
from contextlib import nullcontext, suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

from django.apps import apps
from django.core.management import BaseCommand, CommandError
from django.db import connections
from django.utils.autoreload import run_with_reloader

from z4sql.client import Worker, Z4Error
from z4sql.client.runtime.command_line import reject_repeated_flags
from z4sql.client.workers.deploys import watch_unserved
from z4sql.client.workers.options import (
    add_worker_arguments,
    check_reload,
    ensure_exit,
    read_handler_options,
    read_worker_options,
    show_worker_log,
)
from z4sql.client.workers.programs import Program
from z4sql.client.workers.worker import ManagedWorker
from z4sql.contrib.django.backend import Z4Backend
from z4sql.contrib.django.framework import task_backends


class _WorkerBuilt(BaseException):
    """Ends the management script in a child process, once the command has built its worker."""

    def __init__(self, worker: Worker) -> None:
        self.worker = worker


def _load_worker(module: str, path: str) -> Worker:
    """Return the worker of a child process. The script is run again, because it may configure anything."""
    try:
        if module:
            runpy.run_module(module, run_name="__main__", alter_sys=True)
        else:
            runpy.run_path(path, run_name="__main__")
    except _WorkerBuilt as built:
        return built.worker
    raise RuntimeError(f"{module or path} did not run the command z4_worker")


def _find_program(argv: list[str]) -> Program | None:
    """Return the program whose command line is `argv`, or None if other code has called the command."""
    main = sys.modules["__main__"]
    path = Path(getattr(main, "__file__", None) or "")
    if argv[1:] != sys.argv[1:] or not path.is_file():
        return None

    module = getattr(main.__spec__, "name", "")  # Only a script that was started with -m has a module name.
    return Program(partial(_load_worker, module, str(path.absolute())))


def _import_task_modules() -> None:
    """Import the module ``tasks`` of each app, so that its import does not count toward a timeout."""
    for config in apps.get_app_configs():
        with suppress(Exception):  # If the module exists, the first task that needs it reports the error.
            import_module(f"{config.name}.tasks")


def _get_backend(alias: str) -> Z4Backend:
    """Return the backend with this alias, or raise `CommandError` unless it is a `Z4Backend`."""
    backend = task_backends[alias] if alias in task_backends.settings else None
    if not isinstance(backend, Z4Backend):
        raise CommandError(f"TASKS[{alias!r}]['BACKEND'] must be {Z4Backend.__module__}.Z4Backend")
    return backend


def _select_namespaces(backend: Z4Backend, queues: list[str]) -> list[str]:
    """Return the namespaces of `queues`, or of all the backend's queues if the list is empty."""
    # A backend that lists no queues accepts any queue.
    if backend.queues:
        unknown = set(queues) - backend.queues
        if unknown:
            raise CommandError(f"unknown queue {min(unknown)!r}; the queues are {', '.join(backend.queues)}")

    selected = queues or backend.queues or ["*"]
    return [backend.prefix + queue for queue in sorted(selected)]


class Command(BaseCommand):
    """Runs a `Worker` for the queues of one backend."""

    help = "Run the tasks of a z4 backend until SIGTERM or Ctrl-C."
    _program: Program | None = None

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Declare the command's arguments."""
        add = parser.add_argument
        add("queues", nargs="*", help="queues to run (default: all queues of the backend)")
        add("--backend", default="default", help="alias of the backend in TASKS (default: default)")
        add("-c", "--concurrency", type=int, default=10, help="tasks that run concurrently (default: 10)")
        add("--processes", action="store_true", help="run tasks in child processes instead of threads")
        add("--reload", action="store_true", help="restart when the code changes")
        add_worker_arguments(parser)

    def run_from_argv(self, argv: list[str]) -> None:
        """Run the command, and make sure that the process then exits."""
        reject_repeated_flags(self.create_parser(*argv[:2]), argv[2:])
        self._program = _find_program(argv)
        with nullcontext() if Program.is_loading else ensure_exit():
            super().run_from_argv(argv)

    def execute(self, *args: Any, **options: Any) -> None:
        """Run the system checks and then `handle`, under Django's reloader if it was requested."""
        try:
            check_reload(options)
        except ValueError as error:
            raise CommandError(error) from error

        # The checks import the project. Outside the reloader, a syntax error would end the command.
        if options["reload"] and not Program.is_loading:
            run_with_reloader(super().execute, *args, **options)
        else:
            super().execute(*args, **options)

    def handle(self, **options: Any) -> None:
        """Run the worker until it is stopped."""
        backend = _get_backend(options["backend"])
        namespaces = _select_namespaces(backend, options["queues"])

        default_level = "warning" if options["verbosity"] == 0 else None
        show_worker_log(options["log_level"] or default_level)

        if options["processes"]:
            if self._program is None:
                raise CommandError(
                    "--processes requires a command line that each child process can repeat; run manage.py "
                    "z4_worker instead of call_command"
                )
            _import_task_modules()

        # This thread no longer needs the connections that were opened at startup.
        connections.close_all()

        try:
            worker = ManagedWorker(
                namespaces=[backend.prefix + queue for queue in backend.queues or ["default"]],
                program=self._program,
                **backend.connection,
                **read_worker_options(options),
            )
            register = worker.handler(
                namespaces,
                concurrency=options["concurrency"],
                process=options["processes"],
                **read_handler_options(options),
            )
            register(backend.run_attempt)
            worker._has_reloader = options["reload"]

            if Program.is_loading:
                raise _WorkerBuilt(worker)

            self.stdout.write(f"Running the tasks of {', '.join(namespaces)}. Press Ctrl-C to stop.")
            with watch_unserved(backend.client, backend.prefix, namespaces):
                worker.run()
        except (Z4Error, ValueError, RuntimeError) as error:
            raise CommandError(error) from error
