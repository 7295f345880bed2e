"""Stored data cannot control a terminal or a spreadsheet, and an export does not rerun finished tasks."""

import csv
import io
import json
import sys
from pathlib import Path

import pytest

from tests.cli.runner import run_cli
from tests.clusters import sql_peer  # noqa: F401
from z4sql.cli import z4t
from z4sql.cli.base.terminal import escape_controls
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]

HOSTILE = "\x1b]0;title\x07\x9b2J\x7f\r\u202e"


class Terminal(io.BytesIO):
    def isatty(self) -> bool:
        return True


def test_escaping_preserves_json() -> None:
    text = "".join(map(chr, range(0x2100)))
    assert json.loads(escape_controls(json.dumps(text, ensure_ascii=False))) == text


def test_no_command_sends_control_characters_to_a_terminal(
    cluster: TestCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = cluster.client
    done, dead = (
        client.create("hostile", payload=HOSTILE.encode(), metadata={"a": HOSTILE}) for _ in range(2)
    )
    with client.consume("hostile", limit=2) as deliveries:
        for delivery in deliveries:
            delivery.ack(HOSTILE) if delivery.task.id == done else delivery.dead(HOSTILE)
    client.create("hostile", metadata={"a": HOSTILE})
    client.keys.set("hostile", HOSTILE)
    monkeypatch.setenv("Z4_ENDPOINT", cluster.address)
    monkeypatch.setenv("TERM", "dumb")
    monkeypatch.setenv("COLUMNS", "250")
    for command in (
        *(f"task {verb} hostile {one}" for verb in ("get", "wait") for one in (done, dead)),
        f"task get hostile {dead} -o json",
        "task list hostile --state dead",
        *(f"export hostile --format {name}" for name in ("csv", "jsonl")),
        "consume hostile --count 1 --ack",
        "kv get hostile",
        "kv list hostile -o json",
        "kv watch hostile --count 1",
    ):
        screen = io.TextIOWrapper(Terminal(), encoding="utf-8", write_through=True)
        with monkeypatch.context() as patch:
            patch.setattr(sys, "stdout", screen)
            patch.setattr(sys, "stderr", screen)
            z4t.main(command.split())
        text = screen.buffer.getvalue().decode().replace("\r\n", "\n")
        assert "title" in text, (command, text)
        assert not set(text) & set("\x1b\x07\x9b\x7f\r\u202e"), (command, text)
    for command in ("kv get hostile", f"task wait hostile {done}"):
        assert run_cli("z4t", *command.split()).stdout == f"{HOSTILE}\n", "a pipe receives the stored bytes"


def test_csv_export_quotes_formulas(cluster: TestCluster) -> None:
    formulas, harmless = (
        ["=1+1", "+1", "@A1", "-1+1", "\t=1", "-1\n", " =1", "\n=1", " -1+1"],
        ["-1", "-.5", "a=1"],
    )
    for text in (*formulas, *harmless):
        cluster.client.create("cells", payload=text.encode())
    exported = run_cli("z4t", "-t", cluster.address, "export", "cells", "--format", "csv").stdout
    cells = {row["payload"] for row in csv.DictReader(io.StringIO(exported, newline=""))}
    assert cells == {*(f"'{text}" for text in formulas), *harmless}


def test_csv_export_is_marked_as_utf_8_whatever_the_case_of_its_suffix(
    cluster: TestCluster, tmp_path: Path
) -> None:
    cluster.client.create("accents", payload="Zoë".encode())
    path = tmp_path / "TASKS.CSV"
    assert run_cli("z4t", "-t", cluster.address, "export", "accents", path).returncode == 0

    text = path.read_text(encoding="utf-8")
    assert text.startswith("\ufeffid,namespace,") and text.count("\ufeff") == 1 and ",Zoë," in text


def test_csv_export_does_not_hang_on_a_long_cell_that_resembles_a_number(cluster: TestCluster) -> None:
    text = f"-{'0' * 1_000_000}x"
    cluster.client.create("digits", payload=text.encode())
    assert f"'{text}" in run_cli("z4t", "-t", cluster.address, "export", "digits", "--format", "csv").stdout


def test_produce_rejects_finished_tasks_unless_they_are_allowed(cluster: TestCluster, tmp_path: Path) -> None:
    states = ("scheduled", "leased", "done", "dead", "canceled", "expired")
    file = tmp_path / "export.jsonl"
    file.write_text("".join(json.dumps({"state": state, "payload": state}) + "\n" for state in states))
    for namespace, flags, expected in (("open", [], states[:2]), ("all", ["--allow-finished"], states)):
        result = run_cli("z4t", "-t", cluster.address, "produce", file, "-ns", namespace, *flags)
        assert bool(result.returncode) == (expected != states)
        created = cluster.client.list(namespace, with_payload=True)
        assert {task.payload.decode() for task in created} == set(expected)
