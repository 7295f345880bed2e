"""The shards of a cluster, by their ids. Tasks lie in the first one, which creates the others.

Those that every cluster has are on all peers. Users create more: key-value stores on some of them.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftcore import FIRST_SHARD, Host, NodeId, ReplicaStatus, ShardId
from raftcore.cluster.copies import ShardPlace, place_of
from raftcore.cluster.registry import Registry
from raftcore.kv.machine import KvMachine
from raftcore.kv.shard import KvShard

TASKS: Final = FIRST_SHARD
REGISTRY: Final = ShardId(2)
"""What the cluster keeps of itself."""
KEYS: Final = ShardId(3)
"""The key-value store of users."""
BUILT_IN: Final = (REGISTRY, KEYS)
"""Those that every cluster creates once all its members know them."""
NAMES: Final = {TASKS: "tasks", REGISTRY: "registry", KEYS: "keys"}


_OTHERS: Final = "shard-"


@dataclass(slots=True, frozen=True)
class KnownShard:
    """A shard as one host knows it."""

    name: str
    place: ShardPlace
    applied: int = 0
    """0 where it has no replica."""
    copies: int = 0
    """How many hosts are to vote there; 0: as in the first one."""


def known_shards(host: Host, registry: Registry) -> Iterator[KnownShard]:
    """The shards that are there. :raises NotLeader: this host is a member of nothing."""
    created = {one.shard for one in host.created_shards()}
    for shard, name in NAMES.items():
        status = host.status(shard)
        if status is not None or shard in created:
            yield _known(name, status, ShardPlace())
    places = registry.places()
    for shard, wanted in registry.shards().items():
        status = host.status(shard)
        if status is not None or shard in places:
            yield _known(wanted.name, status, places.get(shard, ShardPlace()), wanted.copies)


def _known(name: str, status: ReplicaStatus | None, place: ShardPlace, copies: int = 0) -> KnownShard:
    """``place``: by the registry, for who has no replica."""
    if status is None:
        return KnownShard(name, place, copies=copies)
    leader = status.leader_member
    place = place_of(status.membership, "" if leader is None else leader.name)
    return KnownShard(name, place, status.applied, copies)


def names_of_shards(registry: Registry) -> dict[ShardId, str]:
    return NAMES | {shard: wanted.name for shard, wanted in registry.desired_state().shards.items()}


def file_of(shard: ShardId, name: str) -> str:
    """What a file of a shard's state is called in a backup."""
    return name if shard == TASKS else f"{_OTHERS}{shard}.{name}"


def shard_of(file: str) -> tuple[ShardId, str]:
    """The reverse of `file_of`."""
    if not file.startswith(_OTHERS):
        return TASKS, file
    shard, _, name = file.removeprefix(_OTHERS).partition(".")
    return ShardId(int(shard)), name


def store_of_keys(directory: Path, shard: ShardId, node: NodeId) -> KvMachine:
    """The state of a replica of any shard but the first, below ``directory``."""
    return KvShard.machine(directory, shard, node)
