"""Tests for the parts of the task lifecycle that the randomized comparison with a model does not cover.

These are limits, errors, request IDs, failures and events.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftcore.core.errors import Stalled
from raftcore.storage.kv import Batch, Store
from tests.tasks.audit import audit
from tests.tasks.clock_offset import OFFSET_US
from tests.tasks.task_log import START_US, TaskLog, opened
from z4sql.server.rpc.messages import task_message
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.commands.builder import CommandBuilder
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.errors import InvalidTask, UnsupportedCommand
from z4sql.tasks.formats.events import MAX_EVENTS, EventKind, append_event, decode_events, truncate_utf8
from z4sql.tasks.formats.model import NewTask, Task, id_key, task_key_range
from z4sql.tasks.formats.record import ETAG_BYTES, State
from z4sql.tasks.ordering.due import Due, DueReader, cursor_before
from z4sql.tasks.ordering.waits import NEVER
from z4sql.tasks.reading.finished_reader import FinishedReader
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables.namespaces import SettingsChange
from z4sql.tasks.tables.requests import WINDOW_US
from z4sql.tasks.transitions.changes import (
    ChangeKind,
    ChangeProblem,
    ChangeResult,
    RangeChange,
    RangeChangeResult,
    RangeKind,
    TaskChange,
    change_outcome,
    range_outcome,
)
from z4sql.tasks.transitions.configuration import settings_outcome
from z4sql.tasks.transitions.leasing import lease_outcome
from z4sql.tasks.transitions.retirement import retire_outcome
from z4sql.tasks.transitions.settlement import SettleKind, Settlement, SettleOutcome, settle_outcome
from z4sql.versions import NEWEST

MINUTE_US = 60_000_000


class Bench:
    """A test driver that holds a task state machine, its log, and a builder for the commands of a leader."""

    def __init__(self, path: Path, offset_us: int) -> None:
        self.machine = opened(path, offset_us=offset_us)
        self.log = TaskLog(offset_us=offset_us)
        self.life = LifecycleCommands(self.log.builder)

    @property
    def monotonic_us(self) -> int:
        return self.log.monotonic_us

    def create(self, **fields: Any) -> str:
        return self.log.create(self.machine, [NewTask("n", **fields)]).ids[0]

    def get(self, task_id: str) -> Task:
        task = TaskReader(self.machine.store).get("n", task_id)
        assert task is not None
        return task

    def due(self) -> list[Due]:
        return DueReader(self.machine.store).due(b"n", after=None, until_us=self.monotonic_us, limit=1_000)

    def lease(self, until_us: int | None = None) -> list[int]:
        """Lease all due tasks that are not already leased, and return the tokens."""
        takes = [due for due in self.due() if not due.lease_token]
        until_us = self.monotonic_us + MINUTE_US if until_us is None else until_us
        return lease_outcome(self.execute_command(self.life.lease("w", until_us, takes)))

    def settle(self, task_id: str, token: int, kind: SettleKind, **fields: Any) -> SettleOutcome:
        item = Settlement(self.get(task_id).task_key, token, kind, **fields)
        (outcome,) = settle_outcome(self.execute_command(self.life.settle([item])))
        return outcome

    def change(self, task_id: str, kind: ChangeKind, request_id: str = "", **fields: Any) -> ChangeResult:
        change = TaskChange(id_key("n", task_id), kind, **fields)
        return change_outcome(self.execute_command(self.life.change_task(change, request_id)))

    def execute_command(self, command: bytes) -> bytes:
        return self.log.execute_command(self.machine, command)


@pytest.fixture(params=[OFFSET_US, 0], ids=["different_clocks", "equal_clocks"])
def bench(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Bench]:
    created = Bench(tmp_path / "state", request.param)
    yield created
    assert audit(created.machine.store) == []
    created.machine.close()


@pytest.mark.parametrize("payload", [b"", b"inline", b"p" * 5_000])
def test_progress_and_large_result_are_stored_and_pass_the_audit(bench: Bench, payload: bytes) -> None:
    bench.execute_command(bench.log.builder.set_quota("n", max_bytes=10_000))
    task_id, result = bench.create(payload=payload, unique_key="k"), b"r" * 65_536
    (token,) = bench.lease()
    for lease_token, progress in ((token, b"half"), (token + 1, b"stale"), (token, None)):
        bench.settle(
            task_id, lease_token, SettleKind.EXTEND, at_us=bench.monotonic_us + MINUTE_US, progress=progress
        )
    for outcome in (SettleOutcome.DONE, SettleOutcome.REPEATED):
        assert bench.settle(task_id, token, SettleKind.ACK, result=result) is outcome
    task = bench.get(task_id)
    assert (task.payload, task_message(task).progress, task.record.result) == (payload, "half", result)


class TestLeases:
    def test_task_is_never_leased_early_or_twice(self, bench: Bench) -> None:
        task_id = bench.create(tts_seconds=1)
        early = Due(bench.get(task_id).task_key, bench.monotonic_us + 1_000_000, 0, None)

        # The token 0 means that the task was not leased.
        assert lease_outcome(bench.execute_command(bench.life.lease("w", bench.monotonic_us, [early]))) == [0]

        bench.log.wall_us += 1_000_000
        (token,) = bench.lease()
        assert token

        assert lease_outcome(bench.execute_command(bench.life.lease("w", bench.monotonic_us, [early]))) == [0]

    @pytest.mark.parametrize("offset_us", [-MINUTE_US, 0, MINUTE_US])
    @pytest.mark.parametrize("is_delay", [True, False])
    def test_task_is_due_at_its_exact_microsecond_after_a_clock_step(
        self, bench: Bench, is_delay: bool, offset_us: int
    ) -> None:
        """An absolute time follows the wall clock, but a delay does not."""
        due_us = START_US + 2 * MINUTE_US
        if is_delay:
            task_id = bench.create(tts_seconds=120)
            reached_us = due_us
            stored_us = due_us - bench.log.offset_us
        else:
            task_id = bench.create(deliver_at_us=due_us)
            reached_us = due_us - offset_us
            stored_us = due_us
        due = Due(bench.get(task_id).task_key, stored_us, 0, None)
        outdated = Due(due.task_key, 0, 0, None)
        bench.execute_command(bench.log.builder.set_clock(bench.log.offset_us + offset_us))

        for early_us, is_due in ((1, False), (0, True)):
            bench.log.wall_us = reached_us - early_us
            command = bench.life.lease("w", bench.monotonic_us + MINUTE_US, [outdated, due, due])
            outdated_token, token, repeated_token = lease_outcome(bench.execute_command(command))
            assert bool(token) == is_due
            assert not outdated_token
            assert not repeated_token

    def test_lease_extension_overrides_expiry_at_old_deadline(self, bench: Bench) -> None:
        task_id = bench.create()
        (token,) = bench.lease(bench.monotonic_us + MINUTE_US)
        bench.log.wall_us += MINUTE_US
        assert (
            bench.settle(task_id, token, SettleKind.EXTEND, at_us=bench.monotonic_us + 1)
            == SettleOutcome.DONE
        )
        for kind in (SettleKind.LEASE_EXPIRED, SettleKind.LEASE_EXPIRED_DEAD):
            assert bench.settle(task_id, token, kind, at_us=bench.monotonic_us) == SettleOutcome.STALE
        bench.log.wall_us += 1
        again_us = bench.monotonic_us + 5
        outcome = bench.settle(task_id, token, SettleKind.LEASE_EXPIRED, at_us=again_us)
        assert (outcome, bench.get(task_id).next_attempt_at_us) == (SettleOutcome.DONE, bench.log.wall_us + 5)

    def test_duplicate_ack_is_reported_as_repeated_and_changes_nothing(self, bench: Bench) -> None:
        task_id = bench.create()
        (previous,) = bench.lease()
        bench.settle(task_id, previous, SettleKind.NACK, at_us=bench.monotonic_us)
        (token,) = bench.lease()

        item = Settlement(bench.get(task_id).task_key, token, SettleKind.ACK)
        outcomes = settle_outcome(bench.execute_command(bench.life.settle([item, item])))
        assert outcomes == [SettleOutcome.DONE, SettleOutcome.REPEATED], "within one command too"

        done = bench.get(task_id)
        for _ in range(2):
            bench.log.wall_us += MINUTE_US
            assert bench.settle(task_id, token, SettleKind.ACK) == SettleOutcome.REPEATED
            assert bench.settle(task_id, token, SettleKind.ACK, error="words") == SettleOutcome.REPEATED

        # Any other settlement of this lease, and an ack of any other lease, is stale.
        for kind in set(SettleKind) - {SettleKind.ACK}:
            assert bench.settle(task_id, token, kind, at_us=bench.monotonic_us) == SettleOutcome.STALE
        for other in (0, previous, token + 1):
            assert bench.settle(task_id, other, SettleKind.ACK) == SettleOutcome.STALE
        assert bench.get(task_id) == done
        assert done.lease_token == token

        bench.change(task_id, ChangeKind.REMOVE)
        assert settle_outcome(bench.execute_command(bench.life.settle([item]))) == [SettleOutcome.STALE]

    def test_release_restores_state_attempts_and_due_time(self, bench: Bench) -> None:
        task_id = bench.create()
        before = bench.get(task_id)
        (token,) = bench.lease()
        bench.settle(task_id, token, SettleKind.RELEASE)
        after = bench.get(task_id)
        assert (after.state, after.attempts, after.next_attempt_at_us) == (
            State.SCHEDULED,
            0,
            before.next_attempt_at_us,
        )
        assert (after.lease_owner, after.lease_token, after.lease_until_us) == ("", 0, None)

    def test_task_is_expired_instead_of_leased_after_its_expiry_time(self, bench: Bench) -> None:
        task_id = bench.create(deliver_at_us=START_US + 1, expire_at_us=START_US + 2)
        bench.log.wall_us = START_US + 1
        assert bench.due() == [
            Due(bench.get(task_id).task_key, START_US + 1, 0, START_US + 2, bench.log.offset_us)
        ]
        bench.log.wall_us = START_US + 2
        assert bench.lease() == [0]
        retired = retire_outcome(bench.execute_command(bench.life.retire([], [bench.get(task_id).task_key])))
        assert (retired.expired, bench.get(task_id).state) == (1, State.EXPIRED)
        assert bench.due() == []
        bench.change(task_id, ChangeKind.REDRIVE)
        assert bench.get(task_id).expire_at_us is None
        assert all(bench.lease())

    @pytest.mark.parametrize(
        ("offset_us", "state"), [(MINUTE_US, State.EXPIRED), (-MINUTE_US, State.SCHEDULED)]
    )
    def test_expiry_follows_the_wall_clock(self, bench: Bench, offset_us: int, state: State) -> None:
        task_id = bench.create(deliver_at_us=START_US + 1, expire_at_us=START_US + 2 * MINUTE_US)
        bench.execute_command(bench.log.builder.set_clock(bench.log.offset_us + offset_us))
        bench.log.wall_us = START_US + 2 * MINUTE_US - offset_us // 2
        bench.execute_command(bench.life.retire([], [bench.get(task_id).task_key]))
        assert bench.get(task_id).state is state

    def test_long_owner_and_error_are_truncated_at_character_boundary(self, bench: Bench) -> None:
        task_id = bench.create()
        long = "ü" * 5_000
        takes = bench.due()
        (token,) = lease_outcome(bench.execute_command(bench.life.lease(long, bench.monotonic_us + 1, takes)))
        assert bench.get(task_id).lease_owner == "ü" * 127
        bench.settle(task_id, token, SettleKind.NACK, at_us=bench.monotonic_us, error=long)
        assert bench.get(task_id).last_error == "ü" * 512
        # A lone surrogate is invalid Unicode, but an error message must not cause the settlement to fail.
        (token,) = bench.lease()
        bench.settle(task_id, token, SettleKind.DEAD, error="a\ud800")
        assert bench.get(task_id).last_error == "a?"


class TestRequestIds:
    def test_retried_change_is_applied_once_within_the_window(self, bench: Bench) -> None:
        task_id = bench.create(tts_seconds=9)
        first = bench.change(task_id, ChangeKind.REMOVE, "r")
        assert first.problem is None
        assert first.task_key == id_key("n", task_id)

        bench.log.wall_us += WINDOW_US - 1
        assert bench.change(task_id, ChangeKind.REMOVE, "r") == first

        bench.log.wall_us += 1
        assert bench.change(task_id, ChangeKind.REMOVE, "r") == ChangeResult(None, ChangeProblem.NOT_FOUND)

    def test_request_id_conflicts_when_reused_for_different_request(self, bench: Bench) -> None:
        task_id = bench.create(tts_seconds=9)
        conflict = ChangeResult(None, ChangeProblem.CONFLICT)
        bench.log.create(bench.machine, [NewTask("n", tts_seconds=9)], "batch")
        assert bench.change(task_id, ChangeKind.RUN_NOW, "batch") == conflict
        assert bench.change(task_id, ChangeKind.RUN_NOW, "r").problem is None
        assert bench.change(task_id, ChangeKind.CANCEL, "r") == conflict
        assert bench.change(task_id, ChangeKind.RUN_NOW, "r", etag="0" * 2 * ETAG_BYTES) == conflict
        created = bench.log.create(bench.machine, [NewTask("n", tts_seconds=9)], "r")
        assert len(created.problems) == 1
        assert bench.get(task_id).state is State.SCHEDULED


class TestChanges:
    def test_a_rescheduled_task_keeps_its_id_and_its_large_payload(self, bench: Bench) -> None:
        payload = bytes(range(256)) * 40
        task_id = bench.create(payload=payload, deliver_at_us=START_US + 10)
        for at_us in (START_US + 30, START_US + 5, START_US + 10):
            changed = bench.change(task_id, ChangeKind.RESCHEDULE, deliver_at_us=at_us)
            task = bench.get(task_id)
            assert (task.deliver_at_us, task.next_attempt_at_us) == (at_us, at_us)
            assert (task.payload, task.task_key) == (payload, changed.task_key)
            assert audit(bench.machine.store) == []
        # Once the task is back at its original time, its key matches its ID again.
        assert bench.get(task_id).task_key == id_key("n", task_id)
        assert [event.kind for event in bench.get(task_id).events][1:] == [EventKind.RESCHEDULED] * 3

    def test_task_is_found_by_id_when_rescheduled_and_restored_in_one_entry(self, bench: Bench) -> None:
        task_id = bench.create(deliver_at_us=START_US + 10)
        commands = [
            bench.life.change_task(
                TaskChange(id_key("n", task_id), ChangeKind.RESCHEDULE, deliver_at_us=at_us)
            )
            for at_us in (START_US + 30, START_US + 10)
        ]
        commands.append(bench.life.change_task(TaskChange(id_key("n", task_id), ChangeKind.CANCEL)))
        (results,) = bench.machine.apply([bench.log.add(*commands)])
        assert [change_outcome(result).problem for result in results] == [None] * 3
        assert bench.get(task_id).state is State.CANCELED

    def test_update_moves_payload_between_inline_and_separate_storage(self, bench: Bench) -> None:
        task_id = bench.create(tts_seconds=1)
        for size in (4096, 4097, 10_000, 4096, 100_000, 0):
            bench.change(task_id, ChangeKind.UPDATE, payload=b"p" * size)
            assert bench.get(task_id).payload == b"p" * size
            assert audit(bench.machine.store) == []
        bench.change(task_id, ChangeKind.UPDATE, metadata={"bb": "1", "a": "ü"})
        task = bench.get(task_id)
        assert (list(task.metadata.items()), task.payload) == ([("a", "ü"), ("bb", "1")], b"")

    def test_etag_is_valid_until_the_next_change(self, bench: Bench) -> None:
        task_id = bench.create(tts_seconds=1)
        etag = bench.get(task_id).etag
        assert bench.change(task_id, ChangeKind.RUN_NOW, etag=etag).problem is None
        assert bench.change(task_id, ChangeKind.CANCEL, etag=etag).problem is ChangeProblem.WRONG_ETAG
        assert bench.change(task_id, ChangeKind.CANCEL, etag=bench.get(task_id).etag).problem is None

    @pytest.mark.parametrize(
        ("field", "change"),
        [
            ("etag", {"kind": ChangeKind.CANCEL, "etag": "xyz"}),
            ("etag", {"kind": ChangeKind.CANCEL, "etag": "00"}),
            ("deliver_at", {"kind": ChangeKind.RESCHEDULE, "deliver_at_us": -1}),
            ("deliver_at", {"kind": ChangeKind.RESCHEDULE, "deliver_at_us": 1 << 62}),
            ("update", {"kind": ChangeKind.UPDATE}),
            ("metadata", {"kind": ChangeKind.UPDATE, "metadata": {"a": "\ud800"}}),
            ("metadata", {"kind": ChangeKind.UPDATE, "metadata": {str(n): "" for n in range(65)}}),
            ("metadata", {"kind": ChangeKind.UPDATE, "metadata": {"a": "x" * 17_000}}),
            ("payload", {"kind": ChangeKind.UPDATE, "payload": bytes((1 << 20) + 1)}),
        ],
    )
    def test_invalid_change_is_rejected_before_it_is_logged(self, field: str, change: dict[str, Any]) -> None:
        with pytest.raises(InvalidTask) as rejected:
            LifecycleCommands(CommandBuilder(lambda: 1, lambda: 0, lambda: NEWEST)).change_task(
                TaskChange(b"\1n" + bytes(16), **change)
            )
        assert rejected.value.field == field

    def test_a_range_is_changed_in_bounded_steps(self, bench: Bench) -> None:
        for offset in range(10):
            bench.create(deliver_at_us=START_US + offset)
        from_key, to_key = task_key_range("n", START_US + 2, START_US + 9)
        steps: list[RangeChangeResult] = []
        while from_key:
            step = RangeChange(from_key, to_key, RangeKind.PURGE, limit=3)
            steps.append(range_outcome(bench.execute_command(bench.life.change_tasks(step))))
            from_key = steps[-1].next_key or b""
        assert [(step.changed, step.examined) for step in steps] == [(3, 3), (3, 3), (1, 1)]
        retained = TaskReader(bench.machine.store).page("n", 0, 1 << 62, limit=100).tasks
        assert [task.deliver_at_us - START_US for task in retained] == [0, 1, 9]
        assert bench.machine.counts("n")[State.SCHEDULED] == 3


class TestEvents:
    def test_only_newest_events_are_retained(self) -> None:
        events = b""
        for number in range(40):
            events = append_event(events, EventKind.NACKED, number, number, b"x" * number * 10)
        retained = decode_events(events)
        assert [event.at_us for event in retained] == list(range(40 - MAX_EVENTS, 40))
        assert retained[-1].detail == "x" * 255

    @pytest.mark.parametrize("detail", [b"", b"d"])
    def test_oldest_event_is_evicted_when_history_is_full(self, detail: bytes) -> None:
        events = b""
        for number in range(MAX_EVENTS):
            events = append_event(events, EventKind.RUN_NOW, number, 0, detail)
        assert len(decode_events(events)) == MAX_EVENTS
        retained = decode_events(append_event(events, EventKind.EXTENDED, 99, 0))
        assert [event.at_us for event in retained] == [*range(1, MAX_EVENTS), 99]

    def test_extensions_of_one_attempt_are_merged_into_one_event(self) -> None:
        events = append_event(b"", EventKind.LEASED, 1, 1)
        for at_us in range(2, 30):
            events = append_event(events, EventKind.EXTENDED, at_us, 1)
        events = append_event(append_event(events, EventKind.LEASED, 30, 2), EventKind.EXTENDED, 31, 2)
        assert [(event.kind, event.at_us) for event in decode_events(events)] == [
            (EventKind.LEASED, 1),
            (EventKind.EXTENDED, 29),
            (EventKind.LEASED, 30),
            (EventKind.EXTENDED, 31),
        ]

    @pytest.mark.parametrize("text", ["", "abc", "aü", "a日本", "\U0001f600" * 3])
    def test_strings_are_truncated_at_character_boundary(self, text: str) -> None:
        data = text.encode()
        for length in range(len(data) + 2):
            cut = truncate_utf8(data, length)
            assert text.startswith(cut.decode()) and len(data[:length]) - len(cut) < 4


def test_cursor_precedes_tasks_due_at_its_time(bench: Bench) -> None:
    for offset in (1, 2, 2, 3):
        bench.create(deliver_at_us=START_US + offset)
    reader = DueReader(bench.machine.store)
    cursor = cursor_before(b"n", bench.monotonic_us + 2)
    found = reader.due(b"n", after=cursor, until_us=bench.monotonic_us + 2, limit=9)
    assert [due.next_attempt_at_us - START_US for due in found] == [2, 2]
    assert reader.find_wake_us(b"\1n", cursor) == bench.monotonic_us + 2
    assert reader.find_wake_us(b"\1n", found[-1].cursor) == bench.monotonic_us + 3
    assert reader.find_first_us(b"nn", NEVER) == NEVER


def test_tasks_finished_at_same_timestamp_are_found_despite_earlier_reads(bench: Bench) -> None:
    reader = FinishedReader(bench.machine.store)
    earlier, later = bench.create(deliver_at_us=START_US + 1), bench.create(deliver_at_us=START_US + 2)
    task_keys = [bench.get(task_id).task_key for task_id in (earlier, later)]
    bench.change(later, ChangeKind.CANCEL)
    assert reader.finished_before(b"n", bench.monotonic_us + 1, 9) == task_keys[1:]
    bench.change(earlier, ChangeKind.CANCEL)
    assert reader.finished_before(b"n", bench.monotonic_us + 1, 9) == task_keys
    assert reader.finished_before(b"n", bench.monotonic_us, 9) == []
    bench.execute_command(bench.life.retire(task_keys, []))
    assert reader.finished_before(b"n", bench.monotonic_us + 1, 9) == []


def test_counters_are_unchanged_when_store_rejects_write(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    task_id = bench.create()
    purge = bench.life.change_tasks(RangeChange(*task_key_range("n", 0, 1 << 63), RangeKind.CANCEL))
    entry = bench.log.add(purge)
    with monkeypatch.context() as patched:
        patched.setattr(Store, "write", _fail)
        with pytest.raises(Stalled):
            bench.machine.apply([entry])
    assert bench.machine.counts("n")[State.SCHEDULED] == 1
    bench.machine.apply([entry])
    assert bench.get(task_id).state is State.CANCELED
    assert bench.machine.counts("n") == {state: int(state is State.CANCELED) for state in State}
    assert bench.machine.counts("unknown") == dict.fromkeys(State, 0)


def _fail(store: Store, batch: Batch) -> None:
    raise Stalled("Write stall")


@pytest.mark.parametrize("kind", ["settle", "change_task", "change_tasks"])
def test_unknown_operation_kind_halts_the_machine(bench: Bench, kind: str) -> None:
    task_id = bench.create()
    (token,) = bench.lease()
    task_key = bench.get(task_id).task_key
    command = pb.Command(version=NEWEST, stamp_us=bench.monotonic_us)
    if kind == "settle":
        command.settle.CopyFrom(pb.Settle(task_keys=[task_key], tokens=[token], kinds=b"\x63", at_us=[0]))
    elif kind == "change_task":
        command.change_task.CopyFrom(pb.ChangeTask(id_key=task_key, kind=99))  # type: ignore[arg-type]  # newer
    else:
        command.change_tasks.CopyFrom(pb.ChangeTasks(kind=99))  # type: ignore[arg-type]  # newer
    with pytest.raises(UnsupportedCommand):
        bench.machine.apply([bench.log.add(command.SerializeToString())])


def test_pages_contain_only_requested_states(bench: Bench) -> None:
    ids = [bench.create(deliver_at_us=START_US + offset, payload=bytes(5_000)) for offset in range(6)]
    for task_id in ids[::2]:
        bench.change(task_id, ChangeKind.CANCEL)
    reader = TaskReader(bench.machine.store)
    found, after = [], None
    while True:
        page = reader.page(
            "n", 0, 1 << 62, limit=1, after=after, states=frozenset({State.CANCELED}), with_payload=False
        )
        found += page.tasks
        after = page.after
        if after is None:
            break
    assert [task.id for task in found] == ids[::2]
    assert {task.payload for task in found} == {b""}


class TestPauses:
    def change(self, bench: Bench, **provided: Any) -> tuple[bool, int | None]:
        command = bench.log.builder.set_namespace("n", SettingsChange(**provided))
        settings = settings_outcome(bench.execute_command(command))
        return settings.paused, settings.paused_until_us

    def test_a_pause_ends_at_its_time_or_when_resumed(self, bench: Bench) -> None:
        until_us = bench.log.wall_us + MINUTE_US
        assert self.change(bench, paused_until_us=until_us) == (True, until_us)
        settings = TaskReader(bench.machine.store).settings("n")
        assert settings is not None
        assert settings.is_paused(until_us - 1) and not settings.is_paused(until_us)
        assert self.change(bench, paused_until_us=0) == (True, None)
        assert self.change(bench, paused_until_us=until_us) == (True, until_us)
        assert self.change(bench, paused=False) == (False, None)
        assert self.change(bench, paused=True) == (True, None)

    def test_invalid_paused_until_is_rejected(self, bench: Bench) -> None:
        for provided in ({"paused_until_us": -1}, {"paused_until_us": 5, "paused": False}):
            with pytest.raises(InvalidTask) as rejected:
                self.change(bench, **provided)
            assert rejected.value.field == "paused_until"


@pytest.mark.parametrize("expire_at_us", [START_US, START_US - 1, -5, 1 << 62])
def test_expiry_is_rejected_when_out_of_range_or_not_after_delivery_time(
    bench: Bench, expire_at_us: int
) -> None:
    task = NewTask("n", deliver_at_us=START_US, expire_at_us=expire_at_us)
    created = bench.log.builder.create_tasks([task])
    problem = created.invalid[0]
    assert isinstance(problem, InvalidTask) and problem.field == "expire_at"
