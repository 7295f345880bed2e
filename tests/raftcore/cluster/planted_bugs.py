"""Bugs that tests inject into the placement planner."""

import pytest

from raftcore.cluster import placement
from raftcore.cluster.placement import AddReplica, PromoteReplica
from raftcore.core.types import ShardId

FIRST, KEYS, SESSIONS = ShardId(1), ShardId(3), ShardId(4)
"""The IDs of the three test shards.

Every host has a replica of the first two, but only some hosts have a replica of `SESSIONS`.
"""


def spread_votes_for_the_least_gain(patch: pytest.MonkeyPatch) -> None:
    """Inject a bug that keeps changing the voters for a negligible gain (CockroachDB #104292).

    With this bug, the planner never runs out of steps.
    """
    original = placement._VoterPlanner.steps

    def steps(self: placement._VoterPlanner) -> object:
        yield from original(self)
        for name in sorted(self._spare):
            yield PromoteReplica(FIRST, name)

    patch.setattr(placement._VoterPlanner, "steps", steps)


def move_copies_for_the_least_gain(patch: pytest.MonkeyPatch) -> None:
    """Inject a bug that makes replicas move back and forth between hosts (CockroachDB #51867).

    The buggy planner keeps adding replicas to any host that has fewer than the others.
    """
    original = placement._ReplicaPlanner.steps

    def steps(self: placement._ReplicaPlanner) -> object:
        yield from original(self)
        others = self._hosts.in_use & self._hosts.present - self._voting - self._learners
        for name in sorted(others):
            yield AddReplica(self._shard, self._hosts.members[name], voter=False)

    patch.setattr(placement._ReplicaPlanner, "steps", steps)
