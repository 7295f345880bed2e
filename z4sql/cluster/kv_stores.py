"""The key-value stores of a cluster, as one peer reaches them: its own copy, or the peers that have one."""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

import grpc
from grpc import StatusCode

from raftcore import Host, RaftError, ShardId
from raftcore.cluster.bus import Bus
from raftcore.cluster.registry import Registry
from raftcore.kv.shard import KvShard
from z4sql.cluster.shards import KEYS, NAMES, REGISTRY, TASKS
from z4sql.rpc.errors import CallError, invalid
from z4sql.rpc.forwarding import Leadership

_CURRENT_S: Final = 2.0
_ELECTION_US: Final = 3_000_000
"""Longer than one takes: until then nobody knows more than this peer."""


class KeyStores:
    """One store for each shard of that kind. Every method belongs to the host's loop."""

    def __init__(
        self,
        host: Host,
        registry: Registry,
        leadership: Leadership,
        *,
        bus: Bus,
        bytes_max: int,
    ) -> None:
        """`bytes_max` is the size limit of each store. See `KvShard`."""
        self._host = host
        self._registry = registry
        self._leadership = leadership
        self._bus = bus
        self._bytes_max = bytes_max
        self._stores: dict[ShardId, KvShard] = {}

    def open(self, shard: ShardId) -> None:
        """This peer is about to have a replica: from then on what ends there is removed."""
        if shard not in (TASKS, REGISTRY):
            self.of(shard)

    def of(self, shard: ShardId) -> KvShard:
        """The store as this peer has it, or will have it."""
        store = self._stores.get(shard)
        if store is None:
            store = self._stores[shard] = KvShard(self._host, shard, bytes_max=self._bytes_max)
            store.start()
            self._bus.serve(shard, store)
        return store

    def identity(self, shard: ShardId) -> int:
        """A number that no other store has, not even one of that name, or that of a restored cluster."""
        named = f"{self._host.cluster_id} {shard}".encode()
        return int.from_bytes(blake2b(named, digest_size=8).digest())

    def has_copy(self, shard: ShardId) -> bool:
        return self._host.status(shard) is not None

    async def stop(self) -> None:
        """End the watches."""
        for store in self._stores.values():
            await store.stop()

    async def find(self, name: str) -> ShardId:
        """The shard of that name; without one that which every cluster has.

        :raises CallError: there is none.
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
                    f"shard: whether there is one called {name!r} is not known now: {error}; retry",
                    retry_ms=50,
                ) from None
            shard = self._registry.shard(name)
        if shard is None:
            # Not as a key that is missing: who looks for one is to know that it looks in the wrong place.
            raise invalid("shard", f"there is no key-value store called {name!r}: see `z4t shards`")
        return shard

    def leader(self, shard: ShardId) -> grpc.aio.Channel | None:
        """The way to who leads a shard; None where that is not known, or this peer."""
        leader = self._host.leader(shard)
        ways = [] if leader is None else self._ways([leader.name])
        return ways[0] if ways else None

    def others(self, shard: ShardId) -> list[grpc.aio.Channel]:
        """The way to who leads a shard; where that is not known to peers that may know more, if any."""
        leader, status = self._host.leader(shard), self._host.status(shard)
        if leader is not None:
            return self._ways([leader.name])
        if status is None:
            return self._ways(self._registry.holders(shard))
        silence_us = self._host.silence_us(shard)
        if silence_us is not None and silence_us < _ELECTION_US:
            return []
        # This peer may be cut off from the leader alone.
        return self._ways([member.name for member in status.membership.members])

    def _ways(self, names: Iterable[str]) -> list[grpc.aio.Channel]:
        own = self._host.config.name
        channels = [self._leadership.channel_to(name) for name in names if name != own]
        return [channel for channel in channels if channel is not None]
