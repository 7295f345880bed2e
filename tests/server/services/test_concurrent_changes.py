"""Runs bulk changes against the real state machine, while other writes precede each of their commands."""

import asyncio
import random
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from raftcore import Batch, JobGuard
from tests.api_errors import raises_api_error
from tests.server.delivery.scaling import Client
from tests.server.delivery.world import DeliveryWorld
from tests.server.services.contexts import build_context
from tests.waiting import HANG_TIMEOUT_S
from z4sql.proto import z4_pb2 as pb
from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.methods import LocalCall
from z4sql.server.services import change_tasks, task_search
from z4sql.server.services.changes import bulk_run, bulk_writer, selection_change
from z4sql.tasks.formats import runs
from z4sql.tasks.formats.keys import SUMMARY
from z4sql.tasks.formats.model import NewTask, id_key
from z4sql.tasks.formats.record import State
from z4sql.tasks.reading import reader
from z4sql.tasks.reading.dead_tasks import DeadTasks
from z4sql.tasks.transitions.changes import ChangeKind, TaskChange
from z4sql.tasks.transitions.settlement import SettleKind, Settlement

ADA, BOB = {"customer": "ada"}, {"customer": "bob"}


@pytest.fixture
async def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[DeliveryWorld]:
    monkeypatch.setattr(bulk_run, "_PART_S", 0)
    for module in (bulk_writer, selection_change):
        monkeypatch.setattr(module, "IDS_PER_STEP", 2)
    monkeypatch.setattr(reader, "_MAX_SEARCHED", 7)
    monkeypatch.setattr(task_search, "_MIN_TASKS", 0)
    monkeypatch.setattr(runs, "RUN_SLOTS", 16)
    world = DeliveryWorld(tmp_path, 1)
    world.log_delay_s = (0, 0)
    yield world
    await world.dispatcher.close()
    world.machine.close()


async def change_all(world: DeliveryWorld, interfere: Callable[[], Awaitable[object]], **fields: Any) -> int:
    """Send each part of a bulk change to a new service, as after a change of the leader."""

    async def execute(build: Callable[[], bytes], *_: object) -> object:
        await interfere()
        return await world.execute_command(build())

    forwarding = SimpleNamespace(execute_change=execute, catch_up=lambda _: asyncio.sleep(0))
    context = build_context(
        reader=world.reader, builder=world.builder, forwarding=forwarding, metrics=world.observed
    )
    request, count = pb.ChangeTasksRequest(namespace="n", allow_partial=True, **fields), 0
    while True:
        response = await change_tasks.TaskChanges(context).change_tasks(request, LocalCall((), None))
        count, request.page_token = count + response.changed, response.next_page_token
        if not request.page_token:
            return count
        await interfere()


async def move(world: DeliveryWorld, *ids: str) -> None:
    """Move tasks to random times before or after their original ones."""
    times_us = {task_id: world.wall_us() + random.randint(-(10**12), 10**12) for task_id in ids}
    await asyncio.gather(*(world.change("n", one, ChangeKind.RESCHEDULE, times_us[one]) for one in ids))


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("path", ["ids", "scan", "index"])
async def test_selected_tasks_are_changed_once_although_they_keep_moving(
    world: DeliveryWorld, path: str
) -> None:
    if path == "index":
        await world.execute_command(world.builder.start_index(b"secret"))
        world.reader.search_ids = lambda *_: pytest.fail("the change must not scan")

    # Every fifth task has the selected metadata.
    others = [BOB, {"customer": "Ada"}, {"friend": "ada"}, {'x"customer': "ada"}]
    ids = await world.create([NewTask("n", metadata) for metadata in (ADA, *others)] * 12)
    selection = {"task_ids": ids[::5]} if path == "ids" else {"metadata": ADA}

    # Unlike a cancellation, the first two changes would count a task that is visited twice.
    for fields in ({"change": "purge", "dry_run": True}, {"change": "run_now"}, {"change": "cancel"}):
        changed = await change_all(world, lambda: move(world, *ids[::2]), **selection, **fields)
        assert changed == 12

    canceled = [one for one in ids if world.reader.get("n", one).state is State.CANCELED]
    assert canceled == ids[::5]


