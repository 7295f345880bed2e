"""Runs one worker of each kind as a process with default settings, and gives each of them a task."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

from celery import Celery

from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client import Client

_TYPESCRIPT = """
    import { Worker } from "z4-worker";
    const { Z4_ENDPOINT, Z4_TLS_CA_FILE, Z4_TOKEN, FLEET } = process.env;
    const worker = new Worker(Z4_TLS_CA_FILE ? `https://${Z4_ENDPOINT}` : Z4_ENDPOINT, { token: Z4_TOKEN });
    await worker.handler(`${FLEET}.typescript`, (task) => task.text.repeat(2)).run();
"""
_COMMANDS = {
    "typed": [sys.executable, "-m", "z4sql.app", "typed_app:app"],
    "plain": [sys.executable, "-m", "plain_app"],
    "celery": [sys.executable, "-m", "celery", "-A", "celery_app", "worker", "-c1", "--task-events"],
    "django.default": [sys.executable, "-m", "django", "z4_worker"],
    "typescript": ["node", "--input-type=module", "--eval", _TYPESCRIPT],
}
"""The command of each worker, by its namespace."""
KINDS = tuple(_COMMANDS)


class Fleet:
    """The workers of the application `name`. `directory` must contain the installed TypeScript package.

    If the cluster needs them, `Z4_TOKEN` and `Z4_TLS_CA_FILE` must be set in the environment.
    """

    def __init__(self, name: str, directory: Path, address: str) -> None:
        self._name = name
        self._directory = directory
        self._address = address
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def connect_celery(self, address: str = "") -> Celery:
        url = f"z4://{address or self._address}/{self._name}?timeout={HANG_TIMEOUT_S}"
        return Celery(broker=url, backend=url, set_as_current=False)

    def enqueue(self) -> str:
        """Create a task for each worker, and return the ID of Celery's result."""
        program = "import django; django.setup(); import django_app; django_app.double.enqueue(21)"
        subprocess.run(
            [sys.executable, "-c", program], env=self._build_environment(self._address), check=True
        )
        with Client(self._address, rpc_timeout=HANG_TIMEOUT_S) as client, self.connect_celery() as celery:
            for kind in ("typed", "plain", "typescript"):
                client.create(f"{self._name}.{kind}", payload=b'{"number": 21}')
            return str(celery.send_task("double", (21,)).id)

    @contextmanager
    def run(self, choose_address: Callable[[], str] | None = None) -> Iterator[None]:
        """Run the workers, each with an endpoint that `choose_address` returns."""
        with ExitStack() as stack:
            for kind, command in _COMMANDS.items():
                log = stack.enter_context((self._directory / f"{self._name}.{kind}.log").open("w"))
                address = choose_address() if choose_address else self._address
                environment = self._build_environment(address)
                process = subprocess.Popen(
                    command,
                    cwd=self._directory,
                    env=environment,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                )
                self._processes[kind] = process
                stack.callback(kill_session, process)
            yield

    def read_log(self, kind: str) -> str:
        return (self._directory / f"{self._name}.{kind}.log").read_text()

    def wait_until_done(self) -> None:
        """Wait until all tasks have succeeded. Fail if a task is dead or a worker has exited."""

        def is_done(kind: str) -> bool:
            states = {task.state for task in client.list(f"{self._name}.{kind}")}
            assert self._processes[kind].poll() is None, self.read_log(kind)
            assert "dead" not in states, self.read_log(kind)
            return states == {"done"}

        with Client(self._address, rpc_timeout=HANG_TIMEOUT_S) as client:
            for kind in _COMMANDS:
                wait_for(partial(is_done, kind), f"the {kind} worker (see {self._directory})")

    def _build_environment(self, address: str) -> dict[str, str]:
        return os.environ | {
            "FLEET": self._name,
            "Z4_ENDPOINT": address,
            "PYTHONPATH": str(Path(__file__).with_name("fleet_apps")),
            "DJANGO_SETTINGS_MODULE": "django_settings",
        }


def kill_session(process: subprocess.Popen[bytes]) -> None:
    """Kill a process that leads its own session, together with its children, and wait for its exit."""
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()
