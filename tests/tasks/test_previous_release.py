"""Compares the state machine with that of the previous release, which runs in a second process.

During a rolling upgrade, replicas of both releases apply the same log. They must return the same results and
store the same bytes.
"""

import os
import pickle
import random
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.message import Message

from raftcore.core.codec import decode_group
from raftcore.core.types import EntryKind
from tests.git_history import PREVIOUS
from tests.samples import more_seeds
from tests.system.support.releases import LAST, source_of
from tests.tasks.random_log import RandomLog
from tests.tasks.task_log import opened
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.formats import runs
from z4sql.tasks.reading.reader import TaskReader

pytestmark = [pytest.mark.system, pytest.mark.expensive]

_GROUPS = 80
_RUN_SLOTS = 16
"""The size of a run of the search index, which is so small that runs are packed and packed again."""
_STORED_ONLY = re.compile(r"z4\.command\.(CopyUsage\.|Archive\.(revision|older_copies|newer_copies))")
"""Matches the fields that only the state machine sets."""
_REPLICA = """
import pathlib, pickle, sys
from z4sql.tasks._pb.command_pb2 import Command
from z4sql.tasks.formats import runs
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.reading.reader import TaskReader
from z4sql.versions import RELEASE

def list_fields(message):
    for field in message.fields:
        yield field.full_name
        inner = field.message_type
        if inner and inner.GetOptions().map_entry:
            inner = inner.fields_by_name["value"].message_type
        if inner:
            yield from list_fields(inner)

def send(value):
    pickle.dump(value, sys.stdout.buffer)
    sys.stdout.buffer.flush()

runs.RUN_SLOTS = int(sys.argv[2])
machine = TaskMachine(pathlib.Path(sys.argv[1]))
machine.open()
send((RELEASE, set(list_fields(Command.DESCRIPTOR))))
while sys.stdin.buffer.peek(1):
    results = machine.apply(pickle.load(sys.stdin.buffer))
    send((results, dict(machine.store.scan(b"", b"\\xff")), TaskReader(machine.store).state_hash()))
machine.close()
"""
"""The program that runs with the previous release, and therefore uses that release's module names."""


class PreviousReplica:
    """A state machine of the previous release.

    Attributes:
        fields: The full names of all fields that a command of that release can have.
    """

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        assert process.stdin is not None and process.stdout is not None
        self._requests, self._responses = process.stdin, process.stdout
        release, self.fields = pickle.load(self._responses)
        assert release == LAST

    def apply(self, entries: object) -> Any:
        """Apply log entries, and return their results, the stored keys and values, and the state hash."""
        pickle.dump(entries, self._requests)
        self._requests.flush()
        return pickle.load(self._responses)


@pytest.fixture
def previous(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[PreviousReplica]:
    source = source_of(LAST, tmp_path_factory.getbasetemp())
    with subprocess.Popen(
        [sys.executable, "-c", _REPLICA, tmp_path / "previous", str(_RUN_SLOTS)],
        env=os.environ | {"PYTHONPATH": str(source), "PYTHONSAFEPATH": "1"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as process:
        yield PreviousReplica(process)


def list_used_fields(message: Message) -> Iterator[str]:
    for field, value in message.ListFields():
        yield field.full_name
        if field.message_type is not None:
            is_map = field.message_type.GetOptions().map_entry
            for inner in [value] if isinstance(value, Message) else value.values() if is_map else value:
                if isinstance(inner, Message):
                    yield from list_used_fields(inner)


@pytest.mark.parametrize("seed", [1, 2, *more_seeds(50)])
def test_every_command_has_the_same_results_and_state_as_in_the_previous_release(
    tmp_path: Path, previous: PreviousReplica, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """The witness applies one entry at a time. The other machines apply groups, and one of them restarts."""
    monkeypatch.setattr(runs, "RUN_SLOTS", _RUN_SLOTS)
    witness, machine = opened(tmp_path / "witness", offset_us=0), opened(tmp_path / "state", offset_us=0)
    log, sizes = RandomLog(seed, witness, PREVIOUS), random.Random(seed)
    used: set[str] = set()
    for number in range(_GROUPS):
        log.maintains_index = number >= _GROUPS // 10
        entries, witnessed = zip(*(log.grow() for _ in range(sizes.choice((1, 4, 15, 30)))), strict=True)
        groups = [decode_group(entry.data) for entry in entries if entry.kind is EntryKind.COMMANDS]
        commands = [pb.Command.FromString(bytes(data)) for group in groups for data in group]
        used.update(*map(list_used_fields, commands))
        context = f"entries up to {entries[-1].index}: {[each.WhichOneof('kind') for each in commands]}"
        results, state, state_hash = previous.apply(entries)
        assert machine.apply(entries) == list(witnessed) == results, context
        stored = dict(machine.store.scan(b"", b"\xff"))
        assert stored.items() - state.items() == state.items() - stored.items(), context
        assert TaskReader(witness.store).state_hash() == state_hash, context
        if sizes.random() < 0.05:
            machine.sync()
            machine.close()
            machine.open()
    expected = {name for name in previous.fields if not _STORED_ONLY.match(name)}
    assert used <= expected, "the log must use only fields of the previous release"
    # An arbitrary seed may miss a rare field.
    assert seed != 1 or not expected - used, f"the log never uses {expected - used}"
    witness.close()
    machine.close()
