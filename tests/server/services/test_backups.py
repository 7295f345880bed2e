"""Tests for streaming a backup to a client."""

import asyncio
from typing import Any

import pytest

from tests.api_errors import raises_api_error
from z4sql.server.rpc.errors import CallError
from z4sql.server.services import backups


class StalledReader:
    """A backup client that never reads the data that the server sends."""

    async def write(self, _: bytes) -> None:
        await asyncio.Event().wait()


async def test_backup_is_aborted_when_client_stops_reading(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backups, "_READ_TIMEOUT_S", 0.01)
    client: Any = StalledReader()
    with raises_api_error(CallError, "DEADLINE_EXCEEDED"):
        await backups._send(iter([b"part"] * 3), client)
