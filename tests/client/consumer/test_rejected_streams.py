"""Tests a consumer while its peer accepts connections, but rejects every call."""

from __future__ import annotations

import asyncio
import gc
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.cli.runner import run_cli
from tests.waiting import until
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.client import AsyncClient
from z4sql.client.transports.grpc import GrpcTransport

pytestmark = pytest.mark.system

ATTEMPTS = 8


@pytest.fixture
def peer(tmp_path: Path) -> Iterator[PeerProcess]:
    with LocalCluster(tmp_path, free_ports(1)) as cluster:
        cluster.peers[0].environment["Z4_FAULT_INJECTION"] = "true"
        cluster.form()
        yield cluster.peers[0]


async def test_rejected_streams_are_released_without_the_garbage_collector(
    peer: PeerProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each attempt uses a new connection, which stays open for as long as its call object exists."""
    calls: list[weakref.ref[Any]] = []
    open_stream = GrpcTransport.stream

    def record_stream(*arguments: Any) -> Any:
        calls.append(weakref.ref(call := open_stream(*arguments)))
        return call

    monkeypatch.setattr(GrpcTransport, "stream", record_stream)
    gc.disable()
    try:
        async with AsyncClient(peer.service_address) as client, client.consume("mail"):
            command = ("z4t", "-t", peer.service_address, "fault", "grpc", "off", peer.name)
            assert (await asyncio.to_thread(run_cli, *command)).returncode == 0
            await until(lambda: len(calls) >= ATTEMPTS)
            retained = sum(call() is not None for call in calls)
    finally:
        gc.enable()
    assert retained <= len(calls) // 2
