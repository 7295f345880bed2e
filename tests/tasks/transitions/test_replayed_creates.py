"""Tests that retrying a request to create tasks with the same request ID returns the original result.

This must hold even though the retry's log command is built again at a later time.
"""

import tempfile
from dataclasses import replace
from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from tests.samples import examples
from tests.tasks.task_log import START_US, TaskLog, opened
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.commands.creation import CreateResult
from z4sql.tasks.errors import InvalidTask
from z4sql.tasks.formats.model import MAX_TTS_SECONDS, NewTask
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables.requests import WINDOW_US

_S = 1_000_000
_times = st.sampled_from([START_US + offset * _S for offset in (-60, -1, 0, 1, 5, 60, 1200)])
tasks = st.builds(
    NewTask,
    namespace=st.sampled_from(["a", "b", "", "bad\x07"]),
    metadata=st.dictionaries(st.sampled_from("xyz"), st.sampled_from("12"), max_size=3),
    payload=st.sampled_from([b"", b"p", b"q" * 5000]),
    deliver_at_us=st.none() | _times,
    tts_seconds=st.sampled_from([0, 0, -1, 1, 30, MAX_TTS_SECONDS, MAX_TTS_SECONDS + 1]),
    tts_ms=st.sampled_from([0, 0, 1, 1500]),
    expire_at_us=st.none() | _times,
)
moves = st.sampled_from([0, 1, _S - 1, 3 * _S, 90 * _S, WINDOW_US - 1])


def again(task: NewTask) -> NewTask:
    """Return an equal task with its metadata in reverse order."""
    return replace(task, metadata=dict(reversed(list(task.metadata.items()))))


def create(machine: TaskMachine, log: TaskLog, requested: list[NewTask], request_id: str) -> CreateResult:
    command = log.builder.create_tasks(requested, request_id)
    return command.outcome(None if command.data is None else log.apply(machine, command))


@examples(60)
@given(st.lists(tasks, min_size=1, max_size=9), moves, st.booleans())
def test_retry_returns_original_result_after_clock_advances(
    requested: list[NewTask], move_us: int, each: bool
) -> None:
    """Retrying a request to create tasks returns the original IDs and errors, although the clock has moved.

    If ``each`` is true, every task has its own request ID. Otherwise, the whole request has one.
    """
    if each:
        requested = [replace(task, request_id=f"r{at}") for at, task in enumerate(requested)]
    request_id = "" if each else "batch"
    with tempfile.TemporaryDirectory() as directory:
        machine, log = opened(Path(directory) / "state"), TaskLog()
        first = create(machine, log, requested, request_id)
        log.wall_us += move_us
        second = create(machine, log, [again(task) for task in requested], request_id)
        assert second.ids == first.ids
        assert {at: str(problem) for at, problem in second.problems.items()} == {
            at: str(problem) for at, problem in first.problems.items()
        }
        reader = TaskReader(machine.store)
        for at, (task, task_id) in enumerate(zip(requested, first.ids, strict=True)):
            if not task_id:
                assert isinstance(first.problems[at], InvalidTask)
                continue
            stored = reader.get(task.namespace, task_id)
            assert stored is not None, "every returned ID must belong to a task"
            assert (stored.payload, stored.metadata) == (task.payload, task.metadata)
        created = sum(1 for task_id in first.ids if task_id)
        assert reader.count("a") + reader.count("b") == created
        machine.close()


@examples(60)
@given(st.lists(tasks, min_size=1, max_size=5), st.lists(tasks, min_size=1, max_size=5))
def test_batch_fingerprints_match_only_when_content_is_equal(
    item: list[NewTask], other: list[NewTask]
) -> None:
    builder = TaskLog().builder

    def valid(requested: list[NewTask]) -> list[NewTask]:
        bad = builder.create_tasks(requested, "r").invalid
        return [task for at, task in enumerate(requested) if at not in bad]

    def content(task: NewTask) -> tuple[object, ...]:
        delay_ms = task.tts_seconds * 1000 + task.tts_ms
        time = ("in", delay_ms) if delay_ms else ("at", task.deliver_at_us)
        return (task.namespace, task.metadata, task.payload, time, task.expire_at_us)

    same = [*map(content, valid(item))] == [*map(content, valid(other))]
    prints = [
        pb.Command.FromString(builder.create_tasks(requested, "r").data or b"").fingerprint
        for requested in (item, other)
    ]
    assert (prints[0] == prints[1]) == same
