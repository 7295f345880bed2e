"""Quotas, which limit the number and size of the tasks that a namespace or a pattern may store.

Every stored task counts, in any state, until it is deleted. Its size is the length of its payload plus the
length of its metadata as JSON. The quota of a pattern limits the sum over all matching namespaces, and a task
must satisfy every quota that applies to it. Quotas are stored separately from namespace settings, so changing
or deleting a namespace does not affect them. The task copies that `z4sql.tasks.tables.archives` retains also
count.

Usage is updated in the same atomic write as the tasks. A new quota takes its task count from the namespace
counters, but it must scan the existing tasks to add up their sizes. The code calls this scan *measuring*, and
spreads it over several log commands. Until the scan is complete, ``used_bytes`` is a lower bound.

A *record* is data that can exist without a task: a namespace, a schedule, a unique key, or the state of a
limit key or a batch. Records are counted only for quotas that limit them, and are measured in the same way
(`z4sql.tasks.transitions.quotas`).
"""

import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from raftcore import Batch, Store
from z4sql.patterns import WILDCARD_BYTES
from z4sql.proto.hooks import HOOK_SUFFIX
from z4sql.tasks.errors import QuotaExceeded
from z4sql.tasks.formats.keys import (
    AFTER_ALL_SUFFIXES,
    QUOTA,
    encoded_sequence_of,
    key_after,
    namespace_length,
    namespace_name,
    namespace_of_key,
    namespace_of_task,
    namespace_prefix,
    prefix_end,
    strip_kind,
)
from z4sql.tasks.formats.model import MAX_NAMESPACE_BYTES
from z4sql.tasks.formats.record import (
    FLAG_EXTRAS,
    FLAG_LARGE_RESULT,
    FLAGS_AT,
    REQUEST_FIELDS_OFFSET,
    Record,
    read_header,
)

NO_LIMIT: Final = -1
_END: Final = prefix_end(QUOTA)
_VALUE: Final = struct.Struct("<qqQQQ")
_RECORDS: Final = struct.Struct("<8sqQH")
"""The header that precedes `_VALUE` if a quota limits records. The scan's cursor follows it.

The fields are `_RECORDS_MARKER`, the limit, the usage and the length of the cursor.
"""
_RECORDS_MARKER: Final = struct.pack("<q", -2)
"""An invalid value of ``max_tasks``, which distinguishes `_RECORDS` from `_VALUE`."""
_HOOK_MARKER: Final = struct.pack("<q", -3)
"""Another invalid value of ``max_tasks``, which starts the value of a quota that has `Quota.covers_hook`."""
_HOOK_SUFFIX: Final = HOOK_SUFFIX.encode()
_LENGTHS: Final = struct.Struct("<II")
"""The binary layout of the metadata length and payload length fields in a task record's header."""
_MAX_CACHED_NAMESPACES: Final = 65_536


