"""Tests for the bounded index of leased, failing and finished tasks that the views use."""

from __future__ import annotations

import pytest

from tests.tasks.task_log import START_US
from z4sql.sql.catalog.views import STATE_VIEWS
from z4sql.sql.scan.cache import state_index
from z4sql.sql.scan.cache.state_index import StateIndex
from z4sql.tasks.formats.clock_steps import NEVER_SET
from z4sql.tasks.formats.keys import SUFFIX_BYTES, encode_suffix, namespace_prefix
from z4sql.tasks.formats.record import NONE, Record, State, new_record

MAIL = namespace_prefix(b"mail")


def record(state: State, at_us: int) -> bytes:
    """Return the record of a task with one attempt that entered ``state`` at ``at_us``."""
    created = Record(
        new_record(created_at_us=START_US, due_us=START_US, metadata_text=b"{}", payload=b"", request_id=b"")
    )
    created.state, created.attempts, created.last_attempt_at_us = state, 1, at_us
    created.finished_at_us = at_us if state in (State.DEAD, State.DONE) else NONE
    return created.encode()


def found(index: StateIndex, view: str, *spaces: bytes) -> list[int]:
    """Return the sequence numbers of the tasks that ``index`` finds for the SQL view named ``view``.

    The tasks whose times are closest to the current time come first.
    """
    task_keys, done = index.nearest(STATE_VIEWS[view], START_US + 1_000, NEVER_SET, spaces or (MAIL,))
    return [int.from_bytes(one[-8:], "big") for one in (*task_keys, *done)]


@pytest.mark.parametrize(("state", "view"), [(State.DEAD, "dead"), (State.SCHEDULED, "failing")])
def test_full_index_retains_the_newest_and_all_running_tasks(
    monkeypatch: pytest.MonkeyPatch, state: State, view: str
) -> None:
    monkeypatch.setattr(state_index, "_MAX_HEADERS", 40)
    index = StateIndex()
    index.changed({MAIL + encode_suffix(START_US, 999): record(State.LEASED, START_US)})
    for number in range(100):
        index.changed({MAIL + encode_suffix(START_US, number): record(state, START_US + number)})
    sequences = found(index, view)
    assert 20 <= len(sequences) <= 40
    assert sequences == list(range(99, 99 - len(sequences), -1))
    assert found(index, "running") == [999]
    assert index.is_truncated


def test_task_leaves_its_view_when_it_changes_state_or_is_deleted() -> None:
    index = StateIndex()
    mail, other = MAIL + encode_suffix(START_US, 1), namespace_prefix(b"other") + encode_suffix(START_US, 2)
    index.changed({mail: record(State.DEAD, START_US), other: record(State.DEAD, START_US + 1)})
    assert found(index, "dead", MAIL, other[:-SUFFIX_BYTES]) == [2, 1]
    assert found(index, "dead") == [1]
    index.changed({mail: record(State.LEASED, START_US)})
    assert (found(index, "dead"), found(index, "running")) == ([], [1])
    index.changed({mail: record(State.DONE, START_US)})
    assert (found(index, "running"), found(index, "finished_last")) == ([], [1])
    index.changed({other: None})
    assert found(index, "dead", other[:-SUFFIX_BYTES]) == []
