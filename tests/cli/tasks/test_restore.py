"""Tests for ``z4t namespace restore``."""

import asyncio
import json
import threading
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tests.app.workers import working
from tests.cli.runner import run_cli
from tests.waiting import HANG_TIMEOUT_S, until, wait_for
from z4sql.app import App
from z4sql.client import BatchResult, Client, NewTask, current_attempt

pytestmark = pytest.mark.system

DAY = timedelta(days=1)


@pytest.fixture
def name(request, cluster, monkeypatch, tmp_path):
    monkeypatch.setenv("Z4_ENDPOINT", cluster.address)
    monkeypatch.chdir(tmp_path)
    return request.node.originalname


def back_up(file="z4.backup"):
    run_cli("z4t", "backup", file).check_returncode()


def purge(name):
    run_cli("z4t", "namespace", "purge", name, "--state", "scheduled", "--yes").check_returncode()


def restore(name, *flags, file="z4.backup"):
    return run_cli("z4t", "namespace", "restore", name, file, "--yes", *flags)


def restore_counts(name, file="z4.backup"):
    result = restore(name, "-o", "json", file=file)
    assert result.returncode == 0, result.stderr
    counts = json.loads(result.stdout)
    return counts["lost"], counts["restored"], counts["skipped"]


def list_waiting(client, name):
    """Return the fields that a copy keeps, in the order of delivery."""
    tasks = client.list(name, states=["scheduled"], with_payload=True, linearizable=True)
    fields = (
        "payload",
        "metadata",
        "deliver_at",
        "unique_key",
        "expire_at",
        "priority",
        "group",
        "after_batch",
    )
    return [tuple(getattr(task, field) for field in fields) for task in tasks]


def test_only_the_lost_tasks_are_restored(cluster, name):
    client = cluster.client
    later = datetime.now(UTC) + DAY
    client.create(name, payload=b"present", deliver_at=later - DAY / 2)
    canceled = client.create(name, payload=b"canceled", deliver_at=later)
    lost = client.create_many(
        [
            NewTask(name, payload=b"\xff\0", metadata={"a": "é"}, deliver_at=later, request_id="mine"),
            NewTask(name, payload=bytes(300_000), deliver_at=later, unique_key="k", expire_at=later + DAY),
            NewTask(name, payload=b"first", deliver_at=later, group="g", priority=3),
            NewTask(name, payload=b"second", deliver_at=later, group="g"),
        ]
    )
    back_up()
    client.cancel(name, canceled)
    expected = list_waiting(client, name)
    for task_id in lost:
        client.delete(name, task_id)

    preview = restore(name, "--dry-run")
    assert preview.stdout.endswith(f"has 6 unfinished tasks in {name!r}, of which the cluster lacks 4\n")
    assert run_cli("z4t", "namespace", "restore", name, "z4.backup").returncode == 2
    assert len(list_waiting(client, name)) == 1 and not client.namespaces.get(name, linearizable=True).paused

    assert "\n4 tasks restored\n" in restore(name).stdout
    assert restore_counts(name) == (0, 0, 0)
    assert list_waiting(client, name) == expected and len(expected) == 5
    assert client.namespaces.get(name, linearizable=True).paused


def test_tasks_return_once_after_each_purge_even_from_a_backup_of_copies(cluster, name):
    client = cluster.client
    client.create_many([NewTask(name, payload=b"%d" % number, delay=DAY) for number in range(600)])
    expected = list_waiting(client, name)
    back_up()

    # The cluster still remembers the request IDs of the earlier copies.
    for _ in range(2):
        purge(name)
        assert restore_counts(name) == (600, 600, 0)
    back_up("copies.backup")

    for file in ("z4.backup", "copies.backup"):
        client.delete(name, next(iter(client.list(name, linearizable=True))).id)
        assert restore_counts(name, file) == (1, 1, 0)
    assert sorted(list_waiting(client, name), key=repr) == sorted(expected, key=repr)


def test_task_that_changed_between_two_backups_is_restored_from_each(cluster, name):
    client = cluster.client
    task_id = client.create(name, delay=DAY)
    back_up()
    moved = client.reschedule(name, task_id, deliver_at=datetime.now(UTC) + 2 * DAY)
    back_up("later.backup")

    for file in ("z4.backup", "later.backup"):
        purge(name)
        assert restore_counts(name, file) == (1, 1, 0)
    (copy,) = client.list(name, linearizable=True)
    assert copy.deliver_at == moved.deliver_at


@pytest.mark.parametrize("last_call", [1, 2])
@pytest.mark.parametrize("is_applied", [False, True])
def test_interrupted_restore_is_completed_without_duplicates(
    cluster, name, monkeypatch, last_call, is_applied
):
    name += f"-{last_call}-{is_applied}"
    client = cluster.client
    client.create_many([NewTask(name, payload=b"%d" % number, delay=DAY) for number in range(5)])
    expected = list_waiting(client, name)
    back_up()
    purge(name)

    calls = []

    def create_and_stop(self, tasks, **options):
        calls.append(tasks)
        if len(calls) < last_call or is_applied:
            results = create_many(self, tasks, **options)
        if len(calls) == last_call:
            raise KeyboardInterrupt
        return results

    create_many = Client.create_many
    with monkeypatch.context() as patched:
        patched.setattr("z4sql.cli.tasks.restore._BATCH_SIZE", 2)
        patched.setattr(Client, "create_many", create_and_stop)
        assert restore(name).returncode == 130

    restore(name).check_returncode()
    assert list_waiting(client, name) == expected


