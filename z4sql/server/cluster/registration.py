"""Publishes this peer's addresses in the replicated state, where the other peers look them up."""

import asyncio
from typing import Final, Protocol

from google.protobuf.empty_pb2 import Empty

from raftcore import JobGuard
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.server.cluster.peer_state import PeerState
from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.forwarding import Forwarding
from z4sql.server.rpc.methods import Context, LocalCall
from z4sql.tasks.formats.model import MemberAddresses

REGISTER_PAUSE_S: Final = 0.1
"""Delay between two attempts to publish this peer's addresses, in seconds."""
REGISTERED_POLL_S: Final = 1.0
"""Interval at which a peer checks that its published addresses are still correct, in seconds."""
_TIMEOUT_S: Final = 2.0


class Registrar(Protocol):
    """The handler of RegisterMember, which `z4sql.server.services.admin.Admin` implements."""

    async def register_member(self, request: pb.MemberAddresses, context: Context) -> Empty: ...


class Registration:
    """Keeps this peer's addresses published in the replicated state, so that other peers can reach it.

    Whenever `state` does not contain the addresses in `own`, they are submitted through `registrar`.
    """

    def __init__(
        self, own: MemberAddresses, state: PeerState, forwarding: Forwarding, registrar: Registrar
    ) -> None:
        self._forwarding = forwarding
        self._own = own
        self._state = state
        self._registrar = registrar

    async def run(self) -> None:
        """Periodically check this peer's published addresses and republish them if needed, until cancelled.

        The loop continues after any error, because other peers cannot reach this peer without its addresses.
        Errors are expected while there is no leader and while a snapshot replaces the state.
        """
        guard = JobGuard("registration", CallError)
        while True:
            pause_s = REGISTER_PAUSE_S
            with guard:
                reader = self._state.reader()
                if reader is not None and reader.member(self._own.name) == self._own:
                    pause_s = REGISTERED_POLL_S
                else:
                    await self._register()
            await asyncio.sleep(pause_s)

    async def _register(self) -> None:
        request = pb.MemberAddresses(
            member_id=self._own.name,
            peer_address=self._own.peer_address,
            service_address=self._own.service_address,
            sql_address=self._own.sql_address,
            metrics_address=self._own.metrics_address,
            version=self._own.version,
        )
        async with asyncio.timeout(_TIMEOUT_S):
            await self._forwarding.run_on_leader(
                Rpc.REGISTER_MEMBER, self._registrar.register_member, request, LocalCall((), _TIMEOUT_S)
            )
