"""The CheckState RPC, which hashes a peer's state so that it can be compared with that of other peers."""

import asyncio
import shutil
import threading
from hashlib import blake2b
from pathlib import Path
from typing import Final

from grpc import StatusCode

from raftcore import RaftError, ShardId, StorageError, Store
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.server.cluster.shards import shard_names
from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.methods import Context, Methods
from z4sql.server.services.backups import used_shards
from z4sql.server.services.context import ServiceContext

_APPLIED_WAIT_S: Final = 5.0
"""Maximum time to wait until the requested log index has been applied, in seconds."""
_APPLIED_POLL_S: Final = 0.02


class StateCheck:
    """The handler of the CheckState RPC, which hashes this peer's data for comparison with other peers.

    Calls run one at a time, in a thread. Temporary checkpoints are created in `directory`, which must be on
    the same file system as the peer's state.
    """

    def __init__(self, context: ServiceContext, directory: Path) -> None:
        self._name = context.name
        self._host = context.host
        self._state = context.state
        self._registry = context.registry
        self._directory = directory
        self._hash_lock = asyncio.Lock()

    def register(self, methods: Methods) -> None:
        methods.add(Rpc.CHECK_STATE, self.check_state)

    async def check_state(self, request: pb.CheckStateRequest, context: Context) -> pb.CheckStateResponse:
        """Wait until the requested index is applied, and return a hash of each shard's state.

        Raises:
            CallError: UNAVAILABLE if this peer has no state or does not reach the index in time, or DATA_LOSS
                if the state cannot be read.
        """
        await self._wait_applied(request.applied_index, context.time_remaining())

        async with self._hash_lock:
            reader = self._state.reader()
            if reader is None:
                raise _unavailable(f"{self._name} is not a member of a cluster")

            canceled = threading.Event()
            try:
                applied, state_hash = await asyncio.to_thread(reader.hashed_state, canceled=canceled)
            except StorageError as error:
                raise CallError(
                    StatusCode.DATA_LOSS,
                    f"cannot read the state of {self._name}: {error}",
                    reason="STORAGE_ERROR",
                ) from None
            finally:
                # A large state takes minutes, so the threads of canceled calls would accumulate.
                canceled.set()

            response = pb.CheckStateResponse(
                server_id=self._name, applied_index=applied, state_hash=state_hash
            )
            try:
                for shard in used_shards(self._host):
                    response.shards.append(await self._hash_shard(shard))
            except RaftError as error:
                raise _unavailable(f"cannot read all shards on {self._name}: {error}") from None

        return response

    async def _hash_shard(self, shard: ShardId) -> pb.ShardState:
        """Hash a key-value shard, using a temporary checkpoint so that concurrent writes do not interfere."""
        copy = self._directory / f"check-{shard}"
        try:
            applied = await self._host.checkpoint(copy, shard)
            state_hash = await asyncio.to_thread(_hash_store, copy)
        finally:
            await asyncio.to_thread(shutil.rmtree, copy, ignore_errors=True)

        name = shard_names(self._registry).get(shard, f"shard {shard}")
        return pb.ShardState(name=name, applied_index=applied, state_hash=state_hash)

    async def _wait_applied(self, index: int, left_s: float | None) -> None:
        timeout_s = _APPLIED_WAIT_S if left_s is None else min(_APPLIED_WAIT_S, left_s / 2)
        try:
            async with asyncio.timeout(timeout_s):
                while self._state.applied_index() < index:  # noqa: ASYNC110 - this call is rare
                    await asyncio.sleep(_APPLIED_POLL_S)
        except TimeoutError:
            raise _unavailable(
                f"timed out waiting for {self._name} to apply index {index} (applied: "
                f"{self._state.applied_index()}). The peer may be disconnected or still catching up"
            ) from None


def _hash_store(directory: Path) -> str:
    """Hash every key and value of the store in `directory`. This blocks, so run it in a thread.

    Raises:
        StorageError: If the store cannot be read.
    """
    digest = blake2b(digest_size=16)
    store = Store.open(directory, wal=False, read_only=True)
    try:
        for key, value in store.scan(b"", b"\xff"):
            # The lengths keep different keys and values from having the same concatenation.
            digest.update(len(key).to_bytes(4, "big") + key + len(value).to_bytes(4, "big") + value)
    finally:
        store.close()
    return digest.hexdigest()


def _unavailable(message: str) -> CallError:
    return CallError(StatusCode.UNAVAILABLE, message, reason="NOT_APPLIED")