def test_copies_that_never_appear_are_an_error(cluster, name, monkeypatch):
    cluster.client.create(name, delay=DAY)
    back_up()
    purge(name)

    monkeypatch.setattr(Client, "create_many", lambda _self, tasks, **_: ["ID"] * len(tasks))
    result = restore(name)
    assert result.returncode == 1 and "still lacks 1 task" in result.stderr


def test_held_unique_keys_and_expired_tasks_are_reported(cluster, name):
    client = cluster.client
    client.create(name, delay=DAY, unique_key="k")
    expire_at = datetime.now(UTC) + timedelta(seconds=3)
    client.create(name, expire_at=expire_at)
    back_up()
    run_cli("z4t", "namespace", "delete", name, "--yes").check_returncode()
    holder = client.create(name, delay=DAY, unique_key="k")
    wait_for(lambda: datetime.now(UTC) > expire_at, "the task's expiry")

    assert restore_counts(name) == (1, 0, 1)
    assert [task.id for task in client.list(name, linearizable=True)] == [holder]


def test_replacement_of_a_running_task_is_restored_instead_of_that_task(cluster, name):
    client = cluster.client
    client.create(name, payload=b"outdated", unique_key="k")
    with client.consume(name) as deliveries:
        running = next(iter(deliveries))
        client.create(name, payload=b"newest", delay=DAY, unique_key="k", on_existing="replace")
        back_up()
        running.ack()
    run_cli("z4t", "namespace", "delete", name, "--yes").check_returncode()

    counts = restore_counts(name)
    assert [task.payload for task in client.list(name, with_payload=True, linearizable=True)] == [b"newest"]
    assert counts == (1, 1, 0)


def test_running_task_that_holds_its_unique_key_is_restored(cluster, name):
    client = cluster.client
    client.create(name, unique_key="k")
    with client.consume(name) as deliveries:
        running = next(iter(deliveries))
        back_up()
        running.ack()
    run_cli("z4t", "namespace", "delete", name, "--yes").check_returncode()

    assert restore_counts(name) == (1, 1, 0)
    assert client.get(name, unique_key="k").state == "scheduled"


async def test_running_task_is_restored_and_one_with_steps_is_saved_to_a_file(cluster, name):
    app = App(name, cluster.address, encryption_keys={"a": bytes(32)})
    started = []
    may_finish = threading.Event()

    @app.task(encrypt=["card"])
    def bill(card: str) -> None:
        if card == "with steps":
            current_attempt().step("charge", len, card)
        started.append(card)
        may_finish.wait(HANG_TIMEOUT_S)

    with app.client:
        async with working(app):
            bill.enqueue("with steps")
            bill.enqueue("without steps")
            await until(lambda: len(started) == 2, "both tasks to run")
            await asyncio.to_thread(back_up)
            may_finish.set()

        await asyncio.to_thread(delete_and_restore, bill.namespace)
        cluster.client.namespaces.resume(bill.namespace)
        async with working(app):
            await until(lambda: len(started) == 4, "both copies to run")
    assert sorted(started[2:]) == ["with steps", "without steps"]


def delete_and_restore(name):
    run_cli("z4t", "namespace", "delete", name, "--yes").check_returncode()
    result = restore(name)
    assert result.returncode == 1 and "1 task restored, 1 failed" in result.stdout
    assert "had been deleted" in result.stderr and "steps would run again" in result.stderr

    (file,) = Path().glob("not-restored-*.jsonl")
    run_cli("z4t", "produce", file, "--discard-steps").check_returncode()
    assert restore_counts(name) == (0, 0, 0)


def test_restored_callback_waits_for_its_batch(cluster, name):
    client = cluster.client
    client.create(name, payload=b"member", delay=DAY, batch="b")
    client.create(name, payload=b"callback", after_batch="b")
    back_up()

    # The second time, the cluster remembers the member's request ID, so its first copy is not created.
    for _ in range(2):
        run_cli("z4t", "namespace", "delete", name, "--yes").check_returncode()
        assert restore_counts(name) == (2, 2, 0)
        (callback,) = (task for task in client.list(name, linearizable=True) if task.after_batch)
        assert callback.batch_result is None


