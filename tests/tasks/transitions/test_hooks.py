"""The command that makes a task dead creates one task for the namespace's ``on_dead`` hook."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.tasks.audit import audit
from tests.tasks.task_log import TaskLog, opened, read_due
from z4sql.proto.fields import HOLD_KEY, MAX_METADATA_BYTES, MAX_METADATA_PAIRS
from z4sql.proto.hooks import build_hook_metadata
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.errors import InvalidTask, QuotaExceeded
from z4sql.tasks.formats.model import MAX_DELIVER_AT_US, NewTask, Task, id_key, task_key_range
from z4sql.tasks.formats.record import MAX_LAST_ERROR_BYTES, State, metadata_json
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables.namespaces import SettingsChange
from z4sql.tasks.transitions.changes import ChangeKind, RangeChange, RangeKind, TaskChange, change_outcome
from z4sql.tasks.transitions.leasing import lease_outcome
from z4sql.tasks.transitions.settlement import SettleKind, Settlement


class Driver:
    def __init__(self, path: Path) -> None:
        self.log, self.machine = TaskLog(), opened(path)
        self.reader, self.commands = TaskReader(self.machine.store), LifecycleCommands(self.log.builder)

    def run(self, command: bytes) -> bytes:
        self.log.wall_us += 1
        return self.log.execute_command(self.machine, command)

    def set_hook(self, namespace: str, *, is_on: bool = True) -> None:
        self.run(self.log.builder.set_namespace(namespace, SettingsChange(on_dead=is_on)))

    def change(self, namespace: str, task_id: str, kind: ChangeKind, deliver_at_us: int = 0) -> None:
        change = TaskChange(id_key(namespace, task_id), kind, deliver_at_us=deliver_at_us)
        assert change_outcome(self.run(self.commands.change_task(change))).problem is None

    def kill_tasks(self, namespace: str) -> None:
        """Make the scheduled tasks dead. Each item and the whole command are repeated."""
        waiting = [task for task in self.list_tasks(namespace) if task.state is State.SCHEDULED]
        dues = [read_due(self.machine, task.task_key) for task in waiting]
        tokens = lease_outcome(self.run(self.commands.lease("w", self.log.monotonic_us + 1_000, dues)))
        assert tokens and all(tokens)
        items = [
            Settlement(due.task_key, token, SettleKind.DEAD, error="no luck ö")
            for due, token in zip(dues, tokens, strict=True)
        ]
        for _ in range(2):
            self.run(self.commands.settle(items * 2))

    def list_tasks(self, namespace: str) -> list[Task]:
        found = self.reader.page(namespace, 0, MAX_DELIVER_AT_US, limit=100).tasks
        return [self.reader.task_at(task.task_key, with_payload=True) for task in found]


@pytest.fixture
def driver(tmp_path: Path) -> Iterator[Driver]:
    """Provide a state machine, and check afterward that a replica that applies one batch is identical."""
    yield (driver := Driver(tmp_path / "state"))
    assert audit(driver.machine.store) == []
    (replica := opened(tmp_path / "replica")).apply(driver.log.entries)
    assert TaskReader(replica.store).state_hash() == driver.reader.state_hash()
    replica.close()
    driver.machine.close()


@pytest.mark.parametrize("payload", [b"small", b"large" * 2_000], ids=["small", "large"])
def test_hook_has_the_payload_and_the_context_of_a_deleted_task(driver: Driver, payload: bytes) -> None:
    metadata = {"tenant": "acme", HOLD_KEY: "on_dead", "parent_id": "an earlier task"}
    options = {"unique_key": "k", "group": "g", "batch": "b", "expire_at_us": MAX_DELIVER_AT_US}
    task = NewTask("n", metadata, payload, tts_seconds=86_400, **options)
    (task_id,) = driver.log.create(driver.machine, [task]).ids
    driver.set_hook("n")
    driver.change("n", task_id, ChangeKind.RESCHEDULE, driver.log.wall_us)
    driver.kill_tasks("n")
    driver.change("n", task_id, ChangeKind.REMOVE)
    (hook,) = driver.list_tasks("n.on_dead")
    assert (hook.state, hook.payload, hook.expire_at_us) == (State.SCHEDULED, payload, None)
    assert not (hook.unique_key or hook.group or hook.batch)
    assert hook.metadata == {
        "parent_namespace": "n",
        "parent_id": task_id,
        "root_id": task_id,
        "parent_unique_key": "k",
        "parent_error": "no luck ö",
        "tenant": "acme",
    }


def test_each_death_creates_one_task_while_the_setting_is_on(driver: Driver) -> None:
    ids = driver.log.create(driver.machine, [NewTask("n")] * 3).ids
    for is_on, hooks in ((False, 0), (True, 3), (True, 6), (False, 6)):
        driver.set_hook("n", is_on=is_on)
        driver.kill_tasks("n")
        assert len(driver.list_tasks("n.on_dead")) == hooks
        for task_id in ids:
            driver.change("n", task_id, ChangeKind.REDRIVE)


def test_exhausted_quota_counts_the_hook_without_rejecting_it(driver: Driver) -> None:
    driver.set_hook("app.n")
    driver.log.create(driver.machine, [NewTask("app.n", payload=bytes(5_000))])
    driver.run(driver.log.builder.set_quota("app.*", max_tasks=1, max_bytes=1, max_records=1))
    driver.kill_tasks("app.n")
    assert len(driver.list_tasks("app.n.on_dead")) == 1
    assert driver.machine.tables.quotas.by_name[b"app.*"].used_tasks == 2


@pytest.mark.parametrize("name", ["app.*", "app.n"])
@pytest.mark.parametrize("limit", [{"max_bytes": 55_000}, {"max_tasks": 5}], ids=str)
@pytest.mark.parametrize("way", ["redrive", "bulk redrive", "create"])
def test_repeated_deaths_stop_at_the_quota(
    driver: Driver, name: str, limit: dict[str, int], way: str
) -> None:
    task = NewTask("app.n", payload=bytes(10_000), unique_key="k")
    driver.run(driver.log.builder.set_quota(name, max_records=9, **limit))
    driver.log.create(driver.machine, [task])
    deaths = 0
    while deaths < 20:
        deaths += 1
        driver.set_hook("app.n")
        driver.kill_tasks("app.n")
        driver.set_hook("app.n", is_on=False)
        (dead,) = driver.list_tasks("app.n")
        if way == "create":
            driver.change("app.n", dead.id, ChangeKind.REMOVE)
            driver.log.create(driver.machine, [task])
        elif way == "redrive":
            with suppress(QuotaExceeded):
                driver.change("app.n", dead.id, ChangeKind.REDRIVE)
        else:
            everything = task_key_range("app.n", 0, MAX_DELIVER_AT_US)
            driver.run(driver.commands.change_tasks(RangeChange(*everything, RangeKind.REDRIVE)))
        if not driver.reader.counts("app.n")[State.SCHEDULED]:
            break
    assert len(driver.list_tasks("app.n.on_dead")) == deaths == (5 if way == "create" else 4)
    driver.run(driver.log.builder.set_quota(name))
    (quota,) = driver.reader.quotas_covering("app.n.on_dead")
    assert (quota.used_tasks, quota.used_records) == (5, 2 if way == "create" else 3)


def test_pattern_sets_no_hook_for_hooks_or_for_names_that_are_too_long(driver: Driver) -> None:
    longest, existing, new = "n" * 247, "e" * 248, "n" * 248
    driver.log.create(driver.machine, [NewTask(existing), NewTask("old.on_dead")])
    driver.set_hook("*")
    driver.log.create(driver.machine, [NewTask(name) for name in (longest, new, "n")])
    hooks = [f"{longest}.on_dead", "n.on_dead"]
    for name in (longest, "n", existing, new, "old.on_dead", *hooks):
        driver.kill_tasks(name)
    settings = driver.reader.namespaces()
    assert {name for name in settings if settings[name].on_dead} == {"*", longest, "n"}
    assert {name for name in settings if name.endswith(".on_dead")} == {"old.on_dead", *hooks}
    for name in (new, "n.on_dead"):
        with pytest.raises(InvalidTask) as caught:
            driver.set_hook(name)
        assert caught.value.field == "on_dead"


def test_replicas_agree_on_a_redrive_that_follows_the_cleanup_of_its_unique_key(driver: Driver) -> None:
    (dead_id,) = driver.log.create(driver.machine, [NewTask("n", unique_key="k")]).ids
    driver.kill_tasks("n")
    (holder_id,) = driver.log.create(driver.machine, [NewTask("n", unique_key="k", unique_for_ms=60_000)]).ids
    driver.kill_tasks("n")
    driver.run(driver.commands.retire([id_key("n", holder_id)], []))
    driver.log.wall_us += 120_000_000
    driver.run(driver.commands.refresh_lanes(()))
    assert driver.reader.find_id("n", "k") is None
    driver.change("n", dead_id, ChangeKind.REDRIVE)


@given(
    st.integers(0, MAX_METADATA_PAIRS),
    st.lists(st.tuples(st.sampled_from('a"\1é\U0001f980'), st.integers(2, 4_000)), max_size=6),
    st.sampled_from(("", "\1" * MAX_LAST_ERROR_BYTES)),
)
def test_inherited_metadata_fills_the_limits_with_the_smallest_pairs(
    count: int, values: list[tuple[str, int]], error: str
) -> None:
    metadata = {f"large{at}": character * length for at, (character, length) in enumerate(values)}
    metadata |= {f"key{at}": "ab" for at in range(count)} | {"t": "1", "root_id": "\1" * 9_000}
    result = build_hook_metadata('"' * 247, "i" * 26, metadata, '"' * 255, error)
    assert len(result) <= MAX_METADATA_PAIRS and len(metadata_json(result)) <= MAX_METADATA_BYTES
    assert (result["t"], result["parent_error"]) == ("1", error)
    for name in metadata.keys() - result.keys():
        extended = result | {name: metadata[name]}
        assert len(extended) > MAX_METADATA_PAIRS or len(metadata_json(extended)) > MAX_METADATA_BYTES
