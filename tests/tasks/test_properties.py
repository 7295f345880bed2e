"""Compares the task state machine with a dict-based model.

The two must agree however the log entries are grouped when they are applied, and whenever the machine
restarts.
"""

import tempfile
from collections.abc import Hashable
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftcore.core.types import EntryKind
from tests.samples import examples
from tests.tasks.task_log import START_US, TaskLog, opened
from z4sql.tasks.commands.creation import Conflict, CreateCommand, CreateResult
from z4sql.tasks.errors import InvalidTask, RequestIdReused, TaskError
from z4sql.tasks.formats.keys import AT_TIME, DUE, PAYLOAD, format_id, format_ids, make_sequence, parse_id
from z4sql.tasks.formats.model import MAX_DELIVER_AT_US, NewTask
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables.namespaces import NamespaceSettings, SettingsChange, merge_settings
from z4sql.tasks.tables.requests import WINDOW_US
from z4sql.tasks.transitions.configuration import settings_outcome

pytestmark = pytest.mark.slow

text = st.text(st.characters(exclude_categories=("Cs",)), max_size=8)
tasks = st.builds(
    NewTask,
    namespace=st.sampled_from(["a", "aa", "é", "a "]),
    metadata=st.dictionaries(text, text, max_size=3),
    payload=st.sampled_from([b"", b"p", b"q" * 4096, b"r" * 4097]),
    deliver_at_us=st.none() | st.integers(0, 3) | st.just(MAX_DELIVER_AT_US),
    tts_seconds=st.sampled_from([0, 0, 1, 3600]),
    request_id=st.sampled_from(["", "", "r", "s"]),
)
creates = st.tuples(st.lists(tasks, min_size=1, max_size=10), st.sampled_from(["", "", "", "B", "C"]))
changes = st.tuples(
    st.tuples(st.sampled_from(["a", "z"]), st.sampled_from(["", "", "B", "C"])),
    st.builds(
        SettingsChange,
        max_attempts=st.none() | st.integers(1, 9),
        min_backoff_ms=st.none() | st.sampled_from([0, 5000, 5_000_000]),
        max_backoff_ms=st.none() | st.sampled_from([1000, 6_000_000]),
        paused=st.none() | st.booleans(),
        paused_until_us=st.none() | st.none() | st.sampled_from([0, START_US + 1, START_US + 2 * WINDOW_US]),
    ).filter(lambda change: not (change.get("paused") is False and change.get("paused_until_us"))),
)
pauses = st.sampled_from([0, 1, 1_000_000, WINDOW_US // 2, WINDOW_US - 1, WINDOW_US, 3 * WINDOW_US])
entries = st.none() | st.lists(st.tuples(pauses, creates | changes), min_size=1, max_size=4)
"""A Hypothesis strategy for one log entry, which is None for a no-op or otherwise a list of commands.

Each command comes with the time by which the clock advances before the command is built.
"""


@dataclass
class Model:
    """A reference model that predicts the task state machine's contents and the results of commands."""

    tasks: dict[tuple[str, str], NewTask] = field(default_factory=dict)
    settings: dict[str, NamespaceSettings] = field(default_factory=dict)
    requests: dict[tuple[Hashable, str], tuple[int, object, object]] = field(default_factory=dict)

    def create(self, requested: list[NewTask], request_id: str, now_us: int, first: int) -> CreateResult:
        content = [self.content(task) for task in requested]
        scope = frozenset(task.namespace for task in requested)
        known = self.find(scope, request_id, now_us)
        if known is not None:
            if known[0] == content:
                assert isinstance(known[1], CreateResult)
                return known[1]
            return CreateResult([""] * len(requested), dict.fromkeys(range(len(requested)), Conflict("")))
        created = CreateResult([""] * len(requested), {})
        for position, task in enumerate(requested):
            self.settings.setdefault(task.namespace, NamespaceSettings(created_at_us=now_us))
            before = self.find(task.namespace, task.request_id, now_us)
            if before is None:
                task_id = format_id(task.due_us(now_us), first + position)
                self.tasks[task.namespace, task_id] = task
                self.remember(task.namespace, task.request_id, now_us, content[position], task_id)
                created.ids[position] = task_id
            elif before[0] == content[position]:
                created.ids[position] = str(before[1])
            else:
                created.problems[position] = Conflict(str(before[1]))
        self.remember(scope, request_id, now_us, content, created)
        return created

    def change(
        self, name: str, change: SettingsChange, request_id: str, now_us: int
    ) -> NamespaceSettings | TaskError:
        known = self.find(frozenset({name}), request_id, now_us)
        if known is not None:
            if known[0] != (name, change):
                return RequestIdReused()
            assert isinstance(known[1], NamespaceSettings | InvalidTask)
            return known[1]
        response = self.changed(name, change, now_us)
        self.remember(frozenset({name}), request_id, now_us, (name, change), response)
        return response

    def changed(self, name: str, change: SettingsChange, now_us: int) -> NamespaceSettings | InvalidTask:
        try:
            before = self.settings.get(name, NamespaceSettings(created_at_us=now_us))
            after = merge_settings(before, change, now_us)
        except InvalidTask as problem:
            return problem
        self.settings[name] = after
        return after

    def find(self, scope: Hashable, request_id: str, now_us: int) -> tuple[object, object] | None:
        stamp_us, content, result = self.requests.get((scope, request_id), (-WINDOW_US, None, None))
        return (content, result) if request_id and now_us < stamp_us + WINDOW_US else None

    def remember(
        self, scope: Hashable, request_id: str, now_us: int, content: object, result: object
    ) -> None:
        if request_id:
            self.requests[scope, request_id] = (now_us, content, result)

    @staticmethod
    def content(task: NewTask) -> object:
        time = ("in", task.tts_seconds) if task.tts_seconds else ("at", task.deliver_at_us)
        return (task.namespace, dict(task.metadata), task.payload, time, task.request_id)


@examples(60)
# A batch is not a retry if only the request ID of one of its tasks differs.
@example([[(0, ([NewTask("a")], "B")), (0, ([NewTask("a", request_id="r")], "B"))]], [], 0)
@given(st.lists(entries, min_size=1, max_size=12), st.lists(st.integers(1, 5)), st.integers(0, 12))
def test_machine_matches_model_for_any_batching_of_the_log(
    history: list[list[tuple[int, object]] | None], slices: list[int], restart_at: int
) -> None:
    log, model = TaskLog(offset_us=0), Model()
    created: list[list[object]] = []
    expected: list[list[object]] = []
    for commands in history:
        index = len(log.entries) + 1
        if commands is None:
            log.add(kind=EntryKind.NOOP)
            created.append([])
            expected.append([])
            continue
        data, outcomes, responses, count = [], [], [], 0
        for pause_us, (kind, arguments) in commands:  # type: ignore[misc]
            log.wall_us += pause_us
            if isinstance(arguments, SettingsChange):
                name, request_id = kind
                data.append(log.builder.set_namespace(name, arguments, request_id))
                outcomes.append(None)
                responses.append(model.change(name, arguments, request_id, log.wall_us))
                continue
            command = log.builder.create_tasks(kind, arguments)
            assert command.data is not None
            repeated = (
                model.find(frozenset(task.namespace for task in kind), arguments, log.wall_us) is not None
            )
            data.append(command.data)
            outcomes.append(command)
            responses.append(model.create(kind, arguments, log.wall_us, make_sequence(index, count)))
            count += 0 if repeated else len(kind)
        log.add(*data)
        created.append(outcomes)
        expected.append(responses)
    with (
        tempfile.TemporaryDirectory() as directory,
        closing(opened(Path(directory, "a"), offset_us=0)) as one_by_one,
        closing(opened(Path(directory, "b"), offset_us=0)) as sliced,
    ):
        _check(one_by_one, sliced, log, model, created, expected, slices, restart_at)


def _check(
    one_by_one: TaskMachine,
    sliced: TaskMachine,
    log: TaskLog,
    model: Model,
    created: list[list[object]],
    expected: list[list[object]],
    slices: list[int],
    restart_at: int,
) -> None:
    for entry, commands, responses in zip(log.entries, created, expected, strict=True):
        (results,) = one_by_one.apply([entry])
        assert [_decode_result(*pair) for pair in zip(commands, results, strict=True)] == [
            _comparable(response) for response in responses
        ]
    sizes = iter(slices)
    at, restarted = 0, False
    while at < len(log.entries):
        size = next(sizes, 3)
        sliced.apply(log.entries[at : at + size])
        at += size
        if at >= restart_at and not restarted:
            sliced.close()
            sliced.open()
            restarted = True
    reader = TaskReader(one_by_one.store)
    assert reader.state_hash() == TaskReader(sliced.store).state_hash()
    stored = {}
    for name in model.settings:
        page = reader.page(name, 0, MAX_DELIVER_AT_US + 1, limit=1000)
        assert page.after is None
        assert [task.id for task in page.tasks] == sorted(task.id for task in page.tasks)
        stored |= {
            (name, task.id): (task.metadata, task.payload, task.record.request_id.decode())
            for task in page.tasks
        }
    assert stored == {
        key: (task.metadata, task.payload, task.request_id) for key, task in model.tasks.items()
    }
    assert reader.namespaces() == model.settings
    due = (*one_by_one.store.keys(AT_TIME, b"b"), *one_by_one.store.keys(DUE, b"e"))
    assert len(due) == len(model.tasks)
    large = sum(len(task.payload) > 4096 for task in model.tasks.values())
    assert sum(1 for _ in one_by_one.store.keys(PAYLOAD, b"q")) == large


def _decode_result(command: object, result: bytes) -> object:
    if isinstance(command, CreateCommand):
        return command.outcome(result)
    try:
        return settings_outcome(result)
    except TaskError as problem:
        return _comparable(problem)


def _comparable(response: object) -> object:
    if isinstance(response, RequestIdReused):
        return RequestIdReused
    return response.field if isinstance(response, InvalidTask) else response


@given(st.integers(-(1 << 63), (1 << 63) - 1), st.integers(0, (1 << 64) - 1))
def test_any_time_and_sequence_round_trip_through_id(deliver_at_us: int, sequence: int) -> None:
    import numpy as np

    task_id = format_id(deliver_at_us, sequence)
    assert parse_id(task_id) == parse_id(task_id.lower()) == (deliver_at_us, sequence)
    many = format_ids(np.array([deliver_at_us], np.int64), np.array([sequence], np.uint64))
    assert many.tobytes().decode() == task_id


@given(st.text(max_size=30))
def test_any_string_is_either_valid_id_or_rejected(words: str) -> None:
    try:
        where = parse_id(words)
    except InvalidTask as problem:
        assert problem.field == "task_id"
    else:
        assert format_id(*where) == words.upper()
