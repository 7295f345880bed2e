"""The Backup RPC, which creates a hard-linked checkpoint of this peer's state, streams it and deletes it.

Shards that have no replica on this peer are fetched from other peers.
"""

import asyncio
import secrets
import shutil
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import compress
from pathlib import Path
from typing import Final

import grpc
from grpc import StatusCode

from raftcore import Host, Index, NotLeader, RaftError, ReadFailed, ShardId, StateDamaged, StateMachine
from raftcore.kv.machine import KvMachine
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.server.cluster.kv_stores import KvStores
from z4sql.server.cluster.shards import BUILT_IN, NAMES, REGISTRY, TASKS, format_backup_name
from z4sql.server.rpc.errors import NO_LEADER, SHARD_MISSING, CallError, from_raft
from z4sql.server.rpc.messages import parse
from z4sql.server.rpc.methods import Context, Methods
from z4sql.server.services.context import ServiceContext
from z4sql.versions import RELEASE

_CHUNK_BYTES: Final = 3 << 20
"""Bytes of file content per backup message. The value is below gRPC's default message limit of 4 MiB."""
_BYTES_PER_S: Final = 256 << 20
_READ_TIMEOUT_S: Final = 300.0
"""Time after which a backup is aborted if its client reads nothing, in seconds.

Without this timeout, a stalled backup would keep its checkpoint files on disk indefinitely, including data
that has since been purged.
"""
_CURRENT_S: Final = 2.0
"""How long a backup waits for a shard to become up to date if no leader is known, in seconds.

If the shard does have a leader, that leader responds within this time.
"""
_LEADER_WAIT_S: Final = 5.0
"""How long a backup waits for a shard to become up to date if its leader is known, in seconds."""
_START_WAIT_S: Final = 10.0
"""How long a backup waits for an election, or for a built-in shard to start, in seconds.

Every peer gets a replica of those shards, but in a new or restored cluster they start after the task shard.
"""
_START_POLL_S: Final = 0.05
_STALE_ADVICE: Final = "set allow_stale (z4t: --allow-stale) to save the old data anyway"


