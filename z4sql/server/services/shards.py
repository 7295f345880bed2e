"""The Admin RPCs that create, place, query and delete key-value shards on a subset of the peers."""

import asyncio
import re
from dataclasses import replace
from typing import Final

from google.protobuf.empty_pb2 import Empty
from grpc import StatusCode

from raftcore import NotLeader, RaftError, ShardId
from raftcore.cluster.bus import Bus, CommandRejected
from raftcore.cluster.partial_shards import ShardPlacement
from raftcore.cluster.placement import MAX_SHARDS_PER_HOST, READER, ZONE, DesiredHost, DesiredShard
from raftcore.cluster.reconciler import Reconciler
from raftcore.kv._pb import kv_pb2 as kv
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.server.cluster.kv_stores import KvStores
from z4sql.server.cluster.shards import NAMES, REGISTRY
from z4sql.server.rpc.errors import CallError, from_raft, invalid, truncate
from z4sql.server.rpc.forwarding import limit_wait_s, time_left_s
from z4sql.server.rpc.messages import parse
from z4sql.server.rpc.methods import Context, Methods
from z4sql.server.services.context import ServiceContext

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")
_POLL_S: Final = 0.1
_MAX_POLLS: Final = 40
_MAX_VOTERS: Final = 7
"""Maximum number of voters in a shard. It is limited because every voter takes part in every write."""


