"""The replicated machine: the same log makes the same keys, versions and results on every replica.

Nothing here asks a clock or a random number. Time is the newest stamp that a leader put into a command. A key
or lease whose time is over is there until a `Sweep` has removed it: the log alone says what has ended.

Rows of the table, by their first byte::

    k key                 an `Item`
    x expiry key          nothing: keys with a time of their own, in the order in which they end
    l name                a `KeptLease`
    e expiry name         nothing: leases in the order in which they end
    m number key          nothing: the keys of each lease
    d number              nothing: leases that have ended, with keys that are still to be removed
    c version             a `Change`: what watches read; the oldest are dropped
    r request id          the `WriteResult` of a write
    q number              request ids in the order in which they came; the oldest are dropped
    p                     the `Position`
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass
from hashlib import blake2b
from itertools import islice
from zlib import crc32

from raftcore import Index, RocksTable, TableMachine
from raftcore.kv._pb import kv_pb2 as pb

ANSWER_BYTES_MAX = 2 << 20
"""How many bytes of keys and values one answer holds, to one item or entry: gRPC's clients take 4 MiB."""
SWEEP_LIMIT = 1_000
"""Keys that one command removes at most because they ended: the log never waits long for it."""
MAX_READ_BYTES = 64 << 20
"""The size of the stored keys and values that one command reads, once `Command.bound_reads` is in effect."""
_BYTES_PER_DROPPED_CHANGE = 2 << 10
"""A new change evicts at most two old ones, plus one for each multiple of this size."""
_KEY_COST_US = 50
"""The estimated time to change one key, in microseconds."""
_LATEST_US = (1 << 64) - 1


@dataclass(frozen=True)
class HistoryBounds:
    """How much is remembered. It decides what commands do: it must be the same on every replica."""

    requests: int = 100_000
    """A write is recognised as a retry while fewer writes than this came between."""
    changes: int = 100_000
    changes_bytes: int = 64 << 20
    """How far back a watch can begin: so many changes, and no more bytes."""


