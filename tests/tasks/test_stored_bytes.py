"""Tests that the encoding of commands and stored state is stable, so that data survives an upgrade.

The file has the bytes that release 0.8.0 wrote at cluster version 9, which every later release opens, so it
never changes. ``python -m tests.tasks.test_stored_bytes`` has recorded it.
"""

import tempfile
from collections.abc import Iterator
from hashlib import blake2b
from pathlib import Path

from tests.stored_formats import PROMISE
from tests.tasks.task_log import TaskLog, opened
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats.model import MemberAddresses, NewTask, id_key, task_key_range
from z4sql.tasks.ordering.due import DueReader
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables.namespaces import SettingsChange
from z4sql.tasks.transitions.changes import ChangeKind, RangeChange, RangeKind, TaskChange
from z4sql.tasks.transitions.leasing import lease_outcome
from z4sql.tasks.transitions.settlement import SettleKind, Settlement

STORED = Path(__file__).with_name("stored_bytes.txt")
MINUTE_US = 60_000_000


def stored(path: Path) -> Iterator[str]:
    """Yield the entries of a log with every kind of command, and then the resulting keys and values."""
    log, machine = TaskLog(cluster_version=9, offset_us=0), opened(path, offset_us=0)
    life = LifecycleCommands(log.builder)

    def lease_all() -> list[tuple[bytes, int]]:
        """Lease all due tasks and return their keys and tokens."""
        due = DueReader(machine.store).due(b"n", after=None, until_us=log.wall_us, limit=100)
        command = life.lease("worker é", log.wall_us + 5 * MINUTE_US, due)
        return list(
            zip(
                [task.task_key for task in due],
                lease_outcome(log.execute_command(machine, command)),
                strict=True,
            )
        )

    hour_us = log.wall_us + 3600 * 1_000_000
    built = [
        NewTask("n", {"customer": "4711", "ort": "Köln"}, b"payload", request_id=""),
        NewTask("n", {}, b"x" * 4097),
        NewTask("n", {"a": "1"}, expire_at_us=hour_us, request_id="r1"),
        *[NewTask("n", {"number": str(number)}, bytes([number])) for number in range(5)],
        NewTask("later", {}, b"moved", deliver_at_us=hour_us),
        NewTask("later", {}, b"y" * 5000, deliver_at_us=hour_us),
        NewTask("later", {}, b"over", tts_ms=1, expire_at_us=log.wall_us + 2),
        NewTask("later", {}, b"early", tts_seconds=7),
    ]
    created = [log.create(machine, [task]).ids[0] for task in built]
    log.create(machine, [NewTask("batch"), NewTask("batch", {"b": "2"})], "whole batch")
    log.execute_command(
        machine, log.builder.set_namespace("n", SettingsChange(max_attempts=3, paused=False), "s")
    )
    log.execute_command(
        machine, log.builder.register_member(MemberAddresses("peer1", "a:1", "b:2", "c:3", "d:4"))
    )
    log.wall_us += MINUTE_US
    kinds = [*SettleKind]
    leases = lease_all()
    settled = [
        Settlement(*lease, kind, log.wall_us + MINUTE_US, "" if kind else "with words")
        for lease, kind in zip(leases[:5], kinds[:5], strict=True)
    ]
    log.execute_command(machine, life.settle([*settled, Settlement(*leases[7], SettleKind.ACK)]))
    log.wall_us += 10 * MINUTE_US
    for lease, kind in zip(leases[5:7], kinds[5:7], strict=True):
        log.execute_command(machine, life.settle([Settlement(*lease, kind, log.wall_us + MINUTE_US)]))
    moved, large, expired, early = (id_key("later", task_id) for task_id in created[8:])
    update = {"metadata": {"new": "1"}, "payload": b"z" * 4100}
    for change in (
        TaskChange(moved, ChangeKind.RESCHEDULE, deliver_at_us=hour_us + 1),
        TaskChange(large, ChangeKind.RESCHEDULE, deliver_at_us=hour_us + 2),
        TaskChange(moved, ChangeKind.UPDATE, **update),  # type: ignore[arg-type]
        TaskChange(early, ChangeKind.RUN_NOW),
        TaskChange(early, ChangeKind.CANCEL),
    ):
        log.execute_command(machine, life.change_task(change, f"change {change.kind}"))
    log.execute_command(machine, life.retire([leases[7][0]], [expired]))
    log.execute_command(
        machine, life.change_tasks(RangeChange(*task_key_range("batch", 0, hour_us), RangeKind.CANCEL))
    )
    for entry in log.entries:
        yield f"{entry.index} {_format(entry.data)}"
    for key, value in machine.store.scan(b"", b"\xff"):
        yield f"{key.hex()} {_format(value)}"
    assert len(TaskReader(machine.store).page("n", 0, 1 << 62, limit=100).tasks) == 7
    machine.close()


def _format(data: bytes) -> str:
    return (
        data.hex() if len(data) < 1024 else f"{len(data)} bytes {blake2b(data, digest_size=16).hexdigest()}"
    )


def test_encoded_commands_and_state_match_recorded_bytes(tmp_path: Path) -> None:
    assert list(stored(tmp_path / "state")) == STORED.read_text().splitlines(), PROMISE


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        STORED.write_text("".join(f"{line}\n" for line in stored(Path(directory) / "state")))
