"""Runs each example of the guide on steps through a sleep and the crash of a real worker."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.documents.pages import DOCS, Page
from tests.waiting import wait_for
from tests.worker_processes import run_worker
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system

EXAMPLES = {
    "collect": ({"order_id": 1}, ["charge 1", "mail Invoice for 1", "ship 1"]),
    "book_freight": ({"order_id": 3}, ["quote air", "quote rail", "book 3 for 3"]),
    "remind_all": ({}, ["query", "mail Reminder for 1", "mail Reminder for 2"]),
    "renew": ({"user_id": 5}, None),
}
"""The arguments of each task, and its calls until the crash."""


@contextmanager
def run_guide_worker(address: str, directory: Path, code: str, is_doomed: bool) -> Iterator[None]:
    (directory / "guide.py").write_text(f"from step_services import *\n{code}")
    command = [sys.executable, "-B", "-m", "z4sql.app", "guide:app", "--no-apply-policies"]
    variables = {
        "Z4_ENDPOINT": address,
        "PYTHONPATH": str(Path(__file__).parent / "hosted"),
        "IS_DOOMED": "1" if is_doomed else "",
    }
    with run_worker(command, directory=directory, variables=variables):
        yield


def test_examples_keep_their_path_through_a_sleep_and_a_crash(cluster: TestCluster, tmp_path: Path) -> None:
    blocks = Page(DOCS / "how-to" / "resume-a-task.md").blocks
    code, client = "\n".join(block.code for block in blocks if "attempt.step" in block.code), cluster.client
    # The first worker runs the code from before the deploy that the guide describes.
    old_code = code.replace('attempt.allow_step_changes("send letter", "send email")', "").replace(
        '"send email", mail.send, f"Renewal', '"send letter", mail.send, f"Letter'
    )
    ids = {}
    for name, (arguments, _) in EXAMPLES.items():
        client.namespaces.set(f"shop.{name}", min_backoff=0, max_backoff=0)
        ids[f"shop.{name}"] = client.create(f"shop.{name}", payload=json.dumps(arguments).encode())
    woken = set()

    def wake_and_list_states() -> set[str]:
        tasks = [client.get(*key) for key in ids.items()]
        for task in tasks:
            if task.steps and task.steps[-1].wake_at and (task.id, task.last_step) not in woken:
                woken.add((task.id, task.last_step))
                client.run_now(task.namespace, task.id)
        return {task.state for task in tasks}

    with run_guide_worker(cluster.address, tmp_path, old_code, is_doomed=True):
        wait_for(lambda: wake_and_list_states() and len(list(tmp_path.glob("*.hangs"))) == len(ids))
    assert {task_id for task_id, _ in woken} == set(ids.values())
    with run_guide_worker(cluster.address, tmp_path, code, is_doomed=False):
        wait_for(lambda: wake_and_list_states() == {"done"}, "the tasks to finish")
    calls = {name: (tmp_path / f"shop.{name}").read_text().splitlines() for name in EXAMPLES}
    # Only the call that the crash has interrupted is repeated, with the same arguments.
    for name, (_, expected) in EXAMPLES.items():
        assert expected is None or calls[name] == [*expected, expected[-1]]
    assert calls["renew"] == ["mail Letter for 5", "activate 5", "mail Renewal for 5", "activate 5"]
