"""Tests that the fast path for small results, which bypasses Arrow, writes the same bytes as usual.

Each seed generates one history. To rerun a failing one, use ``pytest
"tests/sql/wire/test_small_results.py::NAME[SEED]"``.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from tests.sql.service import DirectCopy
from tests.tasks.life_history import NAMESPACES, SECOND_US, History
from tests.tasks.task_log import START_US, opened
from z4sql.access.users import Grant, User, UserRole
from z4sql.sql.catalog.catalog import Z4Catalog
from z4sql.sql.engine.engine import Engine
from z4sql.sql.executor.executor import QueryService
from z4sql.sql.scan.column_cache import SegmentCache
from z4sql.sql.statements.server import Front
from z4sql.sql.values.temporal import naive_text
from z4sql.sql.wire.commands import Commands
from z4sql.sql.wire.connections import ConnectionRegistry
from z4sql.sql.wire.packets import Capabilities, Frames
from z4sql.sql.wire.stream import PacketStream
from z4sql.tasks.machine import TaskMachine

pytestmark = pytest.mark.fast

RANGE = "namespace = '{n}' AND deliver_at >= '{lo}' AND deliver_at < '{hi}'"
FORMS = (
    f"SELECT * FROM tasks WHERE {RANGE}",
    f"SELECT * FROM tasks t WHERE {RANGE} LIMIT 3 OFFSET 2",
    f"SELECT state, id, deliver_at AS d, payload, metadata FROM tasks WHERE {RANGE} LIMIT 5",
    f"SELECT id, lease_token, last_error FROM tasks WHERE {RANGE} ORDER BY deliver_at DESC, id DESC LIMIT 20",
    f"SELECT attempts, lateness_ms, namespace FROM tasks WHERE {RANGE} LIMIT 0",
)
MANNERS = (
    Capabilities.CLIENT_PROTOCOL_41,
    Capabilities.CLIENT_PROTOCOL_41 | Capabilities.CLIENT_DEPRECATE_EOF,
)


class RecordingStream:
    """A fake `PacketStream` that collects the bytes of a response."""

    def __init__(self) -> None:
        self.data = b""
        self.sequence = 1

    reply = None

    def put(self, payload: bytes) -> None:
        self.put_frames(Frames(len(payload).to_bytes(3, "little") + bytes([self.sequence]) + payload, 1))

    def put_frames(self, frames: Frames) -> None:
        self.data += frames.data
        self.sequence = self.sequence + frames.packets & 0xFF

    async def write_frames(self, frames: Frames) -> None:
        self.put_frames(frames)

    def release_soon(self) -> None:
        pass


class CommandDriver:
    """A client session with a dedicated front end over a task state machine."""

    def __init__(self, machine: TaskMachine, engine: Engine, capabilities: Capabilities, user: User) -> None:
        service = QueryService(DirectCopy(machine), engine, Z4Catalog())
        front = Front(
            service,
            Z4Catalog(),
            ConnectionRegistry(),
            lambda: START_US,
            users=SimpleNamespace(by_name=lambda name: user),
        )
        self.stream = RecordingStream()
        self.session = front.open_session(1, "root", "localhost", "z4", {})
        self.commands = Commands(
            self.session,
            cast("PacketStream", self.stream),
            front,
            capabilities=capabilities,
            codec="utf-8",
            max_prepared_statements=1,
        )

    def at_once(self, text: str) -> bytes | None:
        self.stream.__init__()  # type: ignore[misc]
        return self.stream.data if self.commands.try_run_sync(b"\x03" + text.encode()) else None

    async def usually(self, text: str) -> bytes:
        self.stream.__init__()  # type: ignore[misc]
        await self.commands.run(b"\x03" + text.encode())
        return self.stream.data


ADMINISTRATOR = User("root", frozenset({UserRole.ADMIN}))


@pytest.fixture(scope="module")
def engine() -> Iterator[Engine]:
    created = Engine()
    yield created
    created.close()


@pytest.mark.parametrize("seed", range(4))
async def test_fast_path_writes_the_same_bytes_as_the_normal_path(
    tmp_path: Path, engine: Engine, seed: int
) -> None:
    choose = random.Random(seed)
    history = History(seed, opened(tmp_path / "witness"))
    machine = TaskMachine(tmp_path / "copy", with_due_index=False, observer=SegmentCache())
    machine.open()
    clients = [CommandDriver(machine, engine, manner, ADMINISTRATOR) for manner in MANNERS]
    compared = 0
    for _ in range(12):
        history.grow(choose.choice((1, 5, 20)))
        machine.apply(history.log.entries[machine.applied_index :])
        for form in FORMS:
            lo = START_US + choose.choice((-86_400, -5, 0, 3)) * SECOND_US
            hi = lo + choose.choice((0, 1, 10, 600, 7 * 86_400)) * SECOND_US
            digits = choose.choice((0, 6))
            text = form.format(
                n=choose.choice(NAMESPACES), lo=naive_text(lo, digits), hi=naive_text(hi, digits)
            )
            client, manner = choose.choice(list(zip(clients, MANNERS, strict=True)))
            found = client.at_once(text)
            expected = await CommandDriver(machine, engine, manner, ADMINISTRATOR).usually(text)
            assert found is None or found == expected, text
            compared += found is not None
            assert await client.usually(text) == expected, text
    assert compared > 10
    machine.close()


async def test_fast_path_respects_permissions_and_session_settings(tmp_path: Path, engine: Engine) -> None:
    history = History(1, opened(tmp_path / "machine"))
    machine = TaskMachine(tmp_path / "copy", with_due_index=False, observer=SegmentCache())
    machine.open()
    history.grow(20)
    machine.apply(history.log.entries)
    permissions = [ADMINISTRATOR]
    client = CommandDriver(machine, engine, MANNERS[0], ADMINISTRATOR)
    client.commands._front._users.by_name = lambda name: permissions[0]  # type: ignore[attr-defined]
    text = FORMS[3].format(n=NAMESPACES[0], lo="2022-04-15", hi="2022-04-16")
    await client.usually(text)
    assert client.at_once(text) is not None
    permissions[0] = User("root", frozenset({UserRole.READ}), grant=Grant((NAMESPACES[1],)))
    assert client.at_once(text) is None
    permissions[0] = User("root", frozenset({UserRole.READ}), grant=Grant((NAMESPACES[0],)))
    assert client.at_once(text) is not None
    permissions[0] = User("root", frozenset())
    assert client.at_once(text) is None
    for setting in (
        "SET time_zone = 'Europe/Berlin'",
        "SET sql_select_limit = 1",
        "SET z4_consistency = 'linearizable'",
    ):
        permissions[0] = ADMINISTRATOR
        await client.usually(setting)
        assert client.at_once(text) is None, setting
        await client.usually(setting.split("=")[0] + "= DEFAULT")
        assert client.at_once(text) is not None, setting
    machine.close()
