"""The key-value state machine, which produces the same keys, versions and results on every replica.

It never reads a clock or uses randomness. Its time is the newest stamp that a leader put into a command. An
expired key or lease exists until a `Sweep` command removes it, so expiry depends only on the log.

The first byte of a row's key determines its kind::

    k key                 an `Item`
    x expiry key          empty: keys that have a TTL, in order of expiry
    l name                a `KeptLease`
    e expiry name         empty: leases in order of expiry
    m number key          empty: the keys of each lease
    d number              empty: ended leases whose keys are not all removed yet
    c version             a `Change`, for watches; the oldest are evicted
    r request ID          the `WriteResult` of a write
    q number              request IDs in order of arrival; the oldest are evicted
    u prefix              a `Quota`
    p                     the `Position`
"""

import math
from bisect import bisect_left
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from hashlib import blake2b
from itertools import islice
from zlib import crc32

from raftcore import Index, RocksTable, TableMachine
from raftcore.kv._pb import kv_pb2 as pb
from raftcore.kv.quotas import Growth, KeyQuotas, find_prefix_end

MAX_RESPONSE_BYTES = 2 << 20
"""The size limit of a response, in bytes. The item or log entry that reaches it is still included.

The limit is well below the 4 MiB that gRPC clients accept by default.
"""
SWEEP_LIMIT = 1_000
"""The maximum number of expired keys that one command removes, so that it cannot stall the log."""
MAX_READ_BYTES = 64 << 20
"""The maximum total size of the stored keys and values that one command may read, in bytes.

The limit applies only after a command has enabled it by setting `Command.bound_reads`.
"""
MAX_LEASES = 100_000
"""The maximum number of leases. It applies to commands that set `Command.max_store_bytes`."""
_BYTES_PER_DROPPED_CHANGE = 2 << 10
"""The number of bytes of a new change that allow one more old change to be evicted from the history.

Recording a change evicts at most two old changes, plus one for each multiple of this size.
"""
_KEY_COST_US = 50
"""The estimated time to change one key, in microseconds."""
_LATEST_US = (1 << 64) - 1
_NUMBERED_BYTES = 9
"""The length of the result of `_numbered`. In the rows of an index, a key or a lease's name follows it."""


@dataclass(frozen=True)
class HistoryBounds:
    """Limits on how many past request IDs and key changes the store retains.

    The limits affect the results of commands, so they must be the same on all replicas.
    """

    requests: int = 100_000
    """The number of recent writes whose request IDs are retained to detect retries."""
    changes: int = 100_000
    changes_bytes: int = 64 << 20
    """The maximum total size of the changes retained for watches. ``changes`` limits their number."""


