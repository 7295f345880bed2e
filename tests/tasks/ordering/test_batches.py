"""Tests for batches in the state machine, and for callbacks, which are tasks that wait for a batch."""

import random
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.samples import more_seeds
from tests.tasks.audit import audit
from tests.tasks.task_log import TaskLog, opened, read_due
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.errors import InvalidTask
from z4sql.tasks.formats.clock_steps import ClusterMoment
from z4sql.tasks.formats.model import BatchResult, NewTask, Task, id_key
from z4sql.tasks.formats.record import FINISHED, State
from z4sql.tasks.ordering import cache
from z4sql.tasks.ordering.batches import UNREPORTED_BATCH_US
from z4sql.tasks.ordering.cache import LaneCache
from z4sql.tasks.ordering.gates import is_left_closed
from z4sql.tasks.ordering.lanes import Lane, all_lanes
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables.namespaces import SettingsChange
from z4sql.tasks.transitions.changes import ChangeKind, TaskChange
from z4sql.tasks.transitions.leasing import lease_outcome
from z4sql.tasks.transitions.settlement import SettleKind, Settlement


class Driver:
    """Applies commands to a state machine. Tasks are in the namespace ``n`` by default."""

    def __init__(self, path: Path) -> None:
        self.machine, self.log = opened(path), TaskLog()
        self.commands = LifecycleCommands(self.log.builder)
        self.namespaces: dict[str, str] = {}

    def apply(self, command: bytes) -> bytes:
        self.log.wall_us += 1_000
        return self.log.execute_command(self.machine, command)

    def create(self, namespace: str = "n", **fields: Any) -> str:
        self.log.wall_us += 1_000
        task_id = self.log.create(self.machine, [NewTask(namespace, **fields)]).ids[0]
        self.namespaces[task_id] = namespace
        return task_id

    def find(self, task_id: str) -> Task | None:
        return TaskReader(self.machine.store).get(self.namespaces[task_id], task_id)

    def get(self, task_id: str) -> Task:
        task = self.find(task_id)
        assert task is not None
        return task

    def lease(self, *task_ids: str) -> bool:
        dues = [read_due(self.machine, task.task_key) for task in map(self.get, task_ids)]
        return any(lease_outcome(self.apply(self.commands.lease("w", 1 << 60, dues))))

    def settle(self, task_id: str, kind: SettleKind) -> None:
        self.end_lease(self.get(task_id), kind)

    def end_lease(self, task: Task, kind: SettleKind) -> None:
        self.apply(
            self.commands.settle([Settlement(task.task_key, task.lease_token, kind, self.log.monotonic_us)])
        )

    def run(self, task_id: str, kind: SettleKind = SettleKind.ACK) -> str:
        assert self.lease(task_id)
        self.settle(task_id, kind)
        return task_id

    def change(self, task_id: str, kind: ChangeKind) -> None:
        change = TaskChange(id_key(self.namespaces[task_id], task_id), kind, deliver_at_us=1)
        self.apply(self.commands.change_task(change))

    def retire(self, task_id: str) -> None:
        task_keys = [self.get(task_id).task_key]
        self.apply(self.commands.retire(task_keys, task_keys))

    def report(self) -> BatchResult | None:
        """Create and run a task that waits for the batch ``b``, and return the task's batch result."""
        return self.get(self.run(self.create(after_batch="b"))).batch_result

    def batches(self) -> list[Lane]:
        return [lane for lane in all_lanes(self.machine.store) if lane.progress]


@pytest.fixture
def driver(tmp_path: Path) -> Iterator[Driver]:
    created = Driver(tmp_path / "state")
    yield created
    assert audit(created.machine.store) == []
    created.machine.close()


def test_callback_of_an_empty_batch_starts_immediately(driver: Driver) -> None:
    assert driver.report() == (0, 0, 0, 0)
    assert driver.batches() == []


