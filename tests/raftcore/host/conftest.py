"""Shared fixtures for the tests that run hosts as separate processes."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.raftcore.host.peers import Peer


@pytest.fixture
async def peers(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[list[Peer]]:
    """Yield three host processes that have not been started, and kill them after the test."""
    timeout_us = 1_000_000 if request.node.get_closest_marker("failover") else 5_000_000
    created = [Peer(f"peer{number}", tmp_path / f"peer{number}", timeout_us) for number in (1, 2, 3)]
    yield created
    for peer in created:
        if hasattr(peer, "process"):
            await peer.kill()
