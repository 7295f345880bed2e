"""Writes finished tasks into Parquet files, by namespace and day of finishing: ``z4 archive``.

Each finish of a task is there exactly once, whenever this program or the cluster is killed:

1. Tasks are read in the order in which they finished, and written into a file that no reader takes for one
   of the archive: its name begins with ``_`` and ends with ``.part``.
2. The file is made durable. Then the cluster is told: everything up to here is archived, and this is the
   newest file. That fails when another archiver was there since.
3. The file is given its name. If that is not reached, whoever goes on does it first.

Files that no step 2 knows of are deleted by whoever begins.

An archive that was ended and begins again at the same place, or that a restored cluster knows by a backup,
goes on behind what is there. Each file says up to where its cluster was archived with it; and where others
merged files, the tasks in them are compared.

Every user with the role ``operate`` can write a namespace's `Archive` record, so the record is untrusted. The
archiver never opens the location in it, and ignores a file name outside that namespace's folder.
"""

from __future__ import annotations

import asyncio
import os
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext, suppress
from datetime import UTC, date
from pathlib import PurePosixPath
from typing import Any, Final
from urllib.parse import quote, unquote

import pyarrow as pa
import pyarrow.fs
import pyarrow.parquet

from z4sql.archive.parquet import SCHEMA, ParquetWriter
from z4sql.archive.paths import DAY_PREFIX, PART_SUFFIX, folder_of, is_part_of, name_of
from z4sql.client import Task
from z4sql.client.connection import ClusterConnection
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.urls import Redactor, is_ambiguous, strip_credentials

ROWS_MAX: Final = 1_000_000
"""Of one file."""
TURN_S: Final = 60.0
"""How long one namespace is archived before the others get a turn."""
_TIMEOUT_S: Final = 30.0
_CLUSTER: Final = b"z4.cluster"
_AFTER: Final = b"z4.after"
"""In a file's metadata: the cluster that it is of, and the position (hex) behind its last task."""
_FILE_SCHEMA: Final = pa.schema([field for field in SCHEMA if field.name != "namespace"])
"""The namespace is in the path, as Hive, Spark, Trino and DuckDB read it."""


class ArchiveProblem(Exception):
    """Nothing is lost: what is not archived stays in the cluster."""