def test_counts_outlive_the_members_until_they_are_reported(driver: Driver) -> None:
    driver.retire(driver.run(driver.create(batch="b"), SettleKind.DEAD))
    driver.retire(driver.run(driver.create(batch="b")))
    driver.retire(driver.create(batch="b", expire_at_us=1))
    assert driver.report() == BatchResult(done=1, dead=1, canceled=0, expired=1)


def test_batch_is_deleted_after_its_report_or_a_day_or_with_its_namespace(driver: Driver) -> None:
    for name in "bcd":
        driver.retire(driver.run(driver.create(batch=name)))
    callback = driver.run(driver.create(after_batch="b"))
    driver.retire(callback)
    first, _ = driver.batches()
    assert first.is_up_to_date(None, ClusterMoment(driver.log.monotonic_us, driver.log.wall_us))
    driver.log.wall_us += UNREPORTED_BATCH_US
    assert not first.is_up_to_date(None, ClusterMoment(driver.log.monotonic_us, driver.log.wall_us))
    driver.apply(driver.commands.refresh_lanes([first.key[1:]]))
    assert [lane.text for lane in driver.batches()] == ["d"]
    assert driver.apply(driver.log.builder.delete_namespace("n")) == b"\1"
    assert driver.batches() == []


def test_name_starts_a_new_batch_after_its_callbacks(driver: Driver) -> None:
    old = driver.run(driver.create(batch="b"), SettleKind.DEAD)
    assert driver.report() == driver.report() == (0, 1, 0, 0)
    driver.run(driver.create(batch="b"), SettleKind.DEAD)
    assert driver.report() == (0, 1, 0, 0)
    driver.change(old, ChangeKind.REDRIVE)
    driver.run(old)
    assert driver.report() == (1, 1, 0, 0)


def test_replaced_member_counts_once(driver: Driver) -> None:
    driver.create(batch="b", unique_key="u")
    driver.run(driver.create(batch="b", unique_key="u", on_existing="replace"))
    assert driver.report() == (1, 0, 0, 0)


def test_retry_of_a_callback_ignores_later_members(driver: Driver) -> None:
    driver.run(driver.create(batch="b"))
    callback = driver.run(driver.create(after_batch="b"), SettleKind.NACK)
    driver.create(batch="b")
    assert driver.get(driver.run(callback)).batch_result == (1, 0, 0, 0)


def test_task_cannot_wait_for_its_own_batch() -> None:
    (problem,) = TaskLog().builder.create_tasks([NewTask("n", batch="b", after_batch="b")]).invalid.values()
    assert (type(problem), problem.field) == (InvalidTask, "after_batch")


def test_limits_and_bursts_hold_after_a_restart(driver: Driver) -> None:
    driver.apply(driver.log.builder.set_namespace("n", SettingsChange(rate_limit=0.01, burst=4)))
    driver.apply(driver.log.builder.set_limit("n", "k", rate_limit=0.01, burst=2))
    started = []
    for limit_key in ("k", "k", "k", "", "", ""):
        started.append(driver.lease(driver.create(limit_key=limit_key)))
        driver.machine.close()
        driver.machine.open()
    assert started == [True, True, False, True, True, False]


@pytest.mark.parametrize(
    "fields", [{"scope": "n*"}, {"batch": "b", "scope": "n"}, {"group": "g", "scope": "other.*"}]
)
def test_invalid_scope_is_rejected(fields: dict[str, Any]) -> None:
    (problem,) = TaskLog().builder.create_tasks([NewTask("n", **fields)]).invalid.values()
    assert (type(problem), problem.field) == (InvalidTask, "scope")


def test_only_tasks_with_the_same_scope_wait_for_each_other(driver: Driver) -> None:
    assert driver.lease(driver.create("n.a.b", batch="b", group="g", scope="n.*"))
    for scope in ("", "n*", "n.a.*"):
        callback = driver.run(driver.create("n.a.b", after_batch="b", scope=scope))
        assert driver.get(callback).batch_result == (0, 0, 0, 0)
        driver.run(driver.create("n.a.b" if scope else "n.d", group="g", scope=scope))
    assert not driver.lease(driver.create("n.c", after_batch="b", scope="n.*"))
    assert not driver.lease(driver.create("n.c", group="g", scope="n.*"))


