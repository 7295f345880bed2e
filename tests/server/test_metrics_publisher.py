"""Tests for the release of a peer's unused memory."""

from types import SimpleNamespace

from z4sql.server.metrics_publisher import MetricsPublisher


async def test_former_leader_collects_all_garbage_once_after_each_leadership(tmp_path, monkeypatch):
    forwarding = SimpleNamespace(is_ready_leader=False)
    publisher = MetricsPublisher(SimpleNamespace(state=None, metrics=None, forwarding=forwarding), tmp_path)
    full_collections = []

    async def release(*, may_pause):
        if may_pause:
            full_collections.append(second)

    monkeypatch.setattr("z4sql.server.metrics_publisher.release_unused_memory", release)
    for second in range(1_000):
        forwarding.is_ready_leader = 100 <= second < 300 or second == 503
        await publisher._release_memory(second)

    assert full_collections == [350, 560]
