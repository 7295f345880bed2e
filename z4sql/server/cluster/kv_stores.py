"""Locates the cluster's key-value stores, either as a local replica or on other peers."""

from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

import grpc
from grpc import StatusCode

from raftcore import Host, RaftError, ShardId
from raftcore.cluster.bus import Bus
from raftcore.cluster.registry import Registry
from raftcore.kv.shard import KvShard
from z4sql.server.cluster.shards import KEYS, NAMES, REGISTRY, TASKS
from z4sql.server.rpc.errors import CallError, invalid
from z4sql.server.rpc.forwarding import Leadership

_CURRENT_S: Final = 2.0
_ELECTION_TIMEOUTS: Final = 5
"""Longest expected duration of a leader election, in election timeouts.

Calls are not forwarded for this long after contact with the leader is lost, because the other peers are
unlikely to know a new leader yet.
"""


class KvStores:
    """Provides access to the cluster's key-value stores, through a local replica or through other peers.

    All methods must be called on the Raft host's event loop.
    """

    def __init__(
        self,
        host: Host,
        registry: Registry,
        leadership: Leadership,
        *,
        bus: Bus,
        max_bytes: int,
    ) -> None:
        """Initialize access to the key-value stores.

        `max_bytes` is the maximum total size of the keys and values in each store (see `KvShard`).
        """
        self._host = host
        self._registry = registry
        self._leadership = leadership
        self._bus = bus
        self._max_bytes = max_bytes
        self._stores: dict[ShardId, KvShard] = {}

    def open(self, shard: ShardId) -> None:
        """Start the key-value store for `shard` when this peer gets a replica of that shard.

        A store deletes expired data in the background, so it must run even if no client uses it. The task
        shard and the registry shard are ignored.
        """
        if shard not in (TASKS, REGISTRY):
            self.of(shard)

    def of(self, shard: ShardId) -> KvShard:
        """Return the local `KvShard` for `shard`, creating it if needed. The replica need not exist yet."""
        store = self._stores.get(shard)
        if store is None:
            store = KvShard(self._host, shard, max_bytes=self._max_bytes)
            self._stores[shard] = store
            store.start()
            self._bus.serve(shard, store)
        return store

    def identity(self, shard: ShardId) -> int:
        """Return a 64-bit ID that uniquely identifies the key-value store in `shard`.

        A store gets a different ID if it is deleted and recreated under the same name, or if the cluster is
        restored from a backup.
        """
        named = f"{self._host.cluster_id} {shard}".encode()
        return int.from_bytes(blake2b(named, digest_size=8).digest())

    def has_replica(self, shard: ShardId) -> bool:
        """Return True if this peer has a replica of `shard`."""
        return self._host.status(shard) is not None

    async def stop(self) -> None:
        """Stop all stores and close their watches."""
        # The host is still running, so a new replica or a call can open another store meanwhile.
        for store in list(self._stores.values()):
            await store.stop()

    async def find(self, name: str) -> ShardId:
        """Return the ID of the key-value shard `name`. An empty name selects the default store.

        Raises:
            CallError: INVALID_ARGUMENT if the shard does not exist, or UNAVAILABLE if that cannot be
                confirmed.
        """
        if name in ("", NAMES[KEYS]):
            return KEYS

        shard = self._registry.shard(name)
        if shard is None:
            try:
                # Another peer may have created it a moment ago.
                await self._host.barrier(_CURRENT_S, REGISTRY)
            except RaftError as error:
                raise CallError(
                    StatusCode.UNAVAILABLE,
                    f"cannot look up key-value store {name!r}: {error}; it is safe to retry",
                    retry_ms=50,
                ) from None
            shard = self._registry.shard(name)

        if shard is None:
            # Do not use NOT_FOUND, which a client would mistake for a missing key.
            raise invalid(
                "shard", f"unknown key-value store {name!r}; run `z4t shard list` to list the stores"
            )
        return shard

    def leader(self, shard: ShardId) -> grpc.aio.Channel | None:
        """Return the channel to the leader of `shard`, or None if the leader is unknown or is this peer."""
        leader = self._host.leader(shard)
        if leader is None:
            return None

        channels = self._channels_to([leader.name])
        return channels[0] if channels else None

    def others(self, shard: ShardId) -> list[grpc.aio.Channel]:
        """Return channels to the peers to which a call for `shard` can be forwarded.

        If the shard's leader is known, the list contains only the leader. Otherwise, it contains the other
        peers that have a replica, because they may know the leader. The list is empty while an election is
        probably in progress.
        """
        leader = self._host.leader(shard)
        status = self._host.status(shard)
        if leader is not None:
            return self._channels_to([leader.name])
        if status is None:
            # This peer has no replica, so only the registry knows which peers have one.
            return self._channels_to(self._registry.replica_hosts(shard))

        contact_gap_us = self._host.contact_gap_us(shard)
        election_us = _ELECTION_TIMEOUTS * self._host.config.core.election_timeout_us
        if contact_gap_us is not None and contact_gap_us < election_us:
            return []

        # This peer may be partitioned from the leader but able to reach the other members.
        return self._channels_to([member.name for member in status.membership.members])

    def _channels_to(self, names: Iterable[str]) -> list[grpc.aio.Channel]:
        """Return the channels to the peers `names`, except this peer and those without a known address."""
        own = self._host.config.name
        channels = [self._leadership.channel_to(name) for name in names if name != own]
        return [channel for channel in channels if channel is not None]
