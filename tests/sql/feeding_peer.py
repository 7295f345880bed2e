"""A minimal peer for the SQL process: a task state machine, an in-memory log and the change feed."""

import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from raftcore.core.codec import encode_group
from raftcore.core.types import Entry, EntryKind, Index, Term
from tests.tasks.stores import CREATED_US, open_machine
from tests.waiting import HANG_TIMEOUT_S
from z4sql.changefeed.feed import ChangeFeed
from z4sql.sql.options import ProcessOptions
from z4sql.sql.supervisor import SqlSupervisor
from z4sql.tasks.commands.builder import CommandBuilder
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.machine import TaskMachine
from z4sql.versions import NEWEST


@dataclass
class FeedingPeer:
    machine: TaskMachine
    log: list[Entry] = field(default_factory=list)
    feed: ChangeFeed | None = None

    def identity(self) -> tuple[str, int]:
        return "cluster", 1

    def not_member_reason(self) -> str:
        return ""

    def applied(self) -> int:
        return self.machine.applied_index

    def entries(self, lo: Index, max_bytes: int) -> list[Entry] | None:
        return self.log[lo - 1 :]

    async def checkpoint(self, path: Path, *, verify: bool) -> Index:
        return self.machine.checkpoint(path)

    def recent_until_s(self) -> float:
        return time.monotonic() + HANG_TIMEOUT_S

    def since_contact_ms(self) -> int:
        return 0

    async def barrier(self, timeout_s: float) -> Index:
        return self.machine.applied_index

    def add(self, tasks: Sequence[NewTask]) -> list[str]:
        """Create ``tasks`` in one log entry, notify the change feed and return the task IDs."""
        command = CommandBuilder(lambda: CREATED_US, lambda: 0, lambda: NEWEST).create_tasks(tasks)
        assert command.data is not None and not command.invalid
        index = Index(self.machine.applied_index + 1)
        entry = Entry(Term(1), index, EntryKind.COMMANDS, encode_group([command.data]))
        ((result,),) = self.machine.apply([entry])
        self.log.append(entry)
        if self.feed is not None:
            self.feed.applied([entry])
        return command.outcome(result).ids


@asynccontextmanager
async def sql_process(folder: Path, **options: Any) -> AsyncIterator[tuple[FeedingPeer, SqlSupervisor]]:
    """Run a minimal peer and its SQL process, and yield both once the process accepts clients."""
    machine = open_machine(folder / "state", offset_us=0)
    # A leader's log starts with this entry, without which no read can be confirmed.
    peer = FeedingPeer(machine, [Entry(Term(1), Index(1), EntryKind.NOOP, b"")])
    machine.apply(peer.log)
    peer.feed = ChangeFeed(peer, folder / "feed", folder / "sql")
    await peer.feed.start()
    supervisor = SqlSupervisor(ProcessOptions(folder / "feed", **options))
    await supervisor.start()
    try:
        await supervisor.wait_ready(HANG_TIMEOUT_S)
        yield peer, supervisor
    finally:
        await supervisor.stop()
        await peer.feed.stop()
        machine.close()
