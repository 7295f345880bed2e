"""Raises the cluster version once every member runs a release that supports a higher version.

The leader queries every member directly, so an unreachable member blocks the upgrade. The member records in
the replicated state cannot be used instead, because a member that is downgraded to an older release does not
update its record.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from typing import Final

import grpc
import structlog

from raftcore import Host, JobGuard
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.forwarding import Forwarding, Leadership
from z4sql.tasks.commands.builder import CommandBuilder
from z4sql.versions import NEWEST, RELEASE

_POLL_S: Final = 1.0
_REPLACED_S: Final = 10.0
"""How long to delay raising the cluster version after a member leaves, in seconds.

A member that lost its disk is removed briefly and then rejoins, possibly with the old release.
"""
_RESPONSE_TIMEOUT_S: Final = 1.0
_COMMIT_TIMEOUT_S: Final = 5.0

_log = structlog.get_logger()


class Upgrade:
    """The leader's background job that raises the cluster version once all members support a higher one."""

    def __init__(
        self, host: Host, leadership: Leadership, forwarding: Forwarding, builder: CommandBuilder
    ) -> None:
        self._host = host
        self._leadership = leadership
        self._forwarding = forwarding
        self._builder = builder
        self._name = host.config.name
        self.releases: Mapping[str, str] = {}
        """The release that each member reported in the latest poll, by peer ID."""
        self._members: frozenset[str] = frozenset()
        self._left_s = -_REPLACED_S
        """The `time.monotonic` time at which a member last left the cluster, or may have done so
        unnoticed.
        """

    async def run(self) -> None:
        """Poll the members and raise the cluster version when possible, until cancelled."""
        guard = JobGuard("upgrade", CallError)
        while True:
            with guard:
                if self._builder.cluster_version() < NEWEST and self._forwarding.is_ready_leader:
                    await self._poll()
                else:
                    self.releases, self._members = {}, frozenset()
            await asyncio.sleep(_POLL_S)

    async def _poll(self) -> None:
        status = self._host.status()
        names = [] if status is None else [member.name for member in status.membership.members]
        responses = await asyncio.gather(*map(self._query_member, names))
        self.releases = {name: reply[0] for name, reply in zip(names, responses, strict=True) if reply}
        known = min((reply[1] if reply else 0 for reply in responses), default=0)
        previous = self._builder.cluster_version()
        if not self._members or self._members - set(names):
            # A new leader cannot know whether a member left just before its election.
            self._left_s = time.monotonic()
        self._members = frozenset(names)
        if known > previous and time.monotonic() - self._left_s >= _REPLACED_S:
            command = self._builder.raise_cluster_version
            await self._forwarding.execute(lambda: command(known), _COMMIT_TIMEOUT_S)
            _log.info("cluster_version_raised", previous_version=previous, version=known)

    async def _query_member(self, name: str) -> tuple[str, int] | None:
        """Return a member's release and newest supported cluster version, or None if it does not respond."""
        if name == self._name:
            return RELEASE, NEWEST
        channel = self._leadership.channel_to(name)
        if channel is None:
            return None
        call = channel.unary_unary(Rpc.GET_CLUSTER_INFO)
        try:
            info = pb.ClusterInfo.FromString(await call(b"", timeout=_RESPONSE_TIMEOUT_S))
        except grpc.aio.AioRpcError:
            return None
        if info.server_id != name:
            return None
        return info.version, min(info.max_cluster_version, NEWEST)
