"""Tests which resent batches share the result of their original, under a virtual clock."""

import asyncio
from typing import Any

import pytest

from tests.server.delivery.world import run
from z4sql.proto import z4_pb2 as pb
from z4sql.server.rpc.errors import buffer_full
from z4sql.server.services.creation.resends import MAX_WAITING, Resends


def build_response(*statuses: int) -> pb.CreateTasksResponse:
    return pb.CreateTasksResponse(results=[{"status": status} for status in statuses])


@pytest.mark.parametrize(
    ("result", "duration_s", "resent_after_s", "is_shared"),
    [
        pytest.param(build_response(0, 0), 1.1, 4.9, True, id="slow"),
        pytest.param(build_response(0, 0), 0.9, 0, False, id="quick"),
        pytest.param(build_response(0, 0), 1.1, 5.1, False, id="long ago"),
        pytest.param(build_response(0, 8), 1.1, 0, False, id="partly rejected"),
        pytest.param(buffer_full(), 1.1, 0, False, id="failed"),
    ],
)
def test_response_is_retained_briefly_if_its_batch_was_slow_and_accepted(
    result: Any, duration_s: float, resent_after_s: float, is_shared: bool
) -> None:
    async def check() -> None:
        resends = Resends()
        assert resends.begin(b"key")
        await asyncio.sleep(duration_s)
        resends.finish(b"key", result)
        await asyncio.sleep(resent_after_s)
        assert resends.begin(b"key") is not is_shared

    run(check())


async def test_limited_number_of_copies_wait_for_their_original() -> None:
    resends, results = Resends(), list[Any]()
    resends.begin(b"key")
    joined = [resends.join(b"key", results.append) for _ in range(MAX_WAITING + 1)]
    assert joined == [True] * MAX_WAITING + [False]
    resends.finish(b"key", response := build_response(0))
    assert results == [response] * MAX_WAITING
