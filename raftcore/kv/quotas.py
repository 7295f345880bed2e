"""Quotas, which limit the number and size of the keys and leases that start with a prefix.

A lease counts like a key without a value. Usage changes in the same atomic write as the keys. A new quota
must scan the existing keys, which the code calls *measuring*. Each command measures only some of them, and
the usage is a lower bound until the scan is complete.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from raftcore import RocksTable
from raftcore.kv._pb import kv_pb2 as pb

NO_LIMIT = -1
_MAX_MEASURED_ROWS = 1_000
_MAX_MEASURED_BYTES = 16 << 20
"""With `_MAX_MEASURED_ROWS`, the bound on one command's scan. Both must be the same on all replicas."""


class Growth(NamedTuple):
    """The amount by which a write changes the usage. Negative values reduce it."""

    keys: int
    size_bytes: int


class KeyQuotas:
    """The quotas of one store. Methods identify a key or a lease by its row in the table.

    Attributes:
        by_prefix: All quotas, with their current usage.
    """

    def __init__(self, table: RocksTable) -> None:
        """Load the quotas from ``table``."""
        self._table = table
        self.by_prefix = {key[1:]: pb.Quota.FromString(row) for key, row in table.scan(b"u", b"v")}
        self._lengths = sorted(set(map(len, self.by_prefix)))
        self._changed: set[bytes] = set()

    def save(self) -> None:
        """Write the changed quotas to the table."""
        for prefix in self._changed:
            if (quota := self.by_prefix.get(prefix)) is None:
                self._table.delete(b"u" + prefix)
            else:
                self._table.put(b"u" + prefix, quota.SerializeToString())
        self._changed.clear()

    def change(self, command: pb.SetQuota) -> bool:
        """Change the limits of a quota and continue to measure it. Return True if its usage is complete."""
        prefix = command.prefix
        quota = self.by_prefix.get(prefix)
        if quota is None:
            quota = pb.Quota(prefix=prefix, max_keys=NO_LIMIT, max_key_bytes=NO_LIMIT, cursor=b"k")
        for name in ("max_keys", "max_key_bytes"):
            if command.HasField(name):
                setattr(quota, name, getattr(command, name))
        if quota.max_keys == quota.max_key_bytes == NO_LIMIT:
            self.by_prefix.pop(prefix, None)
            quota.cursor = b""
        else:
            self.by_prefix[prefix] = quota
        self._lengths = sorted(set(map(len, self.by_prefix)))
        self._changed.add(prefix)
        if quota.cursor:
            self._measure(quota)
        return not quota.cursor

    def count(self, row_key: bytes, keys: int, size_bytes: int) -> None:
        """Add to the usage of every quota that covers a row and has already measured it."""
        for quota in self._covering(row_key):
            if not quota.cursor or row_key < quota.cursor:
                quota.used_keys += keys
                quota.used_key_bytes += size_bytes
                self._changed.add(quota.prefix)

    def find_excess(self, growths: Mapping[bytes, Growth]) -> pb.Excess | None:
        """Return the first limit that the changes of these rows would exceed together, or None.

        A change that does not increase a usage is accepted even if that usage is above its limit.
        """
        totals: dict[bytes, Growth] = {}
        for row_key, growth in growths.items():
            for quota in self._covering(row_key):
                keys, size_bytes = totals.get(quota.prefix, (0, 0))
                totals[quota.prefix] = Growth(keys + growth.keys, size_bytes + growth.size_bytes)
        for prefix, total in totals.items():
            quota = self.by_prefix[prefix]
            for name, limit, used, added in (
                ("max_keys", quota.max_keys, quota.used_keys, total.keys),
                ("max_key_bytes", quota.max_key_bytes, quota.used_key_bytes, total.size_bytes),
            ):
                if added > 0 and limit != NO_LIMIT and used + added > limit:
                    return pb.Excess(prefix=prefix, name=name, limit=limit, used=used, added=added)
        return None

    def _covering(self, row_key: bytes) -> Iterator[pb.Quota]:
        for length in self._lengths:
            if length < len(row_key) and (quota := self.by_prefix.get(row_key[1 : 1 + length])) is not None:
                yield quota

    def _measure(self, quota: pb.Quota) -> None:
        rows = read_bytes = 0
        for kind in (b"k", b"l"):
            start = kind + quota.prefix
            for row_key, row in self._table.scan(max(start, quota.cursor), find_prefix_end(start)):
                if rows == _MAX_MEASURED_ROWS or read_bytes >= _MAX_MEASURED_BYTES:
                    quota.cursor = row_key
                    return
                rows, read_bytes = rows + 1, read_bytes + len(row)
                quota.used_keys += 1
                quota.used_key_bytes += len(row_key) - 1
                if kind == b"k":
                    quota.used_key_bytes += len(pb.Item.FromString(row).value)
        quota.cursor = b""


def find_prefix_end(prefix: bytes) -> bytes:
    """Return the smallest key after all keys with this prefix. The prefix must not start with 0xff."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes((stripped[-1] + 1,))
