"""Tests for ``z4t task update``, and for the replacements of ``z4t produce`` that it supersedes."""

import json
import signal
from datetime import UTC, datetime

import pytest

from tests.cli.runner import run_cli
from z4sql.app import App
from z4sql.cli.tasks import update
from z4sql.client import AsyncClient, NewTask

pytestmark = pytest.mark.system

LATER = datetime(2100, 1, 1, tzinfo=UTC)


@pytest.fixture
def run(cluster, tmp_path):
    """Provide a function that runs a command on a file with the given lines."""

    def run_on_lines(command, lines, *flags):
        path = tmp_path / "tasks.jsonl"
        path.write_text("".join(json.dumps(line) + "\r\n" for line in lines), encoding="utf-8-sig")
        return run_cli("z4t", "-t", cluster.address, *command.split(), path, *flags)

    return run_on_lines


def export(cluster, namespace, count=0):
    """Create `count` waiting tasks, and return the exported lines of the namespace."""
    tasks = [
        NewTask(namespace, payload=b"old", metadata={"plan": "pro"}, deliver_at=LATER, unique_key=str(number))
        for number in range(count)
    ]
    cluster.client.create_many(tasks)
    exported = run_cli("z4t", "-t", cluster.address, "export", namespace)
    return [json.loads(line) for line in exported.stdout.splitlines()]


def test_only_tasks_that_are_as_exported_are_updated(cluster, run):
    client = cluster.client
    lines = [line | {"payload": "new"} for line in export(cluster, "renew", 20)]
    canceled, deleted, moved, finished = stale_ids = [line["id"] for line in lines[:4]]
    client.cancel("renew", canceled)
    client.delete("renew", deleted)
    client.reschedule("renew", moved, LATER.replace(year=2101))
    client.run_now("renew", finished)
    with client.consume("renew", limit=1) as deliveries:
        next(iter(deliveries)).ack()
    before = export(cluster, "renew")

    assert run("task update", lines, "--dry-run").stdout == "16 tasks would be updated, 4 outdated\n"
    assert export(cluster, "renew") == before

    result = run("task update", lines)
    assert (result.returncode, result.stdout) == (5, "16 tasks updated, 4 outdated\n")
    assert all(task_id in result.stderr for task_id in stale_ids)
    after = export(cluster, "renew")
    assert [line for line in after if line["payload"] != "new"] == [
        line for line in before if line["id"] in stale_ids
    ]

    result = run("task update", lines[4:])
    assert (result.returncode, result.stdout) == (0, "0 tasks updated, 16 unchanged\n")


def test_task_that_changes_after_it_was_read_is_left_alone(cluster, run, monkeypatch):
    (line,) = export(cluster, "race", 1)
    send = AsyncClient.update

    async def move_and_send(client, *arguments, **options):
        await client.reschedule("race", line["id"], LATER.replace(year=2101))
        return await send(client, *arguments, **options)

    monkeypatch.setattr(AsyncClient, "update", move_and_send)
    assert run("task update", [line | {"payload": "new"}]).returncode == 5
    assert export(cluster, "race")[0]["payload"] == "old"


def test_absent_field_is_kept(cluster, run):
    export(cluster, "kept.b", 1)
    export(cluster, "kept.a", 1)
    first, second = (
        {key: line[key] for key in ("namespace", "id", "etag")} for line in export(cluster, "kept.*")
    )

    first["deliver_at"] = "2100-01-01 05:30:00+05:30"
    result = run("task update", [first | {"payload": {"a": 1}}, second | {"metadata": {}}], "-o", "json")
    assert [json.loads(line)["outcome"] for line in result.stdout.splitlines()] == ["updated", "updated"]
    contents = [(line["payload"], line["metadata"]) for line in export(cluster, "kept.*")]
    assert contents == [('{"a":1}', {"plan": "pro"}), ("old", {})]


def test_invalid_edit_names_its_field_and_changes_nothing(cluster, run):
    edits = [
        *({"deliver_at": "2101-01-01T00:00:00Z"}, {"priority": 3}, {"unique_key": None}, {"state": "dead"}),
        *({"on_existing": "replace"}, {"paylod": "x"}, {"payload": None}, {"metadata": None}, {"etag": ""}),
        *({"metadata": {"amount": 1}}, {"id": "7"}, {"metadata": {"text": "x" * 20_000}}),
    ]
    before = export(cluster, "invalid", len(edits))
    lines = [line | {"payload": "new"} | edit for line, edit in zip(before, edits, strict=True)]

    for flags in ([], ["--dry-run"]):
        result = run("task update", [*lines, lines[0]], *flags)
        assert result.returncode == 1 and f"{len(edits) + 1} failed" in result.stdout
        for number, (field,) in enumerate([*edits, ["id"]], start=1):
            assert field in result.stderr.partition(f"line {number}: ")[2].splitlines()[0]
    assert export(cluster, "invalid") == before


def test_payload_with_encrypted_arguments_is_not_changed(cluster, run):
    app = App("sealed", cluster.address, encryption_keys={"a": bytes(32)})

    @app.task(encrypt=["card"])
    def charge(amount: int, card: str) -> None: ...

    with app.client:
        charge.using(deliver_at=LATER).enqueue(29, "4242")
    (line,) = export(cluster, "sealed.charge")

    result = run("task update", [line | {"payload": line["payload"].replace("29", "34", 1)}])
    assert result.returncode == 1 and "encrypted" in result.stderr
    assert run("task update", [line | {"metadata": {"plan": "pro"}}]).stdout == "1 task updated\n"


def test_interrupted_update_is_counted_and_can_be_repeated(cluster, run, monkeypatch):
    lines = [line | {"payload": "new"} for line in export(cluster, "stop", 3)]
    send = AsyncClient.update

    async def interrupt_and_send(*arguments, **options):
        signal.raise_signal(signal.SIGINT)
        return await send(*arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(update, "_MAX_IN_FLIGHT", 1)
        patch.setattr(AsyncClient, "update", interrupt_and_send)
        result = run("task update", lines)
    assert (result.returncode, result.stdout) == (130, "1 task updated\n")
    assert run("task update", lines).stdout == "2 tasks updated, 1 unchanged\n"


def test_produce_does_not_replace_an_exported_task_and_counts_other_replacements(cluster, run):
    (line,) = export(cluster, "replace", 1)
    line |= {"payload": "new", "on_existing": "replace"}

    result = run("produce", [line])
    assert result.returncode == 1 and "z4t task update" in result.stderr
    assert export(cluster, "replace")[0]["payload"] == "old"

    assert run("produce", [line] * 3, "-ns", "copy").stdout == "1 task created, 2 replaced\n"


def test_edit_of_another_field_is_reported_although_the_content_is_already_stored(cluster, run):
    (line,) = export(cluster, "again", 1)
    line["payload"] = "new"
    assert run("task update", [line]).returncode == 0

    result = run("task update", [line | {"deliver_at": "2030-01-01T00:00:00Z"}])
    assert (result.returncode, result.stdout) == (5, "0 tasks updated, 1 outdated\n")
    assert "deliver_at" in result.stderr

    result = run("task update", [line | {"cents": 1}])
    assert "unknown field 'cents'; known: payload, payload_base64, metadata\n" in result.stderr
