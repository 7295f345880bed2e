"""Tests for a peer's startup checks and for the error handling of its background loops."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftcore import JobGuard
from raftcore.core.errors import StoreClosed
from raftcore.kv.shard import KvShard
from tests.waiting import HANG_TIMEOUT_S
from z4sql.server.cluster.member_reports import MemberReports
from z4sql.server.cluster.peer_state import PeerState
from z4sql.server.config import load
from z4sql.server.metrics_publisher import MetricsPublisher
from z4sql.server.peer import UnusableSettingError, _check_directories
from z4sql.server.rpc.health import Health
from z4sql.server.services.cluster_monitor import ClusterMonitor


def build_partial(kind: Any, **parts: object) -> Any:
    """Create an instance of ``kind`` without calling its constructor, with only the given attributes."""
    one = kind.__new__(kind)
    for name, part in parts.items():
        setattr(one, name, part)
    return one


@pytest.mark.parametrize(
    ("kind", "method_name"),
    [
        (MetricsPublisher, "_measure_host"),
        (Health, "check_ready"),
        (MemberReports, "_poll"),
        (ClusterMonitor, "judge"),
        (KvShard, "state"),
    ],
)
async def test_background_loops_continue_after_an_error(
    kind: Any, method_name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A peer's background loops keep running after one iteration raises an error.

    Such errors are expected while a snapshot replaces the state, because the store is closed and its
    directory may be missing.
    """
    loop, scanned = asyncio.get_running_loop(), asyncio.Semaphore(0)

    def fail(*_: object) -> None:
        loop.call_soon_threadsafe(scanned.release)
        raise StoreClosed("the store was closed")

    async def fail_later(*_: object) -> None:
        fail()

    is_plain = kind in (MemberReports, KvShard)
    monkeypatch.setattr(kind, method_name, fail if is_plain else fail_later)
    monkeypatch.setattr(MetricsPublisher, "_measure_disk", lambda _: None)
    running: dict[Any, Any] = {
        MetricsPublisher: lambda: build_partial(MetricsPublisher, _state=PeerState(tmp_path)).run(),
        Health: lambda: build_partial(Health, _changed=asyncio.Event(), _guard=JobGuard("readiness")).run(),
        MemberReports: lambda: build_partial(MemberReports).run(),
        ClusterMonitor: lambda: build_partial(ClusterMonitor, _polls={}).run(),
        KvShard: lambda: build_partial(
            KvShard, _leadership=(1, True), _shard=3, _host=SimpleNamespace(leader=lambda _: 1)
        )._sweep(),
    }
    for module in (
        "z4sql.server.metrics_publisher",
        "z4sql.server.rpc.health",
        "z4sql.server.cluster.member_reports",
        "z4sql.server.services.cluster_monitor",
    ):
        monkeypatch.setattr(f"{module}._POLL_S", 0.001)
    polling = asyncio.create_task(running[kind]())
    async with asyncio.timeout(HANG_TIMEOUT_S):
        for _ in range(2):
            await scanned.acquire()
    polling.cancel()


def test_startup_is_rejected_when_log_is_missing_or_restore_is_incomplete(tmp_path: Path) -> None:
    """A peer refuses to start if its log is missing or if a restore from a backup did not finish.

    Otherwise the peers could all form a new, empty cluster and delete the data of the old replicas.
    """
    state_dir, log_dir = tmp_path / "db", tmp_path / "log"
    provided = {"peer_id": "peer1", "db_data_dir": state_dir, "peer_data_dir": log_dir}
    settings = load(provided, {})
    _check_directories(settings)
    (state_dir / "state-1-4").mkdir(parents=True)
    for _ in range(2):
        with pytest.raises(UnusableSettingError, match="Z4_PEER_DATA_DIR: no Raft log found"):
            _check_directories(settings)
        (log_dir / "lost+found").mkdir(parents=True, exist_ok=True)
    (log_dir / "CURRENT").touch()
    _check_directories(settings)
    (state_dir / "restored").mkdir()
    with pytest.raises(UnusableSettingError, match="Z4_DB_DATA_DIR: a restore into .* was interrupted"):
        _check_directories(settings)