def test_scoped_batch_survives_the_deletion_of_a_namespace_or_its_pattern(driver: Driver) -> None:
    driver.apply(driver.log.builder.set_namespace("n*", SettingsChange(max_attempts=3)))
    member, callback = driver.create("n1", batch="b", scope="n*"), driver.create(after_batch="b", scope="n*")
    assert driver.apply(driver.log.builder.delete_namespace("n*")) == b"\1"
    assert not driver.lease(callback)
    driver.change(member, ChangeKind.REMOVE)
    assert driver.apply(driver.log.builder.delete_namespace("n1")) == b"\1"
    assert driver.get(driver.run(callback)).batch_result == (0, 0, 1, 0)
    assert list(all_lanes(driver.machine.store)) == []


def test_scoped_batch_counts_toward_the_quota_of_its_scope(driver: Driver) -> None:
    while driver.apply(driver.log.builder.set_quota("n*", max_records=2)) == b"\1":
        pass
    for scope, batch in (("n*", "a"), ("n*", "a"), ("n*", "b")):
        command = driver.log.builder.create_tasks([NewTask("n", batch=batch, scope=scope)])
        driver.apply(command.data or b"")
    assert [(lane.text, lane.progress and lane.progress.stored) for lane in driver.batches()] == [("a", 2)]


@pytest.mark.parametrize("relation", ["group", "after_batch"])
def test_work_of_a_command_is_independent_of_the_namespaces_in_a_scope(
    driver: Driver, monkeypatch: pytest.MonkeyPatch, relation: str
) -> None:
    touched, touch = list[bytes](), LaneCache.touch
    monkeypatch.setattr(cache, "_MAX_CACHED_LANES", 0)
    monkeypatch.setattr(LaneCache, "touch", lambda *args: touched.append(args[1]) or touch(*args))
    member, counts = driver.create(batch="b", scope="n*"), []
    for size in (40, 80):
        waiting = [driver.create(f"n{size}-{n}", scope="n*", **{relation: "b"}) for n in range(size)]
        touched.clear()
        driver.change(member, ChangeKind.CANCEL)
        driver.change(member, ChangeKind.REDRIVE)
        driver.change(member, ChangeKind.CANCEL)
        driver.run(waiting[0])
        counts.append(len(touched))
        assert audit(driver.machine.store) == []
        driver.change(member, ChangeKind.REDRIVE)
        assert not driver.lease(*waiting[2:])
        driver.change(member, ChangeKind.CANCEL)
        stuck = [
            lane for lane in all_lanes(driver.machine.store) if is_left_closed(driver.machine.store, lane)
        ]
        assert bool(stuck) == (relation == "after_batch")
        driver.apply(driver.commands.refresh_lanes([lane.key[1:] for lane in stuck]))
        assert not any(lane.is_closed and not lane.is_group for lane in all_lanes(driver.machine.store))
        for task_id in waiting[1:]:
            driver.run(task_id)
        driver.change(member, ChangeKind.REDRIVE)
    assert counts[0] == counts[1]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, *more_seeds(10)])
