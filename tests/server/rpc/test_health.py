"""Tests for the grpc.health.v1 service."""

import asyncio

from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse

from z4sql.server.rpc.health import HealthService

SERVING, NOT_SERVING = HealthCheckResponse.SERVING, HealthCheckResponse.NOT_SERVING


class Watcher:
    """A Watch client that records each status. If ``is_stuck`` is set, it blocks after the first."""

    def __init__(self, service: HealthService, *, is_stuck: bool = False) -> None:
        self.statuses: list[int] = []
        self._is_stuck = is_stuck
        self.task = asyncio.create_task(service.Watch(HealthCheckRequest(service="a"), self))

    async def write(self, response: HealthCheckResponse) -> None:
        self.statuses.append(response.status)
        if self._is_stuck:
            await asyncio.Event().wait()


async def test_watchers_are_notified_in_batches_despite_a_stalled_watcher() -> None:
    service = HealthService(["a"])
    watchers = [Watcher(service, is_stuck=at == 0) for at in range(2_000)]
    await asyncio.sleep(0)
    assert all(watcher.statuses == [NOT_SERVING] for watcher in watchers)
    service.set_serving(True)
    most, before = 0, 2_000
    while before < 2 * 2_000 - 1:
        await asyncio.sleep(0)
        now = sum(len(watcher.statuses) for watcher in watchers)
        most, before = max(most, now - before), now
    assert most < 100, "notifications per loop iteration"
    for serving in (False, True, False, True):
        service.set_serving(serving)
        await asyncio.sleep(0)
    for _ in range(500):
        await asyncio.sleep(0)
    assert all(watcher.statuses[-1] == SERVING for watcher in watchers[1:])
    service.set_stopping()
    service.set_serving(True)
    late = Watcher(service)
    await asyncio.sleep(0)
    assert late.statuses == [NOT_SERVING]
    for watcher in (*watchers, late):
        watcher.task.cancel()
