"""Handles join requests on the leader.

The requesting host is either new, or a member that has lost its data and needs a new replica.
"""

import asyncio
import hmac

import structlog

from raftcore.core.errors import MembershipError, NotLeader, RaftError
from raftcore.core.types import Member
from raftcore.host.context import NAME_RESERVATION_US, HostContext
from raftcore.host.jobs import JobGuard
from raftcore.host.members import Members
from raftcore.transport.base import HostInfo, JoinRequest, PeerRejected, Unreachable
from raftcore.transport.grpc_transport import Reminders

log = structlog.get_logger()

_RESPONSE_TIMEOUT_S = 5.0
"""How long a join request waits for its result, in seconds. Admission then continues in the background."""
_PROBE_TIMEOUT_S = 2.0
_NO_PROGRESS_TIMEOUT_S = 60.0
"""How long a joining host may make no progress before the leader gives up, in seconds.

The host may then send a new join request.
"""
_MAX_CONCURRENT_ADMISSIONS = 16
_MAX_NAME_CONFLICTS = 1_000


class HostAdmission:
    """The leader's handler of join requests. Repeated requests from one process share one asyncio task."""

    def __init__(self, context: HostContext, members: Members) -> None:
        self._context = context
        self._members = members
        self._guard = JobGuard("admission")
        self._tasks: dict[str, asyncio.Task[None]] = {}
        """The asyncio task for each join request in progress, by the process ID of the joining host."""
        self._name_conflicts: set[str] = set()
        """The process IDs of joining hosts whose name was already in use by a running member."""
        self._reminders = Reminders()

    async def requested(self, request: JoinRequest) -> None:
        """Add the requesting host to the cluster as a voter or a learner.

        This method waits at most `_RESPONSE_TIMEOUT_S` seconds. The admission may continue after it returns.

        Raises:
            PeerRejected: If the request is not authenticated, too many hosts are joining, or the admission
                fails. The message gives the reason.
        """
        proofs = [request.signed(secret).proof for secret in self._context.config.secrets()]
        if not any(hmac.compare_digest(proof, request.proof) for proof in proofs):
            raise PeerRejected(f"cannot admit {request.name}: its cluster secret does not match")

        task = self._tasks.get(request.process)
        if task is None:
            if len(self._tasks) >= _MAX_CONCURRENT_ADMISSIONS:
                raise PeerRejected(
                    f"too many peers are joining (limit: {_MAX_CONCURRENT_ADMISSIONS}); retry later"
                )
            task = asyncio.create_task(self._admit(request), name=f"admit {request.name}")
            self._tasks[request.process] = task
            task.add_done_callback(self._on_task_done)

        # A timeout of `wait` does not cancel the task.
        await asyncio.wait([task], timeout=_RESPONSE_TIMEOUT_S)
        if task.done() and not task.cancelled():
            error = task.exception()
            if error is not None:
                raise PeerRejected(str(error)) from error

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled():
            with self._guard:
                task.result()
        self._tasks = {process: other for process, other in self._tasks.items() if other is not task}

    async def stop(self) -> None:
        """Cancel all admissions in progress. The joining hosts will retry with the next leader."""
        tasks = list(self._tasks.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _admit(self, request: JoinRequest) -> None:
        """Add the requesting host to the cluster, or promote it if it is already a learner.

        If the host has lost its data and its old replica is still a member, remove that replica first.

        Raises:
            RaftError: If the host was not admitted.
        """
        members = self._members
        name = request.name
        try:
            previous = self._member(name)
            found = await self._check_reachable(request)
            if previous is not None and previous.id != request.node:
                await self._check_stopped(previous, request, found)
                # The host has lost that replica's votes and log, so it must never vote with that ID again.
                await members.remove(name, _NO_PROGRESS_TIMEOUT_S)
                previous = None

            has_enough_voters = self._context.policy.has_enough_voters()
            if previous is None:
                await members.add(name, request.address, _NO_PROGRESS_TIMEOUT_S, voter=not has_enough_voters)
            elif not has_enough_voters and not found.is_reader:
                # The leader that added it was deposed before it could promote it.
                await members.promote(name, _NO_PROGRESS_TIMEOUT_S)
        except RaftError as error:
            if self._reminders.is_due(f"{name} {request.address} {error}"):
                log.info("join_request_rejected", member=name, address=request.address, reason=str(error))
            raise

    def _member(self, name: str) -> Member | None:
        """Return the member with the given name, or None if there is none.

        Raises:
            NotLeader: If this host is not the leader.
        """
        status = self._context.status()
        if status is None or status.leader != status.node:
            raise NotLeader
        return next((member for member in status.membership.members if member.name == name), None)

    async def _check_reachable(self, request: JoinRequest) -> HostInfo:
        """Verify that the requesting host is reachable at its advertised address, and return its info.

        Raises:
            MembershipError: If the address is unreachable, or a different process responds there.
        """
        try:
            found = await self._context.transport.hello(request.address, _PROBE_TIMEOUT_S)
        except (Unreachable, PeerRejected) as error:
            raise MembershipError(f"the leader cannot reach {request.name}: {error}") from error
        if found.process != request.process:
            raise MembershipError(
                f"the leader reached a different process ({found.name}) at {request.address}. Configure "
                f"{request.name} with the address at which other peers can reach it"
            )
        return found

    async def _check_stopped(self, previous: Member, request: JoinRequest, found: HostInfo) -> None:
        """Verify that the member ``previous`` has stopped, so that a joining host may take over its name.

        Raises:
            MembershipError: If the member is still responding at another address, or may only be restarting.
        """
        if previous.address == request.address:
            return

        is_reachable = self._members.is_reachable(previous.id)
        # If that member was the leader then, only the requesting host knows of the earlier name conflict.
        had_conflict = found.has_namesake or request.process in self._name_conflicts
        if is_reachable and await self._is_responding(previous, request):
            if len(self._name_conflicts) >= _MAX_NAME_CONFLICTS:
                self._name_conflicts.clear()
            self._name_conflicts.add(request.process)

        if is_reachable:
            state = "is running"
        elif had_conflict and self._members.contact_gap_us(previous.id) < NAME_RESERVATION_US:
            state = "was running less than 10 minutes ago"
        else:
            return
        raise MembershipError(
            f"duplicate peer name: member {previous.name} {state} at {previous.address}. "
            f"Give the peer at {request.address} a unique name"
        )

    async def _is_responding(self, member: Member, request: JoinRequest) -> bool:
        """Return True if ``member`` responds at its address now.

        Recent contact is not enough. The member may have died since, and the requesting host may have taken
        over its address.
        """
        try:
            found = await self._context.transport.hello(member.address, _PROBE_TIMEOUT_S)
        except Unreachable, PeerRejected:
            return False
        return found.name == member.name and found.process != request.process
