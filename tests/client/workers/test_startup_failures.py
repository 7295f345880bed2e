"""Tests that a worker reports why its startup has failed."""

from __future__ import annotations

import asyncio
import sys

import pytest

from z4sql.client import Worker


def build_worker(error: BaseException) -> Worker:
    async def fail() -> None:
        raise error

    worker = Worker("127.0.0.1:1")
    worker.handler("n")(lambda _task: None)
    worker._prepare = fail
    return worker


@pytest.mark.parametrize("is_async", [False, True])
def test_cancellation_without_a_shutdown_is_an_error(is_async: bool) -> None:
    worker = build_worker(asyncio.CancelledError("by a library"))
    with pytest.raises(RuntimeError) as raised:
        asyncio.run(worker.run_async()) if is_async else worker.run()
    assert isinstance(raised.value.__cause__, asyncio.CancelledError)


def test_error_does_not_mention_a_missing_uvloop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "uvloop", None)
    with pytest.raises(KeyError) as raised:
        build_worker(KeyError()).run()
    assert raised.value.__context__ is None
