"""A standalone key-value node, which combines a raftcore host, a `KvShard` and a gRPC service.

Clients use the same address as the other members, so a follower can redirect them to the leader.
"""

from collections.abc import AsyncIterator
from contextlib import aclosing
from dataclasses import replace
from typing import Any

import grpc

import raftcore as raft
from raftcore import RaftError
from raftcore.kv._pb import kv_pb2 as pb
from raftcore.kv.errors import BadRequest, Unavailable, failure
from raftcore.kv.shard import MAX_STORE_BYTES, KvShard


class KvNode:
    """A node that serves key-value requests. Call all methods on the event loop that started it."""

    def __init__(
        self, config: raft.HostConfig, *, in_memory: bool = False, max_bytes: int = MAX_STORE_BYTES
    ) -> None:
        """Create a node whose state is stored next to ``config.data_dir``.

        ``max_bytes`` limits the total size of the keys and values.
        """
        directory = config.data_dir.parent
        table = raft.MemoryTable if in_memory else raft.RocksTable
        self.host = raft.Host(
            replace(config, services=(service(self),)),
            lambda shard, node: KvShard.machine(directory, shard, node, table),
        )
        self.store = KvShard(self.host, max_bytes=max_bytes)

    async def start(self, bootstrap: bool) -> None:
        """Start the host and the store. If ``bootstrap`` is set, a new node forms a new cluster.

        Raises:
            StorageError: If `Host.start` cannot open the stored data.
            OSError: If an operating system call in `Host.start` fails.
        """
        await self.host.start(bootstrap)
        self.store.start()

    async def stop(self) -> None:
        await self.store.stop()
        await self.host.stop()

    def check_cluster(self, cluster_id: str) -> None:
        """Reject a request that is intended for another cluster.

        Raises:
            Unavailable: `cluster_id` is not empty and is not the ID of this node's cluster.
        """
        if cluster_id not in ("", self.host.cluster_id):
            raise Unavailable(
                f"the request is for cluster {cluster_id[:64]!r}, but this node belongs to cluster "
                f"{self.host.cluster_id!r}"
            )

    async def execute(self, request: pb.Request, timeout_s: float) -> pb.Response:
        """Execute a client's request and return the response.

        Raises:
            KvError: If the request failed and nothing was changed. See `raftcore.kv.errors`.
            OutcomeUnknown: If the request may or may not have been applied.
        """
        match request.WhichOneof("request"):
            case "write":
                return pb.Response(result=await self.store.write(request.write, timeout_s))
            case "get":
                item = await self.store.get(request.get.key, timeout_s, stale=request.get.stale)
                items = () if item is None else (item,)
                return pb.Response(items=pb.Items(items=items))
            case "scan":
                scan = request.scan
                found = await self.store.scan(
                    scan.prefix, scan.limit, scan.after, timeout_s, stale=scan.stale
                )
                return pb.Response(items=found)
            case "change":
                await self._change(request.change, timeout_s)
                return pb.Response(done=pb.Done())
            case "info":
                return pb.Response(info=self._info())
            case _:
                raise BadRequest("the request is empty or has an unknown type")

    async def _change(self, change: pb.ChangeMembers, timeout_s: float) -> None:
        host = self.host
        name = change.name
        address = change.address
        if change.action.startswith("add-") and (not name or ":" not in address):
            raise BadRequest(f"address: expected a node name and host:port, got {name!r} and {address!r}")

        try:
            match change.action:
                case "add-node":
                    await host.add_member(name, address, timeout_s)
                case "add-learner":
                    await host.add_learner(name, address, timeout_s)
                case "promote":
                    await host.promote_member(name, timeout_s)
                case "remove-node":
                    await host.remove_member(name, timeout_s)
                case "transfer":
                    await host.transfer_leadership(name or None, timeout_s)
                case unknown:
                    raise BadRequest(f"action: unknown action {unknown!r}")
        except RaftError as error:
            raise self.store.translate_error(error) from None

    def _info(self) -> pb.Info:
        info = pb.Info(name=self.host.config.name)
        status = self.host.status()
        if status is None:
            return info

        info.id = status.node
        info.leader_id = status.leader
        info.term = status.term
        info.applied = status.applied
        for member in status.membership.members:
            is_voter = member.id in status.membership.voters
            info.peers.add(id=member.id, name=member.name, address=member.address, voter=is_voter)
        return info


SERVICE = "raftcore.kv.KeyValue"
CALL = f"/{SERVICE}/Call"
WATCH = f"/{SERVICE}/Watch"
_TIMEOUT_S = 5.0


def service(node: KvNode) -> Any:
    """Return the gRPC handler for the two methods in `kv.proto`.

    Errors are returned in the response message instead of as a gRPC status.
    """

    async def call(request: pb.Request, context: Any) -> pb.Response:
        remaining_s = context.time_remaining()
        # Time out early, so that the error response arrives before the client's deadline.
        timeout_s = _TIMEOUT_S if remaining_s is None else 0.9 * remaining_s
        try:
            node.check_cluster(request.cluster_id)
            response = await node.execute(request, timeout_s)
        except RaftError as error:
            response = pb.Response(failure=failure(error))
        response.cluster_id = node.host.cluster_id
        return response

    async def watch(request: pb.WatchRequest, _context: Any) -> AsyncIterator[pb.Response]:
        try:
            node.check_cluster(request.cluster_id)
            async with aclosing(node.store.watch(request.prefix, request.from_index, _TIMEOUT_S)) as watching:
                async for changes in watching:
                    yield pb.Response(changes=changes, cluster_id=node.host.cluster_id)
        except RaftError as error:
            yield pb.Response(failure=failure(error))

    to_bytes = pb.Response.SerializeToString
    handlers = {
        "Call": grpc.unary_unary_rpc_method_handler(call, pb.Request.FromString, to_bytes),
        "Watch": grpc.unary_stream_rpc_method_handler(watch, pb.WatchRequest.FromString, to_bytes),
    }
    return grpc.method_handlers_generic_handler(SERVICE, handlers)