@dataclass(slots=True)
class Quota:
    """The limits and the current usage of a namespace or a pattern.

    Attributes:
        name: The namespace or pattern in UTF-8, without a length prefix.
        max_tasks: The maximum number of tasks, or `NO_LIMIT`.
        max_bytes: The maximum total size of the tasks, or `NO_LIMIT`.
        used_tasks: The number of stored tasks.
        used_bytes: The total size of the stored tasks.
        first_sequence: The sequence number of the first task that was created after the quota.
        cursor: The next task key of the initial scan, which adds up the sizes of tasks that are older than
            the quota. It is empty when the scan is complete.
        max_records: The maximum number of records, or `NO_LIMIT`.
        used_records: The number of records, or 0 if they are not limited.
        records_cursor: The first storage key whose record has not been counted, or empty if all have been.
        covers_hook: Whether the quota of a namespace also applies to ``NAME.on_dead``. The first task that
            the cluster creates there turns this on.
    """

    name: bytes
    max_tasks: int = NO_LIMIT
    max_bytes: int = NO_LIMIT
    used_tasks: int = 0
    used_bytes: int = 0
    first_sequence: int = 0
    cursor: bytes = b"\0"
    max_records: int = NO_LIMIT
    used_records: int = 0
    records_cursor: bytes = b""
    covers_hook: bool = False

    @property
    def is_measuring(self) -> bool:
        """True while the usage lacks some of the data that is older than the quota."""
        return bool(self.cursor or self.records_cursor)

    @property
    def limits(self) -> dict[str, int | None]:
        """The limits by name, with None for those that are not set."""
        limits = {"max_tasks": self.max_tasks, "max_bytes": self.max_bytes, "max_records": self.max_records}
        return {name: None if limit == NO_LIMIT else limit for name, limit in limits.items()}

    def limit_records(self, max_records: int) -> None:
        """Set or remove the limit on records. A new limit starts the scan of the existing records."""
        if max_records == NO_LIMIT:
            self.used_records = 0
            self.records_cursor = b""
        elif self.max_records == NO_LIMIT:
            self.used_records = 0
            self.records_cursor = b"\0"
        self.max_records = max_records

    def covers(self, namespace: bytes) -> bool:
        """Return True if the quota applies to ``namespace``, which has no length prefix."""
        if self.name.endswith(WILDCARD_BYTES):
            return namespace.startswith(self.name[:-1])
        return namespace == self.name or (self.covers_hook and namespace == self.name + _HOOK_SUFFIX)

    def is_measured(self, task_key: bytes) -> bool:
        """Return True if this task's size is already counted in ``used_bytes``.

        A new quota scans the existing tasks to add up their sizes. An existing task is counted only after the
        scan has reached it.
        """
        return (
            not self.cursor
            or task_key < self.cursor
            or int.from_bytes(encoded_sequence_of(task_key)) >= self.first_sequence
        )

    def unmeasured_ranges(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the key ranges that a new quota must still scan to add up the sizes of existing tasks."""
        for start in self.key_prefixes():
            if namespace_length(start) >= namespace_length(self.cursor):
                yield max(start, self.cursor), start + AFTER_ALL_SUFFIXES

    def key_prefixes(self) -> list[bytes]:
        """Return the prefixes of the encoded namespaces that the quota covers, in key order."""
        if self.covers_hook:
            return [namespace_prefix(self.name), namespace_prefix(self.name + _HOOK_SUFFIX)]

        # Keys start with the length of the namespace, so a pattern has one prefix for each length.
        prefix = self.name.removesuffix(WILDCARD_BYTES)
        longest = MAX_NAMESPACE_BYTES if self.name.endswith(WILDCARD_BYTES) else len(prefix)
        return [bytes((length,)) + prefix for length in range(len(prefix), longest + 1)]


def task_size(record: bytes) -> int:
    """Return the number of bytes that a task counts toward a quota."""
    flags = record[FLAGS_AT]
    # Only a task that has events can have failures.
    if flags & FLAG_LARGE_RESULT or (flags & FLAG_EXTRAS and read_header(record).events_length):
        return Record(record).size_bytes
    metadata_bytes, payload_bytes = _LENGTHS.unpack_from(record, REQUEST_FIELDS_OFFSET)
    return int(metadata_bytes + payload_bytes)


def find_violation(
    quotas: Sequence[Quota], tasks: int, size_bytes: int, records: int = 0
) -> QuotaExceeded | None:
    """Check whether adding these numbers of tasks, bytes and records would exceed any of ``quotas``.

    Return the error for the first exceeded limit, or None. Adding nothing is always allowed, even if the
    usage is already above the limit.
    """
    for quota in quotas:
        for field, limit, used, added in (
            ("max_tasks", quota.max_tasks, quota.used_tasks, tasks),
            ("max_bytes", quota.max_bytes, quota.used_bytes, size_bytes),
            ("max_records", quota.max_records, quota.used_records, records),
        ):
            if added > 0 and limit != NO_LIMIT and used + added > limit:
                return QuotaExceeded(quota.name.decode(), field, limit, used, added)
    return None


def quotas_in(store: Store, after: bytes = b"") -> Iterator[Quota]:
    """Yield the quotas whose names sort after ``after``, in order."""
    for key, value in store.scan(key_after(QUOTA + after), _END):
        yield _decode(strip_kind(key), value)


def quotas_covering(store: Store, namespace: bytes) -> list[Quota]:
    """Return the quotas that apply to a namespace, the most general one first.

    If ``namespace`` is a wildcard pattern, return the quotas that apply to every namespace that matches it.
    """
    names = _covering_names(namespace)
    values = store.get_many([QUOTA + name for name in names])
    found = (_decode(name, value) for name, value in zip(names, values, strict=True) if value is not None)
    return [quota for quota in found if quota.covers(namespace)]


def _covering_names(namespace: bytes) -> list[bytes]:
    """Return each name that a quota that covers ``namespace`` can have, the most general one first."""
    length = len(namespace.removesuffix(WILDCARD_BYTES))
    patterns = [namespace[:end] + WILDCARD_BYTES for end in range(length + 1)]
    hook_parent = namespace.removesuffix(_HOOK_SUFFIX)
    return list(dict.fromkeys((*patterns, hook_parent, namespace)))


def _decode(name: bytes, value: bytes) -> Quota:
    """Decode the result of `_encode`."""
    quota = Quota(name, covers_hook=value.startswith(_HOOK_MARKER))
    value = value.removeprefix(_HOOK_MARKER)

    if value.startswith(_RECORDS_MARKER):
        _, quota.max_records, quota.used_records, cursor_bytes = _RECORDS.unpack_from(value)
        end = _RECORDS.size + cursor_bytes
        quota.records_cursor = value[_RECORDS.size : end]
        value = value[end:]

    quota.max_tasks, quota.max_bytes, *usage = _VALUE.unpack_from(value)
    quota.used_tasks, quota.used_bytes, quota.first_sequence = usage
    quota.cursor = value[_VALUE.size :]
    return quota


def _encode(quota: Quota) -> bytes:
    """Encode a quota as ``[_HOOK_MARKER] [_RECORDS | records_cursor] _VALUE | cursor``."""
    usage = (quota.used_tasks, quota.used_bytes, quota.first_sequence)
    value = _VALUE.pack(quota.max_tasks, quota.max_bytes, *usage) + quota.cursor

    if quota.max_records != NO_LIMIT:
        cursor = quota.records_cursor
        header = _RECORDS.pack(_RECORDS_MARKER, quota.max_records, quota.used_records, len(cursor))
        value = header + cursor + value
    if quota.covers_hook:
        value = _HOOK_MARKER + value
    return value


class QuotaTable:
    """The state machine's table of quotas, including changes that are not written yet.

    Attributes:
        by_name: All quotas by name. Performance-critical code skips its quota checks if this is empty.
    """

    def __init__(self) -> None:
        self.by_name: dict[bytes, Quota] = {}
        self._covering: dict[bytes, Sequence[Quota]] = {}
        self._pattern_lengths: list[int] = []
        self._changed: set[bytes] = set()

    def open(self, store: Store) -> None:
        """Load the quotas from ``store``."""
        self.by_name = {quota.name: quota for quota in quotas_in(store)}
        self._changed.clear()
        self._reindex()

    def covering(self, ns_prefix: bytes) -> Sequence[Quota]:
        """Return the quotas that apply to a namespace, which is given with its length prefix."""
        if not self.by_name:
            return ()

        found = self._covering.get(ns_prefix)
        if found is None:
            if len(self._covering) >= _MAX_CACHED_NAMESPACES:
                self._covering.clear()
            found = self._covering[ns_prefix] = self._find_covering(namespace_name(ns_prefix))
        return found

    def _find_covering(self, name: bytes) -> list[Quota]:
        """Return the quotas that apply to a namespace, the most general one first."""
        # Only the lengths of existing patterns are tried. A length includes the wildcard.
        patterns = [
            name[: length - 1] + WILDCARD_BYTES for length in self._pattern_lengths if length <= len(name) + 1
        ]
        hook_parent = name.removesuffix(_HOOK_SUFFIX)
        candidates = dict.fromkeys((*patterns, hook_parent, name))

        quotas = map(self.by_name.get, candidates)
        return [quota for quota in quotas if quota and quota.covers(name)]

    def count(self, task_key: bytes, tasks: int, size_bytes: int) -> None:
        """Add to the usage of every quota that covers the task with this key. Negative values subtract."""
        for quota in self.covering(namespace_of_task(task_key)):
            quota.used_tasks += tasks
            if quota.is_measured(task_key):
                quota.used_bytes += size_bytes
            self._changed.add(quota.name)

    def count_copies(self, ns_prefix: bytes, tasks: int, size_bytes: int) -> None:
        """Update a namespace's quota usage for task copies that await archiving.

        Negative values subtract. Unlike `count`, this always updates the size, because a new quota's initial
        scan does not visit copies.
        """
        for quota in self.covering(ns_prefix):
            quota.used_tasks += tasks
            quota.used_bytes += size_bytes
            self._changed.add(quota.name)

    def limits_records(self, ns_prefix: bytes) -> bool:
        """Return True if a quota limits the records of a namespace, which is given with its length prefix."""
        return any(quota.max_records != NO_LIMIT for quota in self.covering(ns_prefix))

    def count_records(self, key: bytes, records: int) -> None:
        """Add to the usage of the quotas that limit the record with this storage key. Negatives subtract."""
        for quota in self.covering(namespace_of_key(key)):
            if quota.max_records == NO_LIMIT:
                continue
            # The scan of a new limit counts the records from its cursor on when it reaches them.
            if not quota.records_cursor or key < quota.records_cursor:
                quota.used_records += records
                self._changed.add(quota.name)

    def put(self, quota: Quota) -> None:
        """Store a new or changed quota. A quota without limits is deleted."""
        previous = self.by_name.get(quota.name)
        self._changed.add(quota.name)
        if quota.max_tasks == quota.max_bytes == quota.max_records == NO_LIMIT:
            self.by_name.pop(quota.name, None)
        else:
            self.by_name[quota.name] = quota

        # The index and the cache refer to the objects, so they stay valid if a quota was changed in place.
        if self.by_name.get(quota.name) is not previous:
            self._reindex()

    def write(self, batch: Batch) -> None:
        """Put all changes into ``batch``. If the batch is not written, call `open` again."""
        for name in self._changed:
            quota = self.by_name.get(name)
            if quota is None:
                batch.delete(QUOTA + name)
            else:
                batch.put(QUOTA + name, _encode(quota))
        self._changed.clear()

    def _reindex(self) -> None:
        self._covering.clear()
        self._pattern_lengths = sorted({len(name) for name in self.by_name if name.endswith(WILDCARD_BYTES)})