class Backups:
    """The handler of the Backup RPC.

    Temporary checkpoints are created in `directory`. They consist of hard links, so the directory must be on
    the same file system as the peer's state.
    """

    def __init__(self, context: ServiceContext, stores: KvStores, directory: Path) -> None:
        self._name = context.name
        self._host = context.host
        self._state = context.state
        self._recency = context.recency
        self._registry = context.registry
        self._stores = stores
        self._directory = directory

    def register(self, methods: Methods) -> None:
        methods.stream(Rpc.BACKUP, self.backup)

    def start(self) -> None:
        """Empty the checkpoint directory, which may contain leftovers from an earlier run.

        Raises:
            OSError: If the directory cannot be deleted or created.
        """
        if self._directory.exists():
            shutil.rmtree(self._directory)
        self._directory.mkdir(parents=True)

    async def backup(self, context: Context) -> None:
        """Stream a backup of all shards, or only of the shard that the request specifies.

        Raises:
            CallError: UNAVAILABLE if this peer has no state yet, if a shard cannot be obtained, or if one is
                not current and the request does not allow that.
        """
        data = await context.read()
        request = parse(pb.BackupRequest, data if isinstance(data, bytes) else b"")
        only = ShardId(request.shard)  # 0 selects all shards.
        allow_stale = request.allow_stale

        # Each directory is listed before it is created, so that it is deleted even if its checkpoint fails.
        task_checkpoint = self._directory / secrets.token_hex(8)
        checkpoints = {} if only else {TASKS: task_checkpoint}
        try:
            # The task shard comes first, because it records which other shards exist.
            self._require_intact(only)
            has_current_tasks = await self._catch_up(TASKS, is_required=not allow_stale and not only)
            if not (has_current_tasks or allow_stale or only):
                raise _stale_error(self._recency.describe_lag())
            index = Index(0) if only else await self._host.checkpoint(task_checkpoint)

            created = [each.shard for each in self._host.created_shards()]
            required = [shard for shard in created if only in (0, shard) and not allow_stale]
            caught_up = await asyncio.gather(
                *(self._catch_up(one, is_required=one in required) for one in created)
            )
            current = set(compress(created, caught_up))
            for shard in created:
                if only in (0, shard) and self._has_state(shard):
                    checkpoints[shard] = task_checkpoint.with_name(f"{task_checkpoint.name}-{shard}")
                    await self._host.checkpoint(checkpoints[shard], shard)
            self._require_intact(only)

            stale = [shard for shard in created if shard in checkpoints and shard not in current]
            if stale and not allow_stale:
                name = self._name_shards().get(stale[0], stale[0])
                raise _stale_error(f"{self._name} cannot confirm that its replica of shard {name} is current")

            # An empty replica either belongs to an empty store or is still being filled. In the latter case
            # it is not current.
            present = checkpoints.keys() | current
            missing = [shard for shard in created if shard not in present]
            # Only a rescue may omit a shard, even if the leader has been lost since it confirmed the tasks.
            has_leader = self._host.leader() is not None or not allow_stale
            if (only and only not in present) or (has_leader and REGISTRY in missing):
                raise CallError(
                    StatusCode.UNAVAILABLE,
                    f"cannot create a backup because {self._name} has not caught up with the leader. Retry, "
                    "or use another peer",
                    retry_ms=1_000,
                )

            # A single shard has no description, because another peer relays it as a part of its own backup.
            if only:
                await _send(_parts(checkpoints), context)
                return

            await context.write(self._encode_info(index, is_current=has_current_tasks and not stale))
            await _send(_parts(checkpoints), context)
            await self._forward_missing(missing, context, has_leader=has_leader, allow_stale=allow_stale)
        except RaftError as error:
            raise from_raft(error) from None
        finally:
            for directory in checkpoints.values():
                await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)

    def _encode_info(self, applied_index: Index, *, is_current: bool) -> bytes:
        """Return the first message of a backup, which describes it."""
        info = pb.BackupInfo(
            version=RELEASE,
            cluster_id=self._host.cluster_id,
            former_cluster_ids=self._host.former_cluster_ids,
            server_id=self._name,
            applied_index=applied_index,
            cluster_version=self._state.cluster_version(),
            is_current=is_current,
        )
        return pb.BackupPart(info=info).SerializeToString()

    def _name_shards(self) -> Mapping[ShardId, str]:
        created_names = {shard: desired.name for shard, desired in self._registry.shards().items()}
        return NAMES | created_names

    async def _forward_missing(
        self, missing: list[ShardId], context: Context, *, has_leader: bool, allow_stale: bool
    ) -> None:
        """Relay from other peers the shards that this peer cannot provide."""
        names = self._name_shards()
        for shard in missing:
            # Without a leader, a surviving peer's empty replica will never be filled, so skip the shard.
            if shard in names and (has_leader or self._host.status(shard) is None):
                await self._forward(shard, names[shard], context, allow_stale=allow_stale)

    def _require_intact(self, only: ShardId) -> None:
        """Raise `StateDamaged` if the local replica of a shard to back up is damaged.

        A damaged replica could otherwise be backed up as if it were empty. `only` is the shard to check, or 0
        to check all shards.
        """
        for shard, damage in self._host.damage().items():
            if only in (0, shard):
                raise StateDamaged(f"this peer's replica of shard {shard} is damaged: {damage}")

    async def _catch_up(self, shard: ShardId, *, is_required: bool) -> bool:
        """Try to bring the local replica of a shard up to date, and return whether it is.

        If `is_required` is true, wait long enough for an election.
        """
        deadline_s = time.monotonic() + _START_WAIT_S
        while not await self._is_current(shard):
            is_starting = shard in BUILT_IN and self._host.leader() is not None
            may_elect = is_required and self._host.status(shard) is not None
            if not (is_starting or may_elect) or time.monotonic() > deadline_s:
                return False
            await asyncio.sleep(_START_POLL_S)
        return True

    async def _is_current(self, shard: ShardId) -> bool:
        """Wait briefly until the local replica of `shard` is up to date, and return whether it is."""
        if self._host.status(shard) is None:
            return False

        try:
            timeout_s = _CURRENT_S if self._host.leader(shard) is None else _LEADER_WAIT_S
            await self._host.barrier(timeout_s, shard)
        except RaftError:
            return False
        return True

    def _has_state(self, shard: ShardId) -> bool:
        """Return True if this peer has a non-empty replica of `shard` that is not being replaced."""
        try:
            return not _is_blank(self._host.machine(shard))
        except NotLeader, ReadFailed:
            return False

    async def _forward(self, shard: ShardId, name: str, context: Context, *, allow_stale: bool) -> None:
        """Relay the files of `shard` from another peer to the client.

        Raises:
            CallError: If no peer with a replica responds, which would leave the backup incomplete, or if the
                transfer fails after it has started.
        """
        request = pb.BackupRequest(shard=shard, allow_stale=allow_stale)
        for other in self._stores.others(shard):
            call = other.stream_stream(Rpc.BACKUP)()
            has_started = False
            try:
                with suppress(asyncio.InvalidStateError):  # The call has ended. Reading it reports why.
                    await call.write(request.SerializeToString())

                while (part := await call.read()) is not grpc.aio.EOF:
                    has_started = True
                    await context.write(part)
                if await call.code() is StatusCode.OK:
                    return
            except grpc.aio.AioRpcError as error:
                # Another peer can take over only if the client has not received any part yet.
                if has_started:
                    raise CallError.from_forwarded(error) from None
            finally:
                call.cancel()

        advice = "" if allow_stale else f". If the shard has no leader, {_STALE_ADVICE}"
        raise CallError(
            StatusCode.UNAVAILABLE,
            f"cannot back up shard {name}: no peer with a replica of it is reachable. Check `z4t shard list`"
            f"{advice}",
            reason=SHARD_MISSING,
        )


