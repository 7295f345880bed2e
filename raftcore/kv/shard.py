"""Runs a key-value store as one shard of a host, with writes, linearizable reads and watches.

Writes go through the leader's log. Reads wait for the host's read barrier, so any member can serve them.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing, contextmanager
from pathlib import Path

from google.protobuf.message import DecodeError

import raftcore as raft
from raftcore.kv._pb import kv_pb2 as pb
from raftcore.kv.errors import BadRequest, Full, MembershipRejected, NotTheLeader, OverQuota, Unavailable
from raftcore.kv.machine import MAX_READ_BYTES, SWEEP_LIMIT, KvMachine
from raftcore.kv.quotas import NO_LIMIT
from raftcore.kv.watches import Watches

MAX_KEY_BYTES = 1 << 10
MAX_VALUE_BYTES = 1 << 20
MAX_BATCH_SIZE = 1_000
MAX_BATCH_BYTES = 8 << 20
"""The maximum encoded size of a batch, which must fit into one log command."""
MAX_SCAN_LIMIT = 10_000
MAX_STORE_BYTES = 2 << 30
MAX_TTL_MS = 366 * 86_400_000
_SIZES = {
    "request_id": (1, 64),
    "key": (1, MAX_KEY_BYTES),
    "name": (1, MAX_KEY_BYTES),
    "lease": (0, MAX_KEY_BYTES),
    "value": (0, MAX_VALUE_BYTES),
    "expected_value": (0, MAX_VALUE_BYTES),
    "prefix": (0, MAX_KEY_BYTES),
    "after": (0, MAX_KEY_BYTES),
}
"""The minimum and maximum size of each request field, in bytes."""
_SWEEP_S = 0.2
_CLOCK_PERSIST_INTERVAL_US = 2_000_000
"""How often the leader records its clock in the log while keys or leases can expire, in microseconds.

