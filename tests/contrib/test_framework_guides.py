"""Runs the Celery guide with a repeated task ID and a shared task, and the Django guide with any Django."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.documents.pages import DOCS, Page
from tests.waiting import HANG_TIMEOUT_S, wait_for
from tests.worker_processes import run_worker
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]

CELERY_GUIDE = Page(DOCS / "how-to/run-celery-on-z4.md")
DJANGO_GUIDE = Page(DOCS / "how-to/use-django.md")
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


def test_celery_guide_runs_a_task_manages_a_reminder_and_replaces_beat(cluster: TestCluster) -> None:
    module = CELERY_GUIDE.find_block("app = Celery(").code
    worker = CELERY_GUIDE.find_block("celery -A tasks worker").code
    send = CELERY_GUIDE.find_block("result.get(")
    reminder = CELERY_GUIDE.find_block("z4.cancel(")
    beat = CELERY_GUIDE.find_block('App("beat")').code
    Path("tasks.py").write_text(module + SHARED_TASK)
    Path("beat.py").write_text(f"from tasks import send_report\n{beat}    send_report.delay()\n")
    client, beat_worker = cluster.client, [str(Path(sys.executable).with_name("z4-worker")), "beat:app"]
    with run_worker([sys.executable, "-m", *shlex.split(worker)]), run_worker(beat_worker):
        program = (send.code + reminder.code) * 2
        output = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=HANG_TIMEOUT_S)
        assert output == (CELERY_GUIDE.find_output(send) + CELERY_GUIDE.find_output(reminder)) * 2
        (schedule,) = wait_for(lambda: list(client.schedules.list("beat.greet_the_team")), "the schedule")
        client.schedules.run_now(schedule.namespace)
        wait_for(lambda: client.namespaces.get(schedule.namespace).tasks.get("done"), "the periodic task")
        wait_for(lambda: client.namespaces.get("shop.celery").tasks["done"] == 4, "its Celery tasks")
    moved = client.get("shop.celery", unique_key="visit-7")
    assert moved.state == "canceled"
    assert (moved.deliver_at - moved.created_at).days == 36


def test_django_guide_runs_a_task_in_a_new_project(cluster: TestCluster) -> None:
    settings = DJANGO_GUIDE.find_block("INSTALLED_APPS +=").code
    module = DJANGO_GUIDE.find_block("@task").code
    worker = DJANGO_GUIDE.find_block("z4_worker").code
    enqueue = DJANGO_GUIDE.find_block("result.refresh()").code
    subprocess.run([DJANGO_PYTHON, "-m", "django", "startproject", "shop", "."], check=True)
    with Path("shop/settings.py").open("a") as file:
        file.write(settings)
    Path("shop/tasks.py").write_text(module)
    with run_worker([DJANGO_PYTHON, *shlex.split(worker)[1:]]):
        shell = [DJANGO_PYTHON, "manage.py", "shell", "--verbosity", "0"]
        output = subprocess.check_output(shell, input=enqueue, text=True, timeout=HANG_TIMEOUT_S)
    assert output == DJANGO_GUIDE.find_output(DJANGO_GUIDE.find_block("< send.py"))
    assert cluster.client.namespaces.get("django.default").tasks["done"] == 1
