"""Tests when the peer considers its SQL process stuck, in virtual time."""

import asyncio
from collections.abc import Mapping
from typing import Any

import pytest

from tests.virtual_loop import VirtualLoop
from z4sql.sql.watchdog import Watchdog

READY = {"event": "sql_ready"}
OPENING, OPENED = {"event": "sql_checkpoint_opening"}, {"event": "sql_checkpoint_opened"}


def report(delay_s: float = 0) -> dict[str, object]:
    return {"event": "sql_counts", "cancellation_delay_s": delay_s}


def find_kill_time_s(events: Mapping[int, Mapping[str, Any]], suspended_s: float = 0) -> float:
    """Return when a process is killed that sends `events` at the given seconds, and nothing afterward."""
    watchdog, loop = Watchdog(), VirtualLoop()
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        for at_s, event in events.items():
            loop.call_at(at_s, watchdog.on_event, event)
        loop.call_at(10, lambda: setattr(loop, "now_s", loop.now_s + suspended_s))
        runner.run(watchdog.wait_until_stuck())
        return loop.time()


@pytest.mark.parametrize(
    ("events", "expected_s"),
    [
        pytest.param({1: READY, 5: report()}, 65, id="freeze"),
        pytest.param({900: READY}, 960, id="slow start"),
        pytest.param({}, 1800, id="endless start"),
        pytest.param({1: READY, 2: OPENING, 900: OPENED}, 960, id="large checkpoint"),
        pytest.param({at: report() for at in range(0, 501, 50)}, 560, id="busy machine"),
        pytest.param({at: report(max(at - 100, 0)) for at in range(500)}, 160, id="ignored cancellation"),
        pytest.param({at: report(at % 50) for at in range(501)}, 560, id="slow cancellations"),
    ],
)
def test_process_is_killed_only_when_stuck(events: Mapping[int, Mapping[str, Any]], expected_s: int) -> None:
    assert expected_s <= find_kill_time_s(events) <= expected_s + 2


def test_time_in_which_the_machine_is_suspended_does_not_count() -> None:
    assert find_kill_time_s({1: READY}, suspended_s=3600) >= 3660