class ShardCalls:
    """The handlers of the shard RPCs.

    Calls that change the placement of a shard run on the leader. Any peer handles the other calls.
    """

    def __init__(self, context: ServiceContext, reconciler: Reconciler, stores: KvStores, bus: Bus) -> None:
        self._host = context.host
        self._registry = context.registry
        self._reports = context.reports
        self._reconciler = reconciler
        self._stores = stores
        self._bus = bus

    def register(self, methods: Methods) -> None:
        methods.add(Rpc.CREATE_SHARD, self.create_shard)
        methods.add(Rpc.DELETE_SHARD, self.delete_shard)
        methods.add(Rpc.PLACE_REPLICA, self.place_replica)
        methods.add(Rpc.PROPOSE_TO_SHARD, self.propose)
        methods.add(Rpc.QUERY_SHARD, self.query)

    async def create_shard(self, request: pb.CreateShardRequest, context: Context) -> Empty:
        """Create a key-value shard, or change its placement if ``change`` is set.

        Creating a shard that already exists with the same settings succeeds.
        """
        _check_create_request(request)
        if request.change:
            return await self._change_shard(request, context)

        desired = DesiredShard(
            request.name, request.replicas, request.spread or ZONE, frozenset(request.tags)
        )
        await self._catch_up(context)

        shard = self._registry.shard(request.name)
        if shard is not None:
            # The request cannot specify replicas on particular peers, so the comparison ignores those.
            existing = self._registry.shards()[shard]
            settings = replace(existing, voters=frozenset(), readers=frozenset(), avoided=frozenset())
            if settings == desired:
                return Empty()
            raise CallError(
                StatusCode.ALREADY_EXISTS,
                f"name: shard {request.name!r} already exists with a different placement. Use `z4t shard "
                "set` to change it",
                reason="SHARD_EXISTS",
                field="name",
            )

        await self._find_hosts(desired)
        await self._registry.create_shard(desired, time_left_s(context))
        self._reconciler.wake()
        return Empty()

    async def _find_hosts(self, desired: DesiredShard) -> None:
        """Wait until at least one peer is eligible to host a replica of the shard `desired`.

        Waiting is necessary because a newly elected leader may not have contacted the other peers yet.

        Raises:
            CallError: FAILED_PRECONDITION if no peer becomes eligible.
        """
        for _ in range(_MAX_POLLS):
            if self._reconciler.count_eligible_hosts(desired):
                return
            await asyncio.sleep(_POLL_S)
        raise _no_eligible_peer(desired)

    async def _change_shard(self, request: pb.CreateShardRequest, context: Context) -> Empty:
        shard, previous = await self._find(request.name, "name", context)
        if request.replicas < len(previous.voters):
            raise invalid(
                "replicas",
                f"must be at least {len(previous.voters)}, because replicas were added explicitly on "
                f"{' and '.join(sorted(previous.voters))}. Run `z4t replica delete` first",
            )

        # Without tags in the request, the previous tags remain, unless `any_tags` clears them.
        tags = previous.tags
        if request.any_tags:
            tags = frozenset()
        elif request.tags:
            tags = frozenset(request.tags)

        spread = request.spread or previous.spread
        desired = replace(previous, replica_count=request.replicas, spread=spread, tags=tags)
        await self._registry.update_shard(shard, previous, desired, time_left_s(context))
        self._reconciler.wake()
        return Empty()

    async def delete_shard(self, request: pb.DeleteShardRequest, context: Context) -> Empty:
        await self._catch_up(context)
        if self._registry.is_deleted(request.name):
            # Succeed, because a client retries if it lost the response in a leader change.
            return Empty()

        shard, desired = await self._find(request.name, "name", context)
        await self._registry.delete_shard(shard, desired.name, time_left_s(context))
        self._reconciler.wake()
        return Empty()

    async def place_replica(self, request: pb.PlaceReplicaRequest, context: Context) -> Empty:
        """Add a replica of a shard on a specific peer, or remove that replica if ``undo`` is set."""
        shard, previous = await self._find(request.shard, "shard", context)
        name = request.member_id

        # An explicitly added replica can be removed even if its peer has left the cluster.
        status = self._host.status()
        removes_explicit = request.undo and name in previous.voters | previous.readers
        is_member = status is not None and any(each.name == name for each in status.membership.members)
        if status is None or not (removes_explicit or is_member):
            raise CallError(
                StatusCode.NOT_FOUND, f"member_id: unknown peer {name!r}", reason="UNKNOWN_MEMBER"
            )

        placement = self._reconciler.placements().get(shard, ShardPlacement())
        if request.undo:
            desired = _remove_replica(previous, name, placement)
        else:
            host = self._registry.desired_state().hosts.get(name, DesiredHost())
            desired = _add_replica(previous, name, host, placement, is_reader=request.reader)

        await self._registry.update_shard(shard, previous, desired, time_left_s(context))
        self._reconciler.wake()
        return Empty()

    async def propose(self, request: pb.ShardRequest, context: Context) -> pb.ShardResponse:
        """Propose a raw command to a key-value shard. This works on any peer, even one without a replica."""
        sets = _validate_sets(request.data)
        shard = await self._stores.find(request.shard)
        if sets:
            self._reports.check_disk_space(shard)

        try:
            result = await self._bus.propose(shard, request.data, limit_wait_s(time_left_s(context)))
        except RaftError as error:
            raise _convert_bus_error(error) from None
        return pb.ShardResponse(data=result)

    async def query(self, request: pb.ShardRequest, context: Context) -> pb.ShardResponse:
        """Run a raw query on a key-value shard. This works on any peer, even one without a replica."""
        shard = await self._stores.find(request.shard)
        try:
            result = await self._bus.query(
                shard, request.data, time_left_s(context), linearizable=not request.stale
            )
        except RaftError as error:
            raise _convert_bus_error(error) from None
        return pb.ShardResponse(data=result)

    async def _find(self, name: str, field: str, context: Context) -> tuple[ShardId, DesiredShard]:
        """Return the ID and desired placement of the user-created shard `name`.

        Raises:
            CallError: NOT_FOUND for the request field `field` if there is no such shard.
        """
        await self._catch_up(context)
        shard = self._registry.shard(name)
        if shard is None:
            hint = " (a built-in shard cannot be used here)" if name in NAMES.values() else ""
            raise CallError(
                StatusCode.NOT_FOUND,
                f"{field}: unknown shard {name!r}{hint}. Run `z4t shard list` to list the shards",
                reason="UNKNOWN_SHARD",
                field=field,
            )
        return shard, self._registry.shards()[shard]

    async def _catch_up(self, context: Context) -> None:
        """Wait until the local replica of the registry has applied all acknowledged writes.

        Raises:
            RaftError: If the registry does not exist yet or has no leader.
        """
        await self._host.barrier(time_left_s(context), REGISTRY)


def _check_create_request(request: pb.CreateShardRequest) -> None:
    """Raise INVALID_ARGUMENT if the name, the number of replicas or the tags are invalid."""
    if not _NAME.fullmatch(request.name):
        raise invalid(
            "name",
            "must be 1 to 64 letters, digits, underscores, periods or hyphens, and must start with a "
            "letter or digit",
        )
    if request.name in NAMES.values():
        raise invalid("name", f"{request.name!r} is reserved for a built-in shard")
    if not 1 <= request.replicas <= _MAX_VOTERS:
        raise invalid("replicas", f"must be between 1 and {_MAX_VOTERS}, got {request.replicas}")
    if request.tags and request.any_tags:
        raise invalid("any_tags", f"cannot be combined with tags ({', '.join(request.tags)})")


