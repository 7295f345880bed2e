"""Admin/CheckState: hashes a peer's state at an index, to compare it with that of the others."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from hashlib import blake2b
from pathlib import Path
from typing import Final

from grpc import StatusCode

from raftcore import Host, RaftError, ShardId, StorageError, Store
from raftcore.cluster.registry import Registry
from z4sql.cluster.shards import names_of_shards
from z4sql.proto import z4_pb2 as pb
from z4sql.rpc.errors import CallError
from z4sql.rpc.messages import parse
from z4sql.rpc.methods import Context, Methods
from z4sql.services.backups import used_shards
from z4sql.tasks.reader import TaskReader

_APPLIED_WAIT_S: Final = 5.0
"""For the entry that a state is to be hashed at."""
_APPLIED_POLL_S: Final = 0.02


class StateCheck:
    """Handler of /z4.Admin/CheckState. Hashes in a thread, one call after the other."""

    def __init__(
        self,
        host: Host,
        directory: Path,
        name: str,
        registry: Registry,
        *,
        reader: Callable[[], TaskReader | None],
        applied_index: Callable[[], int],
    ) -> None:
        """``directory``: on the file system of the states, for copies."""
        self._host = host
        self._directory = directory
        self._name = name
        self._registry = registry
        self._reader = reader
        self._applied_index = applied_index
        self._hashing = asyncio.Lock()

    def register(self, methods: Methods) -> None:
        methods.unary("/z4.Admin/CheckState", self.check_state)

    async def check_state(self, data: bytes, context: Context) -> bytes:
        """:raises CallError: UNAVAILABLE when this peer holds no state, or not that far, in time."""
        request = parse(pb.CheckStateRequest, data)
        await self._wait_applied(request.applied_index, context.time_remaining())
        async with self._hashing:
            reader = self._reader()
            if reader is None:
                raise _unavailable(f"{self._name} is a member of no cluster")
            try:
                applied, state_hash = await asyncio.to_thread(reader.hashed_state)
            except StorageError as error:
                raise CallError(
                    StatusCode.DATA_LOSS,
                    f"the state of {self._name} cannot be read: {error}",
                    reason="STORAGE",
                ) from None
            response = pb.CheckStateResponse(
                server_id=self._name, applied_index=applied, state_hash=state_hash
            )
            try:
                for shard in used_shards(self._host):
                    response.shards.append(await self._hashed(shard))
            except RaftError as error:
                raise _unavailable(f"{self._name} cannot read all of its shards now: {error}") from None
        return response.SerializeToString()

    async def _hashed(self, shard: ShardId) -> pb.ShardState:
        """Of another shard than that of tasks: of a copy, which nobody writes to."""
        copy = self._directory / f"check-{shard}"
        try:
            applied = await self._host.checkpoint(copy, shard)
            state_hash = await asyncio.to_thread(_hash_of, copy)
        finally:
            await asyncio.to_thread(shutil.rmtree, copy, ignore_errors=True)
        name = names_of_shards(self._registry).get(shard, f"shard {shard}")
        return pb.ShardState(name=name, applied_index=applied, state_hash=state_hash)

    async def _wait_applied(self, index: int, left_s: float | None) -> None:
        timeout_s = _APPLIED_WAIT_S if left_s is None else min(_APPLIED_WAIT_S, left_s / 2)
        try:
            async with asyncio.timeout(timeout_s):
                while self._applied_index() < index:  # noqa: ASYNC110 - nobody calls this often
                    await asyncio.sleep(_APPLIED_POLL_S)
        except TimeoutError:
            raise _unavailable(
                f"{self._name} has applied {self._applied_index()}, not {index}: cut off or catching up?"
            ) from None


def _hash_of(directory: Path) -> str:
    """Of every key and value of a store. For a thread. :raises StorageError:"""
    state = blake2b(digest_size=16)
    store = Store.open(directory, wal=False, read_only=True)
    try:
        for key, value in store.scan(b"", b"\xff"):
            state.update(len(key).to_bytes(4, "big") + key + len(value).to_bytes(4, "big") + value)
    finally:
        store.close()
    return state.hexdigest()


def _unavailable(message: str) -> CallError:
    return CallError(StatusCode.UNAVAILABLE, message, reason="NOT_APPLIED")
