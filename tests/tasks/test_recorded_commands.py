"""Tests that the commands of each release keep their effect, so that mixed replicas do not diverge.

``recorded/RELEASE.json`` holds a log with every kind of command. For each part of the log, it has the hashes
of the results and of the state that the release produced. The file of a published release must never change.
If the test fails for such a release, make the change conditional on the cluster version
(``z4sql/versions.py``).

Only the release in development may be recorded again, after a change to the effect of its own commands or to
resolve a merge conflict. To do so, run ``python -m tests.tasks.test_recorded_commands``.
"""

from __future__ import annotations

import json
import tempfile
import zlib
from base64 import b85decode, b85encode
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from hashlib import blake2b
from pathlib import Path

import pytest

from raftcore.core.codec import decode_entries, encode_entry
from raftcore.core.types import Entry, EntryKind, Member, Membership, NodeId, ShardId
from tests.tasks.life_history import History
from tests.tasks.task_log import opened
from z4sql.proto.failures import FailureReport
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.formats.model import MemberAddresses, NewTask, id_key
from z4sql.tasks.formats.record import Interruptions
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.ordering.due import Due
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.schedules import ScheduleCommands, validate_plan
from z4sql.tasks.tables.namespaces import SettingsChange
from z4sql.tasks.transitions.lifecycle import (
    ChangeKind,
    SettleKind,
    Settlement,
    SettleOutcome,
    TaskChange,
    change_outcome,
    lease_outcome,
    settle_outcome,
)
from z4sql.versions import NEWEST, OLDEST, RELEASE, RELEASES

pytestmark = pytest.mark.fast

RECORDED = Path(__file__).with_name("recorded")
SEED = 20
PARTS = 12
MEMBERS = Membership(frozenset((NodeId(7),)), members=(Member(NodeId(7), "peer7", "h:7"),))
_WIDTH = 100


@dataclass
class Part:
    """A section of a recorded log, with the hashes of its results and of the state after it was applied.

    The log entries are stored as compressed text.
    """

    entries: list[str]
    count: int
    results: str
    state: str


def play(machine: TaskMachine, entries: Sequence[Entry]) -> tuple[str, str]:
    """Apply the entries and return the hashes of their results and of the state."""
    results = blake2b(digest_size=16)
    for result in (result for entry_results in machine.apply(entries) for result in entry_results):
        results.update(len(result).to_bytes(4, "big") + result)
    return results.hexdigest(), TaskReader(machine.store).state_hash()


def recorded(directory: Path) -> Iterator[Part]:
    """Generate the log to record for this release, and yield it in sections.

    The log starts at the oldest supported cluster version and is then upgraded.
    """
    witness, machine = opened(directory / "witness"), opened(directory / "state")
    history = History(SEED, witness, cluster_version=OLDEST)
    for number in range(PARTS):
        first = len(history.log.entries)
        if number == PARTS // 3:
            history.log.cluster_version = NEWEST
            witness.apply([history.log.add(history.log.builder.raise_cluster_version(NEWEST))])
        history.grow(20)
        witness.apply(others(history, number))
        if history.log.cluster_version >= 4:
            apply_worker_features(history, witness, number)
            apply_schedule_skips(history, witness, number)
        entries = history.log.entries[first:]
        text = b85encode(zlib.compress(b"".join(map(encode_entry, entries)), 9)).decode()
        lines = [text[at : at + _WIDTH] for at in range(0, len(text), _WIDTH)]
        yield Part(lines, len(entries), *play(machine, entries))


