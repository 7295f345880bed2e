"""Celery's scheduler sends periodic tasks through z4."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.contrib.celery.application import Shop
from tests.waiting import wait_for
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system


def test_beat_sends_a_task_repeatedly(cluster: TestCluster, tmp_path: Path) -> None:
    shop = Shop(cluster)
    (tmp_path / "celeryconfig.py").write_text("beat_schedule = {'often': {'task': 'add', 'schedule': 0.1}}")
    command = [sys.executable, "-m", "celery", "-b", shop.url, "beat"]
    with shop.app, subprocess.Popen(command, cwd=tmp_path) as beat:
        try:
            wait_for(lambda: len(list(shop.client.list(shop.namespace))) >= 3, "three periodic tasks")
        finally:
            beat.kill()
    assert {task.metadata["task"] for task in shop.client.list(shop.namespace)} == {"add"}
