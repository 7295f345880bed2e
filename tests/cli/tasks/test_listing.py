"""Tests for the commands that find tasks without their namespace, and for misspelled namespaces."""

import io
import json
from contextlib import redirect_stdout

import pytest

from tests.cli.runner import run_cli
from z4sql.cli import z4t
from z4sql.cli.base.output import width

pytestmark = pytest.mark.system

ERROR = "ConnectionError: the warehouse in Rotterdam did not respond"
ID_LIKE_NAME = "01ARZ3NDEKTSV4RRFFQ69G5FAV"


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.fixture(autouse=True)
def endpoint(cluster, monkeypatch):
    monkeypatch.setenv("Z4_ENDPOINT", cluster.address)


@pytest.fixture(scope="module")
def dead_ids(cluster):
    """Provide the ID of one dead task in each of three namespaces. A fourth has only a waiting task."""
    client = cluster.client
    client.namespaces.set("shop.*", max_attempts=1)
    client.namespaces.set("blog.celery", max_attempts=1)
    client.create("shop.waiting", delay=3_600)

    ids = {}
    for namespace, name in (("blog.celery", "tasks.publish"), ("shop.send_receipt", ""), ("shop.ship", "")):
        payload = b'{"email": "ada@example.com", "order_id": 4711}'
        ids[namespace] = client.create(namespace, payload=payload, metadata={"task": name or namespace})
        with client.consume(namespace, limit=1) as deliveries:
            for delivery in deliveries:
                delivery.nack(ERROR)
    return ids


def read_json(*arguments):
    result = run_cli("z4t", *arguments, "-o", "json")
    assert result.returncode == 0, result.stderr
    return [json.loads(line) for line in result.stdout.splitlines()]


@pytest.mark.parametrize("command", ["dead list", "dead groups", "task list -s dead"])
def test_lists_accept_a_pattern_or_no_namespace(dead_ids, command):
    for selection, expected in (
        ([], ["blog.celery", "shop.send_receipt", "shop.ship"]),
        (["shop.*"], ["shop.send_receipt", "shop.ship"]),
        (["-ns", "shop.ship"], ["shop.ship"]),
    ):
        assert [row["namespace"] for row in read_json(*command.split(), *selection)] == expected

    assert "shop.ship" in run_cli("z4t", *command.split()).stdout
    assert run_cli("z4t", *command.split(), "").returncode == 2
    assert run_cli("z4t", *command.split(), "other.*").returncode == 3


def test_limit_applies_to_all_namespaces_together(dead_ids):
    result = run_cli("z4t", "task", "list", "shop.*", "--limit", "2", "-o", "json")
    assert result.stdout.count("\n") == 2 and "only the first 2" in result.stderr
    assert len(read_json("task", "list", "shop.*", "--limit", "3")) == 3


@pytest.mark.parametrize(("selection", "has_name"), [([], True), (["shop.ship"], False)])
def test_dead_list_shows_arguments_and_error_in_100_columns(dead_ids, monkeypatch, selection, has_name):
    monkeypatch.setenv("COLUMNS", "100")
    with redirect_stdout(Terminal()) as terminal:
        assert z4t.main(["dead", "list", *selection]) == 0

    text = terminal.getvalue()
    assert ERROR in text and "email='ada@example.com', order_id=4711" in text
    assert ("NAME" in text.split(), "tasks.publish" in text) == (has_name, has_name)
    assert max(map(width, text.splitlines())) <= 100


def test_dead_list_has_one_line_for_each_task_in_a_pipe(dead_ids):
    _, *lines = run_cli("z4t", "dead", "list").stdout.splitlines()
    assert [line.split()[0] for line in lines] == list(dead_ids.values())


def test_task_is_found_by_its_id_alone(cluster, dead_ids):
    first, _, last = dead_ids.values()
    shown = run_cli("z4t", "task", "get", first, last.lower()).stdout
    assert "blog.celery" in shown and "shop.ship" in shown
    assert ERROR in run_cli("z4t", "task", "explain", last).stdout

    done_id = cluster.client.create("finished")
    with cluster.client.consume("finished", limit=1) as deliveries:
        for delivery in deliveries:
            delivery.ack(result=b"42")
    assert run_cli("z4t", "task", "wait", done_id).stdout == "42\n"

    cluster.client.delete("finished", done_id)
    for command in ("get", "explain", "wait"):
        assert run_cli("z4t", "task", command, done_id).returncode == 3


def test_namespace_may_have_the_form_of_an_id(cluster):
    task_id = cluster.client.create(ID_LIKE_NAME)
    assert task_id in run_cli("z4t", "task", "get", ID_LIKE_NAME, task_id).stdout


@pytest.mark.parametrize("command", ["get", "cancel"])
def test_namespace_after_the_id_is_explained(dead_ids, command):
    result = run_cli("z4t", "task", command, dead_ids["shop.ship"], "shop.ship")
    assert result.returncode == 2 and f"shop.ship {dead_ids['shop.ship']}" in result.stderr


@pytest.mark.parametrize(
    "line",
    ["task delete {}", "dead redrive {}", "dead redrive --all --yes", "task get --unique-key k", "export"],
)
def test_changes_and_exports_need_a_namespace(cluster, dead_ids, line):
    task_id = dead_ids["shop.ship"]
    assert run_cli("z4t", *line.format(task_id).split()).returncode == 2
    assert cluster.client.get("shop.ship", task_id).state == "dead"


@pytest.mark.parametrize(
    ("line", "suggestion"),
    [
        ("task list shop.send_reciept", "shop.send_receipt"),
        ("task get shop.send_reciept 4003NPD1EW7TK0000000000000", "shop.send_receipt"),
        ("export shop.send_reciept", "shop.send_receipt"),
        ("namespace get shop.send_reciept", "shop.send_receipt"),
        ("namespace delete shop.send_reciept --yes", ""),
        ("dead list shop", "shop.*"),
        ("dead list shpo.*", "shop.*"),
        ("task list unrelated", ""),
        ("namespace purge shop.send_reciept --yes", ""),
        ("task delete shop.send_reciept -m a=b --yes", ""),
    ],
)
def test_missing_namespace_error_names_the_closest_one_unless_the_command_deletes(dead_ids, line, suggestion):
    result = run_cli("z4t", *line.split())
    advice = f"Did you mean {suggestion!r}?" if suggestion else "run z4t namespace list"
    assert result.returncode == 3 and result.stderr.endswith(f"{advice}\n")


def test_pause_of_a_misspelled_namespace_changes_nothing(cluster, dead_ids):
    before = [namespace.name for namespace in cluster.client.namespaces.list()]
    result = run_cli("z4t", "namespace", "pause", "shop.send_reciept")
    assert result.returncode == 3 and "'shop.send_receipt'" in result.stderr and "--create" in result.stderr
    assert [namespace.name for namespace in cluster.client.namespaces.list()] == before
