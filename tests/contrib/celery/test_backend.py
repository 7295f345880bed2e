"""Tests of concurrent writes to the result backend."""

from __future__ import annotations

from typing import Any

import pytest
from celery import Celery

from z4sql.contrib.celery.backend import Backend
from z4sql.testing import TestCluster


@pytest.mark.parametrize("state", ["RETRY", "FAILURE"])
def test_earlier_attempt_does_not_overwrite_a_concurrent_success(
    shared_peer: TestCluster, monkeypatch: pytest.MonkeyPatch, state: str
) -> None:
    app = Celery(set_as_current=False)
    slow, fast = (Backend(f"z4://{shared_peer.address}", app=app) for _ in range(2))
    set_key = slow.cluster.set_key

    def set_key_late(*args: Any, **kwargs: Any) -> None:
        fast.store_result("task", 7, "SUCCESS")
        set_key(*args, **kwargs)

    monkeypatch.setattr(slow.cluster, "set_key", set_key_late)
    try:
        slow.store_result("task", OSError(), state)
        assert fast.get_task_meta("task", cache=False)["result"] == 7
    finally:
        fast.forget("task")
        for backend in (slow, fast):
            backend.cluster.connection.close()
