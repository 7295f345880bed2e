"""Tests with real workers how child processes start, what they inherit, and when they are replaced."""

from __future__ import annotations

import os
import shutil
import signal
import socketserver
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.app.hosting import COMMAND, HOSTED, Host
from tests.servers import run_postgresql
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]

TYPED, DJANGO = (*COMMAND, "connected"), (str(HOSTED / "manage.py"), "z4_worker", "--processes")
STAGED = (*COMMAND, "staged", "--concurrency=1")


class Echo(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        while data := self.request.recv(100):
            self.request.sendall(data)


@pytest.fixture(scope="module")
def servers() -> Iterator[dict[str, str]]:
    with run_postgresql() as directory, socketserver.ThreadingTCPServer(("127.0.0.1", 0), Echo) as echo:
        threading.Thread(target=echo.serve_forever).start()
        yield {
            "DATABASE_URL": f"postgresql+psycopg://z4@/postgres?host={directory}",
            "ECHO_PORT": str(echo.server_address[1]),
        }
        echo.shutdown()


@pytest.fixture
def host(cluster: TestCluster, tmp_path: Path) -> Host:
    return Host(cluster, tmp_path)


@pytest.mark.parametrize("command", [TYPED, DJANGO], ids=["typed", "django"])
def test_each_child_has_its_own_connections(
    host: Host, servers: dict[str, str], command: tuple[str, ...]
) -> None:
    def enqueue(**arguments: str) -> tuple[str, str]:
        if command is DJANGO:
            return host.enqueue("default", "connected.django_task", kwargs=arguments)
        return host.enqueue("child", **arguments)

    host.environment |= servers
    users: set[tuple[str, int, int]] = set()

    def has_used_two_children() -> bool:
        calls = [(kind, f"{kind}-{number}") for number in range(12) for kind in ("database", "socket")]
        for (kind, text), task in [(call, enqueue(kind=call[0], text=call[1])) for call in calls]:
            echoed, connection, process = host.wait(task)
            assert echoed == text
            users.add((kind, connection, process))
        return len(users) >= 4

    with host.run(*command, "--concurrency=2"):
        wait_for(has_used_two_children)
        assert host.stop() == 0
    assert len({user[:2] for user in users}) == len(users)


BUFFERING = """
import os, time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from z4sql.app import App

app, ledger, uploads = App(os.environ["APP_NAME"]), open("ledger", "a"), ThreadPoolExecutor(1)

def upload(number):
    time.sleep(0.2)
    Path(f"upload.{number}").touch()

@app.task(process=True)
def record(number: int) -> None:
    print(number, file=ledger)
    uploads.submit(upload, number)
"""


def test_child_flushes_its_files_and_finishes_its_threads_when_it_exits(host: Host) -> None:
    """The first child exits because it is replaced, and the second because the worker stops."""
    (host.directory / "jobs.py").write_text(BUFFERING)
    with host.run(*COMMAND, "jobs", "--concurrency=1", "--max-tasks-per-process=3"):
        for number in range(5):
            host.call("record", number=number)
        assert host.stop() == 0
    assert (host.directory / "ledger").read_text().split() == list("01234")
    assert len(list(host.directory.glob("upload.*"))) == 5


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_children_share_no_descriptor_and_survive_the_end_of_each_other(host: Host) -> None:
    def list_channels(process: int) -> set[str]:
        links = set()
        for path in Path(f"/proc/{process}/fd").iterdir():
            with suppress(FileNotFoundError):
                links.add(os.readlink(path) if int(path.name) > 2 else "")
        return {link for link in links if link.startswith(("pipe:", "socket:"))}

    (host.directory / "task.child").write_text("wait")
    tasks = [host.enqueue("child_function") for _ in range(2)]
    arguments = (*COMMAND, "staged", "--concurrency=2", "--only=child_function")
    # The worker has inheritable descriptors, as it would under socket activation.
    launch = (
        "import os, sys; [os.set_inheritable(end, True) for end in os.pipe()]; "
        f"os.execv(sys.executable, [sys.executable, *{arguments}])"
    )
    with host.run("-c", launch) as worker:
        wait_for(lambda: host.count_stage("task") == 2)
        children = host.read_stages().keys() - {worker.pid}
        assert not set.intersection(*map(list_channels, children))
        host.client.cancel(*tasks[0])
        wait_for(lambda: not all(map(is_running, children)))
        (host.directory / "task.child").unlink()
        assert host.wait(tasks[1]) in children


@pytest.mark.parametrize(
    ("path", "ending", "message"),
    [
        ("", "if __name__ == '__main__': worker.run()", "import_path: is required"),
        ("__main__:worker", "", "import_path: must be MODULE:VARIABLE"),
        ("jobs:worker", "worker.run()", "cannot run a worker during the import"),
        ("jobs:Worker", "if __name__ == '__main__': worker.run()", "must be of type Worker"),
    ],
)
def test_worker_that_children_cannot_import_does_not_start(
    host: Host, path: str, ending: str, message: str
) -> None:
    (host.directory / "jobs.py").write_text(
        f"from z4sql.client import Worker\nworker = Worker(import_path={path!r})\n"
        f"worker.handler('n', process=True)(print)\n{ending}"
    )
    with host.run("jobs.py"):
        assert message in host.wait_for_error().splitlines()[-1]


def test_task_is_not_leased_until_a_child_has_started(host: Host) -> None:
    """Otherwise the start of the first child, or of its replacement, would count toward a timeout."""
    gate = host.directory / "import.child"
    gate.write_text("wait")
    tasks = [host.enqueue("child_function") for _ in range(2)]
    with host.run(*STAGED, "--only", "child_function", "--max-tasks-per-process=1"):
        wait_for(lambda: host.count_stage("import") == 2)
        (host.directory / "task.child").write_text("wait")
        assert [host.get(task).state for task in tasks] == ["scheduled"] * 2
        gate.unlink()
        wait_for(lambda: host.count_stage("task"))
        gate.write_text("wait")
        (host.directory / "task.child").unlink()
        wait_for(lambda: host.count_stage("import") == 3)
        host.wait(tasks[0])
        time.sleep(0.5)  # A faulty worker would now lease the second task.
        assert [host.get(task).state for task in tasks] == ["done", "scheduled"]
        gate.unlink()
        host.wait(tasks[1])


@pytest.mark.parametrize(
    ("action", "flags", "message"),
    [
        ("fail", (), "importing the application raised ConnectionError: import failed"),
        ("crash", (), "exited with status 3"),
        ("block", ("--startup-timeout=1",), "not imported within 1 s"),
    ],
)
def test_worker_exits_if_its_first_child_cannot_start(
    host: Host, action: str, flags: tuple[str, ...], message: str
) -> None:
    (host.directory / "import.child").write_text(action)
    task = host.enqueue("child_function")
    with host.run(*STAGED, *flags):
        assert message in host.wait_for_error()
    assert [event.kind for event in host.get(task).events if event.kind == "leased"] == []


def test_sigterm_stops_a_worker_whose_child_hangs_in_the_import(host: Host) -> None:
    (host.directory / "import.child").write_text("block")
    with host.run(*STAGED, "--only", "child_function", "--startup-timeout=1h"):
        wait_for(lambda: host.count_stage("import") == 2)
        assert host.stop() == 0
    for process in host.read_stages():
        wait_for(lambda process=process: not is_running(process))


@pytest.mark.parametrize("victim", ["worker", "template", "template worker"])
def test_busy_child_does_not_outlive_a_killed_ancestor(host: Host, victim: str) -> None:
    (host.directory / "task.child").write_text("block")
    host.enqueue("child_function")
    with host.run(*STAGED, "--only", "child_function", "--grace=0") as worker:
        wait_for(lambda: host.count_stage("task"))
        (child,) = host.read_stages().keys() - {worker.pid}
        template = int(Path(f"/proc/{child}/stat").read_text().split()[3])
        for name in victim.split():
            os.kill(worker.pid if name == "worker" else template, signal.SIGKILL)
        worker.wait(HANG_TIMEOUT_S)
        wait_for(lambda: not is_running(child))


def test_sigterm_stops_the_first_process_of_a_container_during_the_import(host: Host) -> None:
    container = ["unshare", "--map-root-user", "--pid", "--kill-child"]
    if not shutil.which("unshare") or subprocess.run([*container, "true"], check=False).returncode:
        pytest.skip("this system does not allow PID namespaces")
    (host.directory / "import.child").write_text("block")
    launch = f"import os, sys; os.execvp('unshare', [*{container}, sys.executable, *{STAGED}])"
    with host.run("-c", launch) as parent:
        wait_for(lambda: host.count_stage("import"))
        os.kill(int(Path(f"/proc/{parent.pid}/task/{parent.pid}/children").read_text()), signal.SIGTERM)
        assert parent.wait(HANG_TIMEOUT_S) == 128 + signal.SIGTERM


def is_running(process: int) -> bool:
    try:
        return "zombie" not in Path(f"/proc/{process}/status").read_text()
    except OSError:
        return False


@pytest.mark.parametrize("recovers", [True, False])
def test_failed_replacement_is_retried_and_uses_no_attempt(host: Host, recovers: bool) -> None:
    with host.run(*STAGED, "--only", "child_function", f"--stall={3600 if recovers else 1}"):
        child = host.call("child_function")
        (host.directory / "import.child").write_text("fail")
        os.kill(child, signal.SIGKILL)
        wait_for(lambda: not Path(f"/proc/{child}").exists())
        task = host.enqueue("child_function")
        host.wait_for_log("handler_process_failed")
        if recovers:
            (host.directory / "import.child").unlink()
            assert host.wait(task) != child
        else:
            assert "no handler process left" in host.wait_for_error()
            assert (host.get(task).state, host.get(task).attempts) == ("scheduled", 0)


def test_replacement_runs_the_code_on_disk_even_if_it_has_more_functions(host: Host) -> None:
    jobs = host.directory / "jobs.py"
    header = "import os\nfrom z4sql.app import App\napp = App(os.environ['APP_NAME'])\n"
    jobs.write_text(f"{header}app.task(name='version', process=True)(lambda: 1)")
    with host.run(*COMMAND, "jobs", "--concurrency=1", "--max-tasks-per-process=2"):
        assert host.call("version") == 1
        (deployed := host.directory / "deployed").write_text(
            f"{header}app.task(name='added')(lambda: 0)\n"
            "for name in ('other', 'version'): app.task(name=name, process=True)(lambda: 2)"
        )
        deployed.replace(jobs)
        assert [host.call("version") for _ in range(2)] == [1, 2]
    assert "handler_process_failed" not in host.read_log()


def test_reloading_django_worker_imports_task_modules_before_a_child_gets_a_task(host: Host) -> None:
    (host.directory / "settings.py").write_text(
        "INSTALLED_APPS = ['z4sql.contrib.django', 'shop']\nTASKS = {'default': {'BACKEND': "
        f"'z4sql.contrib.django.backend.Z4Backend', 'OPTIONS': {{'NAMESPACE_PREFIX': '{host.name}.'}}}}}}"
    )
    (host.directory / "shop").mkdir()
    (host.directory / "shop/tasks.py").write_text(
        "import os\nfrom z4sql.client.workers.attempts import running_attempt\n"
        "from z4sql.contrib.django.framework import Task\n"
        "FACTS = [running_attempt.get() is None, os.getpid()]\n"
        "def inspect(): return [*FACTS, os.getpid()]\n"
        "inspect = __import__(Task.__module__.rpartition('.')[0], fromlist=['task']).task(inspect)"
    )
    # The reloader starts the process that runs the worker with this variable.
    host.environment["RUN_MAIN"] = "true"
    with host.run("-m", "django", "z4_worker", "--settings=settings", "--processes", "--reload"):
        is_outside_attempt, importer, runner = host.wait(host.enqueue("default", "shop.tasks.inspect"))
    assert is_outside_attempt and importer == runner != host.process.pid


def test_pool_grows_to_the_concurrency(host: Host) -> None:
    (host.directory / "task.child").write_text("wait")
    tasks = [host.enqueue("child_coroutine") for _ in range(4)]
    with host.run(*COMMAND, "staged", "--only", "child_coroutine", "--concurrency=3"):
        wait_for(lambda: host.count_stage("task") == 3)
        assert Counter(host.get(task).state for task in tasks) == {"leased": 3, "scheduled": 1}
        (host.directory / "task.child").unlink()
        assert len(set(map(host.wait, tasks))) == 3


def test_child_is_replaced_between_tasks_at_either_limit(host: Host) -> None:
    limits = ("--max-tasks-per-process=3", "--max-memory-per-process=200MB")
    tasks = [host.enqueue("child_function", leak_mb=size) for size in (0, 0, 0, 0, 200, 0)]
    with host.run(*STAGED, "--only", "child_function", *limits, "--prefetch=2"):
        counts = Counter(map(host.wait, tasks))
        assert host.stop() == 0
    assert list(counts.values()) == [3, 2, 1]
    for child, count in counts.items():
        stages = ["entering", "enter", *["task"] * count, "exit"]
        assert host.read_stages()[child] == ["import", *stages, "atexit"]


@pytest.mark.parametrize("flag", ["--max-tasks-per-process=5", "--max-memory-per-process=1GB"])
def test_option_for_child_processes_is_an_error_without_them(host: Host, flag: str) -> None:
    with host.run(*STAGED, flag, "--only", "function"):
        assert "has no effect" in host.wait_for_error()