class KvMachine(TableMachine):
    """The state machine that stores keys and leases in a table. Reads see all entries applied so far."""

    def __init__(self, table: RocksTable, bounds: HistoryBounds = HistoryBounds()) -> None:
        super().__init__(table)
        self._bounds = bounds
        self._at = pb.Position()
        self._quotas: KeyQuotas
        self._lease_count = 0
        self._max_store_bytes: int | None = None
        """The size limit that the current command specifies."""
        self._read_budget_bytes = math.inf
        """The size of the stored keys and values that the current command may still read."""
        self._swept_us = 0
        """The time up to which all expired keys and leases have been removed, in microseconds.

        Scans for expired rows start here, to skip the RocksDB tombstones that lease renewals leave behind.
        """

    # -- Methods that raftcore calls

    def load(self) -> Index:
        self._at = pb.Position.FromString(self.table.get(b"p") or b"")
        self._swept_us = 0
        self._quotas = KeyQuotas(self.table)
        self._lease_count = sum(1 for _ in self.table.scan(b"l", b"m"))

        # If the stored position has no size total yet, compute it from the items.
        if self._at.version and not self._at.HasField("items_bytes"):
            items = (pb.Item.FromString(row) for _, row in self.table.scan(b"k", b"l"))
            self._at.items_bytes = sum(map(_size, items))
        return Index(self._at.applied)

    @property
    def is_blank(self) -> bool:
        """Whether no command has been applied yet.

        The value is the same on all replicas, whether or not they have saved their state to disk.
        """
        return not (self._at.version or self._at.clock_us)

    def save(self) -> None:
        self._at.applied = self.applied
        self.table.put(b"p", self._at.SerializeToString())
        self._quotas.save()

    def estimate_cost_us(self, data: bytes) -> int:
        """Return the estimated time to apply a command. See `raftcore.host.machine.CostedMachine`."""
        command = pb.Command.FromString(data)
        match command.WhichOneof("operation"):
            case "batch":
                return _KEY_COST_US * (len(command.batch.operations) + len(command.batch.conditions))
            case "sweep" | "end_lease" | "set_quota":
                return _KEY_COST_US * SWEEP_LIMIT
            case _:
                return _KEY_COST_US

    def command(self, data: bytes) -> bytes:
        """Apply an encoded `Command` and return its encoded `WriteResult`.

        Raises:
            DecodeError: If the log is corrupt. The replica must halt.
        """
        command = pb.Command.FromString(data)
        self._at.clock_us = max(self._at.clock_us, command.stamp_us)
        if command.bound_reads:
            self._at.bound_reads = True
        self._read_budget_bytes = MAX_READ_BYTES if self._at.bound_reads else math.inf
        self._max_store_bytes = command.max_store_bytes if command.HasField("max_store_bytes") else None
        if not command.request_id:
            return self._execute(command).SerializeToString()

        # The checksum identifies the write. It omits the fields in which a retry may differ.
        is_scoped = command.scope_request_id
        for name in ("stamp_us", "scope_request_id", "bound_reads", "max_store_bytes"):
            command.ClearField(name)
        checksum = crc32(command.SerializeToString())

        # A retry can differ from its original in scope_request_id, in either direction, so check both forms.
        scoped_id = _scoped_request_id(command)
        known = self._find_result(scoped_id)
        if known is None:
            known = self._find_result(command.request_id)
            if is_scoped and known is not None and known.checksum != checksum:
                # The unscoped ID belongs to another write, which does not conflict with a scoped one.
                known = None

        if known is None:
            result = self._execute(command)
            encoded = result.SerializeToString()
            # A write that did not fit changed nothing, so it may be sent again later.
            if not result.HasField("excess"):
                # Concatenating two encoded messages merges their fields.
                row = encoded + pb.WriteResult(checksum=checksum).SerializeToString()
                stored_id = scoped_id if is_scoped else command.request_id
                self._store_result(stored_id, row)
            return encoded

        # The request ID is known. A result that was stored without a checksum matches every write.
        if known.checksum not in (0, checksum):
            return pb.WriteResult(reused=True, index=self.applied).SerializeToString()
        known.ClearField("checksum")
        return known.SerializeToString()

    # -- Reads

    @property
    def clock_us(self) -> int:
        """The store's current time, in microseconds: the latest timestamp of any applied command."""
        return self._at.clock_us

    @property
    def first_index(self) -> int:
        """The oldest log index from which a watch can resume, because no later change has been evicted."""
        return self._at.dropped_index + 1

    @property
    def size_bytes(self) -> int:
        """The total size of all keys and values."""
        return self._at.items_bytes

    @property
    def quotas(self) -> Collection[pb.Quota]:
        """All quotas with their usage. The caller must not modify them."""
        return self._quotas.by_prefix.values()

    def find_excess(self, command: pb.Command, max_store_bytes: int | None) -> pb.Excess | None:
        """Return the limit that a set or a batch would exceed, or None.

        The write is checked against the quotas, and against ``max_store_bytes`` unless that is None. Only its
        net effect counts, so a write that does not increase a usage fits even if that is above its limit.
        """
        # The last operation on a key determines its size. None stands for a deleted key.
        sizes: dict[bytes, int | None] = {}
        for operation in command.batch.operations or (command,):
            write = operation.set
            key = write.key or operation.delete.key
            sizes[key] = (len(write.key) + len(write.value)) or None

        # Without quotas, a write that would fit even if it replaced nothing needs no reads.
        free_bytes = math.inf if max_store_bytes is None else max(0, max_store_bytes - self.size_bytes)
        if not self._quotas.by_prefix and sum(filter(None, sizes.values())) <= free_bytes:
            return None

        growths: dict[bytes, Growth] = {}
        read_bytes = 0
        for key, size_bytes in sizes.items():
            item = self.get(key)
            stored_bytes = 0 if item is None else _size(item)
            read_bytes += stored_bytes
            if read_bytes > MAX_READ_BYTES:
                return None  # The batch replaces far more data than any batch can add.

            keys_before = 0 if item is None else 1
            keys_after = 0 if size_bytes is None else 1
            growths[b"k" + key] = Growth(keys_after - keys_before, (size_bytes or 0) - stored_bytes)

        added_bytes = sum(growth.size_bytes for growth in growths.values())
        excess = self._quotas.find_excess(growths)
        if excess is None and added_bytes > free_bytes:
            return pb.Excess(
                name="bytes of keys and values",
                limit=max_store_bytes,
                used=self.size_bytes,
                added=added_bytes,
            )
        return excess

    def get(self, key: bytes) -> pb.Item | None:
        row = self.table.get(b"k" + key)
        return None if row is None else pb.Item.FromString(row)

    def scan(self, prefix: bytes, limit: int, after: bytes = b"") -> pb.Items:
        """Return up to ``limit`` items whose keys start with ``prefix`` and sort after ``after``.

        The result also ends at `MAX_RESPONSE_BYTES`. Its ``more`` field is set if further items exist.
        """
        # Appending a zero byte gives the smallest key that sorts after `after`.
        first_key = max(prefix, after + b"\0") if after else prefix

        found = pb.Items(index=self.applied)
        size_bytes = 0
        for _, row in self.table.scan(b"k" + first_key, find_prefix_end(b"k" + prefix)):
            if len(found.items) == limit or size_bytes >= MAX_RESPONSE_BYTES:
                found.more = True
                break
            found.items.add().MergeFromString(row)
            size_bytes += len(row)
        return found

    def changes(self, from_index: int, limit: int) -> pb.Changes | None:
        """Return the key changes from the log index ``from_index`` onward, or None if some were evicted.

        The result ends once it has ``limit`` changes or `MAX_RESPONSE_BYTES`, but it always includes all
        changes of its last log entry. `first_index` is the oldest index that can be requested.
        """
        if from_index < self.first_index:
            return None

        # Most callers request recent changes, so search backward from the end in doubling steps.
        # A binary search of those versions then finds the first change at or after `from_index`.
        retained = range(self._at.dropped_version + 1, self._at.version + 1)
        distance = 1
        while distance < len(retained) and self._change(retained[-distance]).index >= from_index:
            distance *= 2
        recent = retained[-distance:]
        skipped_count = bisect_left(recent, from_index, key=lambda version: self._change(version).index)
        first_version = recent.start + skipped_count

        found = pb.Changes(index=max(self.applied, from_index - 1))
        size_bytes = 0
        for version in range(first_version, retained.stop):
            change = self._change(version)
            is_full = len(found.changes) >= limit or size_bytes >= MAX_RESPONSE_BYTES
            if is_full:
                last_index = found.changes[-1].index
                if change.index != last_index:
                    found.index = last_index
                    break

            found.changes.append(change)
            size_bytes += len(change.key) + len(change.value)
        return found

    def is_due(self, clock_us: int) -> bool:
        """Return True if a key or a lease has expired by the time ``clock_us`` and still has to be
        removed.
        """
        expired_keys = self._scan_expired(b"x", clock_us)
        expired_leases = self._scan_expired(b"e", clock_us)
        ended_leases = self.table.scan(b"d", b"e")
        return any(next(rows, None) is not None for rows in (expired_keys, expired_leases, ended_leases))

    # -- Commands

    def _execute(self, command: pb.Command) -> pb.WriteResult:
        result = pb.WriteResult(done=True, index=self.applied)
        match command.WhichOneof("operation"):
            case "set":
                self._set(command, result)
            case "delete":
                self._delete(command.delete, result)
            case "batch":
                self._write_all(command, result)
            case "lease":
                if _accept(self._find_lease_excess(command.lease.name), result):
                    result.version = self._renew_lease(command.lease)
            case "set_quota":
                result.done = self._quotas.change(command.set_quota)
            case "end_lease":
                result.done = self._revoke_lease(command.end_lease.name)
                self._remove_revoked_keys(SWEEP_LIMIT)
            case "sweep":
                self._sweep(command.sweep.limit)
            case unknown:
                raise ValueError(f"unknown operation {unknown}: the log was written by a newer release")
        return result

    def _set(self, command: pb.Command, result: pb.WriteResult) -> None:
        write = command.set
        previous = self.get(write.key)

        # A check that fails records the reason in the result.
        if not _check_condition(write, previous, result):
            return
        if not self._has_lease(write, result):
            return
        if not _accept(self.find_excess(command, self._max_store_bytes), result):
            return

        result.version = self._put(write, previous)

    def _delete(self, write: pb.Delete, result: pb.WriteResult) -> None:
        previous = self.get(write.key)
        if _check_condition(write, previous, result):
            result.done = previous is not None
            self._remove(previous, "delete")

    def _write_all(self, command: pb.Command, result: pb.WriteResult) -> None:
        """Apply a batch atomically: every check precedes the first write."""
        batch = command.batch
        keys = [operation.set.key or operation.delete.key for operation in batch.operations]
        condition_keys = [condition.key for condition in batch.conditions]
        stored = dict(self._read_within_budget(condition_keys + keys))
        if self._read_budget_bytes < 0:
            result.done = False
            result.too_large = True
            return

        for number, condition in enumerate(batch.conditions, 1):
            if not _check_condition(condition, stored[condition.key], result):
                result.failed_condition = number
                return
        if not all(self._has_lease(operation.set, result) for operation in batch.operations):
            return
        if not _accept(self.find_excess(command, self._max_store_bytes), result):
            return

        for key, operation in zip(keys, batch.operations, strict=True):
            # A key that occurs again was changed by this batch.
            previous = stored.pop(key) if key in stored else self.get(key)
            if operation.HasField("set"):
                self._put(operation.set, previous)
            else:
                self._remove(previous, "delete")
        result.version = self._at.version

    def _read_within_budget(self, keys: list[bytes]) -> Iterator[tuple[bytes, pb.Item | None]]:
        """Yield each distinct key with its stored item, or with None if the key does not exist.

        Stop early if the current command has exceeded its limit on the number of bytes read.
        """
        for key in dict.fromkeys(keys):
            if self._read_budget_bytes < 0:
                return
            item = self.get(key)
            if item is not None:
                self._read_budget_bytes -= _size(item)
            yield key, item

    def _has_lease(self, write: pb.Set, result: pb.WriteResult) -> bool:
        """Return False and mark ``result`` as failed if ``write`` refers to a lease that does not exist."""
        if write.lease and self.table.get(b"l" + write.lease) is None:
            result.done = False
            result.missing_lease = write.lease
        return result.done

    def _put(self, write: pb.Set, previous: pb.Item | None) -> int:
        """Store a key in place of its previous item ``previous``, and return its new version."""
        self._unindex(previous)
        version = self._record_change("set", write.key, write.value)
        item = pb.Item(key=write.key, value=write.value, version=version)

        # Index the key by its expiry time or by its lease, so that it can be found when that ends.
        if write.ttl_ms:
            item.ttl_ms = write.ttl_ms
            item.expiry_us = self._expiry_us(write.ttl_ms)
            self.table.put(_numbered(b"x", item.expiry_us) + item.key, b"")
        elif write.lease:
            item.lease = write.lease
            item.lease_number = self._get_lease(write.lease).number
            self.table.put(_numbered(b"m", item.lease_number) + item.key, b"")

        self.table.put(b"k" + item.key, item.SerializeToString())
        self._at.items_bytes += _size(item)
        self._quotas.count(b"k" + item.key, 1, _size(item))
        return item.version

    def _remove(self, item: pb.Item | None, kind: str) -> None:
        if item is not None:
            self._unindex(item)
            self.table.delete(b"k" + item.key)
            self._record_change(kind, item.key, b"")

    def _unindex(self, previous: pb.Item | None) -> None:
        """Remove an item from the size total and from the expiry and lease indexes."""
        if previous is None:
            return
        self._at.items_bytes -= _size(previous)
        self._quotas.count(b"k" + previous.key, -1, -_size(previous))
        if previous.expiry_us:
            self.table.delete(_numbered(b"x", previous.expiry_us) + previous.key)
        elif previous.lease:
            self.table.delete(_numbered(b"m", previous.lease_number) + previous.key)

    # -- Expiry and leases

    def _expiry_us(self, ttl_ms: int) -> int:
        return min(self.clock_us + ttl_ms * 1000, _LATEST_US)

    def _scan_expired(self, kind: bytes, clock_us: int) -> Iterator[tuple[bytes, bytes]]:
        """Return the rows of the expiry index ``kind`` that have expired at ``clock_us``, oldest first."""
        end_us = min(clock_us + 1, _LATEST_US)
        return self.table.scan(_numbered(kind, self._swept_us), _numbered(kind, end_us))

    def _get_lease(self, name: bytes) -> pb.KeptLease:
        """Return the lease with this name. If there is none, return an empty record whose ``number`` is 0."""
        return pb.KeptLease.FromString(self.table.get(b"l" + name) or b"")

    def _find_lease_excess(self, name: bytes) -> pb.Excess | None:
        """Return the limit that creating or renewing a lease would exceed, or None."""
        if self._get_lease(name).number:
            return None
        if self._max_store_bytes is not None and self._lease_count >= MAX_LEASES:
            return pb.Excess(name="leases", limit=MAX_LEASES, used=self._lease_count, added=1)
        return self._quotas.find_excess({b"l" + name: Growth(1, len(name))})

    def _renew_lease(self, write: pb.Lease) -> int:
        """Create or renew a lease, and return its ID number. Only a newly created lease gets a new number."""
        lease = self._get_lease(write.name)
        if lease.number:
            self.table.delete(_numbered(b"e", lease.expiry_us) + write.name)
        else:
            self._at.leases += 1
            lease.number = self._at.leases
            self._lease_count += 1
            self._quotas.count(b"l" + write.name, 1, len(write.name))

        lease.expiry_us = self._expiry_us(write.ttl_ms)
        self.table.put(_numbered(b"e", lease.expiry_us) + write.name, b"")
        self.table.put(b"l" + write.name, lease.SerializeToString())
        return lease.number

    def _revoke_lease(self, name: bytes) -> bool:
        """Revoke a lease and mark its keys for removal. Return True if the lease existed."""
        lease = self._get_lease(name)
        if lease.number:
            self.table.delete(_numbered(b"e", lease.expiry_us) + name)
            self.table.delete(b"l" + name)
            self._lease_count -= 1
            self._quotas.count(b"l" + name, -1, -len(name))
            self.table.put(_numbered(b"d", lease.number), b"")
        return bool(lease.number)

    def _sweep(self, limit: int) -> None:
        """Revoke up to ``limit`` expired leases, and remove up to ``limit`` expired keys."""
        keys = _read_index(self._scan_expired(b"x", self.clock_us), limit)
        for _, item in self._read_within_budget(keys):
            self._remove(item, "expire")

        lease_names = _read_index(self._scan_expired(b"e", self.clock_us), limit)
        for name in lease_names:
            self._revoke_lease(name)

        # If no limit was reached, no expired row remains, and later scans can start at the current time.
        if len(keys) < limit and len(lease_names) < limit and self._read_budget_bytes >= 0:
            self._swept_us = self.clock_us

        self._remove_revoked_keys(limit - len(keys))

    def _remove_revoked_keys(self, limit: int) -> None:
        """Remove up to ``limit`` keys that belong to expired or revoked leases."""
        ended_leases = [row_key for row_key, _ in islice(self.table.scan(b"d", b"e"), limit)]
        for ended_lease in ended_leases:
            encoded_number = ended_lease.removeprefix(b"d")
            prefix = b"m" + encoded_number
            keys = _read_index(self.table.scan(prefix, find_prefix_end(prefix)), limit)
            for _, item in self._read_within_budget(keys):
                self._remove(item, "expire")

            limit -= len(keys)
            if not limit or self._read_budget_bytes < 0:
                # The lease may have more keys, so its row stays for a later command.
                return
            self.table.delete(ended_lease)

    # -- Bounded history of requests and changes

    def _find_result(self, request_id: bytes) -> pb.WriteResult | None:
        row = self.table.get(b"r" + request_id)
        return None if row is None else pb.WriteResult.FromString(row)

    def _store_result(self, request_id: bytes, result: bytes) -> None:
        """Store the result of a write for its retries, and evict the oldest result if there are too many."""
        at = self._at
        table = self.table
        table.put(b"r" + request_id, result)
        table.put(_numbered(b"q", at.requests), request_id)
        at.requests += 1

        if at.requests > self._bounds.requests:
            oldest = _numbered(b"q", at.requests - 1 - self._bounds.requests)
            table.delete(b"r" + (table.get(oldest) or b""))
            table.delete(oldest)

    def _record_change(self, kind: str, key: bytes, value: bytes) -> int:
        """Append a change to the history, evict old changes if necessary, and return the new version."""
        at = self._at
        at.version += 1
        change = pb.Change(index=self.applied, version=at.version, kind=kind, key=key, value=value)
        row = change.SerializeToString()
        self.table.put(_numbered(b"c", at.version), row)
        at.changes_bytes += len(row)

        if at.bound_reads:
            # Otherwise a few large values could evict the whole history of small changes in one command.
            max_evictions = 2 + len(row) // _BYTES_PER_DROPPED_CHANGE
        else:
            max_evictions = at.version

        # The new change is never evicted.
        last_evictable = min(at.dropped_version + max_evictions, at.version - 1)
        while at.dropped_version < last_evictable:
            retained_count = at.version - at.dropped_version
            if retained_count <= self._bounds.changes and at.changes_bytes <= self._bounds.changes_bytes:
                break

            at.dropped_version += 1
            oldest = self._change(at.dropped_version)
            at.dropped_index = oldest.index
            at.changes_bytes -= oldest.ByteSize()
            self.table.delete(_numbered(b"c", at.dropped_version))
        return at.version

    def _change(self, version: int) -> pb.Change:
        return pb.Change.FromString(self.table.get(_numbered(b"c", version)) or b"")


