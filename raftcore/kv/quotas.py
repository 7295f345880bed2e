"""Quotas, which limit the number and size of the keys and leases that start with a prefix.

A lease counts like a key without a value. Usage changes in the same atomic write as the keys. A new quota
must scan the existing keys, which the code calls *measuring*. Each command measures only some of them, and
the usage is a lower bound until the scan is complete.
"""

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
        self.by_prefix = {
            row_key.removeprefix(b"u"): pb.Quota.FromString(row) for row_key, row in table.scan(b"u", b"v")
        }
        self._lengths = sorted(set(map(len, self.by_prefix)))
        """The distinct lengths of the prefixes that have a quota."""
        self._changed: set[bytes] = set()

    def save(self) -> None:
        """Write the changed quotas to the table."""
        for prefix in self._changed:
            quota = self.by_prefix.get(prefix)
            if quota is None:
                self._table.delete(b"u" + prefix)
            else:
                self._table.put(b"u" + prefix, quota.SerializeToString())
        self._changed.clear()

    def change(self, command: pb.SetQuota) -> bool:
        """Change the limits of a quota and continue to measure it. Return True if its usage is complete."""
        prefix = command.prefix
        quota = self.by_prefix.get(prefix)
        if quota is None:
            # The cursor is the next row to measure. It is empty once all rows are measured.
            quota = pb.Quota(prefix=prefix, max_keys=NO_LIMIT, max_key_bytes=NO_LIMIT, cursor=b"k")
        for name in ("max_keys", "max_key_bytes"):
            if command.HasField(name):
                setattr(quota, name, getattr(command, name))

        # A quota without limits is deleted.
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
        """Yield the quotas whose prefix matches the row's key or lease name, shortest prefix first."""
        for length in self._lengths:
            # The first byte of a row's key is its kind, which is not part of the prefix.
            if length < len(row_key):
                quota = self.by_prefix.get(row_key[1 : 1 + length])
                if quota is not None:
                    yield quota

    def _measure(self, quota: pb.Quota) -> None:
        """Add the next keys and leases to the usage of ``quota``, and advance its cursor past them."""
        row_count = 0
        read_bytes = 0
        for kind in (b"k", b"l"):
            start = kind + quota.prefix
            for row_key, row in self._table.scan(max(start, quota.cursor), find_prefix_end(start)):
                if row_count == _MAX_MEASURED_ROWS or read_bytes >= _MAX_MEASURED_BYTES:
                    quota.cursor = row_key
                    return
                row_count += 1
                read_bytes += len(row)

                quota.used_keys += 1
                quota.used_key_bytes += len(row_key) - len(kind)
                if kind == b"k":
                    quota.used_key_bytes += len(pb.Item.FromString(row).value)

        quota.cursor = b""


def find_prefix_end(prefix: bytes) -> bytes:
    """Return the smallest key after all keys with this prefix. The prefix must not start with 0xff."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes((stripped[-1] + 1,))
