"""A task whose enqueue is skipped because it holds the unique key itself gets a warning."""

from __future__ import annotations

import logging

import pytest

from tests.app.workers import working
from tests.waiting import HANG_TIMEOUT_S
from z4sql.app import App
from z4sql.client import NewTask
from z4sql.testing import TestCluster

app = App("renewals")


def renew(name: str, key: str, way: str = "enqueue") -> str:
    """Enqueue a successor with the unique key `key`, and return the warnings of this process."""
    records: list[logging.LogRecord] = []
    handler, logger = logging.Handler(logging.WARNING), logging.getLogger("z4.worker")
    handler.emit = records.append
    logger.addHandler(handler)
    function = app.functions[f"renewals.{name}"]
    if way == "create_many":
        app.client.create_many([NewTask(function.namespace, unique_key=key)])
    else:
        on_existing = "replace" if way == "replace" else ""
        function.using(unique_key=key, on_existing=on_existing, delay=3_600).enqueue(name, key)
    logger.removeHandler(handler)
    return "\n".join(record.getMessage() for record in records)


in_thread = app.task(name="thread")(renew)
in_process = app.task(name="process", process=True)(renew)


def test_captured_task_is_warned_only_about_its_own_key() -> None:
    with app.capture():
        in_thread.using(unique_key="other", delay=3_600).enqueue("thread", "")
        own = in_thread.using(unique_key="plan").enqueue("thread", "plan")
        assert own.wait().startswith(f"enqueue_skipped namespace=renewals.thread task={own.id}:")
        for arguments in (("other",), ("next",), ("plan", "replace")):
            assert not in_thread.using(unique_key="plan").enqueue("thread", *arguments).wait()


@pytest.mark.system
async def test_worker_warns_in_a_thread_and_in_a_child_process(
    cluster: TestCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("Z4_ENDPOINT", cluster.address)
    async with working(app, import_path=f"{__name__}:app"):
        for function, way in ((in_thread, "enqueue"), (in_thread, "create_many"), (in_process, "enqueue")):
            name = function.namespace.partition(".")[2]
            own = await function.using(unique_key="plan").enqueue_async(name, "plan", way)
            assert f"enqueue_skipped namespace={own.namespace} task={own.id}:" in await own.wait_async(
                HANG_TIMEOUT_S
            )
        other = await in_thread.using(unique_key="plan").enqueue_async("thread", "next")
        assert not await other.wait_async(HANG_TIMEOUT_S)
    app.client.close()