The next leader continues from the last recorded time, so a failover sets the clock back by at most this
interval.
"""
_FOREVER_US = (1 << 63) - 1
_NO_LEADER_TIMEOUT_S = 1.0
"""How long watches stay open while no leader is known, in seconds."""


class LeaderClock:
    """The clock for key and lease expiry, which advances only while the store has a working leader.

    It pauses from the loss of a leader until `GRACE_US` after the next election, and for `GRACE_US` after the
    leader itself has stalled. This gives live clients time to reconnect and renew their leases. It measures
    cluster time, whose rate a wrong clock on this host cannot change.
    """

    GRACE_US = 3_000_000
    _STALL_US = 1_000_000

    def __init__(self, clock_us: Callable[[], int]) -> None:
        self._clock_us = clock_us
        self._led_us = 0
        self._counted_us = 0
        """The monotonic time up to which elapsed time has been added to the expiry clock, in microseconds.

        The value is in the future while the expiry clock is paused.
        """

    def begin(self) -> None:
        """Reset the clock that expires keys and leases, and pause it for `GRACE_US`.

        The pause gives clients time to renew their leases with a new leader. Call this when the term or this
        host's role changes.
        """
        self._led_us = 0
        self._counted_us = self._clock_us() + self.GRACE_US

    def now_us(self, applied_us: int) -> int:
        """Return the current time of the expiry clock, in microseconds.

        The result is at least ``applied_us``, the latest timestamp of any applied command. The leader must
        call this several times per second, because a longer gap counts as a stall and pauses the clock.
        """
        clock_us = self._clock_us()

        # Pause after a stall, and also if the time went back by more than a pause can explain.
        # Cluster time goes back when a jump of this host's clock is corrected.
        gap_us = clock_us - self._counted_us
        if gap_us > self._STALL_US or gap_us < -(self.GRACE_US + self._STALL_US):
            self._counted_us = clock_us + self.GRACE_US

        elapsed_us = max(0, clock_us - self._counted_us)
        self._counted_us += elapsed_us
        self._led_us = max(self._led_us, applied_us) + elapsed_us
        return self._led_us


class KvShard:
    """A key-value store that is replicated as one shard of a host.

    Call all methods on the host's event loop.
    """

    def __init__(
        self, host: raft.Host, shard: raft.ShardId = raft.FIRST_SHARD, *, max_bytes: int = MAX_STORE_BYTES
    ) -> None:
        """Serve the shard ``shard`` of ``host``.

        ``max_bytes`` limits the total size of the keys and values. Only the leader's limit is enforced.
        """
        self._host = host
        self._shard = shard
        self._max_bytes = max_bytes
        self._time = LeaderClock(host.time.now_us)
        self._leadership = (raft.Term(0), False)
        """The last reported term, and whether this host is the leader in it."""
        self._watches = Watches(self.state)
        self._sweeping: asyncio.Task[None] | None = None
        host.on_role_change(self._on_role_change, shard)
        host.on_apply(self._watches.notify, shard)
        host.on_install(self._watches.notify, shard)

    @staticmethod
    def machine(
        directory: Path,
        shard: raft.ShardId,
        node: raft.NodeId,
        table: type[raft.RocksTable] = raft.RocksTable,
    ) -> KvMachine:
        """Create a replica's state machine under ``directory``. Call this from the host's machine factory."""
        return KvMachine(table(raft.state_directory(directory, shard, node)))

    def start(self) -> None:
        """Start the background task that removes expired keys. Call this after the host has started."""
        self._sweeping = raft.start_job("key expiry", self._sweep)

    async def stop(self) -> None:
        """Stop the background task and close all watches. Call this before the host stops."""
        if self._sweeping is not None:
            self._sweeping.cancel()
            await asyncio.gather(self._sweeping, return_exceptions=True)
        self._watches.end("this peer is shutting down")

    def state(self) -> KvMachine:
        """Return the local state machine. It is valid only until the caller's next await.

        Raises:
            NotLeader: If this host has no replica of the shard.
            ReadFailed: If a snapshot is replacing the state.
        """
        machine = self._host.machine(self._shard)
        assert isinstance(machine, KvMachine)
        return machine

    async def write(
        self, command: pb.Command, timeout_s: float, *, replicate_limit: bool = False
    ) -> pb.WriteResult:
        """Apply ``command`` on the leader. A failed condition is reported in the result, not raised.

        Set ``replicate_limit`` if every replica supports `Command.max_store_bytes`. The size limit is then
        exact. Otherwise, the leader checks it before proposing, and concurrent writes can exceed it.

        Raises:
            NotTheLeader: If this host is not the leader. Nothing was changed.
            Unavailable: If the command cannot be accepted now. Nothing was changed.
            BadRequest: If the command is invalid or too large. Nothing was changed.
            Full: If the store would exceed its size limit, or a prefix its quota. Nothing was changed.
            OutcomeUnknown: If the command may have been applied. Retry it with the same request ID.
        """
        max_added_bytes = check(command)
        command.ClearField("max_store_bytes")

        try:
            if replicate_limit:
                command.max_store_bytes = self._max_bytes
            elif max_added_bytes and self.state().size_bytes + max_added_bytes > self._max_bytes:
                # An outdated state may lack the value that the write replaces.
                await self._host.barrier(timeout_s, self._shard)
                excess = self.state().find_excess(command, self._max_bytes)
                if excess is not None:
                    raise _to_error(excess)
            result = await self._apply(command, timeout_s)
        except raft.RaftError as error:
            raise self.translate_error(error) from None

        if result.HasField("excess"):
            raise _to_error(result.excess)
        if result.too_large:
            raise BadRequest(
                f"operations: the keys of the batch hold more than {MAX_READ_BYTES} bytes, so nothing was "
                "written. Split the batch."
            )
        return result

    async def get(self, key: bytes, timeout_s: float, *, stale: bool = False) -> pb.Item | None:
        """Return the item for a key, or None if the key does not exist.

        The read is linearizable by default. If ``stale`` is true, it uses the local state without contacting
        the leader, so the result may be out of date.

        Raises:
            BadRequest: If the key is empty or too long.
            NotTheLeader: If there is no leader.
            Unavailable: If the read cannot be served now.
        """
        _check_size("key", key)
        return (await self._read(timeout_s, stale=stale)).get(key)

    async def scan(
        self, prefix: bytes, limit: int, after: bytes, timeout_s: float, *, stale: bool = False
    ) -> pb.Items:
        """Return up to ``limit`` items whose keys start with ``prefix`` and sort after ``after``.

        Consistency and errors are the same as for `get`.
        """
        _check_size("prefix", prefix)
        _check_size("after", after)
        if not 1 <= limit <= MAX_SCAN_LIMIT:
            raise BadRequest(f"limit: must be between 1 and {MAX_SCAN_LIMIT}, got {limit}")
        return (await self._read(timeout_s, stale=stale)).scan(prefix, limit, after)

    async def propose(self, command: bytes, timeout_s: float) -> bytes:
        """Apply an encoded `Command` for `raftcore.cluster.bus`, and return the encoded `WriteResult`."""
        with _translate_bus_errors():
            result = await self.write(pb.Command.FromString(command), timeout_s)
            return result.SerializeToString()

    async def query(self, query: bytes, timeout_s: float, *, linearizable: bool) -> bytes:
        """Run an encoded `Get` or `Scan` request for `raftcore.cluster.bus`, and return encoded `Items`."""
        with _translate_bus_errors():
            request = pb.Request.FromString(query)
            match request.WhichOneof("request"):
                case "get":
                    item = await self.get(request.get.key, timeout_s, stale=not linearizable)
                    return pb.Items(items=() if item is None else (item,)).SerializeToString()
                case "scan":
                    scan = request.scan
                    limit = scan.limit or MAX_SCAN_LIMIT
                    found = await self.scan(scan.prefix, limit, scan.after, timeout_s, stale=not linearizable)
                    return found.SerializeToString()
                case _:
                    raise BadRequest("request: must be get or scan")

    async def watch(self, prefix: bytes, from_index: int, timeout_s: float) -> AsyncGenerator[pb.Changes]:
        """Yield changes to the keys with ``prefix`` until the caller or the host stops. See `WatchRequest`.

        The watch starts with a read barrier, so it reflects all writes that completed before the call.

        Raises:
            BadRequest: If the prefix is too long.
            NotTheLeader: If no leader is found within ``timeout_s`` at the start.
            Unavailable: If this host is no longer a member, or has had no leader for `_NO_LEADER_TIMEOUT_S`.
        """
        _check_size("prefix", prefix)
        await self._read(timeout_s, stale=False)
        try:
            async with aclosing(self._watches.watch(prefix, from_index)) as watching:
                async for changes in watching:
                    yield changes
                    del changes  # An idle watcher must not retain its last message.
        except raft.RaftError as error:
            raise self.translate_error(error) from None

    async def _read(self, timeout_s: float, *, stale: bool) -> KvMachine:
        try:
            if not stale:
                await self._host.barrier(timeout_s, self._shard)
            return self.state()
        except raft.RaftError as error:
            raise self.translate_error(error) from None

    async def _apply(self, command: pb.Command, timeout_s: float) -> pb.WriteResult:
        command.stamp_us = self._time.now_us(self.state().clock_us)
        result = await self._host.apply(command.SerializeToString(), timeout_s, self._shard)
        return pb.WriteResult.FromString(result)

    def translate_error(self, error: raft.RaftError) -> raft.RaftError:
        """Translate an error of the Raft host into the corresponding `raftcore.kv.errors` exception."""
        match error:
            case raft.NotLeader():
                leader = self._host.leader(self._shard)
                return NotTheLeader("" if leader is None else leader.address)
            case raft.MembershipError():
                return MembershipRejected(str(error))
            case raft.PayloadTooLarge():
                return BadRequest(f"the request is too large for one command: {error}")
            case raft.NotAccepted() | raft.ReadFailed():
                return Unavailable(f"{type(error).__name__}: {error}")
            case _:
                return error

    def _on_role_change(self, status: raft.ReplicaStatus) -> None:
        leadership = (status.term, status.role is raft.Role.LEADER)
        if leadership != self._leadership:
            self._leadership = leadership
            self._time.begin()

    async def _sweep(self) -> None:
        """On the leader, remove expired keys and measure new quotas. Close the watches if there is none."""
        loop = asyncio.get_running_loop()
        last_contact_s = loop.time()
        guard = raft.JobGuard("key expiry")
        while True:
            with guard:
                _term, is_leader = self._leadership
                if is_leader:
                    # If the recorded clock lags, any key or lease that can expire justifies a command,
                    # whose stamp records the current time.
                    state = self.state()
                    now_us = self._time.now_us(state.clock_us)
                    must_record_clock = now_us - state.clock_us > _CLOCK_PERSIST_INTERVAL_US
                    due_by_us = _FOREVER_US if must_record_clock else now_us
                    if state.is_due(due_by_us):
                        await self._apply(pb.Command(sweep=pb.Sweep(limit=SWEEP_LIMIT)), _SWEEP_S)
                        continue

                    # A `SetQuota` without limits only continues to measure the quota.
                    unmeasured = [quota.prefix for quota in state.quotas if quota.cursor]
                    if unmeasured:
                        await self._apply(pb.Command(set_quota=pb.SetQuota(prefix=unmeasured[0])), _SWEEP_S)
                        continue

            if self._host.leader(self._shard) is not None:
                last_contact_s = loop.time()
            elif loop.time() - last_contact_s > _NO_LEADER_TIMEOUT_S:
                self._watches.end(
                    "this peer has no contact with a leader, so the watch cannot receive changes"
                )
            await asyncio.sleep(_SWEEP_S)


def _to_error(excess: pb.Excess) -> Full:
    if not excess.HasField("prefix"):
        return Full(
            f"the store is full: it holds {excess.used} {excess.name}, the limit is {excess.limit}, and "
            f"{excess.added} would be added. Delete keys or leases to free space"
        )

    pattern = excess.prefix.decode(errors="replace") + "*"
    _, _, unit = excess.name.rpartition("_")  # "keys" for max_keys, and "bytes" for max_key_bytes
    error = OverQuota(
        f"quota exceeded for {pattern!r}: {excess.name} is {excess.limit}, {excess.used} {unit} are stored, "
        f"and {excess.added} would be added. Delete keys, or ask an administrator to raise the quota"
    )
    error.field = excess.name
    return error


@contextmanager
def _translate_bus_errors() -> Iterator[None]:
    """Convert errors in the ``with`` block to those that `raftcore.cluster.bus` expects.

    Temporary errors become `NotAccepted`, which makes the bus retry the request on another host.
    """
    try:
        yield
    except (NotTheLeader, Unavailable) as error:
        raise raft.NotAccepted(str(error)) from None
    except DecodeError:
        raise BadRequest("cannot decode the request") from None


def check(command: pb.Command) -> int:
    """Validate a client's command, and return the maximum number of bytes that it adds to the store.

    Raises:
        BadRequest: If a field is invalid. The message names the field.
    """
    kind = command.WhichOneof("operation")
    if kind not in ("lease", "end_lease", "set_quota"):
        _check_size("request_id", command.request_id)

    match kind:
        case "set":
            return _check_set(command.set)
        case "delete":
            _check_condition(command.delete)
        case "batch":
            return _check_batch(command.batch)
        case "lease":
            _check_size("name", command.lease.name)
            if not 1 <= command.lease.ttl_ms <= MAX_TTL_MS:
                raise BadRequest(f"ttl_ms: must be between 1 and {MAX_TTL_MS}, got {command.lease.ttl_ms}")
        case "end_lease":
            _check_size("name", command.end_lease.name)
        case "set_quota":
            _check_size("prefix", command.set_quota.prefix)
            for name in ("max_keys", "max_key_bytes"):
                limit = getattr(command.set_quota, name)
                if limit < NO_LIMIT:
                    raise BadRequest(f"{name}: must be at least 0, or -1 to remove the limit, got {limit}")
        case _:
            raise BadRequest(f"operation: unsupported operation {kind}")
    return 0


def _check_batch(batch: pb.Batch) -> int:
    """Validate a batch, and return the maximum number of bytes that it adds to the store."""
    for name in ("operations", "conditions"):
        count = len(getattr(batch, name))
        if count > MAX_BATCH_SIZE:
            raise BadRequest(f"{name}: must have at most {MAX_BATCH_SIZE} items, got {count}")
    if batch.ByteSize() > MAX_BATCH_BYTES:
        # Reject it before it is forwarded, because processing it would delay the leader's heartbeats.
        raise BadRequest(
            f"operations: must be at most {MAX_BATCH_BYTES} bytes in total, got {batch.ByteSize()}"
        )
    if not batch.operations:
        raise BadRequest("operations: must not be empty")

    for number, condition in enumerate(batch.conditions):
        with _within(f"conditions[{number}]"):
            _check_condition(condition)
            if not (condition.HasField("expected_value") or condition.HasField("expected_version")):
                raise BadRequest("expected_version: a condition requires expected_version or expected_value")

    added_bytes = 0
    for number, operation in enumerate(batch.operations):
        with _within(f"operations[{number}]"):
            added_bytes += _check_operation(operation)
    return added_bytes


def _check_operation(operation: pb.Operation) -> int:
    """Validate one operation of a batch, and return the maximum number of bytes that it adds."""
    kind = operation.WhichOneof("operation")
    if kind is None:
        raise BadRequest("set: an operation requires set or delete")

    write = operation.set if kind == "set" else operation.delete
    for name in ("expected_value", "expected_version"):
        if write.HasField(name):
            raise BadRequest(f"{name}: not allowed in a batch operation; use a condition instead")

    if kind == "set":
        return _check_set(operation.set)
    _check_size("key", operation.delete.key)
    return 0


@contextmanager
def _within(field: str) -> Iterator[None]:
    """Prefix the field that a `BadRequest` from the ``with`` block names with its parent ``field``."""
    try:
        yield
    except BadRequest as error:
        raise BadRequest(f"{field}.{error}") from None


def _check_set(write: pb.Set) -> int:
    _check_condition(write)
    _check_size("value", write.value)
    if write.lease:
        _check_size("lease", write.lease)
        if write.ttl_ms:
            raise BadRequest("ttl_ms: cannot be combined with lease")
    if write.ttl_ms > MAX_TTL_MS:
        raise BadRequest(f"ttl_ms: must be at most {MAX_TTL_MS} (0 means no expiry), got {write.ttl_ms}")
    return len(write.key) + len(write.value)


def _check_condition(write: pb.Set | pb.Delete | pb.Condition) -> None:
    _check_size("key", write.key)
    if write.HasField("expected_value"):
        _check_size("expected_value", write.expected_value)
        if write.HasField("expected_version"):
            raise BadRequest("expected_value: cannot be combined with expected_version")


def _check_size(name: str, value: bytes) -> None:
    min_bytes, max_bytes = _SIZES[name]
    if not min_bytes <= len(value) <= max_bytes:
        raise BadRequest(f"{name}: must be between {min_bytes} and {max_bytes} bytes long, got {len(value)}")
