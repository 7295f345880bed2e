"""Checks the client and the workers on any platform, against the cluster in ``Z4_ENDPOINT``.

The other tests import the server, which does not run on Windows. This program needs only
``z4sql-client[celery,django]``, and takes the arguments of ``python -m unittest``.
"""

import asyncio
import os
import pkgutil
import signal
import subprocess
import sys
import tempfile
import time
import unittest
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime
from importlib import import_module
from pathlib import Path
from zoneinfo import ZoneInfo

from z4sql.client import Client

HANG_TIMEOUT_S = 120  # This program cannot import `tests.waiting`.
APPLICATION = Path(__file__).resolve().with_name("application")
NAME = f"check{os.urandom(4).hex()}"
Z4_WORKER = ("-m", "z4sql.app", "tasks:app")

os.environ.update(CHECK_NAME=NAME, DJANGO_SETTINGS_MODULE="settings")
sys.path.insert(0, str(APPLICATION))
tasks = import_module("tasks")


@contextmanager
def run_python(*arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run Python in the application's directory. Print its output if the block fails."""
    with tempfile.TemporaryFile() as log:
        command = [sys.executable, *arguments]
        process = subprocess.Popen(command, cwd=APPLICATION, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        try:
            yield process
        except BaseException:
            log.seek(0)
            print(log.read().decode("ascii", "backslashreplace"))
            raise
        finally:
            process.kill()
            process.wait()


def wait_for(is_done: Callable[[], object], worker: subprocess.Popen[bytes]) -> None:
    deadline_s = time.monotonic() + HANG_TIMEOUT_S
    while not is_done():
        assert worker.poll() is None, f"the worker exited with status {worker.returncode}"
        assert time.monotonic() < deadline_s, "timed out"
        time.sleep(0.05)


class Checks(unittest.TestCase):
    def test_every_module_can_be_imported(self) -> None:
        for package in ("z4sql.client", "z4sql.app"):
            for module in pkgutil.walk_packages(import_module(package).__path__, f"{package}."):
                if not module.name.endswith("__main__"):
                    import_module(module.name)

    def test_capture_runs_tasks_without_a_cluster(self) -> None:
        with tasks.app.capture() as captured:
            handles = tasks.shout.enqueue("a"), tasks.get_process_id.enqueue()
            captured.run_all()
            assert [handle.wait() for handle in handles] == ["A", os.getpid()]

    def test_stream_delivers_a_task(self) -> None:
        with Client() as client:
            client.create(NAME, payload=b"hello")
            with client.consume(NAME) as deliveries:
                next(iter(deliveries)).ack()

    def test_embedded_worker_runs_tasks(self) -> None:
        async def serve() -> str:
            worker = asyncio.create_task(tasks.app.run_worker_async(only=["shout"]))
            try:
                return await (await tasks.shout.enqueue_async("a")).wait_async(HANG_TIMEOUT_S)
            finally:
                worker.cancel()
                await asyncio.wait([worker])

        assert asyncio.run(serve()) == "A"

    def test_worker_command_runs_tasks_and_finishes_them_after_a_signal(self) -> None:
        at = datetime(2030, 7, 1, tzinfo=ZoneInfo("Europe/Paris"))
        for name in ("SIGINT", "SIGBREAK" if hasattr(signal, "SIGBREAK") else "SIGTERM"):
            with run_python(*Z4_WORKER, "--no-processes") as worker:
                failed, client = tasks.fail.enqueue("Zoë 🦀"), tasks.app.client
                wait_for(lambda: client.get(failed.namespace, failed.id).state == "dead", worker)  # noqa: B023
                assert "Zoë 🦀" in client.get(failed.namespace, failed.id).last_error
                assert repr(tasks.echo.enqueue(at).wait(HANG_TIMEOUT_S)) == repr(at)
                assert tasks.get_process_id.enqueue().wait(HANG_TIMEOUT_S) == worker.pid
                assert tasks.interrupt.enqueue(name).wait(HANG_TIMEOUT_S) == "finished"
                assert worker.wait(HANG_TIMEOUT_S) == 0

    def test_child_processes_run_tasks_or_are_rejected_with_a_remedy(self) -> None:
        if hasattr(os, "fork"):
            with run_python(*Z4_WORKER) as worker:
                assert tasks.get_process_id.enqueue().wait(HANG_TIMEOUT_S) != worker.pid
                worker.terminate()
                assert worker.wait(HANG_TIMEOUT_S) == 0
            return
        command = [sys.executable, *Z4_WORKER]
        done = subprocess.run(command, cwd=APPLICATION, capture_output=True, timeout=HANG_TIMEOUT_S)
        assert done.returncode == 1 and b"--no-processes" in done.stderr, done

    def test_plain_worker_runs_a_handler(self) -> None:
        register = f"worker.handler('{NAME}.w', limit=1)(lambda task: None)"
        program = f"from z4sql.client import Worker; worker = Worker(); {register}; worker.run()"
        with Client() as client, run_python("-c", program) as worker:
            task_id = client.create(f"{NAME}.w")
            assert worker.wait(HANG_TIMEOUT_S) == 0
            assert client.get(f"{NAME}.w", task_id).state == "done"

    def test_django_worker_runs_a_task(self) -> None:
        import_module("django").setup()
        result = import_module("django_jobs").double.enqueue(4)
        with run_python("-m", "django", "z4_worker") as worker:
            wait_for(lambda: result.refresh() or result.is_finished, worker)
        assert result.return_value == 8

    def test_celery_worker_runs_a_task(self) -> None:
        for pool in ("threads", "solo"):
            result = import_module("celery_tasks").triple.apply_async([4], queue=pool)
            with run_python("-m", "celery", "-A", "celery_tasks", "worker", "-P", pool, "-Q", pool) as worker:
                wait_for(result.ready, worker)
            assert result.get() == 12


if __name__ == "__main__":
    unittest.main(verbosity=2)
