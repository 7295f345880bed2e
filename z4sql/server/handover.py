"""Prepares this peer for a voluntary transfer of leadership, whatever the reason for the transfer."""

from collections.abc import Collection
from contextlib import AbstractAsyncContextManager, nullcontext

from raftcore import ShardId
from z4sql.server.cluster.member_reports import MemberReports
from z4sql.server.cluster.shards import TASKS
from z4sql.server.delivery.dispatcher import Dispatcher


class PeerHandover:
    """Implements `raftcore.host.config.Handover`."""

    def __init__(self, dispatcher: Dispatcher, reports: MemberReports) -> None:
        self._dispatcher = dispatcher
        self._reports = reports

    def stalled(self) -> Collection[str]:
        return self._reports.find_stalled()

    def prepare(self, shard: ShardId) -> AbstractAsyncContextManager[None]:
        # Queued releases exist only in this leader's memory.
        return self._dispatcher.drained() if shard == TASKS else nullcontext()