def test_scoped_group_starts_exactly_its_first_task_in_random_histories(
    driver: Driver, tmp_path: Path, seed: int
) -> None:
    """A task without a scope is ordered with the others of its namespace."""
    chance, ids = random.Random(seed), list[str]()
    for step in range(300):
        unfinished = [task for task in map(driver.find, ids) if task and task.state not in FINISHED]
        ids = [task.id for task in unfinished]
        if len(unfinished) < 4:
            scope = chance.choice(["n.*", "n.*", ""])
            ids.append(driver.create(chance.choice(["n.a", "n.b", "n.c"]), group="g", scope=scope))
        elif (task := chance.choice(unfinished)).state is State.LEASED:
            driver.settle(task.id, chance.choice([SettleKind.ACK, SettleKind.DEAD, SettleKind.NACK]))
        elif chance.random() < 0.2:
            driver.change(
                task.id, chance.choice([ChangeKind.CANCEL, ChangeKind.REMOVE, ChangeKind.RESCHEDULE])
            )
        else:
            related = [
                one for one in unfinished if one.namespace == task.namespace or (one.scope and task.scope)
            ]
            is_idle = all(item.state is State.SCHEDULED for item in related)
            first = min(related, key=lambda item: item.task_key[-16:])
            assert driver.lease(task.id) == (is_idle and task is first)
        assert audit(driver.machine.store) == []
        if step % 70 == 0:
            driver.machine.close()
            driver.machine.open()
    replica = opened(tmp_path / "replica")
    replica.apply(driver.log.entries)
    assert list(replica.store.scan(b"", b"\xff")) == list(driver.machine.store.scan(b"", b"\xff"))
    replica.close()


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("scope", ["", "n*"])
@pytest.mark.parametrize("seed", [0, 1, *more_seeds(10)])
def test_callbacks_see_exact_counts_in_random_histories(
    driver: Driver, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int, scope: str
) -> None:
    """A task that waits for a batch gets exact counts of how the batch's tasks ended, in random histories.

    A second replica that applies the whole log at once, with its cache enabled, must reach the same state.
    """
    chance = random.Random(seed)
    tasks: dict[str, Task] = {}
    deleted: list[Task] = []
    revoked: list[Task] = []
    monkeypatch.setattr(cache, "_MAX_CACHED_LANES", 0)
    driver.apply(driver.log.builder.set_namespace("n", SettingsChange(max_concurrency=3)))
    for name in "ab":  # A callback that never starts prevents the counts from restarting.
        driver.create(after_batch=name, tts_seconds=10**6, scope=scope)

    released = 0
    for _ in range(400):
        unfinished = [task for task in tasks.values() if task.state not in FINISHED]
        if len(unfinished) < 3:
            batch, after = chance.choice([("a", ""), ("b", ""), ("b", "a"), ("", "a"), ("", "b")])
            lane = chance.choice([{}, {"group": "g"}, {"limit_key": "k"}, {"priority": 2}])
            namespace = chance.choice(["n", "n1", "n2"]) if scope else "n"
            task = driver.get(driver.create(namespace, batch=batch, after_batch=after, scope=scope, **lane))
        elif chance.random() < 0.2:
            task = chance.choice([*tasks.values()])
            driver.change(task.id, chance.choice([kind for kind in ChangeKind if kind != ChangeKind.UPDATE]))
            changed = driver.find(task.id)
            if task.state is State.LEASED and (changed is None or changed.state is not State.LEASED):
                revoked.append(task)
        else:
            task = chance.choice(unfinished)
            if task.state is State.LEASED:
                kinds = [SettleKind.ACK, SettleKind.DEAD, SettleKind.NACK, SettleKind.RELEASE]
                driver.settle(task.id, chance.choice(kinds))
            elif not driver.lease(task.id, task.id) and revoked:
                # A revoked lease keeps its slot until its handler stops, which could block all later steps.
                driver.end_lease(revoked.pop(0), SettleKind.ACK)

        after_step = driver.find(task.id)
        if after_step is None:
            deleted.append(tasks.pop(task.id))
            continue
        tasks[task.id] = after_step

        # A callback starts only after it has received the counts of its batch.
        if after_step.after_batch and after_step.attempts:
            assert after_step.batch_result is not None
        if after_step.batch_result and not task.batch_result:
            states = [item.state for item in tasks.values() if item.batch == task.after_batch]
            assert FINISHED.issuperset(states)
            gone = [item.state for item in deleted if item.batch == task.after_batch]
            counts = Counter(states + [state if state in FINISHED else State.CANCELED for state in gone])
            assert after_step.batch_result == tuple(counts[state] for state in sorted(FINISHED))
            released += 1
    assert released > 2, "the history must start some callbacks"

    monkeypatch.undo()
    replica = opened(tmp_path / "replica")
    replica.apply(driver.log.entries)
    assert list(replica.store.scan(b"", b"\xff")) == list(driver.machine.store.scan(b"", b"\xff"))
    replica.close()
