"""Endpoints of the gRPC transport on loopback, and messages to send between them."""

from collections.abc import Sequence
from contextlib import asynccontextmanager

from raftcore.core.messages import Append, Heartbeat, Message
from raftcore.core.types import Entry, EntryKind
from raftcore.transport.base import HostInfo, Invitation, MembershipClaim, PeerRejected
from raftcore.transport.grpc_transport import GrpcTransport, GrpcTransportConfig
from tests.ports import free_address


class Endpoint:
    """A transport receiver that records every callback."""

    def __init__(self, cluster_id: str, name: str) -> None:
        self.cluster_id = cluster_id
        self.name = name
        self.received: list[tuple[Message, str]] = []
        self.frame_count = 0
        self.lost: list[str] = []
        self.invitations: list[Invitation] = []
        self.names: dict[str, str] = {}
        self.claims: list[MembershipClaim] = []
        self.callers: dict[str, str] = {}

    def receive(self, messages: Sequence[Message], source: str) -> None:
        self.frame_count += 1
        self.received.extend((message, source) for message in messages)

    def on_unreachable(self, address: str) -> None:
        self.lost.append(address)

    def hello(self) -> HostInfo:
        return HostInfo(self.name, self.cluster_id)

    def find_member_name(self, address: str) -> str:
        return self.names.get(address, "")

    def on_contact(self, name: str, address: str) -> None:
        self.callers[name] = address

    def on_membership_claim(self, claim: MembershipClaim) -> None:
        self.claims.append(claim)

    def on_time_request(self, question: bytes) -> bytes:
        if not question:
            raise ValueError("nothing was asked")
        return question[::-1]

    async def on_invitation(self, invitation: Invitation) -> None:
        if self.cluster_id not in ("", invitation.cluster_id):
            raise PeerRejected(f"{self.name} is of cluster {self.cluster_id}")
        self.invitations.append(invitation)


@asynccontextmanager
async def station(cluster_id: str, name: str, address: str | None = None, **settings):
    address = address or free_address()
    receiver = Endpoint(cluster_id, name)
    transport = GrpcTransport(GrpcTransportConfig(name=name, address=address, listen=address, **settings))
    await transport.start(receiver)
    try:
        yield transport, receiver, address
    finally:
        await transport.stop()


def heartbeat(commit: int) -> Heartbeat:
    return Heartbeat(1, 1, 2, 1, commit, 0)


def append(index: int, size: int = 10) -> Append:
    return Append(1, 1, 2, 1, index - 1, 1, 0, 0, [Entry(1, index, EntryKind.COMMANDS, b"x" * size)])
