"""Sends protobuf requests to the real handlers, to test the API's own defaults, selections and orders.

`z4t` and the clients fill in omitted fields and reject some combinations, which would hide a handler's bug.
"""

import asyncio
from collections.abc import Callable, Iterator
from itertools import combinations
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from grpc import StatusCode

from tests.api_errors import raises_api_error
from tests.server.services.contexts import build_context
from tests.tasks.search_index import catch_up
from tests.tasks.task_log import TaskLog, opened
from z4sql.access.users import EVERYTHING
from z4sql.proto import z4_pb2 as pb
from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.methods import LocalCall
from z4sql.server.services import explanations, task_search
from z4sql.server.services.change_tasks import TaskChanges
from z4sql.server.services.creation.creator import Creator
from z4sql.server.services.creation.request import convert_task
from z4sql.server.services.quotas import Quotas
from z4sql.server.services.read_tasks import TaskReads
from z4sql.server.services.schedules import Schedules
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.commands.schedules import find_due_occurrences
from z4sql.tasks.formats.model import NewTask, id_key
from z4sql.tasks.ordering.due import Due
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables.namespaces import SettingsChange
from z4sql.tasks.transitions.changes import ChangeKind, TaskChange
from z4sql.tasks.transitions.leasing import lease_outcome
from z4sql.tasks.transitions.settlement import SettleKind, Settlement

ADA = {"customer": "ada"}
STATES = {"scheduled", "leased", "done", "dead", "canceled", "expired"}
DAY_MS = 86_400_000
CALL = LocalCall((), None, "client")


class Leader:
    """A state machine, and the context in which handlers apply their commands to it immediately."""

    def __init__(self, path: Path) -> None:
        self.log, self.machine = TaskLog(), opened(path)
        self.reader, self.commands = TaskReader(self.machine.store), LifecycleCommands(self.log.builder)
        self.before_change: Callable[[], object] = lambda: None
        """Runs after a handler has read the tasks, and before each of its commands."""
        self.has_disk_space = True
        self.context = build_context(
            state=SimpleNamespace(
                reader=lambda: self.reader, offset_us=lambda: self.log.offset_us, machine=self.machine
            ),
            clock=SimpleNamespace(wall_us=lambda: self.log.wall_us),
            builder=self.log.builder,
            forwarding=SimpleNamespace(
                is_ready_leader=True, execute_change=self._execute_change, catch_up=lambda _: asyncio.sleep(0)
            ),
            host=SimpleNamespace(on_apply=lambda _: None),
            metrics=SimpleNamespace(record_removed=lambda *_: None),
            reports=SimpleNamespace(check_disk_space=self._check_disk_space),
        )

    async def _execute_change(self, build: Callable[[], bytes], *_: object) -> bytes:
        self.before_change()
        return self.execute(build())

    def _check_disk_space(self) -> None:
        if not self.has_disk_space:
            raise CallError(StatusCode.RESOURCE_EXHAUSTED, "the disks are full", reason="DISK_LOW")

    def execute(self, command: bytes) -> bytes:
        return self.log.execute_command(self.machine, command)

    def change(self, task_id: str, kind: ChangeKind, **fields: Any) -> None:
        self.execute(self.commands.change_task(TaskChange(id_key("n", task_id), kind, **fields)))

    def attempt(self, task_id: str, kind: SettleKind, error: str = "") -> None:
        """Lease a task that is due now, and settle it. A retry is due immediately."""
        key, monotonic_us = id_key("n", task_id), self.log.monotonic_us
        lease = self.commands.lease("w", monotonic_us + 10**9, [Due(key, monotonic_us, 0, None)])
        (token,) = lease_outcome(self.execute(lease))
        assert token
        self.execute(self.commands.settle([Settlement(key, token, kind, monotonic_us, error)]))

    def create(self, metadata: dict[str, str], **options: Any) -> str:
        return self.log.create(self.machine, [NewTask("n", metadata, **options)]).ids[0]

    def create_in_each_state(self) -> dict[str, str]:
        """Return the ID of a new task for each state."""
        expire_at_us = self.log.wall_us + 1
        ids = {state: self.create(ADA) for state in sorted(STATES - {"expired"})}
        ids["expired"] = self.create(ADA, expire_at_us=expire_at_us)
        self.attempt(ids["leased"], SettleKind.START)
        self.attempt(ids["done"], SettleKind.ACK)
        self.attempt(ids["dead"], SettleKind.DEAD)
        self.change(ids["canceled"], ChangeKind.CANCEL)
        self.log.wall_us += 1_000_000
        self.execute(self.commands.retire([], [id_key("n", ids["expired"])]))
        assert {self.reader.get("n", task_id).state.name.lower() for task_id in ids.values()} == STATES
        return ids

    async def change_tasks(self, change: str, **fields: Any) -> int:
        request = pb.ChangeTasksRequest(namespace="n", change=change, **fields)
        return (await TaskChanges(self.context).change_tasks(request, CALL)).changed

    async def list_ids(self, **fields: Any) -> list[str]:
        request, ids = pb.ListTasksRequest(namespace="n", **fields), list[str]()
        while True:
            page = await TaskReads(self.context).list_tasks(request, CALL)
            ids += (task.id for task in page.tasks)
            request.page_token = page.next_page_token
            if not request.page_token:
                return ids


