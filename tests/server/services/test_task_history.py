"""Compares the explanations that search the history with those that receive all of its rows."""

import random
from dataclasses import replace
from pathlib import Path

import pytest

from tests.server.diagnostics.listed_history import ListedHistory
from tests.tasks.task_log import TaskLog, opened
from z4sql.access.users import EVERYTHING
from z4sql.server.diagnostics.explanation import explain
from z4sql.server.diagnostics.history import Change, explain_missing, list_changes
from z4sql.server.diagnostics.states import Situation
from z4sql.server.services.evidence import EvidenceReader
from z4sql.server.services.explanations import _read_namespace
from z4sql.server.services.task_history import NamespaceHistory, TaskHistory
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats.keys import encode_suffix, parse_id
from z4sql.tasks.formats.model import MAX_DELIVER_AT_US, NewTask, id_key, task_key_range
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables import history
from z4sql.tasks.tables.namespaces import SettingsChange
from z4sql.tasks.transitions.changes import ChangeKind, RangeChange, RangeKind, TaskChange
from z4sql.times import to_datetime


class RandomChanges:
    """Applies random changes to the namespace ``a``."""

    def __init__(self, directory: Path, seed: int) -> None:
        self.machine, self.log, self.random = (
            opened(directory, offset_us=0),
            TaskLog(offset_us=0),
            random.Random(seed),
        )
        self.reader, self.commands = TaskReader(self.machine.store), LifecycleCommands(self.log.builder)
        self.ids = self.log.create(self.machine, [NewTask("a")]).ids

    def step(self) -> None:
        build, choose = self.log.builder, self.random.choice
        since = history.format_time_us(self.reader.clock().to_wall_clock(self.log.wall_us))
        self.log.wall_us += choose([1, 2, 60]) * 1_000_000
        author = pb.Author(user=choose(["ada", "bo"]), address=f"host:{len(self.log.entries)}")
        match self.random.randrange(12):
            case 0:
                task = NewTask("a", unique_key=choose("klm"), on_existing=choose(["skip", "replace"]))
                self.ids += self.log.create(self.machine, [task]).ids
                return
            case 1:
                change = SettingsChange(paused=choose([True, False]), max_concurrency=choose([0, 1, 2]))
                command = build.set_namespace("a", change)
            case 2 | 3:
                place = choose([("a", "overdue"), ("a", "caught_up"), ("", "outage")])
                command = build.record_changes([(*place, {"since": since, "cause": since, "is_restart": 0})])
            case 4:
                author = pb.Author(user="cy", call=b"%d" % (len(self.log.entries) // 50))
                bounds = task_key_range("a", self.log.wall_us - 300_000_000, MAX_DELIVER_AT_US)
                command = self.commands.change_tasks(RangeChange(*bounds, choose(list(RangeKind))))
            case number:
                # The first task is changed so often that it loses its oldest events.
                task_id = self.ids[0] if number < 8 else choose(self.ids[-4:])
                kinds = set(ChangeKind) - ({ChangeKind.REMOVE} if number < 11 else set())
                one = TaskChange(id_key("a", task_id), choose(sorted(kinds)), deliver_at_us=self.log.wall_us)
                command = self.commands.change_task(replace(one, payload=b"new"))
        self.log.execute_command(self.machine, command + pb.Command(author=author).SerializeToString())

    def list_history(self, task_id: str) -> ListedHistory:
        due_us, sequence = parse_id(task_id)
        stored = [*self.reader.history().read(""), *self.reader.history().read("a")]
        stored = [one for one in stored if not one.row.ids or encode_suffix(due_us, sequence) in one.row.ids]
        stored.sort(key=lambda one: (one.row.at_us, one.row.index))
        rows = (one.to_columns(self.reader.clock()) for one in stored)
        return ListedHistory([Change(**{**row, "at": to_datetime(row["at"])}) for row in rows])


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(("seed", "clock_step_s"), [(1, 0), (2, 0), (3, 90), (4, -90)])
def test_explanations_equal_those_from_the_whole_history(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int, clock_step_s: int
) -> None:
    # These limits evict the oldest rows of a series, and leave gaps among the others.
    monkeypatch.setattr(history, "MAX_SERIES_ROWS", 12)
    monkeypatch.setattr(history, "MAX_OWNER_ROWS", 6)
    changes, texts = RandomChanges(tmp_path, seed), list[str]()
    for part in range(8):
        if part == 3:
            changes.log.execute_command(changes.machine, changes.log.builder.set_clock(clock_step_s * 10**6))
        for _ in range(50):
            changes.step()
        now_us = changes.reader.clock().to_wall_clock(changes.log.wall_us)
        source = EvidenceReader(changes.reader, {}, EVERYTHING, now_us)
        suffixes = {task_id: encode_suffix(*parse_id(task_id)) for task_id in changes.ids}
        shared = NamespaceHistory(changes.reader, source.clock, "a", set(suffixes.values()))
        namespace, now = _read_namespace(source, "a"), source.now
        for task_id in changes.random.sample(list(suffixes), len(suffixes)):
            both = searched, listed = TaskHistory(shared, suffixes[task_id]), changes.list_history(task_id)
            if task := source.read("a", task_id):
                found, expected = (explain(Situation(task, namespace, now, one)).lines for one in both)
                own = [row for row in listed.rows if row.lists(task_id)]
                cited = list_changes(task, searched)
                assert {row.kind for row in own if row not in cited} <= {"skipped", "replaced"}
            else:
                found, expected = (explain_missing(task_id, now, namespace, one, now) for one in both)
            assert found == expected
            texts += found
    for phrase in ("from host:", "was paused at", "later create", "does not exist: it was", "For a time"):
        assert phrase in " ".join(texts)