@pytest.mark.parametrize("field", ["states", "metadata", "task_name"])
async def test_task_that_stops_matching_before_its_change_is_not_purged(
    world: DeliveryWorld, field: str
) -> None:
    ids = await world.create([NewTask("n", ADA | {"task": "send"})] * 2)
    kind = ChangeKind.CANCEL if field == "states" else ChangeKind.UPDATE
    command = world.commands.change_task(TaskChange(id_key("n", ids[0]), kind, metadata=BOB))
    selection = {
        "states": {"task_ids": ids, "states": ["scheduled"]},
        "metadata": {"metadata": ADA},
        "task_name": {"task_ids": ids, "task_name": "send"},
    }[field]
    assert await change_all(world, lambda: world.execute_command(command), change="purge", **selection) == 1
    assert [one for one in ids if world.reader.get("n", one)] == ids[:1]


async def test_listing_reads_tasks_and_payloads_as_of_its_lookup(world: DeliveryWorld) -> None:
    await world.execute_command(world.builder.start_index(b"secret"))
    ids = await world.create([NewTask("n", metadata, bytes(100_000)) for metadata in (ADA, ADA, BOB)])
    candidates = await task_search.TaskSearch(build_context(reader=world.reader)).find_values(
        "n", ADA.values()
    )
    await move(world, ids[0])
    await world.change("n", ids[1], ChangeKind.REMOVE)
    page = world.reader.page(
        "n", 0, 1 << 62, limit=9, wanted=reader.TaskFilter(metadata=ADA), candidates=candidates
    )
    assert [(task.id, len(task.payload)) for task in page.tasks] == [(one, 100_000) for one in ids[:2]]


@pytest.mark.parametrize("has_summaries", [True, False])
@pytest.mark.parametrize("fields", [{}, {"task_name": "n"}])
async def test_redrive_skips_to_the_dead_tasks_and_misses_none(
    world: DeliveryWorld, monkeypatch: pytest.MonkeyPatch, has_summaries: bool, fields: dict[str, Any]
) -> None:
    monkeypatch.setattr(bulk_writer, "BULK_STEP_ITEMS", 2)
    monkeypatch.setattr(task_search, "_CHECK_WAIT_S", HANG_TIMEOUT_S)
    await world.execute_command(world.builder.start_index(b"secret"))
    ids = await world.create([NewTask("n")] * 60)
    await Client(world, ["n"], 60).receive(60)
    dead = [world.reader.get("n", ids[number]) for number in (3, 4, 5, 30, 58)]
    deaths = [Settlement(task.task_key, task.lease_token, SettleKind.DEAD) for task in dead]
    await world.execute_command(world.commands.settle(deaths))
    if not has_summaries:  # The task died before z4 stored failures.
        (batch := Batch()).delete(SUMMARY + dead[3].task_key)
        world.store().write(batch)
    before, request = world.applied_index(), {"change": "redrive", "all_tasks": True, **fields}
    for dry_run in (True, False):
        assert await change_all(world, lambda: asyncio.sleep(0), dry_run=dry_run, **request) == 5
    assert world.reader.counts("n")[State.DEAD] == 0
    assert (world.applied_index() - before < 10) == bool(has_summaries or fields)


