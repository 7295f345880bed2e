"""Runs real Django projects on a peer. Set Z4_DJANGO_PYTHON to an interpreter that has another Django."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.app.hosting import HOSTED, Host
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client import TaskFailed
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]

PROJECT = Path(__file__).with_name("django_project")
PYTHON = os.environ.get("Z4_DJANGO_PYTHON", sys.executable)


@pytest.mark.parametrize("flags", [(), ("--processes",)], ids=["threads", "processes"])
def test_project_runs_tasks_with_results_signals_and_transactions(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], flags: tuple[str, ...]
) -> None:
    with TestCluster(rpc_timeout=HANG_TIMEOUT_S, sql=False) as cluster:
        environment = os.environ | {
            "Z4_ENDPOINT": cluster.address,
            "DJANGO_SETTINGS_MODULE": "settings",
            "PYTHONPATH": str(PROJECT),
        }
        subprocess.run([PYTHON, PROJECT / "scenario.py", *flags], cwd=tmp_path, env=environment, check=True)
    log = capfd.readouterr().err
    assert "task_incompatible" in log and "namespace_not_served namespace=django.removed" in log


def test_reloading_worker_survives_a_syntax_error(tmp_path: Path) -> None:
    shutil.copytree(Path(__file__).parents[2] / "examples/django", tmp_path, dirs_exist_ok=True)
    tasks = tmp_path / "shop/tasks.py"
    source = tasks.read_text()
    tasks.write_text("def (")
    log = tmp_path / "worker.log"

    def is_reloading() -> bool:
        # Django notices only changes that follow its first scan of the files.
        tasks.touch()
        return "changed, reloading" in log.read_text()

    with (
        log.open("w") as output,
        subprocess.Popen(
            [PYTHON, "-u", "manage.py", "z4_worker", "--reload"],
            cwd=tmp_path,
            env=os.environ | {"Z4_ENDPOINT": "127.0.0.1:1"},
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        ) as worker,
    ):
        try:
            wait_for(lambda: "SyntaxError" in log.read_text(), "the syntax error")
            tasks.write_text(source)
            wait_for(is_reloading, "the reload")
            wait_for(lambda: "Running the tasks" in log.read_text(), "the worker to start")
        finally:
            os.killpg(worker.pid, signal.SIGKILL)


@pytest.mark.parametrize(
    ("flags", "generator"), [((), "wrapped_generator"), (("--processes",), "wrapped_async_generator")]
)
def test_decorated_coroutine_runs_and_generator_is_an_error(
    cluster: TestCluster, tmp_path: Path, flags: tuple[str, ...], generator: str
) -> None:
    host = Host(cluster, tmp_path)
    with host.run(str(HOSTED / "manage.py"), "z4_worker", "--concurrency=1", *flags):
        for name in ("wrapped_coroutine", "unawaited_coroutine"):
            assert host.wait(host.enqueue("default", f"decorated.{name}")) == "finished"
        rejections = host.wait(host.enqueue("default", "decorated.list_rejections"))
        assert [text.split()[0] for text in rejections] == [
            "decorated.generator",
            "decorated.async_generator",
        ]
        task = host.enqueue("default", f"decorated.{generator}")
        with pytest.raises(TaskFailed, match="is a generator function"):
            host.wait(task)
        assert host.stop() == 0
