"""Makes the followers of a test cluster apply each entry late, so that a local read on them is always stale.

Real followers lag by a few milliseconds, so a test that expects a fresh local read would fail only rarely.
The fixture ``lagging_followers`` puts this directory on the ``PYTHONPATH`` of the peers, and Python then
imports this module at startup.
"""

import runpy
from collections import deque
from pathlib import Path

import raftcore.replica
from raftcore.core.raft import RaftCore
from raftcore.core.ready import Ready
from raftcore.core.types import Instant, Range, Role
from raftcore.replica import Actions, Replica, ReplicaLimits

LAG_US = 300_000


class LaggingReplica(Replica):
    """A replica that, as a follower, applies each entry `LAG_US` after it learns that the entry is committed.

    Like the real delay, the lag ends when a read or a command waits, or when the replica stops following.
    """

    def __init__(self, core: RaftCore, limits: ReplicaLimits, *, apply_delay_us: int = 0) -> None:
        super().__init__(core, limits)
        self._held: deque[tuple[Instant, Range]] = deque()

    def deadline(self) -> Instant:
        return min(super().deadline(), self._held[0][0]) if self._held else super().deadline()

    def is_idle(self) -> bool:
        return super().is_idle() and not self._is_release_due()

    def take_actions(self) -> Actions | None:
        self._release()
        return super().take_actions()

    def _route(self, ready: Ready) -> Actions:
        if ready.committed is not None:
            self._held.append((Instant(self._now + LAG_US), ready.committed))
            ready.committed = None
        self._release()
        return super()._route(ready)

    def _is_release_due(self) -> bool:
        return bool(self._held) and (
            self._held[0][0] <= self._now
            or self.state.role is not Role.FOLLOWER
            or bool(self._reads.count or self._pending.orphans)
        )

    def _release(self) -> None:
        while self._is_release_due():
            _, committed = self._held.popleft()
            # A snapshot may have replaced these entries in the meantime.
            if committed.hi > self._applier.committed_end:
                self._applier.committed(committed)


if __name__ == "sitecustomize":
    raftcore.replica.Replica = LaggingReplica  # type: ignore[misc]  # before the host imports it
    # Python imports only the first module of this name.
    runpy.run_path(str(Path(__file__).parents[1] / "timers" / "sitecustomize.py"), run_name=__name__)