@pytest.fixture
def leader(tmp_path: Path) -> Leader:
    return Leader(tmp_path)


@pytest.fixture(params=["scan", "index"])
def searching(request: pytest.FixtureRequest, leader: Leader) -> Iterator[Leader]:
    """Provide a leader that finds metadata by a scan, and one that finds it in the search index."""
    catch_up(leader.machine, leader.log)
    with pytest.MonkeyPatch.context() as patch:
        if request.param == "index":
            patch.setattr(task_search, "_MIN_TASKS", 0)
        yield leader


def build_selectors(task_ids: list[str]) -> dict[str, Any]:
    """Return the fields of ChangeTasks that select tasks, with values that match all the given ones."""
    bounds = {"from": {"seconds": 1}, "to": {"seconds": 1 << 32}}
    return {"all_tasks": True, "task_ids": task_ids, "metadata": ADA, **bounds}


@pytest.mark.parametrize("selector", build_selectors([]))
@pytest.mark.parametrize(
    ("change", "by_ids", "otherwise"),
    [
        ("redrive", {"dead", "canceled", "expired"}, {"dead"}),
        ("cancel", {"scheduled", "leased"}, {"scheduled", "leased"}),
        ("purge", STATES, STATES),
    ],
    ids=["redrive", "cancel", "purge"],
)
async def test_bulk_change_without_states_selects_the_documented_ones(
    leader: Leader, selector: str, change: str, by_ids: set[str], otherwise: set[str]
) -> None:
    ids = leader.create_in_each_state()
    before = {state: leader.reader.get("n", task_id) for state, task_id in ids.items()}
    selection = {selector: build_selectors([*ids.values()])[selector]}
    expected = by_ids if selector == "task_ids" else otherwise
    assert await leader.change_tasks(change, dry_run=True, **selection) == len(expected)
    assert await leader.change_tasks(change, **selection) == len(expected)
    assert {state for state in STATES if leader.reader.get("n", ids[state]) != before[state]} == expected


async def test_listing_without_states_has_tasks_in_every_state(searching: Leader) -> None:
    ids = sorted(searching.create_in_each_state().values())
    assert await searching.list_ids(metadata=ADA) == ids
    other = searching.create({})
    assert await searching.list_ids() == [*ids, other]


async def test_delay_in_milliseconds_needs_no_seconds_and_is_not_truncated(leader: Leader) -> None:
    dispatcher: Any = SimpleNamespace(propose_create=lambda command, done: done(leader.execute(command)))
    request, created = pb.CreateTaskRequest(namespace="n", tts_ms=60 * DAY_MS), asyncio.Future[Any]()
    Creator(leader.context, dispatcher).create(convert_task(request, 0, created.set_result, ""))
    task = leader.reader.get("n", (await created).results[0].task_id)
    assert task.deliver_at_us == leader.log.wall_us + 60 * DAY_MS * 1_000


@pytest.mark.parametrize(
    ("fields", "every_days", "runs"),
    [
        ({}, 1, 1),
        ({"catch_up": "all"}, 1, 7),
        ({"catch_up": "all"}, 30, 1),
        ({"catch_up": "all", "catch_up_within_ms": 7 * DAY_MS}, 30, 0),
        ({"catch_up": "none"}, 30, 0),
    ],
)
async def test_schedule_catches_up_as_documented_after_an_outage(
    leader: Leader, fields: dict[str, Any], every_days: int, runs: int
) -> None:
    schedule = pb.Schedule(namespace="n", every_ms=every_days * DAY_MS, **fields)
    await Schedules(leader.context).set(pb.SetScheduleRequest(schedule=schedule), CALL)
    later_us = leader.log.wall_us + 75 * DAY_MS * 1_000 + 3_600_000_000
    assert len(find_due_occurrences(leader.reader.schedule("n", "n"), later_us).times) == runs


async def test_bulk_change_accepts_exactly_one_kind_of_selection(leader: Leader) -> None:
    selectors = build_selectors([leader.create(ADA)])
    for count in range(len(selectors) + 1):
        for names in combinations(selectors, count):
            call = leader.change_tasks("purge", dry_run=True, **{name: selectors[name] for name in names})
            if count == 1 or set(names) in ({"from", "to"}, {"task_ids", "metadata"}):
                assert await call == 1, names
            else:
                with pytest.raises(CallError) as raised:
                    await call
                assert raised.value.code is StatusCode.INVALID_ARGUMENT, names