def _no_eligible_peer(desired: DesiredShard) -> CallError:
    if desired.tags:
        field = "tags"
        tag_filter = f" with the tags {', '.join(sorted(desired.tags))}"
    else:
        field = "name"
        tag_filter = ""

    return CallError(
        StatusCode.FAILED_PRECONDITION,
        f"{field}: no peer{tag_filter} is available for a replica. A peer can host at most "
        f"{MAX_SHARDS_PER_HOST} user-created shards",
        reason="NO_ELIGIBLE_PEER",
        field=field,
    )


def _add_replica(
    desired: DesiredShard, name: str, host: DesiredHost, placement: ShardPlacement, *, is_reader: bool
) -> DesiredShard:
    """Return a copy of the shard configuration `desired` that has an additional replica on the peer `name`.

    Raises:
        CallError: If the peer already has a replica with another role, or is not allowed to host this
            replica.
    """
    if name in desired.readers | desired.voters:
        has_requested_role = (name in desired.readers) == is_reader
        if has_requested_role:
            return desired
        raise invalid(
            "member_id", f"{name} already has a replica with a different role. Run `z4t replica delete` first"
        )

    if name in placement.voters:
        raise invalid("member_id", f"{name} already has a voting replica of {desired.name}")
    if host.is_draining:
        raise invalid(
            "member_id",
            f"cannot add a replica on {name} because it is draining. Run `z4t drain {name} --undo` first",
        )

    if is_reader:
        return replace(desired, readers=desired.readers | {name})

    if READER in host.tags:
        raise invalid("member_id", f"{name} is a reader and cannot host a voting replica. Pass --learner")
    if desired.replica_count == _MAX_VOTERS:
        raise invalid("shard", f"{desired.name} already has the maximum of {_MAX_VOTERS} voting replicas")
    return replace(
        desired,
        replica_count=desired.replica_count + 1,
        voters=desired.voters | {name},
        avoided=desired.avoided - {name},
    )


def _remove_replica(desired: DesiredShard, name: str, placement: ShardPlacement) -> DesiredShard:
    """Return a copy of the shard configuration `desired` without the replica on the peer `name`.

    Raises:
        CallError: If the replica was placed automatically. Only explicitly added replicas can be removed.
    """
    if name in desired.readers:
        return replace(desired, readers=desired.readers - {name})

    if name in desired.voters:
        # The replica count may have been lowered since. Keep at least 1, because 0 means a replica on every
        # peer.
        return replace(
            desired,
            replica_count=max(1, desired.replica_count - 1),
            voters=desired.voters - {name},
            avoided=desired.avoided | {name},
        )

    # The replica is already being removed, or the peer has no voting replica.
    if name in desired.avoided or name not in placement.voters:
        return desired
    raise invalid(
        "member_id",
        f"the replica of {desired.name} on {name} was placed automatically. Run `z4t drain {name}` to "
        "move all replicas off the peer",
    )


def _validate_sets(data: bytes) -> list[kv.Set]:
    """Validate an encoded key-value command, and return the operations in it that set a key.

    Key and lease names must be UTF-8, because the other APIs return them as strings.

    Raises:
        CallError: INVALID_ARGUMENT if the command is malformed or a name is not UTF-8.
    """
    command = parse(kv.Command, data)
    operations = command.batch.operations
    sets = [command.set] if command.HasField("set") else []
    sets += [item.set for item in operations if item.HasField("set")]

    names = [command.lease.name]
    names += [operation.key for operation in sets]
    names += [operation.lease for operation in sets]
    for name in names:
        try:
            name.decode()
        except UnicodeDecodeError:
            raise invalid("data", f"the name {truncate(repr(name))} is not valid UTF-8") from None

    return sets


def _convert_bus_error(error: RaftError) -> CallError:
    """Convert the Raft error of a raw shard command or query into the error for the client."""
    if isinstance(error, CommandRejected) and not isinstance(error, NotLeader):
        return invalid("data", str(error))
    return from_raft(error)