class Destination:
    """A directory, or a part of an object store, that holds an archive."""

    def __init__(self, location: str) -> None:
        """Open a path, or a URL such as ``s3://bucket/prefix``.

        Raises:
            ArchiveProblem: The location is invalid.
        """
        if "://" not in location:
            location = f"file://{quote(os.path.abspath(location))}"
        self.location = strip_credentials(location)
        """The location without credentials, which may be stored and printed."""
        if is_ambiguous(location):
            raise ArchiveProblem(
                "invalid URL: percent-encode /, ?, # and @ in the credentials, and @ in the path and query"
            )
        try:
            self._files, root = pyarrow.fs.FileSystem.from_uri(location)
        except (pa.ArrowException, OSError, ValueError) as problem:
            raise ArchiveProblem(f"{self.location}: {Redactor([location]).redact(str(problem))}") from None
        self._root = PurePosixPath(root)
        self._is_local = isinstance(self._files, pyarrow.fs.LocalFileSystem)

    def check(self) -> None:
        """:raises OSError: nothing can be written here."""
        path = f"_{uuid.uuid4().hex}{PART_SUFFIX}"
        self.write(path).close()
        self._files.delete_file(str(self._root / path))

    def write(self, path: str) -> Any:
        """A new file to write to."""
        where = self._resolve(path)
        if self._is_local:
            self._files.create_dir(str(where.parent), recursive=True)
        return self._files.open_output_stream(str(where))

    def sync(self, path: str) -> None:
        """Make a closed file durable; object stores have done so."""
        if not self._is_local:
            return
        where = self._root / path
        for name in (where, *where.parents):
            descriptor = os.open(name, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)
            if name == self._root:
                break

    def give_name(self, part: str) -> None:
        """Let readers see a file; again does nothing."""
        source, target = str(self._resolve(part)), str(self._resolve(name_of(part)))
        found, named = self._files.get_file_info([source, target])
        if found.type is pyarrow.fs.FileType.NotFound:
            if named.type is pyarrow.fs.FileType.NotFound:
                raise ArchiveProblem(f"{target} is missing: the cluster was told that it is there")
            return
        if not found.is_file:
            raise ArchiveProblem(f"{source} is not a file")
        self._files.move(source, target)
        self.sync(name_of(part))

    def delete_parts(self, folder: str) -> None:
        """Files below ``folder`` that were never finished."""
        selector = pyarrow.fs.FileSelector(str(self._resolve(folder)), allow_not_found=True, recursive=True)
        for found in self._files.get_file_info(selector):
            if found.is_file and found.base_name.startswith("_") and found.base_name.endswith(PART_SUFFIX):
                with suppress(ArchiveProblem):  # The file is behind a symbolic link.
                    self._files.delete_file(str(self._resolve(os.path.relpath(found.path, self._root))))

    def _resolve(self, path: str) -> PurePosixPath:
        """Return the full path. Raise `ArchiveProblem` if it follows a symbolic link below the root."""
        where = self._root / path
        if self._is_local and os.path.realpath(where) != os.path.join(os.path.realpath(self._root), path):
            raise ArchiveProblem(f"cannot use {where}: symbolic links inside an archive are not followed")
        return where

    def archived(self, folder: str, cluster: str, since: date) -> bytes | None:
        """The position up to which files below ``folder`` say that they have the tasks of a cluster.

        None when there are no files for the day ``since`` or later. :raises ArchiveProblem:
        """
        after = None
        for path, day in self._named(folder):
            if not day or day >= str(since):
                after = after or b""
                facts = self._opened(path).metadata.metadata or {}
                if facts.get(_CLUSTER) == cluster.encode():
                    after = max(after, bytes.fromhex(facts[_AFTER].decode()))
        return after

    def finishes(self, folder: str, day: date) -> set[tuple[str, int]]:
        """The ids of tasks in files below ``folder`` that finished on a day, and when, in microseconds.

        :raises ArchiveProblem:
        """
        found: set[tuple[str, int]] = set()
        for path, its_day in self._named(folder):
            if its_day in ("", str(day)):
                rows = self._opened(path).read(["id", "finished_at"])
                finished = rows["finished_at"].cast(pa.timestamp("us"), safe=False).cast(pa.int64())
                found.update(zip(rows["id"].to_pylist(), finished.to_pylist(), strict=True))
        return found

    def _named(self, folder: str) -> Iterator[tuple[str, str]]:
        """The path of each file that readers see, and its day; empty when it was put elsewhere."""
        selector = pyarrow.fs.FileSelector(str(self._root / folder), allow_not_found=True, recursive=True)
        for one in self._files.get_file_info(selector):
            if one.is_file and one.extension == "parquet":
                parent = PurePosixPath(one.path).parent.name
                yield one.path, parent.removeprefix(DAY_PREFIX) if parent.startswith(DAY_PREFIX) else ""

    def _opened(self, path: str) -> pyarrow.parquet.ParquetFile:
        try:
            return pyarrow.parquet.ParquetFile(path, filesystem=self._files)
        except pa.ArrowInvalid as problem:
            raise ArchiveProblem(f"{path}: {problem}") from None


def _schema_of(namespace: str) -> pa.Schema:
    """Where the path has not the whole name of the namespace, the column ``namespace_name`` has it."""
    if unquote(folder_of(namespace)) == f"namespace={namespace}":
        return _FILE_SCHEMA
    return _FILE_SCHEMA.append(pa.field("namespace_name", pa.string(), nullable=False))


