"""Tests the version and the garbage collector of ``z4-worker``."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.contrib.shop_workers import run_shop_worker
from tests.waiting import HANG_TIMEOUT_S
from z4sql.app.command import main
from z4sql.testing import TestCluster
from z4sql.versions import RELEASE

SOURCE = """
import gc
from z4sql.app import App

app = App("collector")
AT_IMPORT = gc.get_threshold()[0]
gc.set_threshold(123)

@app.task
def describe():
    return [AT_IMPORT, gc.get_threshold()[0], gc.get_freeze_count() > 10_000]
"""


def test_version_needs_no_application(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="0"):
        main(["--version"])
    assert capsys.readouterr().out == f"z4-worker {RELEASE}\n"


@pytest.mark.system
def test_application_can_override_the_threshold_of_the_garbage_collector(
    cluster: TestCluster, tmp_path: Path
) -> None:
    (tmp_path / "collector.py").write_text(SOURCE)
    task_id = cluster.client.create("collector.describe", payload=b"{}")
    with run_shop_worker(cluster.address, "z4sql.app", "collector", PYTHONPATH=str(tmp_path)):
        result = cluster.client.wait("collector.describe", task_id, timeout=HANG_TIMEOUT_S)
    assert json.loads(result) == [20_000, 123, True]