def used_shards(host: Host) -> list[ShardId]:
    """Return the IDs of the key-value shards for which this peer has a non-empty replica.

    Raises:
        NotLeader: If this peer is not a member of a cluster.
        ReadFailed: If a replica is temporarily unreadable.
    """
    shards = [created.shard for created in host.created_shards() if host.status(created.shard) is not None]
    return [shard for shard in shards if not _is_blank(host.machine(shard))]


def _stale_error(problem: str) -> CallError:
    return CallError(
        StatusCode.UNAVAILABLE, f"{problem}. Use another peer, or {_STALE_ADVICE}", reason=NO_LEADER
    )


def _is_blank(machine: StateMachine) -> bool:
    return isinstance(machine, KvMachine) and machine.is_blank


def _parts(checkpoints: Mapping[ShardId, Path]) -> Iterator[bytes]:
    """Yield the files in the directories `checkpoints` as encoded BackupPart messages.

    For each file, a message with its name and size is followed by messages with its content.
    """
    for shard, directory in checkpoints.items():
        for path in sorted(directory.iterdir()):
            file = pb.BackupFile(name=format_backup_name(shard, path.name), size_bytes=path.stat().st_size)
            yield pb.BackupPart(file=file).SerializeToString()

            with path.open("rb") as content:
                while data := content.read(_CHUNK_BYTES):
                    yield pb.BackupPart(content=data).SerializeToString()


async def _send(parts: Iterator[bytes], context: Context) -> None:
    """Write the backup messages `parts` to the client's stream.

    Sending is throttled so that it takes less than half of the event loop's time. A thread reads the next
    message while the current one is written, because waiting for a thread is slow when the event loop is
    busy.

    Raises:
        CallError: DEADLINE_EXCEEDED if the client reads nothing for `_READ_TIMEOUT_S` seconds.
    """
    loop = asyncio.get_running_loop()
    next_send_s = loop.time()
    with ThreadPoolExecutor(1, "backup") as reader:
        # `next` returns empty bytes after the last message.
        next_part = loop.run_in_executor(reader, next, parts, b"")
        while part := await next_part:
            next_part = loop.run_in_executor(reader, next, parts, b"")

            try:
                async with asyncio.timeout(_READ_TIMEOUT_S):
                    await context.write(part)
            except TimeoutError:
                raise CallError(
                    StatusCode.DEADLINE_EXCEEDED,
                    f"backup timed out: the client read no data for {_READ_TIMEOUT_S:.0f} seconds",
                ) from None

            # Limit the rate to `_BYTES_PER_S`. A slow write earns no credit for a later burst.
            next_send_s = max(loop.time(), next_send_s + len(part) / _BYTES_PER_S)
            pause_s = next_send_s - loop.time()
            if pause_s > 0:
                await asyncio.sleep(pause_s)
