"""Tests of concurrent writes to the result backend."""

from __future__ import annotations

from typing import Any

import pytest
from celery import Celery
from celery.app.task import Context

from z4sql.contrib.celery.backend import Backend
from z4sql.contrib.celery.large_values import MAX_BYTES
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system


@pytest.mark.parametrize("size", [1, MAX_BYTES])
@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        (("SUCCESS", 1), ("RETRY", 0), "SUCCESS"),
        (("SUCCESS", 0), ("FAILURE", 0), "SUCCESS"),
        (("FAILURE", 1), ("RETRY", 0), "FAILURE"),
        (("REVOKED", 3), ("RETRY", 1), "REVOKED"),
        (("REVOKED", 0), ("RETRY", 1), "REVOKED"),
        (("STARTED", 2), ("RETRY", 1), "STARTED"),
        pytest.param(("FAILURE", 1), ("RETRY", 1), "RETRY", id="redrive"),
        pytest.param(("FAILURE", 3), ("STARTED", 0), "STARTED", id="reused ID"),
    ],
)
def test_earlier_attempt_does_not_overwrite_the_outcome_of_a_later_one(
    shared_peer: TestCluster,
    monkeypatch: pytest.MonkeyPatch,
    *,
    first: tuple[str, int],
    second: tuple[str, int],
    expected: str,
    size: int,
) -> None:
    app = Celery(set_as_current=False)
    slow, fast = (Backend(f"z4://{shared_peer.address}", app=app) for _ in range(2))

    def store(backend: Backend, state: str, retries: int) -> None:
        backend.store_result("task", None, state, traceback=state * size, request=Context(retries=retries))

    def set_key_late(*args: Any, **kwargs: Any) -> None:
        monkeypatch.undo()
        store(fast, *first)
        slow.cluster.set_key(*args, **kwargs)

    monkeypatch.setattr(slow.cluster, "set_key", set_key_late)
    try:
        store(slow, *second)
        meta = fast.get_task_meta("task", cache=False)
        assert meta["status"] == expected
        assert meta["traceback"].count(expected) == size
    finally:
        fast.forget("task")
        fast.cluster.close()
