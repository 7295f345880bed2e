"""The interface between a host and its transport, and what hosts tell each other beside Raft's messages."""

from __future__ import annotations

import hmac
import json
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Protocol

from raftcore.core.errors import RaftError
from raftcore.core.messages import Message
from raftcore.core.types import NO_NODE, NodeId, ShardId


class Unreachable(RaftError):
    """Nobody answered at that address in time."""


class PeerRefused(RaftError):
    """The other host answered, and said no."""


@dataclass(slots=True, frozen=True)
class HostInfo:
    """Describes the host at an address. ``cluster_id`` is empty if the host belongs to no cluster."""

    name: str
    cluster_id: str
    address: str = ""
    """Where it says that others reach it."""
    process: str = ""
    """Another one each time that it starts."""
    version: int = 0
    """The newest of the application's versions that it knows."""
    join: tuple[str, ...] = ()
    """Where it was told to look for a cluster."""
    has_seed: bool = False
    """Whether it holds a state that came from elsewhere, to form a cluster with."""
    leader: str = ""
    """The address of the leader, as far as it knows one."""
    former_cluster_ids: tuple[str, ...] = ()
    """The clusters whose state its own goes on with..."""
    replaced_cluster_ids: tuple[str, ...] = ()
    """...and those of them in whose place it does so: a copy of a cluster ends nobody."""
    is_removed: bool = False
    """Whether its cluster goes on without it."""
    commit: int = 0
    """Up to which entry its log is committed."""
    replica: NodeId = NO_NODE
    members: tuple[NodeId, ...] = ()
    """The replicas of the newest membership that it knows to be committed..."""
    members_index: int = 0
    """...by this entry."""
    found: tuple[tuple[NodeId, str], ...] = ()
    """Members that it reaches elsewhere than the membership says."""
    replicas: tuple[tuple[ShardId, NodeId], ...] = ()
    """Of all shards, those that run there."""
    is_reader: bool = False
    """Whether it is never to vote."""
    has_namesake: bool = False
    """Whether it wants to join, and has met a member that has its name of late."""

    def knows_removed(self, replica: NodeId) -> bool:
        """Whether it knows that a replica of its cluster was removed.

        Ids are indexes of entries and never come again: a committed membership behind the entry that added
        the replica has it, or it is gone for ever.
        """
        return bool(self.members) and replica not in self.members and replica <= self.members_index


@dataclass(slots=True, frozen=True)
class JoinRequest:
    """What a host asks a leader for: to vote in the cluster, as ``name``, reached at ``address``."""

    name: str
    address: str
    process: str
    """As in its `HostInfo`: who answers at the address must be who asks."""
    node: NodeId
    """Its replica; 0 while it has none."""
    proof: str
    """That it knows the cluster's secret, see `signed`."""

    def signed(self, secret: str) -> JoinRequest:
        """This request with its proof, which tells nobody the secret."""
        said = json.dumps([self.name, self.address, self.process, self.node])
        return replace(self, proof=hmac.new(secret.encode(), said.encode(), "sha256").hexdigest())


@dataclass(slots=True, frozen=True)
class Invitation:
    """What a leader's host tells a newcomer before it sends it anything else."""

    cluster_id: str
    shard: ShardId
    node: NodeId
    name: str
    former_cluster_ids: tuple[str, ...] = ()
    """These two as in `HostInfo`: all members are to know, for any of them may be lost."""
    replaced_cluster_ids: tuple[str, ...] = ()


@dataclass(slots=True, frozen=True)
class MembershipClaim:
    """A host of another cluster took this one, by its name, for a member of that cluster."""

    cluster_id: str
    name: str
    address: str
    """Of the host that said so, like ``name``."""


@dataclass(slots=True)
class TransportCounts:
    """What happened since the start; for metrics."""

    frames_sent: int = 0
    bytes_sent: int = 0
    frames_received: int = 0
    bytes_received: int = 0
    messages_dropped: int = 0
    streams_refused: int = 0
    frames_refused: int = 0


class Receiver(Protocol):
    """The host behind a transport. Every method is called on its loop."""

    def receive(self, messages: Sequence[Message], source: str) -> None:
        """Messages of one frame, from the host whose advertised address is ``source``."""
        ...

    def met(self, name: str, address: str) -> None:
        """A host of the same cluster has called, and says that it is reached at ``address``."""
        ...

    def unreachable(self, address: str) -> None:
        """Something sent to ``address`` was lost, or nobody is there."""
        ...

    def hello(self) -> HostInfo: ...

    def name_of(self, address: str) -> str:
        """What the member at ``address`` is called; empty when no membership known here has one there."""
        ...

    def claimed(self, claim: MembershipClaim) -> None:
        """A connection was refused whose other end counts on this host for another cluster."""
        ...

    def time_asked(self, question: bytes) -> bytes:
        """The answer to a question about the time. :raises ValueError: it is none."""
        ...

    async def called(self, method: str, request: bytes) -> bytes:
        """What the application answers a host of the cluster. :raises PeerRefused: saying why not."""
        ...

    async def invited(self, invitation: Invitation) -> None:
        """Join a cluster; durable on return. :raises PeerRefused: saying why."""
        ...

    async def asked_to_join(self, request: JoinRequest) -> None:
        """Let a host into the cluster, or go on with that. :raises PeerRefused: saying why not."""
        ...
