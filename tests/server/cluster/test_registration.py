"""Tests that a peer registers its addresses despite failures, and again if they are lost."""

import asyncio
from contextlib import suppress
from typing import Any

import pytest

from raftcore.core.errors import InvariantViolation, StorageError
from tests.waiting import HANG_TIMEOUT_S
from z4sql.proto import z4_pb2 as pb
from z4sql.server.cluster import registration
from z4sql.server.cluster.registration import Registration
from z4sql.tasks.formats.model import MemberAddresses

OWN = MemberAddresses("peer1", "h:1", "h:2", "h:3", "h:4", "1.2.3")


class FakeMemberTable:
    """A fake replicated state with one member row. It raises the errors queued in ``failures``."""

    def __init__(self) -> None:
        self.row: MemberAddresses | None = None
        self.failures: list[BaseException] = []

    def reader(self) -> FakeMemberTable:
        return self

    def member(self, _name: str) -> MemberAddresses | None:
        self._fail()
        return self.row

    async def run_on_leader(self, _rpc: str, handler: Any, *arguments: object) -> None:
        await handler(*arguments)

    async def register_member(self, sent: pb.MemberAddresses, _context: object) -> None:
        self._fail()
        self.row = MemberAddresses(
            sent.member_id,
            sent.peer_address,
            sent.service_address,
            sent.sql_address,
            sent.metrics_address,
            sent.version,
        )

    def _fail(self) -> None:
        if self.failures:
            raise self.failures.pop(0)


async def registered(cluster: FakeMemberTable) -> None:
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while cluster.row != OWN:
            await asyncio.sleep(0.001)


async def test_addresses_are_registered_after_failures_and_when_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(registration, "REGISTER_PAUSE_S", 0.001)
    monkeypatch.setattr(registration, "REGISTERED_POLL_S", 0.001)
    cluster = FakeMemberTable()
    running = asyncio.create_task(Registration(OWN, cluster, cluster, cluster).run())  # type: ignore[arg-type]
    for failure in (StorageError("is closed"), InvariantViolation("the machine is open"), OSError("gone")):
        for row in (None, MemberAddresses("peer1", "h:1", "h:2", "h:3", "elsewhere:4")):
            cluster.failures, cluster.row = [failure, failure], row
            await registered(cluster)
    assert not running.done()
    running.cancel()
    with suppress(asyncio.CancelledError):
        await running
