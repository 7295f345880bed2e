"""Fault injection, which makes a peer drop or delay messages or reject its clients on request.

Each peer keeps its faults in memory, so a restart clears them. Fault injection must be enabled explicitly,
and cannot be combined with an access file or certificates.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

import grpc
import structlog
from google.protobuf.empty_pb2 import Empty
from grpc import StatusCode

from raftcore import Host, LinkFault
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.server.rpc.auth import FORWARDED
from z4sql.server.rpc.errors import CallError, invalid
from z4sql.server.rpc.forwarding import Leadership, is_forwarded, time_left_s
from z4sql.server.rpc.methods import CallHeaders, Context, Methods

_ADMIN: Final = "/z4.Admin/"
"""Path prefix of the Admin RPCs. Injected faults never reject them, so that faults can always be cleared."""
_REMIND_S: Final = 60.0
_MAX_DELAY_MS: Final = 60_000
_OTHERS: Final = "all other peers"

_log = structlog.get_logger()


class FaultSwitches:
    """Handles the SetFaults RPC, and tracks the faults that have been injected into this peer for testing.

    Faults can be injected into this peer only if `is_enabled` is True.
    """

    def __init__(self, host: Host, leadership: Leadership, *, is_enabled: bool) -> None:
        self._host = host
        self._leadership = leadership
        self._name = host.config.name
        self._is_enabled = is_enabled
        self._links: dict[str, str] = {}
        """A description of the network fault between this peer and each other peer, by peer ID."""
        self._rejects_clients = False
        self._reminder: asyncio.TimerHandle | None = None
        self._methods: Methods

    def register(self, methods: Methods) -> None:
        self._methods = methods
        methods.fault = self.find_rejection
        methods.add(Rpc.SET_FAULTS, self.set_faults)

    def describe(self) -> Sequence[str]:
        """Return a human-readable description of each fault that is active on this peer."""
        faults = [f"{description} {other}" for other, description in sorted(self._links.items())]
        if self._rejects_clients:
            return (*faults, "rejecting client requests")
        return faults

    def find_rejection(self, path: str, headers: CallHeaders) -> CallError | None:
        """Return the injected error for a call of `path`, or None. Admin and forwarded calls are exempt."""
        if not self._rejects_clients or path.startswith(_ADMIN) or is_forwarded(headers):
            return None
        return CallError(
            StatusCode.UNAVAILABLE,
            f"{self._name} is rejecting client requests because of an injected fault. Run `z4t fault clear` "
            "to clear it",
            reason="FAULT_INJECTED",
        )

    async def set_faults(self, request: pb.SetFaultsRequest, context: Context) -> Empty:
        """Inject or clear faults on the peer ``member_id``, or on all peers if it is empty."""
        targets_this_peer = is_forwarded(context) or request.member_id in ("", self._name)
        if targets_this_peer and not self._is_enabled:
            raise CallError(
                StatusCode.FAILED_PRECONDITION,
                f"fault injection is disabled on {self._name}. To enable it on a test cluster, set "
                "Z4_FAULT_INJECTION=true",
                reason="FAULT_INJECTION_DISABLED",
            )

        _check_fault(request)
        members = self._members()
        _check_peers(request, members)

        if not targets_this_peer:
            await self._forward(request, request.member_id, time_left_s(context))
            return Empty()

        self._set(request, members)

        # The peer that the client has called distributes a request for all peers.
        if not is_forwarded(context) and not request.member_id:
            others = [name for name in members if name != self._name]
            calls = [self._forward(request, name, time_left_s(context)) for name in others]
            # A peer that is down starts without faults, so its error does not matter.
            await asyncio.gather(*calls, return_exceptions=True)
        return Empty()

    def _members(self) -> dict[str, str]:
        """Return the peer address of each member, by name."""
        status = self._host.status()
        members = () if status is None else status.membership.members
        return {member.name: member.address for member in members}

    async def _forward(self, request: pb.SetFaultsRequest, name: str, timeout_s: float) -> None:
        """Forward `request` to the peer `name`.

        Raises:
            CallError: The error that the peer returned, or UNAVAILABLE if its address is not known yet.
        """
        channel = self._leadership.channel_to(name)
        if channel is None:
            raise CallError(
                StatusCode.UNAVAILABLE,
                f"{name} has not registered its address yet. Check that it is running, and retry",
                reason="NOT_REGISTERED",
            )

        call = channel.unary_unary(Rpc.SET_FAULTS)
        try:
            await call(request.SerializeToString(), timeout=timeout_s, metadata=((FORWARDED, "1"),))
        except grpc.aio.AioRpcError as error:
            raise CallError.from_forwarded(error) from None

    def _set(self, request: pb.SetFaultsRequest, members: dict[str, str]) -> None:
        """Apply the fault of `request` to this peer, or clear all faults if it has none."""
        match request.WhichOneof("fault"):
            case "drop":
                self._set_link_fault(request, members, "disconnected from", is_dropping=True)
            case "delay_ms":
                description = f"{request.delay_ms} ms delay to and from"
                self._set_link_fault(request, members, description, is_dropping=False)
            case "refuse_clients":
                self._rejects_clients = True
                self._methods.end_streams()
            case _:
                self._host.faults.clear()
                self._links.clear()
                self._rejects_clients = False

        if self._reminder is not None:
            self._reminder.cancel()
            self._reminder = None

        if self.describe():
            self._log_periodically()
        else:
            _log.warning("faults_cleared", peer=self._name)

    def _set_link_fault(
        self, request: pb.SetFaultsRequest, members: dict[str, str], description: str, *, is_dropping: bool
    ) -> None:
        """Disturb the link to the peer ``other_id``, or the links to all peers if it is empty."""
        fault = LinkFault(is_dropping, request.delay_ms / 1000)
        if request.other_id:
            self._host.faults.set(fault, members[request.other_id])
            self._links[request.other_id] = description
        else:
            self._host.faults.set(fault, None)
            self._links.clear()
            self._links[_OTHERS] = description

    def _log_periodically(self) -> None:
        """Log the active faults now and every minute, so that they are not mistaken for real failures."""
        _log.warning(
            "faults_injected", peer=self._name, faults=list(self.describe()), remedy="z4t fault clear"
        )
        self._reminder = asyncio.get_running_loop().call_later(_REMIND_S, self._log_periodically)


def _check_fault(request: pb.SetFaultsRequest) -> None:
    """Raise INVALID_ARGUMENT if the fault has an invalid value, or is between a peer and itself."""
    if request.HasField("delay_ms") and not 0 < request.delay_ms <= _MAX_DELAY_MS:
        raise invalid("delay_ms", f"must be between 1 and {_MAX_DELAY_MS}")

    field = request.WhichOneof("fault")
    if field is not None and not getattr(request, field):
        raise invalid(field, "must be true if it is set. To clear all faults, send a request without a fault")

    if request.other_id and request.other_id == request.member_id:
        raise invalid("other_id", "must be different from member_id")


def _check_peers(request: pb.SetFaultsRequest, members: dict[str, str]) -> None:
    """Raise NOT_FOUND if the request names a peer that is not a member."""
    for field, name in (("member_id", request.member_id), ("other_id", request.other_id)):
        if name and name not in members:
            raise CallError(
                StatusCode.NOT_FOUND,
                f"{field}: unknown peer {name!r} (members: {', '.join(sorted(members))})",
                reason="UNKNOWN_MEMBER",
            )