async def test_interleaved_removals_by_one_user_remain_separate_calls_in_the_history(
    world: DeliveryWorld,
) -> None:
    """Both removals receive the same page tokens, which are offsets, and their first IDs are equal."""
    ids = await world.create([NewTask("n")] * 11)
    calls: list[bytes] = []

    async def execute(build: Callable[[], bytes], _context: object, call: bytes) -> object:
        calls.append(call)
        return await world.execute_command(build())

    forwarding = SimpleNamespace(execute_change=execute, catch_up=lambda _: asyncio.sleep(0))
    service = change_tasks.TaskChanges(
        build_context(
            reader=world.reader, builder=world.builder, forwarding=forwarding, metrics=world.observed
        )
    )
    requests = [
        pb.ChangeTasksRequest(namespace="n", change="cancel", task_ids=part, allow_partial=True)
        for part in (ids[:6], [ids[0], *ids[6:]])
    ]
    for request in requests * 3:
        request.page_token = (await service.change_tasks(request, LocalCall((), None))).next_page_token
    assert world.reader.counts("n")[State.CANCELED] == 11
    # The second removal needs no command for the task that the first has already canceled.
    assert [call == calls[0] for call in calls] == [True, True, False, *[True, True, False, False] * 2]
    assert len(set(calls)) == 2


async def test_slow_check_of_summaries_runs_once_and_blocks_no_call(
    world: DeliveryWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a million failures on a busy leader, the check takes longer than the timeout of a call."""
    await world.execute_command(world.builder.start_index(b"secret"))
    await world.create([NewTask("n", ADA)])
    search, finish = task_search.TaskSearch(build_context(reader=world.reader)), threading.Event()
    monkeypatch.setattr(DeadTasks, "prepare_check", prepare := Mock(return_value=finish.wait))
    async with asyncio.timeout(HANG_TIMEOUT_S):
        try:
            assert [await search.find_dead("n", {State.DEAD}) for _ in range(2)] == [None, None]
            assert await search.find_values("n", ADA.values())
        finally:
            finish.set()
        await search._summary_checks["n"]
    assert await search.find_dead("n", {State.DEAD})
    assert prepare.call_count == 1


async def test_failed_check_of_summaries_is_reported_and_repeated(
    world: DeliveryWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_search, "_CHECK_WAIT_S", HANG_TIMEOUT_S)
    monkeypatch.setattr(JobGuard, "on_failure", on_failure := Mock())
    await world.execute_command(world.builder.start_index(b"secret"))
    await world.create([NewTask("n")])
    search = task_search.TaskSearch(build_context(reader=world.reader))
    with monkeypatch.context() as patch:
        patch.setattr(DeadTasks, "prepare_check", Mock(side_effect=MemoryError))
        assert await search.find_dead("n", {State.DEAD}) is None
    assert await search.find_dead("n", {State.DEAD})
    assert on_failure.call_count == 1


async def test_checks_of_summaries_do_not_accumulate_for_deleted_namespaces(
    world: DeliveryWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_search, "_CHECK_WAIT_S", HANG_TIMEOUT_S)
    await world.execute_command(world.builder.start_index(b"secret"))
    search = task_search.TaskSearch(build_context(reader=world.reader))
    await world.create([NewTask("kept")])
    assert await search.find_dead("kept", {State.DEAD})

    for name in ("first", "second", "third"):
        (task_id,) = await world.create([NewTask(name)])
        assert await search.find_dead(name, {State.DEAD})
        assert search._summary_checks.keys() == {"kept", name}

        await world.change(name, task_id, ChangeKind.REMOVE)
        await world.execute_command(world.builder.delete_namespace(name))
        assert name not in world.reader.namespace_names("", 10)


async def test_change_that_needs_the_etag_retries_and_then_fails_instead_of_skipping(
    world: DeliveryWorld,
) -> None:
    ids = await world.create([NewTask("n")])
    fields, moves = {"change": "cancel", "task_ids": ids, "task_name": "n"}, iter([ids] * 3)
    with raises_api_error(CallError, "WRONG_ETAG"):
        await change_all(world, lambda: move(world, *ids), **fields)
    assert await change_all(world, lambda: move(world, *next(moves, ())), **fields) == 1