class KvMachine(TableMachine):
    """Keys in a table; reads are of the applied index."""

    def __init__(self, table: RocksTable, bounds: HistoryBounds = HistoryBounds()) -> None:
        super().__init__(table)
        self._bounds = bounds
        self._at = pb.Position()
        self._read_budget_bytes = math.inf
        """The size of the stored keys and values that the current command may still read."""
        self._swept_us = 0
        """Nothing that is to end by then is left. Without it scans would pass by all that was renewed."""

    # -- what raftcore calls

    def load(self) -> Index:
        self._at = pb.Position.FromString(self.table.get(b"p") or b"")
        self._swept_us = 0
        if self._at.version and not self._at.HasField("items_bytes"):
            items = (pb.Item.FromString(row) for _, row in self.table.scan(b"k", b"l"))
            self._at.items_bytes = sum(map(_size, items))
        return Index(self._at.applied)

    @property
    def is_blank(self) -> bool:
        """Whether no command was ever applied, the same on every replica: some have written no state yet."""
        return not (self._at.version or self._at.clock_us)

    def save(self) -> None:
        self._at.applied = self.applied
        self.table.put(b"p", self._at.SerializeToString())

    def estimate_cost_us(self, data: bytes) -> int:
        """See `raftcore.host.machine.CostedMachine`."""
        command = pb.Command.FromString(data)
        match command.WhichOneof("operation"):
            case "batch":
                return _KEY_COST_US * (len(command.batch.operations) + len(command.batch.conditions))
            case "sweep" | "end_lease":
                return _KEY_COST_US * SWEEP_LIMIT
            case _:
                return _KEY_COST_US

    def command(self, data: bytes) -> bytes:
        """An encoded `Command`'s encoded `WriteResult`. :raises DecodeError: the log is damaged: halt."""
        command = pb.Command.FromString(data)
        self._at.clock_us = max(self._at.clock_us, command.stamp_us)
        if command.bound_reads:
            self._at.bound_reads = True
        self._read_budget_bytes = MAX_READ_BYTES if self._at.bound_reads else math.inf
        if not command.request_id:
            return self._operate(command).SerializeToString()
        is_scoped = command.scope_request_id
        command.ClearField("stamp_us")
        command.ClearField("scope_request_id")
        command.ClearField("bound_reads")
        checksum = crc32(command.SerializeToString())
        # A retry can differ from its original in scope_request_id, in either direction, so check both forms.
        scoped_id = _scoped_request_id(command)
        known = self._find_result(scoped_id)
        if known is None:
            known = self._find_result(command.request_id)
            if is_scoped and known is not None and known.checksum != checksum:
                known = None
        if known is None:
            result = self._operate(command).SerializeToString()
            row = result + pb.WriteResult(checksum=checksum).SerializeToString()
            self._remember(scoped_id if is_scoped else command.request_id, row)
            return result
        if known.checksum not in (0, checksum):
            return pb.WriteResult(reused=True, index=self.applied).SerializeToString()
        known.ClearField("checksum")
        return known.SerializeToString()

    # -- what readers call

    @property
    def clock_us(self) -> int:
        """The newest stamp applied."""
        return self._at.clock_us

    @property
    def first_index(self) -> int:
        """The least index from which no change is dropped."""
        return self._at.dropped_index + 1

    @property
    def size_bytes(self) -> int:
        """Of all keys and values."""
        return self._at.items_bytes

    def get(self, key: bytes) -> pb.Item | None:
        row = self.table.get(b"k" + key)
        return None if row is None else pb.Item.FromString(row)

    def scan(self, prefix: bytes, limit: int, after: bytes = b"") -> pb.Items:
        """Up to ``limit`` items of keys that begin with ``prefix`` and come after ``after``.

        Fewer, with ``more``, when they reach `ANSWER_BYTES_MAX`.
        """
        lo = b"k" + max(prefix, after + b"\0" if after else b"")
        found = pb.Items(index=self.applied)
        size_bytes = 0
        for _, row in self.table.scan(lo, _behind(b"k" + prefix)):
            if len(found.items) == limit or size_bytes >= ANSWER_BYTES_MAX:
                found.more = True
                break
            found.items.add().MergeFromString(row)
            size_bytes += len(row)
        return found

    def changes(self, from_index: int, limit: int) -> pb.Changes | None:
        """Changes of whole entries from ``from_index`` on.

        They end with the entry in which they reach ``limit`` or `ANSWER_BYTES_MAX`.
        None when some of them are dropped: `first_index` tells where changes begin.
        """
        if from_index < self.first_index:
            return None
        kept = range(self._at.dropped_version + 1, self._at.version + 1)
        # Most ask for the newest: look for the place from the end, in steps that double.
        reach = 1
        while reach < len(kept) and self._change(kept[-reach]).index >= from_index:
            reach *= 2
        near = kept[-reach:]
        lo = near.start + bisect_left(near, from_index, key=lambda version: self._change(version).index)
        found = pb.Changes(index=max(self.applied, from_index - 1))
        size_bytes = 0
        for version in range(lo, kept.stop):
            change = self._change(version)
            is_full = len(found.changes) >= limit or size_bytes >= ANSWER_BYTES_MAX
            if is_full and change.index != found.changes[-1].index:
                found.index = found.changes[-1].index
                break
            found.changes.append(change)
            size_bytes += len(change.key) + len(change.value)
        return found

    def is_due(self, clock_us: int) -> bool:
        """Whether there is something that a sweep would remove when the clock is ``clock_us``."""
        ended = (self._over(b"x", clock_us), self._over(b"e", clock_us), self.table.scan(b"d", b"e"))
        return any(next(rows, None) is not None for rows in ended)

    # -- commands

    def _operate(self, command: pb.Command) -> pb.WriteResult:
        result = pb.WriteResult(done=True, index=self.applied)
        match command.WhichOneof("operation"):
            case "set":
                self._set(command.set, result)
            case "delete":
                self._delete(command.delete, result)
            case "batch":
                self._write_all(command.batch, result)
            case "lease":
                result.version = self._keep(command.lease)
            case "end_lease":
                result.done = self._end(command.end_lease.name)
                self._remove_ended(SWEEP_LIMIT)
            case "sweep":
                self._sweep(command.sweep.limit)
            case unknown:
                raise ValueError(f"the log is of a newer version: {unknown}")
        return result

    def _set(self, wanted: pb.Set, result: pb.WriteResult) -> None:
        former = self.get(wanted.key)
        if _holds(wanted, former, result) and self._has_lease(wanted, result):
            result.version = self._put(wanted, former)

    def _delete(self, wanted: pb.Delete, result: pb.WriteResult) -> None:
        former = self.get(wanted.key)
        if _holds(wanted, former, result):
            result.done = former is not None
            self._remove(former, "delete")

    def _write_all(self, batch: pb.Batch, result: pb.WriteResult) -> None:
        keys = [operation.set.key or operation.delete.key for operation in batch.operations]
        stored = dict(self._read_within_budget([*(one.key for one in batch.conditions), *keys]))
        if self._read_budget_bytes < 0:
            result.done, result.too_large = False, True
            return
        for number, condition in enumerate(batch.conditions, 1):
            if not _holds(condition, stored[condition.key], result):
                result.failed_condition = number
                return
        if not all(self._has_lease(operation.set, result) for operation in batch.operations):
            return
        for key, operation in zip(keys, batch.operations, strict=True):
            # A key that occurs again was changed by this batch.
            former = stored.pop(key) if key in stored else self.get(key)
            if operation.HasField("set"):
                self._put(operation.set, former)
            else:
                self._remove(former, "delete")
        result.version = self._at.version

    def _read_within_budget(self, keys: list[bytes]) -> Iterator[tuple[bytes, pb.Item | None]]:
        """Yield each distinct key with its item, and stop once the command's read budget is negative."""
        for key in dict.fromkeys(keys):
            if self._read_budget_bytes < 0:
                return
            item = self.get(key)
            if item is not None:
                self._read_budget_bytes -= _size(item)
            yield key, item

    def _has_lease(self, wanted: pb.Set, result: pb.WriteResult) -> bool:
        """Whether the lease is there that ``wanted`` may name; otherwise ``result`` says so."""
        if wanted.lease and self.table.get(b"l" + wanted.lease) is None:
            result.done, result.missing_lease = False, wanted.lease
        return result.done

    def _put(self, wanted: pb.Set, former: pb.Item | None) -> int:
        """Store the key, which has been ``former``; its version."""
        self._forget(former)
        item = pb.Item(
            key=wanted.key, value=wanted.value, version=self._note("set", wanted.key, wanted.value)
        )
        if wanted.ttl_ms:
            item.ttl_ms, item.expiry_us = wanted.ttl_ms, self._ends_us(wanted.ttl_ms)
            self.table.put(_numbered(b"x", item.expiry_us) + item.key, b"")
        elif wanted.lease:
            item.lease = wanted.lease
            item.lease_number = self._kept(wanted.lease).number
            self.table.put(_numbered(b"m", item.lease_number) + item.key, b"")
        self.table.put(b"k" + item.key, item.SerializeToString())
        self._at.items_bytes += _size(item)
        return item.version

    def _remove(self, item: pb.Item | None, kind: str) -> None:
        if item is not None:
            self._forget(item)
            self.table.delete(b"k" + item.key)
            self._note(kind, item.key, b"")

    def _forget(self, former: pb.Item | None) -> None:
        """What is known of a key beside its own row."""
        if former is None:
            return
        self._at.items_bytes -= _size(former)
        if former.expiry_us:
            self.table.delete(_numbered(b"x", former.expiry_us) + former.key)
        elif former.lease:
            self.table.delete(_numbered(b"m", former.lease_number) + former.key)

    # -- what ends

    def _ends_us(self, ttl_ms: int) -> int:
        return min(self.clock_us + ttl_ms * 1000, _LATEST_US)

    def _over(self, kind: bytes, clock_us: int) -> Iterator[tuple[bytes, bytes]]:
        """Rows of what is over at ``clock_us``, in the order in which it ends."""
        lo, hi = self._swept_us, min(clock_us + 1, _LATEST_US)
        return self.table.scan(_numbered(kind, lo), _numbered(kind, hi))

    def _kept(self, name: bytes) -> pb.KeptLease:
        """The lease, or one without a number."""
        return pb.KeptLease.FromString(self.table.get(b"l" + name) or b"")

    def _keep(self, wanted: pb.Lease) -> int:
        """Begin the lease or keep it; its number."""
        lease = self._kept(wanted.name)
        if lease.number:
            self.table.delete(_numbered(b"e", lease.expiry_us) + wanted.name)
        else:
            self._at.leases += 1
            lease.number = self._at.leases
        lease.expiry_us = self._ends_us(wanted.ttl_ms)
        self.table.put(_numbered(b"e", lease.expiry_us) + wanted.name, b"")
        self.table.put(b"l" + wanted.name, lease.SerializeToString())
        return lease.number

    def _end(self, name: bytes) -> bool:
        """End the lease, and mark its keys as to be removed; whether it was there."""
        lease = self._kept(name)
        if lease.number:
            self.table.delete(_numbered(b"e", lease.expiry_us) + name)
            self.table.delete(b"l" + name)
            self.table.put(_numbered(b"d", lease.number), b"")
        return bool(lease.number)

    def _sweep(self, limit: int) -> None:
        """Remove up to ``limit`` keys whose time is over."""
        keys = [row[9:] for row, _ in islice(self._over(b"x", self.clock_us), limit)]
        for _, item in self._read_within_budget(keys):
            self._remove(item, "expire")
        names = [row[9:] for row, _ in islice(self._over(b"e", self.clock_us), limit)]
        for name in names:
            self._end(name)
        if len(keys) < limit and len(names) < limit and self._read_budget_bytes >= 0:
            self._swept_us = self.clock_us
        self._remove_ended(limit - len(keys))

    def _remove_ended(self, limit: int) -> None:
        """Remove up to ``limit`` keys of leases that have ended."""
        for ended in [row for row, _ in islice(self.table.scan(b"d", b"e"), limit)]:
            lo = b"m" + ended[1:]
            keys = [row[9:] for row, _ in islice(self.table.scan(lo, _behind(lo)), limit)]
            for _, item in self._read_within_budget(keys):
                self._remove(item, "expire")
            limit -= len(keys)
            if not limit or self._read_budget_bytes < 0:
                return
            self.table.delete(ended)

    # -- what is remembered for a while

    def _find_result(self, request_id: bytes) -> pb.WriteResult | None:
        row = self.table.get(b"r" + request_id)
        return None if row is None else pb.WriteResult.FromString(row)

    def _remember(self, request_id: bytes, result: bytes) -> None:
        at, table = self._at, self.table
        table.put(b"r" + request_id, result)
        table.put(_numbered(b"q", at.requests), request_id)
        at.requests += 1
        if at.requests > self._bounds.requests:
            oldest = _numbered(b"q", at.requests - 1 - self._bounds.requests)
            table.delete(b"r" + (table.get(oldest) or b""))
            table.delete(oldest)

    def _note(self, kind: str, key: bytes, value: bytes) -> int:
        """Remember a change, and drop the oldest; its version."""
        at = self._at
        at.version += 1
        change = pb.Change(index=self.applied, version=at.version, kind=kind, key=key, value=value)
        row = change.SerializeToString()
        self.table.put(_numbered(b"c", at.version), row)
        at.changes_bytes += len(row)
        # Otherwise a few large values could evict the whole history of small changes in one command.
        evictions = 2 + len(row) // _BYTES_PER_DROPPED_CHANGE if at.bound_reads else at.version
        last_evicted = min(at.dropped_version + evictions, at.version - 1)
        while at.dropped_version < last_evicted and (
            at.version - at.dropped_version > self._bounds.changes
            or at.changes_bytes > self._bounds.changes_bytes
        ):
            at.dropped_version += 1
            oldest = self._change(at.dropped_version)
            at.dropped_index = oldest.index
            at.changes_bytes -= oldest.ByteSize()
            self.table.delete(_numbered(b"c", at.dropped_version))
        return at.version

    def _change(self, version: int) -> pb.Change:
        return pb.Change.FromString(self.table.get(_numbered(b"c", version)) or b"")