def others(history: History, number: int) -> list[Entry]:
    """Return entries that `History` does not generate, such as settings, members, batches and no-ops.

    They must not create tasks in the namespaces of `History`, because its model would not know those tasks.
    """
    log = history.log
    build = log.builder
    changes = [
        SettingsChange(max_attempts=3 + number, backoff_multiplier=1.5, retention_seconds=0),
        SettingsChange(min_backoff_ms=1 + number * 1_000_000, ack_deadline_seconds=7),
        SettingsChange(max_backoff_ms=5),
        SettingsChange(paused=number % 3 == 0),
        SettingsChange(paused_until_us=log.now_us + number),
        SettingsChange(),
    ]
    settings = [build.set_namespace("new" if number % 2 else "é", change) for change in changes]
    settings += [build.set_namespace("a", changes[0], f"set {number // 2}")]
    member = MemberAddresses(f"peer{number % 4}", f"h:{number}", "h:2", "[::1]:3", "")
    batch = [
        NewTask("batch", {"n": str(at)}, bytes(at), tts_ms=at, request_id="r" * (at % 2)) for at in range(4)
    ]
    batch += [NewTask("other", payload=b"l" * 5000, deliver_at_us=log.now_us + number // 3)]
    creates = [build.create_tasks(batch, request).data or b"" for request in ("", f"all {number // 2}")]
    lanes = [
        NewTask("lanes", priority=at % 3 * 4, group="g" * (at % 2), limit_key="k" * (1 - at % 2))
        for at in range(4)
    ]
    creates += [
        build.create_tasks(lanes).data or b"",
        build.set_limit("lanes", "k", max_concurrency=number % 3 - 1, rate_limit=number % 2),
        build.set_namespace("lanes", SettingsChange(max_concurrency=number - 1, rate_limit_per_key=0.5)),
    ]
    unique = [
        NewTask(
            *("unique", {}, bytes(at * 2_000)),
            unique_key="k" * (at % 2 + 1),
            unique_for_ms=number * 400,
            on_existing=("", "replace", "refuse")[(at + number) % 3],
        )
        for at in range(5)
    ]
    plan = validate_plan(pb.Schedule(every_ms=60_000, overlap="all"), None, log.now_us)
    due_us = log.now_us + 60_000_000
    occurrence = pb.Occurrence(
        namespace="s", name="s", due_us=due_us + number % 2, next_us=due_us + 7, last_us=due_us
    )
    creates += [
        build.create_tasks(unique).data or b"",
        ScheduleCommands(build).set("s", "s", plan if number % 4 else None),
        build.create_tasks([NewTask("s")], occurrence=occurrence).data or b"",
        build.set_limit("gone", "k", max_concurrency=1),
        build.set_archive("a", 0 if number % 2 else 1, pb.Archive(location="file:///a", after=bytes(number))),
        build.set_namespace("g*", SettingsChange(max_attempts=1 + number)),
        build.delete_namespace("gone" if number % 2 else "unique"),
    ]
    if log.cluster_version >= 4:
        quotas = [
            build.set_quota("u*", max_tasks=number % 3 - 1, max_bytes=number * 500),
            build.set_quota("batch", max_tasks=number * 10),
            build.set_quota("a*", max_bytes=1 << 40 if number % 4 else -1),
            build.set_quota("s", max_tasks=number % 4),
        ]
        creates += [*quotas, ScheduleCommands(build).set("s", "s", plan, log.now_us + 1, keep_next=True)]
    if log.cluster_version >= 6:
        creates += [
            build.create_tasks([NewTask("held", {"z4_hold": ""})]).data or b"",
            build.confirm_finished("held", b"\xff" * 8),
        ]
    settings = [build.set_clock(number * 1_000_000), *settings, build.set_clock(0)]
    settings += [build.create_shard(ShardId(2 + number % 3), MEMBERS)]
    # Each clock step takes one microsecond.
    log.now_us += 2
    return [
        log.add(kind=EntryKind.NOOP),
        log.add(*settings, build.register_member(member)),
        log.add(*creates, creates[0]),
        log.add(kind=EntryKind.CONFIG),
    ]


def apply_worker_features(history: History, witness: TaskMachine, number: int) -> None:
    """Apply the settings, batches, settlements and changes by key that cluster version 4 introduced."""
    log, life = history.log, history.life
    namespace = f"workers{number}"
    settings = SettingsChange(
        attempt_timeout_ms=number * 1000,
        max_snoozes=number,
        dead_retention_seconds=number,
        rate_limit=100,
        burst=50 + number,
        rate_limit_per_key=10,
        burst_per_key=number,
    )
    log.execute_command(witness, log.builder.set_namespace(namespace, settings))
    log.execute_command(
        witness, log.builder.set_namespace("workers*", SettingsChange(max_snoozes=99), "", [namespace])
    )
    log.execute_command(witness, log.builder.set_limit(namespace, "k", rate_limit=2, burst=number % 3))

    def lease(*tasks: NewTask) -> list[tuple[bytes, int]]:
        keys = [id_key(namespace, task_id) for task_id in log.create(witness, tasks).ids]
        due = [Due(key, log.now_us, 0, None) for key in keys]
        tokens = lease_outcome(
            log.execute_command(witness, life.lease("worker", log.now_us + 5_000_000, due))
        )
        assert all(tokens)
        return list(zip(keys, tokens, strict=True))

    def settle(*items: Settlement) -> list[SettleOutcome]:
        return settle_outcome(log.execute_command(witness, life.settle(items)))

    done, dead, canceled, lost, timed_out = lease(
        *(NewTask(namespace, batch="b", unique_key=f"k{at}") for at in range(3)),
        NewTask(namespace, limit_key="k"),
        NewTask(namespace, group="g"),
    )
    retry_us = log.now_us + 9_000_000
    loss = pb.AttemptEnd(interruptions=Interruptions(number, 1).encode(), is_refunded=number % 2 == 0)
    outcomes = settle(
        Settlement(*done, SettleKind.EXTEND, retry_us, progress=b"half"),
        Settlement(*lost, SettleKind.EXTEND, retry_us, progress=b"p" * (number % 3)),
        Settlement(*done, SettleKind.ACK, result=bytes(number * 5000)),
        Settlement(*dead, SettleKind.DEAD, error="failed", end=pb.AttemptEnd(traceback=b"line 1")),
        Settlement(*lost, SettleKind.NACK, retry_us, "lost", end=loss),
        Settlement(*timed_out, SettleKind.NACK, retry_us, "timed out", end=pb.AttemptEnd(is_revoked=True)),
    )
    assert set(outcomes) == {SettleOutcome.DONE}
    if log.cluster_version >= 7:
        report = FailureReport(log="waiting", error_kind="timed_out")
        assert settle(Settlement(*timed_out, SettleKind.EXTEND, retry_us, report=report)) == [
            SettleOutcome.STALE
        ]
        (snoozed,) = lease(NewTask(namespace, unique_key="incompatible"))
        report = FailureReport(error_kind="incompatible")
        assert settle(Settlement(*snoozed, SettleKind.SNOOZE, retry_us, "new code", report=report)) == [
            SettleOutcome.DONE
        ]
        author = pb.Command(author=pb.Author(reason="retry", kind="celery_retry")).SerializeToString()
        log.execute_command(witness, life.change_task(TaskChange(snoozed[0], ChangeKind.RUN_NOW)) + author)
        for creator in ("\0ada\0host", "\0bob"):
            task = NewTask(namespace, unique_key="signed", on_existing="replace")
            log.execute_command(witness, log.builder.create_tasks([task], creators=[creator]).data or b"")
    for kind, key in ((ChangeKind.CANCEL, b"k2"), (ChangeKind.CANCEL, b"none"), (ChangeKind.REMOVE, b"k0")):
        change = TaskChange(done[0], kind, unique_key=key)
        result = change_outcome(log.execute_command(witness, life.change_task(change, f"by {key!r}")))
        assert (result.problem is None) == (key != b"none")
    if number % 2:
        assert settle(Settlement(*canceled, SettleKind.ACK)) == [SettleOutcome.STALE]
    lease(NewTask(namespace, after_batch="b"))
    log.create(witness, [NewTask(namespace, batch="open"), NewTask(namespace, after_batch="open")])
    if log.cluster_version >= 5:
        other, scope = f"{namespace}.other", f"{namespace}*"
        (member,) = lease(NewTask(namespace, batch="b", group="g", scope=scope))
        waiting = [NewTask(other, after_batch="b", scope=scope), NewTask(other, group="g", scope=scope)]
        log.create(witness, waiting)
        if number % 2:
            assert settle(Settlement(*member, SettleKind.ACK)) == [SettleOutcome.DONE]
        (stepped,) = lease(NewTask(namespace, unique_key="steps"))
        assert settle(
            Settlement(*stepped, SettleKind.EXTEND, retry_us, step=pb.Step(name="a", value="1")),
            Settlement(*stepped, SettleKind.SNOOZE, retry_us, step=pb.Step(name="a")),
            Settlement(*stepped, SettleKind.SNOOZE, retry_us, step=pb.Step(name="b")),
        ) == [SettleOutcome.DONE, SettleOutcome.REJECTED, SettleOutcome.DONE]
        redrive = TaskChange(stepped[0], ChangeKind.REDRIVE, discard_steps=number % 2 == 1)
        for change in (TaskChange(stepped[0], ChangeKind.CANCEL), redrive):
            assert change_outcome(log.execute_command(witness, life.change_task(change))).problem is None


def apply_schedule_skips(history: History, witness: TaskMachine, number: int) -> None:
    """Apply occurrences that create an expiring task, that are skipped, and that follow an outage."""
    log, namespace = history.log, f"skips{number}"
    commands, reader = ScheduleCommands(log.builder), TaskReader(witness.store)
    plan = pb.Schedule(every_ms=1000, overlap="skip", expire_after_ms=30_000)
    log.execute_command(witness, commands.set(namespace, "s", validate_plan(plan, None, log.now_us)))
    for step_us in (1_000_000, 2_000_000, 100_000_000):
        log.now_us += step_us
        schedule = reader.schedule(namespace, "s")
        assert schedule is not None and schedule.is_due(log.now_us)
        log.execute_command(witness, commands.create_due_tasks(schedule))


@pytest.mark.parametrize("release", [release.name for release in RELEASES[-1:]])
def test_recorded_commands_produce_same_results_and_state(tmp_path: Path, release: str) -> None:
    machine = opened(tmp_path / "state")
    parts = [Part(**part) for part in json.loads((RECORDED / f"{release}.json").read_text())]
    assert len(parts) == PARTS
    for number, part in enumerate(parts, start=1):
        data = zlib.decompress(b85decode("".join(part.entries)))
        entries, end = decode_entries(memoryview(data), 0, part.count)
        assert end == len(data)
        assert play(machine, entries) == (part.results, part.state), (
            f"part {number}: a replica of {release} would have another result or state. {__doc__}"
        )
    machine.close()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        created = [asdict(part) for part in recorded(Path(temporary))]
    (RECORDED / f"{RELEASE}.json").write_text(json.dumps(created, indent=0) + "\n")
