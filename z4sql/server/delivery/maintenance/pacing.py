"""Limits the CPU time of the background loops that visit all namespaces.

Each loop sleeps for at least its working time multiplied by `IDLE_RATIO`. While nothing is written and no
task is running, many namespaces are visited less often.
"""

import asyncio
from bisect import bisect_left
from collections.abc import Iterator
from typing import Final

from z4sql.server.delivery.context import DeliveryContext

IDLE_RATIO: Final = 10
_PAUSE_S: Final = 0.5
_QUIET_PAUSE_PER_NAMESPACE_S: Final = 0.05
_MAX_QUIET_PAUSE_S: Final = 10.0


def choose_pause_s(worked_s: float) -> float:
    """Return how long a loop sleeps after a pass that has worked for ``worked_s`` seconds."""
    return max(_PAUSE_S, worked_s * IDLE_RATIO)


def list_names(names: list[str], start: str = "", prefix: str = "") -> Iterator[str]:
    """Yield the sorted ``names`` with ``prefix`` from ``start`` on. They may change between two yields."""
    while True:
        at = bisect_left(names, start)
        if at == len(names) or not names[at].startswith(prefix):
            return

        name = names[at]
        start = name + "\0"  # This is the smallest string after `name`.
        yield name


class Pacer:
    """Detects that the cluster is idle, from the observations of the metrics pass."""

    def __init__(self, context: DeliveryContext) -> None:
        self._context = context
        self._loop = asyncio.get_running_loop()
        self._quiet_index: int | None = None
        """The applied index at the start of the last metrics pass, or None if it found a leased task."""

    def on_metrics_pass_started(self) -> None:
        self._quiet_index = self._context.state.applied_index()

    def on_leased_task_found(self) -> None:
        """Record that the cluster is not idle, because a lease can expire although nothing is written."""
        self._quiet_index = None

    def can_rest(self, visited_s: float, names: list[str]) -> bool:
        """Return True if the cluster is idle, and a loop that last ran at ``visited_s`` need not run yet."""
        pause_s = min(len(names) * _QUIET_PAUSE_PER_NAMESPACE_S, _MAX_QUIET_PAUSE_S)
        is_quiet = self._context.state.applied_index() == self._quiet_index
        return is_quiet and self._loop.time() - visited_s < pause_s
