"""The Admin RPCs that control which peers are voters and leaders, and that report planned replica changes."""

from contextlib import suppress
from datetime import timedelta
from typing import Final, assert_never

from google.protobuf.empty_pb2 import Empty
from grpc import StatusCode

from raftcore import MembershipError, RaftError
from raftcore.cluster.placement import (
    REPLACE_AFTER_US,
    AddReplica,
    CreateShard,
    DemoteReplica,
    EndReplica,
    MoveLeader,
    PromoteReplica,
    RelocateReplica,
    RemoveReplica,
    Step,
)
from raftcore.cluster.reconciler import Reconciler
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.server.cluster.shards import REGISTRY, TASKS, describe_membership_problems, shard_names
from z4sql.server.rpc.errors import CallError, invalid, no_leader
from z4sql.server.rpc.forwarding import time_left_s
from z4sql.server.rpc.methods import Context, Methods
from z4sql.server.services.context import ServiceContext
from z4sql.times import format_duration

_SECOND_US: Final = 1_000_000
_MAX_VOTERS: Final = 1_000
_CURRENT_S: Final = 1.0


class PlacementCalls:
    """The handlers of the placement RPCs. They run on the leader, which knows which peers are reachable."""

    def __init__(self, context: ServiceContext, reconciler: Reconciler) -> None:
        self._host = context.host
        self._registry = context.registry
        self._reconciler = reconciler

    def register(self, methods: Methods) -> None:
        methods.add(Rpc.GET_PLAN, self.get_plan)
        methods.add(Rpc.DRAIN_MEMBER, self.drain_member)
        methods.add(Rpc.SET_PLACEMENT, self.set_placement)

    async def get_plan(self, request: pb.GetPlanRequest, context: Context) -> pb.Plan:
        """Return the replica and leadership changes that the leader plans, and the obstacles to them."""
        with suppress(RaftError):
            # Include recent changes if possible. If the registry has no leader, use its last known state.
            await self._host.barrier(_CURRENT_S, REGISTRY)
        planned = await self._reconciler.plan()

        deferred_steps = []
        for name, left_us in planned.replaced_in_us.items():
            time_left = format_duration(timedelta(microseconds=left_us))
            deferred_steps.append(f"{name} is unreachable and will be replaced as a voter in {time_left}")

        desired = self._registry.desired_state()
        names = shard_names(self._registry)
        steps = [_describe_step(step, names.get(step.shard, f"shard {step.shard}")) for step in planned.steps]

        obstacles = list(planned.obstacles)
        for shard_name, problem in describe_membership_problems(self._reconciler.divergence).items():
            obstacles.append(f"shard {shard_name} {problem}")

        return pb.Plan(
            steps=steps,
            obstacles=obstacles,
            deferred_steps=deferred_steps,
            placement=pb.Placement(
                voters=desired.voters, replace_after_seconds=desired.replace_after_us // _SECOND_US
            ),
        )

    async def drain_member(self, request: pb.DrainMemberRequest, context: Context) -> Empty:
        """Mark a peer as draining, or remove that mark.

        A draining peer hands its Raft roles over to other peers.
        """
        self._check_registry()

        status = self._host.status()
        members = () if status is None else status.membership.members
        if all(member.name != request.member_id for member in members):
            raise CallError(
                StatusCode.NOT_FOUND,
                f"member_id: unknown peer {request.member_id!r}",
                reason="UNKNOWN_MEMBER",
            )

        try:
            if not request.undo:
                self._reconciler.check_drain(request.member_id)
            await self._registry.drain(
                request.member_id, is_draining=not request.undo, timeout_s=time_left_s(context)
            )
        except MembershipError as error:
            raise CallError(
                StatusCode.FAILED_PRECONDITION, f"member_id: {error}", reason="MEMBERSHIP_REJECTED"
            ) from None
        return Empty()

    async def set_placement(self, request: pb.Placement, context: Context) -> Empty:
        """Set the number of voters, and the time after which an unreachable voter is replaced."""
        if request.voters > _MAX_VOTERS:
            raise invalid("voters", f"must not exceed {_MAX_VOTERS}")
        self._check_registry()

        await self._registry.set_voters(
            voters=request.voters,
            replace_after_us=request.replace_after_seconds * _SECOND_US or REPLACE_AFTER_US,
            timeout_s=time_left_s(context),
        )
        return Empty()

    def _check_registry(self) -> None:
        """Raise a retryable `CallError` if a new or restored cluster has not started its registry yet."""
        if self._host.status(REGISTRY) is None:
            raise no_leader()


def _describe_step(step: Step, shard: str) -> str:
    match step:
        case MoveLeader(name, shard_id):
            if shard_id == TASKS:
                return f"transfer leadership to {name}"
            return f"transfer leadership of {shard} to {name}"
        case CreateShard(_, names):
            return f"create {shard} on {' and '.join(names) or 'every peer'}"
        case AddReplica(_, member, voter):
            return f"add {member.name} to {shard} as a {'voter' if voter else 'learner'}"
        case PromoteReplica(_, name):
            return f"promote {name} to voter in {shard}"
        case DemoteReplica(_, name):
            return f"demote {name} to learner in {shard}"
        case RemoveReplica(_, name):
            return f"remove {name} from {shard}"
        case EndReplica(_, name):
            return f"delete the replica of {shard} on {name}"
        case RelocateReplica(_, member):
            return f"update the address of {member.name} in {shard} to {member.address}"
        case _:
            assert_never(step)