class Archiver:
    """Archives namespaces, one file after another."""

    def __init__(self, connection: ClusterConnection, destination: Destination) -> None:
        self._connection = connection
        self._destination = destination
        self._run = uuid.uuid4().hex[:8]

    async def archive(self, namespace: str, on_file: Callable[[str, int], None]) -> bool:
        """Archive the finished tasks of a namespace for about `TURN_S` seconds at most.

        Args:
            namespace: The namespace to archive.
            on_file: Called with the name of each new file and the number of tasks in it.

        Returns:
            True if all finished tasks are archived, False if the namespace needs another turn.

        Raises:
            ArchiveProblem: The namespace is archived elsewhere, or the archive cannot be used.
            Z4Error: A call to the cluster failed.
            OSError: A file cannot be written.
        """
        archive = await self._begin(namespace)
        deadline_s = time.monotonic() + TURN_S
        while True:
            part, rows, after, is_end = await self._write(archive, deadline_s)
            if not rows:
                break
            archive.after, archive.file = after, part
            archive = await self._set(archive)
            await asyncio.to_thread(self._destination.give_name, part)
            on_file(name_of(part), rows)
            if is_end or time.monotonic() >= deadline_s:
                break
        if archive.file:
            # It has its name. From here on it may be merged with others, moved or deleted.
            archive.file = ""
            await self._set(archive)
        return is_end

    async def namespaces(self) -> list[str]:
        """All that there are."""
        found: list[str] = []
        request = pb.ListNamespacesRequest()
        while True:
            page = await self._connection.call(
                Rpc.LIST_NAMESPACES, request, pb.ListNamespacesResponse, _TIMEOUT_S
            )
            found += (one.id for one in page.namespaces)
            if not page.next_page_token:
                return found
            request.page_token = page.next_page_token

    async def end(self, namespace: str) -> bool:
        """Let retention go on without the archive; whether there was one."""
        archive = await self._get(namespace)
        if not archive.revision:
            return False
        if archive.file and archive.location == self._destination.location:
            # The directory may be gone, which may be why the archive is ended.
            with suppress(ArchiveProblem, OSError):
                await asyncio.to_thread(self._destination.give_name, archive.file)
        archive.location = ""
        await self._set(archive)
        return True

    async def _begin(self, namespace: str) -> pb.Archive:
        archive = await self._get(namespace)
        if archive.revision and archive.location != self._destination.location:
            raise ArchiveProblem(
                f"{namespace!r} is archived to {archive.location!r}: go on there, or end that first (--end)"
            )
        if not archive.revision:
            # Before the cluster is told: from then on finished tasks wait until they are written there.
            await asyncio.to_thread(self._destination.check)
        cluster_id = await self._cluster_id()
        is_begun = archive.cluster_id == cluster_id
        if archive.file:
            # What a backup knows as the newest file may have been merged with others since.
            with nullcontext() if is_begun else suppress(ArchiveProblem):
                await asyncio.to_thread(self._destination.give_name, archive.file)
        if not is_begun:
            archive.after = max(
                archive.after, await self._archived(archive, archive.cluster_id or cluster_id)
            )
        archive.location, archive.file, archive.cluster_id = self._destination.location, "", cluster_id
        # From here on nobody else can say that a file of theirs is whole. And whatever finishes from now on
        # has a later stamp than all that is read below.
        archive = await self._set(archive)
        await asyncio.to_thread(self._destination.delete_parts, folder_of(namespace))
        return archive

    async def _archived(self, archive: pb.Archive, cluster_id: str) -> bytes:
        """Up to where the files of a cluster have the tasks that are yet to be archived."""
        page = await self._read(archive.namespace, archive.after)
        if not page.tasks:
            return b""
        there, folder = self._destination, folder_of(archive.namespace)
        told = await asyncio.to_thread(there.archived, folder, cluster_id, _day(page))
        if told is None:
            return b""
        # Whatever others made of the files says nothing of itself, but the tasks are in it.
        after = behind = max(told, archive.after)
        day, known = None, set[tuple[str, int]]()
        while True:
            page = await self._read(archive.namespace, behind)
            if page.tasks and _day(page) != day:
                day = _day(page)
                known = await asyncio.to_thread(there.finishes, folder, day)
            finishes = [(task.id, task.finished_at.ToMicroseconds()) for task in page.tasks]
            count = max((at for at, finish in enumerate(finishes, 1) if finish in known), default=0)
            if count:
                to_there = await self._read(archive.namespace, behind, count)
                if len(to_there.tasks) != count or to_there.tasks[-1].id != page.tasks[count - 1].id:
                    continue  # One of them was removed meanwhile.
                after = to_there.after
            if page.is_end:
                return after
            behind = page.after

    async def _cluster_id(self) -> str:
        request = pb.GetClusterInfoRequest()
        info = await self._connection.call(Rpc.GET_CLUSTER_INFO, request, pb.ClusterInfo, _TIMEOUT_S)
        return info.cluster_id

    async def _write(self, archive: pb.Archive, deadline_s: float) -> tuple[str, int, bytes, bool]:
        """Write one file: its path, its tasks, the position behind them, and whether there are no more."""
        page = await self._read(archive.namespace, archive.after)
        if not page.tasks:
            return "", 0, archive.after, True
        day, part = _day(page), self._part(archive.namespace, page.tasks[0])
        rows, after, is_end = 0, archive.after, False
        with closing(self._destination.write(part)) as file:
            writer = ParquetWriter(file, _schema_of(archive.namespace))
            while rows < ROWS_MAX and (not page.tasks or _day(page) == day):
                await asyncio.to_thread(writer.write, [Task.from_message(task) for task in page.tasks])
                rows, after, is_end = rows + len(page.tasks), page.after, page.is_end
                if is_end or time.monotonic() >= deadline_s:
                    break
                page = await self._read(archive.namespace, after)
            cluster = await self._cluster_id()
            writer.describe({_CLUSTER: cluster.encode(), _AFTER: after.hex().encode()})
            await asyncio.to_thread(writer.close)
        await asyncio.to_thread(self._destination.sync, part)
        return part, rows, after, is_end

    def _part(self, namespace: str, first: pb.Task) -> str:
        """Named by the first task in it and by who writes: after a restore another file may begin with it."""
        finished_at = first.finished_at.ToDatetime(UTC)
        name = f"{finished_at:%H%M%S.%f}-{first.id}-{self._run}"
        return f"{folder_of(namespace)}/{DAY_PREFIX}{finished_at:%Y-%m-%d}/_{name}{PART_SUFFIX}"

    async def _get(self, namespace: str) -> pb.Archive:
        request = pb.GetArchiveRequest(namespace=namespace)
        archive = await self._connection.call(Rpc.GET_ARCHIVE, request, pb.Archive, _TIMEOUT_S)
        # Peers of 0.2.0 stored both fields unchecked.
        archive.location = strip_credentials(archive.location)
        if not is_part_of(namespace, archive.file):
            archive.file = ""
        return archive

    async def _set(self, archive: pb.Archive) -> pb.Archive:
        request = pb.SetArchiveRequest(archive=archive)
        stored = await self._connection.call(Rpc.SET_ARCHIVE, request, pb.Archive, _TIMEOUT_S)
        # The response shows the current record, which another caller may already have replaced.
        archive.revision = stored.revision
        if archive.location and archive != stored:
            raise ArchiveProblem(f"another caller changed the archive of {archive.namespace!r}; retry later")
        return archive

    async def _read(self, namespace: str, after: bytes, count: int = 0) -> pb.ReadFinishedResponse:
        """``count``: the tasks of the page at most; 0: as many as usual."""
        request = pb.ReadFinishedRequest(namespace=namespace, after=after, page_size=count)
        return await self._connection.call(Rpc.READ_FINISHED, request, pb.ReadFinishedResponse, _TIMEOUT_S)


def _day(page: pb.ReadFinishedResponse) -> date:
    return page.tasks[0].finished_at.ToDatetime(UTC).date()