def _scoped_request_id(command: pb.Command) -> bytes:
    """Return a deduplication ID that combines the command's request ID with the keys that it uses.

    Commands on different keys can then have the same request ID without being mistaken for retries.
    """
    keys = {command.set.key, command.delete.key, command.lease.name, command.end_lease.name}
    keys.update(condition.key for condition in command.batch.conditions)
    keys.update(operation.set.key or operation.delete.key for operation in command.batch.operations)

    parts = (command.request_id, *sorted(keys - {b""}))
    encoded = b"".join([len(part).to_bytes(4, "big") + part for part in parts])
    # No UTF-8 string starts with this byte, so no client can send the result as an unscoped ID.
    return b"\xff" + blake2b(encoded, digest_size=16).digest()


def _check_condition(
    write: pb.Set | pb.Delete | pb.Condition, found: pb.Item | None, result: pb.WriteResult
) -> bool:
    """Return True if ``found`` has the expected value or version.

    Otherwise, mark ``result`` as failed and store the key's actual version in it.
    """
    version = 0 if found is None else found.version
    if write.HasField("expected_version"):
        holds = version == write.expected_version
    elif write.HasField("expected_value"):
        holds = found is not None and found.value == write.expected_value
    else:
        return True

    if not holds:
        result.done = False
        result.version = version
    return holds


def _accept(excess: pb.Excess | None, result: pb.WriteResult) -> bool:
    """Return True if there is no ``excess``. Otherwise, mark ``result`` as failed because of it."""
    if excess is not None:
        result.done = False
        result.excess.CopyFrom(excess)
    return excess is None


def _size(item: pb.Item) -> int:
    return len(item.key) + len(item.value)


def _numbered(kind: bytes, number: int) -> bytes:
    """Return a row key of the given kind that sorts in order of ``number``."""
    return kind + number.to_bytes(8, "big")


def _read_index(rows: Iterator[tuple[bytes, bytes]], limit: int) -> list[bytes]:
    """Return the keys or lease names in the first ``limit`` of these ``x``, ``e`` or ``m`` rows."""
    return [row_key[_NUMBERED_BYTES:] for row_key, _ in islice(rows, limit)]
