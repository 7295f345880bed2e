"""Tests that client errors survive pickling, which process pools require."""

from __future__ import annotations

import pickle
from datetime import timedelta

import pytest

from z4sql.client import Closed, Dead, Retry, Snooze, TaskFailed, UniqueKeyHeld, UnknownToken, WaitTimeout


@pytest.mark.parametrize(
    "error",
    [
        *(UniqueKeyHeld("taken", "1F"), TaskFailed("dead", "no route"), Closed(), UnknownToken("who?")),
        *(Retry("not yet", delay=3), Snooze(delay=60, reason="busy"), Snooze(), Dead("hopeless")),
        WaitTimeout("still leased"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_error_keeps_its_type_message_and_attributes_when_pickled(error: Exception) -> None:
    error.add_note("seen")
    copied = pickle.loads(pickle.dumps(error))
    assert (type(copied), str(copied), vars(copied)) == (type(error), str(error), vars(error))


def test_delay_of_a_verdict_may_be_positional() -> None:
    for verdict in (Snooze(60), Retry(60), Retry(timedelta(minutes=1)), Retry("busy", 60)):
        assert verdict.delay == timedelta(minutes=1)
    assert (str(Retry(60)), str(Retry("busy", 60))) == (str(Retry()), "busy")
