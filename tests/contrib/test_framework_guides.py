"""Follows the openings of the Celery and Django guides in an empty directory, with real workers."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.waiting import HANG_TIMEOUT_S, wait_for
from tests.worker_processes import run_worker
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system

GUIDES = Path(__file__).parents[2] / "docs/how-to"
DJANGO_PYTHON = os.environ.get("Z4_DJANGO_PYTHON", sys.executable)
SHARED_TASK = """
from celery import shared_task

@shared_task
def send_report(): ...
"""


@pytest.fixture(autouse=True)
def enter_project(cluster: TestCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("Z4_ENDPOINT", cluster.address)
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)


def find_opening_blocks(guide: str, language: str) -> list[str]:
    opening = (GUIDES / guide).read_text().partition("\n## ")[0]
    return re.findall(rf"^```{language}\n(.*?)^```$", opening, re.MULTILINE | re.DOTALL)


def test_celery_guide_runs_a_task_manages_a_reminder_and_replaces_beat(cluster: TestCluster) -> None:
    module, send = find_opening_blocks("run-celery-on-z4.md", "python")
    _, worker = find_opening_blocks("run-celery-on-z4.md", "bash")
    *_, reminder, beat = re.findall(
        r"```python\n(.*?)```", (GUIDES / "run-celery-on-z4.md").read_text(), re.DOTALL
    )
    Path("tasks.py").write_text(module + SHARED_TASK)
    Path("beat.py").write_text(f"from tasks import send_report\n{beat}    send_report.delay()\n")
    client, beat_worker = cluster.client, [str(Path(sys.executable).with_name("z4-worker")), "beat:app"]
    with run_worker([sys.executable, "-m", *shlex.split(worker)]), run_worker(beat_worker):
        subprocess.run([sys.executable, "-c", (send + reminder) * 2], check=True, timeout=HANG_TIMEOUT_S)
        (schedule,) = wait_for(lambda: list(client.schedules.list("beat.greet_the_team")), "the schedule")
        client.schedules.run_now(schedule.namespace)
        wait_for(lambda: client.namespaces.get(schedule.namespace).tasks.get("done"), "the periodic task")
        wait_for(lambda: client.namespaces.get("shop.celery").tasks["done"] == 4, "its Celery tasks")
    moved = client.get("shop.celery", unique_key="visit-7")
    assert moved.state == "canceled"
    assert (moved.deliver_at - moved.created_at).days == 36


def test_django_guide_runs_a_task_in_a_new_project(cluster: TestCluster) -> None:
    settings, module, enqueue = find_opening_blocks("use-django-or-flask.md", "python")
    _, worker = find_opening_blocks("use-django-or-flask.md", "bash")
    subprocess.run([DJANGO_PYTHON, "-m", "django", "startproject", "shop", "."], check=True)
    with Path("shop/settings.py").open("a") as file:
        file.write(settings)
    Path("shop/tasks.py").write_text(module)
    with run_worker([DJANGO_PYTHON, *shlex.split(worker)[1:]]):
        subprocess.run(
            [DJANGO_PYTHON, "manage.py", "shell", "--command", enqueue], check=True, timeout=HANG_TIMEOUT_S
        )
    assert cluster.client.namespaces.get("django.default").tasks["done"] == 1
