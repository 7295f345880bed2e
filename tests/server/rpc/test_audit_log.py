"""Tests how often the audit log reports the writes of keys."""

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from structlog.testing import capture_logs

from tests.server.delivery.world import run
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import REASON_HEADER
from z4sql.proto.rpcs import Rpc
from z4sql.server.rpc.audit_log import AuditLog


@dataclass
class Call:
    address: str
    reason: str = ""

    def peer(self) -> str:
        return self.address

    def invocation_metadata(self) -> list[tuple[str, str]]:
        return [(REASON_HEADER, self.reason)]


@pytest.fixture
def events() -> Iterator[list[Any]]:
    with capture_logs() as captured:
        yield captured


def write_key(log: AuditLog, call: Any) -> None:
    log.record_call(Rpc.SET_KEY, pb.SetKeyRequest(key="heartbeat").SerializeToString(), b"", call)


def test_heartbeats_cause_two_events_an_hour_and_are_all_counted(events: list[Any]) -> None:
    async def beat() -> None:
        log = AuditLog()
        for number in range(3_590):
            write_key(log, Call(f"10.0.0.1:{1_024 + number}"))
            await asyncio.sleep(2)
        log.flush()

    run(beat())
    assert len(events) == 4
    assert sum(event["count"] for event in events) == 3_590


def test_first_write_of_a_caller_is_logged_without_waiting_for_the_hour(events: list[Any]) -> None:
    async def write() -> None:
        log = AuditLog()
        for call in (Call("10.0.0.1:1"), Call("10.0.0.2:1"), Call("10.0.0.1:2", "repair")):
            write_key(log, call)
            await asyncio.sleep(2)
            assert events[-1]["address"] == call.address

    run(write())


def test_client_cannot_fill_the_memory_with_different_reasons(events: list[Any]) -> None:
    async def write() -> None:
        log = AuditLog()
        for number in range(12_000):
            write_key(log, Call("10.0.0.1:1", str(number)))
        await asyncio.sleep(2)
        assert len(events) == 12_000
        assert len(log._key_writes) <= 10_000

    run(write())
