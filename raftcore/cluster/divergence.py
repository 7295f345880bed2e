"""Detects global shards whose membership stays different from that of the first shard.

The reconciler normally removes a difference within seconds. One that lasts needs an operator, because the
shard may tolerate fewer failures than the cluster's membership suggests.
"""

import time
from collections.abc import Collection, Iterator
from typing import Final

from raftcore import FIRST_SHARD, Host, ReplicaStatus, Role, ShardId

_REPORT_AFTER_S: Final = 60.0


class DivergenceMonitor:
    """Tracks for how long each global shard has differed. Only the first shard's leader finds differences."""

    def __init__(self, host: Host, shards: Collection[ShardId]) -> None:
        self._host = host
        self._shards = shards
        self._since_s: dict[ShardId, float] = {}

    def check(self) -> dict[ShardId, list[str]]:
        """Compare the shards, and describe those that have differed at every call for `_REPORT_AFTER_S`."""
        first = self._host.status(FIRST_SHARD)
        now_s = time.monotonic()
        if first is None or first.role is not Role.LEADER:
            self._since_s = {}
            return {}

        differences = {shard: list(self._describe_differences(shard, first)) for shard in self._shards}

        # A shard that no longer differs is dropped, so its next difference is timed from the start.
        self._since_s = {
            shard: self._since_s.get(shard, now_s) for shard in differences if differences[shard]
        }
        return {
            shard: differences[shard]
            for shard, since_s in self._since_s.items()
            if now_s - since_s >= _REPORT_AFTER_S
        }

    def _describe_differences(self, shard: ShardId, first: ReplicaStatus) -> Iterator[str]:
        host = self._host
        status = host.status(shard)
        if status is None or status.role is not Role.LEADER:
            # Only the shard's leader knows its membership, and can change it.
            yield f"{host.config.name} is the leader of the cluster but not of this shard"
            return

        unmatched = {member.name: member for member in status.membership.members}
        for intended in first.membership.members:
            name = intended.name
            should_vote = intended.id in first.membership.voters
            member = unmatched.pop(name, None)
            if member is None:
                yield f"{name} has no replica"
            elif (member.id in status.membership.voters) != should_vote:
                yield f"{name} is not a voter" if should_vote else f"{name} is still a voter"
            elif member.address != intended.address:
                yield f"{name} is listed at its former address"
            elif host.is_reachable(intended.id) and not host.is_reachable(member.id, shard):
                yield f"{name} is running but its replica does not respond"

        for name in unmatched:
            yield f"{name} has left the cluster but is still a member"
