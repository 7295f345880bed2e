"""Makes a statement wait until the SQL replica satisfies its consistency."""

import time

from z4sql.changefeed.feed import READ_TIMEOUT_S
from z4sql.mysql.context import Consistency
from z4sql.sql.planner.plan import Plan
from z4sql.sql.scan.limits import QueryLimits
from z4sql.sql.scan.replication.replica import SqlReplica


class Freshness:
    """The waits of one statement for the SQL replica. The statement is confirmed at most once."""

    def __init__(self, replica: SqlReplica, consistency: Consistency, limits: QueryLimits) -> None:
        self._replica = replica
        self._consistency = consistency
        self._limits = limits
        self._has_waited = False
        self._confirmed_index = 0
        """The log index that covers the writes before a linearizable statement, once it is known."""

    @property
    def is_satisfied(self) -> bool:
        """Whether the statement may read the replica without calling `wait` first."""
        if self._has_waited or self._consistency is Consistency.LOCAL:
            return True
        return self._consistency is Consistency.RECENT and self._replica.is_recent

    async def wait_for(self, plan: Plan) -> None:
        """Call `wait` if ``plan`` reads the replica."""
        if plan.stored:
            await self.wait(must_confirm=plan.must_be_recent)

    async def wait(self, *, must_confirm: bool) -> None:
        """Wait until the replica is ready for the statement. Replication is resumed if it was paused.

        The first call must not hold a slot, or the waiting queries would block those that work in an outage.
        A later call waits only if the replica has been replaced since.

        Args:
            must_confirm: Whether the statement reads a table to which its consistency applies.

        Raises:
            ReplicaUnavailable: If this takes longer than `READ_TIMEOUT_S`, or than the statement's timeout.
        """
        remaining_s = self._limits.remaining_s
        timeout_s = READ_TIMEOUT_S if remaining_s is None else min(remaining_s, READ_TIMEOUT_S)
        deadline_s = time.monotonic() + timeout_s

        with self._replica.activity.query():
            await self._replica.wake(timeout_s)

            if must_confirm and not self.is_satisfied:
                timeout_s = max(deadline_s - time.monotonic(), 0)
                if self._consistency is Consistency.LINEARIZABLE:
                    self._confirmed_index = await self._replica.read_index(timeout_s)
                else:
                    await self._replica.wait_until_recent(timeout_s)

            # A replica that restarts from a checkpoint can be older than its predecessor.
            if self._confirmed_index:
                await self._replica.wait_for(self._confirmed_index, max(deadline_s - time.monotonic(), 0))

        self._has_waited = True