async def test_selection_requires_each_of_its_conditions(searching: Leader) -> None:
    """Each task but the first fails exactly one condition."""
    pairs, ids = ADA | {"plan": "free"}, []
    for metadata, kind, error in (
        ({}, SettleKind.DEAD, "timeout"),
        ({"customer": "bob", "friend": "ada"}, SettleKind.DEAD, "timeout"),
        ({"plan": "paid", "former": "free"}, SettleKind.DEAD, "timeout"),
        ({"task": "other"}, SettleKind.DEAD, "timeout"),
        ({}, SettleKind.NACK, "timeout"),
        ({}, SettleKind.DEAD, "refused"),
    ):
        ids.append(searching.create(pairs | {"task": "send"} | metadata))
        searching.attempt(ids[-1], kind, error)
    fingerprint = searching.reader.get("n", ids[0]).error_fingerprint
    fields = {"metadata": pairs, "task_name": "send", "states": ["dead"], "error_fingerprint": fingerprint}
    assert await searching.list_ids(**fields) == ids[:1]
    assert await searching.change_tasks("purge", **fields) == 1
    assert await searching.list_ids() == ids[1:]


@pytest.mark.parametrize("changed", ["customer", "plan", "error"])
async def test_task_is_not_purged_when_one_condition_stops_matching(leader: Leader, changed: str) -> None:
    pairs = ADA | {"plan": "free"}
    leader.attempt(task_id := leader.create(pairs), SettleKind.NACK, "timeout")
    fields: dict[str, Any] = {"metadata": pairs}
    if changed == "error":
        fields["error_fingerprint"] = leader.reader.get("n", task_id).error_fingerprint
        leader.before_change = lambda: leader.attempt(task_id, SettleKind.DEAD, "refused")
    else:
        leader.before_change = lambda: leader.change(
            task_id, ChangeKind.UPDATE, metadata=pairs | {changed: "other"}
        )
    assert await leader.change_tasks("purge", dry_run=True, **fields) == 1
    assert await leader.change_tasks("purge", **fields) == 0


async def test_dry_run_of_a_redrive_needs_no_disk_space(leader: Leader) -> None:
    leader.execute(leader.log.builder.set_namespace("n", SettingsChange(on_dead=True)))
    leader.attempt(leader.create({}), SettleKind.DEAD)
    leader.has_disk_space = False
    assert await leader.change_tasks("redrive", all_tasks=True, dry_run=True) == 1
    with raises_api_error(CallError, "DISK_LOW"):
        await leader.change_tasks("redrive", all_tasks=True)


async def test_listing_by_metadata_is_ordered_by_the_current_due_time(searching: Leader) -> None:
    """The order differs from those of the creation, of the IDs and of the index's slots."""
    ids = [searching.create(ADA, tts_seconds=delay_s) for delay_s in (50, 10, 40, 20, 30)]
    searching.change(ids[1], ChangeKind.RESCHEDULE, deliver_at_us=searching.log.wall_us + 45_000_000)
    for page_size in (1, 2, 0):
        listed = await searching.list_ids(metadata=ADA, page_size=page_size)
        assert listed == [ids[at] for at in (3, 4, 2, 1, 0)]


async def test_overlapping_quotas_of_a_hook_are_listed_broadest_first_and_all_count_its_tasks(
    leader: Leader,
) -> None:
    """The state machine caches the quotas of each namespace, and the first hook changes them."""
    names = ["*", "n*", "n.*", "n", "n.on_dead"]
    for name in (*reversed(names), "n.other"):
        leader.execute(leader.log.builder.set_quota(name, max_tasks=9))
    leader.execute(leader.log.builder.set_namespace("n", SettingsChange(on_dead=True)))
    leader.log.create(leader.machine, [NewTask("n.on_dead")])
    no_keys: Any = SimpleNamespace(has_replica=lambda _: False)

    async def list_usage() -> list[tuple[str, int]]:
        request = pb.ListQuotasRequest(namespace="n.on_dead")
        response = await Quotas(leader.context, no_keys, no_keys).list(request, CALL)
        return [(quota.namespace, quota.used_tasks) for quota in response.quotas]

    assert await list_usage() == [(name, 1) for name in names if name != "n"]
    leader.attempt(leader.create({}), SettleKind.DEAD)
    assert await list_usage() == list(zip(names, (3, 3, 2, 3, 2), strict=True))


@pytest.mark.parametrize("slice_s", [0, 60])
async def test_explanations_are_in_the_order_of_their_tasks(
    leader: Leader, monkeypatch: pytest.MonkeyPatch, slice_s: float
) -> None:
    monkeypatch.setattr(explanations, "_SLICE_S", slice_s)
    ids = leader.log.create(leader.machine, [NewTask(name) for name in "bbab"]).ids
    wanted = [("b", ids[1]), ("b", "malformed"), ("b", ids[0]), ("a", ids[2]), ("a", ids[0]), ("b", ids[3])]
    live: Any = SimpleNamespace(rows=lambda *_: asyncio.sleep(0))
    explained = await explanations.Explainer(leader.context, live).explain(wanted, EVERYTHING)
    assert [task and task.id for task, _ in explained] == [ids[1], None, ids[0], ids[2], None, ids[3]]
