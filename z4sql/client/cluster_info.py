"""The data classes that describe a cluster, its members and its shards."""

from dataclasses import dataclass

from z4sql.proto import z4_pb2 as pb


@dataclass(slots=True, frozen=True)
class Member:
    """A peer that is a member of the cluster.

    Attributes:
        id: The name of the peer.
        address: The address at which other peers reach it.
        service_address: The address at which clients reach it.
        sql_address: The address at which SQL clients reach it.
        voter: True for a voter, and False for a learner.
        version: The z4 release that the peer reported at startup.
    """

    id: str
    address: str
    service_address: str
    sql_address: str
    voter: bool
    version: str


@dataclass(slots=True, frozen=True)
class Shard:
    """A shard and the peers that have a replica of it.

    Attributes:
        name: The name of the shard.
        leader_id: The name of its leader, or an empty string if the responding peer has no contact with one.
        member_ids: The names of its voters.
        learner_ids: The names of its learners.
    """

    name: str
    leader_id: str
    member_ids: tuple[str, ...]
    learner_ids: tuple[str, ...]


@dataclass(slots=True, frozen=True)
class ClusterInfo:
    """One peer's view of its cluster. The RPC ``GetClusterInfo`` also returns diagnostic details.

    Attributes:
        server_id: The name of the responding peer.
        cluster_id: The ID of the cluster.
        leader_id: The name of the leader, or an empty string if there is none.
        leader_service_address: The address at which clients reach the leader, or an empty string.
        term: The current Raft term.
        commit_index: The index of the last log entry that the peer knows to be committed.
        applied_index: The index of the last log entry that the peer has applied.
        version: The z4 release of the responding peer.
        cluster_version: The active cluster version.
        members: The members of the cluster.
        shards: The shards that the responding peer knows.
    """

    server_id: str
    cluster_id: str
    leader_id: str
    leader_service_address: str
    term: int
    commit_index: int
    applied_index: int
    version: str
    cluster_version: int
    members: tuple[Member, ...]
    shards: tuple[Shard, ...]

    @classmethod
    def _from_message(cls, message: pb.ClusterInfo) -> ClusterInfo:
        return cls(
            server_id=message.server_id,
            cluster_id=message.cluster_id,
            leader_id=message.leader_id,
            leader_service_address=message.leader_service_address,
            term=message.term,
            commit_index=message.commit_index,
            applied_index=message.applied_index,
            version=message.version,
            cluster_version=message.cluster_version,
            members=tuple(
                Member(
                    peer.id, peer.address, peer.service_address, peer.sql_address, peer.voter, peer.version
                )
                for peer in message.members
            ),
            shards=tuple(
                Shard(shard.name, shard.leader_id, tuple(shard.member_ids), tuple(shard.learner_ids))
                for shard in message.shards
            ),
        )
