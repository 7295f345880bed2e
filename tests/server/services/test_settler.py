"""Tests the order in which the items of concurrent requests are submitted."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from z4sql.proto import z4_pb2 as pb
from z4sql.server.services import settler
from z4sql.server.services.settler import Settler
from z4sql.tasks.transitions.settlement import SettleKind


async def test_no_other_request_comes_between_the_progress_and_the_nack_of_one_task(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A Celery retry clears the progress, while the worker's main process may still report the start."""
    monkeypatch.setattr(settler, "SLICE_S", 0)
    submitted: list[tuple[SettleKind, bytes | None]] = []
    consumer: Any = SimpleNamespace(
        closed=False, settle=lambda request, _: submitted.append((request.kind, request.progress))
    )
    retry, start = (Settler(consumer, asyncio.Event(), pb.SettleResponse) for _ in range(2))
    await asyncio.gather(
        retry.submit([], [pb.Nack(lease_token=1)], [pb.Extension(lease_token=1, progress="")]),
        start.submit([], [], [pb.Extension(lease_token=1, progress="started")]),
    )
    assert submitted == [(SettleKind.EXTEND, b""), (SettleKind.NACK, None), (SettleKind.EXTEND, b"started")]