@pytest.mark.parametrize("method", ["restore", "produce"])
@pytest.mark.parametrize("loss", ["namespace", "purge", "callback"])
@pytest.mark.parametrize("has_dead_member", [False, True])
def test_copy_of_a_callback_gets_the_original_counts_or_is_rejected(
    cluster, name, method, loss, has_dead_member
):
    name += f"-{method}-{loss}-{has_dead_member}"
    client = cluster.client
    if has_dead_member:
        client.create(name, batch="b")
        with client.consume(name) as deliveries:
            next(iter(deliveries)).dead("bad row")
    client.create(name, batch="b")
    callback_id = client.create(name, after_batch="b")
    back_up()
    selection = ("-m", "a=b") if loss == "callback" else ()
    client.update(name, callback_id, metadata={"a": "b"})
    run_cli("z4t", "export", name, "tasks.jsonl", "--state", "scheduled", *selection).check_returncode()

    if loss == "namespace":
        client.namespaces.delete(name)
    elif loss == "purge":
        purge(name)  # The batch counts the member as canceled.
    else:
        client.delete(name, callback_id)
    result = restore(name) if method == "restore" else run_cli("z4t", "produce", "tasks.jsonl")

    if loss == "purge" or (loss == "namespace" and has_dead_member):
        assert result.returncode == 1 and "after_batch_size: " in result.stderr
        assert not any(task.after_batch for task in client.list(name, linearizable=True))
        return

    assert result.returncode == 0, result.stderr
    client.namespaces.resume(name)
    with client.consume(name, prefetch=1) as deliveries:
        next(iter(deliveries)).ack()
        counts = next(iter(deliveries)).task.batch_result
    assert counts == BatchResult(done=1, dead=int(has_dead_member), canceled=0, expired=0)


@pytest.mark.parametrize("method", ["restore", "produce"])
def test_task_that_was_started_early_is_rejected_with_those_that_follow_it(cluster, name, method):
    name += method
    client = cluster.client
    early_id = client.create(name, delay=300 * DAY, group="g", batch="b")
    client.create(name, delay=301 * DAY, group="g")
    client.create(name, after_batch="b")
    client.create(name, delay=302 * DAY, group="other")
    client.run_now(name, early_id)
    with client.consume(name) as deliveries:
        running = next(iter(deliveries))
        back_up()
        run_cli("z4t", "export", name, "tasks.jsonl").check_returncode()
        running.ack()
    client.namespaces.delete(name)

    preview = restore(name, "--dry-run")
    assert preview.returncode == 1 and ": next_attempt_at: " in preview.stderr
    assert not list(Path().glob("not-restored-*"))

    result = restore(name) if method == "restore" else run_cli("z4t", "produce", "tasks.jsonl")
    assert result.returncode == 1
    assert all(f": {field}: " in result.stderr for field in ("next_attempt_at", "group", "after_batch"))
    assert [task.group for task in client.list(name, linearizable=True)] == ["other"]


def test_repeated_restore_skips_and_lists_each_copy_that_was_replaced_and_canceled(cluster, name):
    client = cluster.client
    keys = [f"visit-{number}" for number in range(12)]
    originals = client.create_many(NewTask(name, delay=DAY, unique_key=key) for key in keys)
    back_up()
    purge(name)
    assert restore_counts(name) == (12, 12, 0)

    for key in keys:
        client.cancel(name, client.create(name, delay=DAY, unique_key=key, on_existing="replace"))
    client.namespaces.resume(name)

    result = restore(name)
    assert result.returncode == 0 and all(f"task {origin}: skipped" in result.stderr for origin in originals)
    assert restore_counts(name) == (12, 0, 12)
    assert not list_waiting(client, name) and not client.namespaces.get(name, linearizable=True).paused


def test_older_tasks_with_the_same_unique_key_do_not_prevent_a_restore(cluster, name):
    """One has finished before the backup, and the other had been replaced, but was still running."""
    client = cluster.client
    client.create(name, unique_key="k", unique_for=DAY)
    with client.consume(name) as deliveries:
        next(iter(deliveries)).ack()
        client.create(name, unique_key="k", on_existing="replace")
        running = next(iter(deliveries))
        client.create(name, payload=b"newest", delay=DAY, unique_key="k", on_existing="replace")
        back_up()
        running.ack()
    purge(name)

    assert restore_counts(name) == (1, 1, 0)
    assert client.get(name, unique_key="k").payload == b"newest"


def test_restore_of_a_cluster_does_not_promise_to_deliver_paused_tasks(cluster, name):
    cluster.client.namespaces.pause(name)
    cluster.client.create(name)
    back_up()

    result = run_cli("z4", "restore", "z4.backup", "--db-data-dir", "db", "--peer-data-dir", "peer")
    assert "in paused namespaces" in result.stdout and "immediately" not in result.stdout


def test_mistakes_change_nothing(cluster, name):
    cluster.client.create(name, delay=DAY)
    back_up()
    purge(name)
    Path("bad").write_bytes(Path("z4.backup").read_bytes()[:-100])

    for result, cause in (
        (restore("emials"), "has no namespace 'emials'; nothing was changed"),
        (restore(name, file="bad"), "nothing was changed"),
        (restore(name, file="none"), "none"),
        (restore("test*"), "test*"),
    ):
        assert result.returncode != 0 and cause in result.stderr, result.stderr
    namespaces = {each.name: each for each in cluster.client.namespaces.list(linearizable=True)}
    assert "emials" not in namespaces and not namespaces[name].paused
