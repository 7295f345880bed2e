"""Archives: how far the finished tasks of a namespace are exported. Retention deletes none before.

Tasks are archived in the order in which they finished. Retention forgets none that is not archived. When one
is redriven before, its record as it was is kept until it is archived: so each finish is, once.

An archive changes by `SetArchive`, which does nothing unless its sender knows the present state: of two
programs that archive the same namespace only one gets on.
"""

from __future__ import annotations

from collections.abc import Iterator
from heapq import merge
from itertools import islice
from typing import Final, NamedTuple

from raftcore import Batch, Store
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.errors import InvalidTask
from z4sql.tasks.keys import ARCHIVE, BIAS, FINISH, KEPT, SUFFIX_BYTES, TASK, TIME_BYTES, index_key
from z4sql.tasks.record import Record
from z4sql.urls import strip_credentials

_TAIL_BYTES: Final = TIME_BYTES + SUFFIX_BYTES
SET: Final = b"\1"
"""The result of a command that was carried out; nothing of one that was not."""
_TEXT_BYTES_MAX: Final = 4_096
"""Of a location or a file: the longest path. Every list of namespaces has the locations."""


class Finish(NamedTuple):
    """A task as it finished. ``position``: its place in the order of finishing."""

    position: bytes
    place: bytes
    record: bytes


class ArchiveTable:
    """The archives of a machine. Namespaces are as they stand in keys."""

    def __init__(self) -> None:
        self._archives: dict[bytes, pb.Archive] = {}
        self._kept: dict[bytes, bytes] = {}
        """The last position that is kept of a namespace, where some is."""
        self._batch: Batch

    def open(self, store: Store) -> None:
        """Start from what ``store`` holds."""
        self._archives = dict(archives_in(store))
        keys = store.keys(KEPT, bytes((KEPT[0] + 1,)))
        self._kept = {key[1:-_TAIL_BYTES]: key[-_TAIL_BYTES:] for key in keys}

    def begin(self, batch: Batch) -> None:
        """Put changes into ``batch`` from now on; the one before is written."""
        self._batch = batch

    def set(self, part: bytes, command: pb.SetArchive, revision: int) -> bytes:
        """Begin, move on or end an archive. ``revision``: what its new state is known by."""
        former = self._archives.get(part)
        if command.revision != (0 if former is None else former.revision):
            return b""
        if command.HasField("archive"):
            after = command.archive.after
            if part in self._kept:
                self._batch.delete_range(KEPT + part, KEPT + part + after + b"\0")
                if after >= self._kept[part]:
                    del self._kept[part]
            archive = self._archives[part] = pb.Archive()
            archive.CopyFrom(command.archive)
            archive.revision = revision
            self._batch.put(ARCHIVE + part, archive.SerializeToString())
        else:
            self.forget(part)
        return SET

    def forget(self, part: bytes) -> None:
        """The namespace is deleted."""
        if self._archives.pop(part, None) is not None:
            self._batch.delete(ARCHIVE + part)
        if self._kept.pop(part, None) is not None:
            self._batch.delete_range(KEPT + part, KEPT + part + b"\xff" * (_TAIL_BYTES + 1))

    def keep(self, place: bytes, record: Record) -> None:
        """The end of a finished task is taken back."""
        part = place[:-SUFFIX_BYTES]
        archive = self._archives.get(part)
        key = index_key(KEPT, place, record.finished_at_us)
        if archive is not None and key[-_TAIL_BYTES:] > archive.after:
            self._kept[part] = max(self._kept.get(part, b""), key[-_TAIL_BYTES:])
            self._batch.put(key, record.encode())


def archives_in(store: Store) -> Iterator[tuple[bytes, pb.Archive]]:
    """Every namespace with an archive, as it stands in keys."""
    for key, value in store.scan(ARCHIVE, bytes((ARCHIVE[0] + 1,))):
        yield key[1:], _decode(value)


def archive_of(store: Store, part: bytes) -> pb.Archive | None:
    value = store.get(ARCHIVE + part)
    return None if value is None else _decode(value)


def _decode(value: bytes) -> pb.Archive:
    archive = pb.Archive.FromString(value)
    # 0.2.0 stored locations with their credentials.
    archive.location = strip_credentials(archive.location)
    return archive


def check_archive(archive: pb.Archive, now_us: int) -> None:
    """What an archiver says, when the count is ``now_us``. :raises InvalidTask: naming what cannot be."""
    for name in ("location", "file", "cluster_id"):
        size = len(getattr(archive, name).encode())
        if size > _TEXT_BYTES_MAX:
            raise InvalidTask(name, f"has {size} bytes; the limit is {_TEXT_BYTES_MAX}")
    after = archive.after
    if after and (len(after) not in (TIME_BYTES, _TAIL_BYTES) or position_us(after) < 0):
        raise InvalidTask(
            "after", "must be as ReadFinished or GetArchive gave it, or empty for the beginning"
        )
    if position_us(after) > now_us:
        raise InvalidTask("after", "lies in the future: what finishes until then would never be archived")


def position_us(position: bytes) -> int:
    """When the task at a position finished, by the count; all before it are archived."""
    return int.from_bytes(position[:TIME_BYTES], "big") - BIAS if position else -BIAS


def finishes(store: Store, part: bytes, *, after: bytes, until: bytes, limit: int) -> list[Finish]:
    """The next ``limit`` finishes of a namespace behind the position ``after`` and before ``until``.

    Only a machine with a finish index has them.
    """
    while True:
        found = _finishes(store, part, after, until, limit)
        if found is not None:
            return found


def _finishes(store: Store, part: bytes, after: bytes, until: bytes, limit: int) -> list[Finish] | None:
    """None when one was removed or redriven meanwhile."""
    kept = store.scan(KEPT + part + after + b"\0", KEPT + part + until)
    keys = store.keys(FINISH + part + after + b"\0", FINISH + part + until)
    try:
        positions = ((key[-_TAIL_BYTES:], b"") for key in keys)
        redriven = ((key[-_TAIL_BYTES:], record) for key, record in kept)
        rows = list(islice(merge(positions, redriven), limit))
    finally:
        kept.close()
        keys.close()
    places = [part + position[-SUFFIX_BYTES:] for position, _ in rows]
    found = []
    for (position, former), place, data in zip(
        rows, places, store.get_many([TASK + place for place in places]), strict=True
    ):
        record = former or data
        if record is None or Record(record).finished_at_us != position_us(position):
            return None
        found.append(Finish(position, place, record))
    return found