def _scoped_request_id(command: pb.Command) -> bytes:
    """Return an ID that is equal for two commands only if they have the same request ID and the same keys."""
    keys = {command.set.key, command.delete.key, command.lease.name, command.end_lease.name}
    keys.update(condition.key for condition in command.batch.conditions)
    keys.update(operation.set.key or operation.delete.key for operation in command.batch.operations)
    parts = (command.request_id, *sorted(keys - {b""}))
    encoded = b"".join([len(part).to_bytes(4, "big") + part for part in parts])
    # No UTF-8 string starts with this byte, so no client can send the result as an unscoped ID.
    return b"\xff" + blake2b(encoded, digest_size=16).digest()


def _holds(wanted: pb.Set | pb.Delete | pb.Condition, found: pb.Item | None, result: pb.WriteResult) -> bool:
    """Whether the key is as ``wanted`` expects it; otherwise ``result`` says what it is."""
    version = 0 if found is None else found.version
    if wanted.HasField("expected_version"):
        holds = version == wanted.expected_version
    elif wanted.HasField("expected_value"):
        holds = found is not None and found.value == wanted.expected_value
    else:
        return True
    if not holds:
        result.done, result.version = False, version
    return holds


def _size(item: pb.Item) -> int:
    return len(item.key) + len(item.value)


def _numbered(kind: bytes, number: int) -> bytes:
    """A row's key, in the order of the numbers."""
    return kind + number.to_bytes(8, "big")


def _behind(prefix: bytes) -> bytes:
    """The least key behind all that begin with ``prefix``, which does not begin with 0xff."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes((stripped[-1] + 1,))
