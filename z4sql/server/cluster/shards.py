"""The IDs and names of a cluster's shards.

The first shard stores the tasks and creates the other shards. The built-in shards are replicated to all
peers. Users can create additional key-value shards, which are replicated to a subset of the peers.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from raftcore import FIRST_SHARD, Host, ReplicaStatus, ShardId
from raftcore.cluster.divergence import DivergenceMonitor
from raftcore.cluster.partial_shards import ShardPlacement, describe_placement
from raftcore.cluster.registry import Registry

TASKS: Final = FIRST_SHARD
REGISTRY: Final = ShardId(2)
"""The shard that stores the cluster's own metadata, such as the desired placement of replicas."""
KEYS: Final = ShardId(3)
"""The shard of the default key-value store for user data."""
BUILT_IN: Final = (REGISTRY, KEYS)
"""The shards that every cluster creates automatically, once all members run a release that supports them."""
NAMES: Final = {TASKS: "tasks", REGISTRY: "registry", KEYS: "keys"}


_OTHERS: Final = "shard-"
"""The prefix of the backup files of every shard except the task shard."""


@dataclass(slots=True, frozen=True)
class KnownShard:
    """The name, placement and replication progress of a shard, as seen by this peer."""

    name: str
    placement: ShardPlacement
    applied: int = 0
    """The last log index of the shard that this peer has applied, or 0 if this peer has no replica."""
    replica_count: int = 0
    """The desired number of voters, or 0 to use the same voters as the task shard."""


def known_shards(host: Host, registry: Registry) -> Iterator[KnownShard]:
    """Yield each existing shard, starting with the built-in ones.

    Raises:
        NotLeader: If this host is not a member of a cluster.
    """
    created = {item.shard for item in host.created_shards()}
    for shard, name in NAMES.items():
        status = host.status(shard)
        if status is not None or shard in created:
            yield _known(name, status, ShardPlacement())

    # The key-value shards that users have created
    placements = registry.placements()
    for shard, wanted in registry.shards().items():
        status = host.status(shard)
        if status is not None or shard in placements:
            placement = placements.get(shard, ShardPlacement())
            yield _known(wanted.name, status, placement, wanted.replica_count)


def _known(
    name: str, status: ReplicaStatus | None, placement: ShardPlacement, replica_count: int = 0
) -> KnownShard:
    """Return a description of a shard, preferably based on the status of this peer's replica.

    Args:
        name: The name of the shard.
        status: The status of the local replica, or None if this peer has no replica.
        placement: The shard's leader, voters and learners, as recorded in the cluster registry. This argument
            is used only if `status` is None.
        replica_count: The desired number of voters, or 0 to use the same voters as the shard that stores the
            tasks.
    """
    if status is None:
        return KnownShard(name, placement, replica_count=replica_count)

    leader = status.leader_member
    leader_name = "" if leader is None else leader.name
    placement = describe_placement(status.membership, leader_name)
    return KnownShard(name, placement, status.applied, replica_count)


def describe_membership_problems(divergence: DivergenceMonitor) -> dict[str, str]:
    """Describe each built-in shard that stays different from its intended membership, by shard name.

    Each description continues a sentence that starts with the shard, and ends with the remedy.
    """
    problems: dict[str, str] = {}
    for shard, differences in divergence.check().items():
        problems[NAMES[shard]] = (
            f"differs from its intended membership: {'; '.join(differences)}. Start or remove any "
            "unreachable peer, or else run `z4t leader move`. If that does not help, remove the named peer "
            "and add it again"
        )
    return problems


def shard_names(registry: Registry) -> dict[ShardId, str]:
    return NAMES | {shard: wanted.name for shard, wanted in registry.desired_state().shards.items()}


def format_backup_name(shard: ShardId, name: str) -> str:
    """Return the name under which the state file `name` of `shard` is stored in a backup."""
    return name if shard == TASKS else f"{_OTHERS}{shard}.{name}"


def parse_backup_name(file: str) -> tuple[ShardId, str]:
    """Return the shard that a file in a backup belongs to, and the file's original name.

    This function is the inverse of `format_backup_name`.
    """
    if not file.startswith(_OTHERS):
        return TASKS, file
    shard, _, name = file.removeprefix(_OTHERS).partition(".")
    return ShardId(int(shard)), name
