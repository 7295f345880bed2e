"""Implements ``z4 archive``, which writes finished tasks to Parquet files by namespace and finish date.

The cluster stores an `Archive` record for each namespace. Its *position* marks how far the namespace's tasks
have been archived, in the order in which they finished. Each completion of a task is archived exactly once,
even if the archiver or the cluster is killed:

1. The archiver writes the next finished tasks to a temporary file. Query engines ignore this file, because
its name starts with ``_`` and ends with ``.part``.
2. The archiver syncs the file, and then stores the new position and the file name in the cluster. This update
fails if another archiver has changed the record in the meantime.
3. The archiver renames the file to its final name. If it stops before then, the next archiver does the
rename.

When an archiver starts, it deletes the temporary files that were never recorded in the cluster.

If archiving is re-enabled at the same location, or the record was restored from a backup, the archiver skips
the tasks that are already in files. Each file's metadata records its cluster and its position for this
purpose. If another tool has merged files and dropped that metadata, the archiver compares task IDs instead.

Every user with the role ``operate`` can write the `Archive` record, so the record is untrusted. The archiver
never opens the location that the record names, and ignores a file name outside the namespace's folder.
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
from z4sql.archive.paths import DAY_PREFIX, PART_SUFFIX, folder_of, is_partial_file, name_of
from z4sql.client import Task
from z4sql.client.connection import ClusterConnection
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.urls import Redactor, is_ambiguous, strip_credentials

MAX_ROWS: Final = 1_000_000
"""The number of rows after which the archiver starts a new file."""
TIME_SLICE_S: Final = 60.0
"""How long the archiver works on one namespace before it moves to the next, in seconds."""
_TIMEOUT_S: Final = 30.0
_CLUSTER: Final = b"z4.cluster"
_AFTER: Final = b"z4.after"
"""The Parquet metadata key under which each file records where archiving continues after its last task."""
# The files of an archive are read together, so they omit the columns that older files lack.
_FILE_SCHEMA: Final = pa.schema(
    [field for field in SCHEMA if field.name not in ("namespace", "batch", "after_batch")]
)
"""The Arrow schema of archive files.

It has no namespace column, because Hive, Spark, Trino and DuckDB read the namespace from the folder name.
"""


class ArchiveError(Exception):
    """Archiving failed. No data is lost, because unarchived tasks remain in the cluster."""


class Destination:
    """A local directory or object store prefix that holds an archive."""

    def __init__(self, location: str) -> None:
        """Open a path, or a URL such as ``s3://bucket/prefix``.

        Raises:
            ArchiveError: The location is invalid.
        """
        if "://" not in location:
            location = f"file://{quote(os.path.abspath(location))}"
        self.location = strip_credentials(location)
        """The location without credentials, which may be stored and printed."""
        if is_ambiguous(location):
            raise ArchiveError(
                "invalid URL: percent-encode /, ?, # and @ in the credentials, and @ in the path and query"
            )
        try:
            self._files, root = pyarrow.fs.FileSystem.from_uri(location)
        except (pa.ArrowException, OSError, ValueError) as error:
            raise ArchiveError(
                f"cannot open archive {self.location}: {Redactor([location]).redact(str(error))}"
            ) from None
        self._root = PurePosixPath(root)
        self._is_local = isinstance(self._files, pyarrow.fs.LocalFileSystem)

    def check(self) -> None:
        """Verify that the destination is writable by creating and deleting a file.

        Raises:
            OSError: If the destination is not writable.
        """
        path = f"_{uuid.uuid4().hex}{PART_SUFFIX}"
        self.write(path).close()
        self._files.delete_file(str(self._root / path))

    def write(self, path: str) -> Any:
        """Create a file at `path`, relative to the archive's root, and return its output stream."""
        full_path = self._resolve(path)
        if self._is_local:
            self._files.create_dir(str(full_path.parent), recursive=True)
        return self._files.open_output_stream(str(full_path))

    def sync(self, path: str) -> None:
        """Sync a closed local file and its parent directories. Object stores need no sync."""
        if not self._is_local:
            return
        full_path = self._root / path
        for name in (full_path, *full_path.parents):
            descriptor = os.open(name, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)
            if name == self._root:
                break

    def publish(self, part: str) -> None:
        """Rename the temporary file `part` to its final name, which makes it visible to query engines.

        Do nothing if the file has already been renamed.

        Raises:
            ArchiveError: If the file exists under neither name or is not a regular file.
        """
        source, target = str(self._resolve(part)), str(self._resolve(name_of(part)))
        found, published = self._files.get_file_info([source, target])
        if found.type is pyarrow.fs.FileType.NotFound:
            if published.type is pyarrow.fs.FileType.NotFound:
                raise ArchiveError(
                    f"{target} not found, but the cluster records it as archived; restore the file"
                )
            return
        if not found.is_file:
            raise ArchiveError(f"cannot rename {source}: it is not a regular file")
        self._files.move(source, target)
        self.sync(name_of(part))

    def delete_parts(self, folder: str) -> None:
        """Delete all temporary (``_*.part``) files below `folder`."""
        selector = pyarrow.fs.FileSelector(str(self._resolve(folder)), allow_not_found=True, recursive=True)
        for found in self._files.get_file_info(selector):
            if found.is_file and found.base_name.startswith("_") and found.base_name.endswith(PART_SUFFIX):
                with suppress(ArchiveError):  # The path contains a symbolic link.
                    self._files.delete_file(str(self._resolve(os.path.relpath(found.path, self._root))))

    def _resolve(self, path: str) -> PurePosixPath:
        """Join `path` to the archive's root directory.

        Raises:
            ArchiveError: If the path passes through a symbolic link inside the archive.
        """
        full_path = self._root / path
        if self._is_local and os.path.realpath(full_path) != os.path.join(os.path.realpath(self._root), path):
            raise ArchiveError(f"cannot use {full_path}: symbolic links inside an archive are not followed")
        return full_path

    def archived(self, folder: str, cluster: str, since: date) -> bytes | None:
        """Read from the metadata of the files in `folder` how far the tasks of `cluster` have been archived.

        Files for days before `since` are ignored.

        Returns:
            The highest position, in the order in which tasks finished, that any file records. The result is
            b"" if no file has a position for this cluster, and None if there are no files.

        Raises:
            ArchiveError: If a file is not valid Parquet.
        """
        after = None
        for path, day in self._list_files(folder):
            if not day or day >= str(since):
                after = after or b""
                metadata = self._open(path).metadata.metadata or {}
                if metadata.get(_CLUSTER) == cluster.encode():
                    after = max(after, bytes.fromhex(metadata[_AFTER].decode()))
        return after

    def finishes(self, folder: str, day: date) -> set[tuple[str, int]]:
        """Return the ID and finish time, in microseconds, of each task in the archive files for `day`.

        This reads the subfolder of `folder` for that day. It also reads any files that are not in a subfolder
        for a specific day, because they may hold tasks of any day.

        Raises:
            ArchiveError: If a file is not valid Parquet.
        """
        found: set[tuple[str, int]] = set()
        for path, file_day in self._list_files(folder):
            if file_day in ("", str(day)):
                rows = self._open(path).read(["id", "finished_at"])
                finished = rows["finished_at"].cast(pa.timestamp("us"), safe=False).cast(pa.int64())
                found.update(zip(rows["id"].to_pylist(), finished.to_pylist(), strict=True))
        return found

    def _list_files(self, folder: str) -> Iterator[tuple[str, str]]:
        """Yield the path of each Parquet file under `folder`, and the date in its parent folder's name.

        The date is an empty string if the parent is not a ``day=YYYY-MM-DD`` folder.
        """
        selector = pyarrow.fs.FileSelector(str(self._root / folder), allow_not_found=True, recursive=True)
        for entry in self._files.get_file_info(selector):
            if entry.is_file and entry.extension == "parquet":
                parent = PurePosixPath(entry.path).parent.name
                yield entry.path, parent.removeprefix(DAY_PREFIX) if parent.startswith(DAY_PREFIX) else ""

    def _open(self, path: str) -> pyarrow.parquet.ParquetFile:
        try:
            return pyarrow.parquet.ParquetFile(path, filesystem=self._files)
        except pa.ArrowInvalid as error:
            raise ArchiveError(f"cannot read Parquet file {path}: {error}") from None


def _build_schema(namespace: str) -> pa.Schema:
    """Return the Arrow schema for a namespace's archive files.

    Readers normally take the namespace from the folder name. If the namespace is too long to fit there, the
    schema has an extra ``namespace_name`` column that holds the full name.
    """
    if unquote(folder_of(namespace)) == f"namespace={namespace}":
        return _FILE_SCHEMA
    return _FILE_SCHEMA.append(pa.field("namespace_name", pa.string(), nullable=False))


class Archiver:
    """Copies the finished tasks of namespaces from a cluster to a `Destination`, one file at a time."""

    def __init__(self, connection: ClusterConnection, destination: Destination) -> None:
        self._connection = connection
        self._destination = destination
        self._run = uuid.uuid4().hex[:8]

    async def archive(self, namespace: str, on_file: Callable[[str, int], None]) -> bool:
        """Write a namespace's finished tasks to the archive, and stop after about `TIME_SLICE_S` seconds.

        Args:
            namespace: The namespace to archive.
            on_file: Called with the name of each new file and the number of tasks in it.

        Returns:
            True if all finished tasks are archived, or False if time ran out and the method must be called
            again.

        Raises:
            ArchiveError: If the namespace is archived to another location, or the archive cannot be used.
            Z4Error: If a call to the cluster fails.
            OSError: If a file cannot be written.
        """
        archive = await self._prepare_archive(namespace)
        deadline_s = time.monotonic() + TIME_SLICE_S
        while True:
            part, rows, after, is_end = await self._write(archive, deadline_s)
            if not rows:
                break
            archive.after, archive.file = after, part
            archive = await self._set(archive)
            await asyncio.to_thread(self._destination.publish, part)
            on_file(name_of(part), rows)
            if is_end or time.monotonic() >= deadline_s:
                break
        if archive.file:
            # The file has its final name, so other tools may now merge, move or delete it.
            archive.file = ""
            await self._set(archive)
        return is_end

    async def namespaces(self) -> list[str]:
        """Return the names of all namespaces in the cluster."""
        found: list[str] = []
        request = pb.ListNamespacesRequest()
        while True:
            page = await self._connection.call(
                Rpc.LIST_NAMESPACES, request, pb.ListNamespacesResponse, _TIMEOUT_S
            )
            found += (entry.id for entry in page.namespaces)
            if not page.next_page_token:
                return found
            request.page_token = page.next_page_token

    async def end(self, namespace: str) -> bool:
        """Stop archiving a namespace, so that retention no longer waits for the archive.

        Return False if the namespace was not being archived.
        """
        archive = await self._get(namespace)
        if not archive.revision:
            return False
        if archive.file and archive.location == self._destination.location:
            # The directory may no longer exist, which may be the reason for stopping.
            with suppress(ArchiveError, OSError):
                await asyncio.to_thread(self._destination.publish, archive.file)
        archive.location = ""
        await self._set(archive)
        return True

    async def _prepare_archive(self, namespace: str) -> pb.Archive:
        archive = await self._get(namespace)
        if archive.revision and archive.location != self._destination.location:
            raise ArchiveError(
                f"namespace {namespace!r} is already archived to {archive.location!r}; use that location, "
                "or stop that archive first with --disable"
            )
        if not archive.revision:
            # Check before registering the archive, because retention then waits until tasks are written.
            await asyncio.to_thread(self._destination.check)
        cluster_id = await self._cluster_id()
        is_same_cluster = archive.cluster_id == cluster_id
        if archive.file:
            # After a restore, the file named in the backup may since have been merged with others.
            with nullcontext() if is_same_cluster else suppress(ArchiveError):
                await asyncio.to_thread(self._destination.publish, archive.file)
        if not is_same_cluster:
            archive.after = max(
                archive.after, await self._find_archived_position(archive, archive.cluster_id or cluster_id)
            )
        archive.location, archive.file, archive.cluster_id = self._destination.location, "", cluster_id
        # This update prevents other archivers from committing a file. It also ensures that tasks that finish
        # later have a later timestamp than all tasks read below.
        archive = await self._set(archive)
        await asyncio.to_thread(self._destination.delete_parts, folder_of(namespace))
        return archive

    async def _find_archived_position(self, archive: pb.Archive, cluster_id: str) -> bytes:
        """Find out where to resume archiving, so that tasks that are already in files are not written again.

        The cluster's progress record, `archive`, can lag behind the files, for example after a restore from a
        backup. Tasks are archived in the order in which they finished. Return the position of the last task
        that is already in a file. Return b"" if the namespace has no files or no tasks left to archive.
        """
        page = await self._read(archive.namespace, archive.after)
        if not page.tasks:
            return b""
        destination, folder = self._destination, folder_of(archive.namespace)
        recorded = await asyncio.to_thread(destination.archived, folder, cluster_id, _day(page))
        if recorded is None:
            return b""
        # Files merged by other tools record no position, so compare the tasks that they contain.
        after = cursor = max(recorded, archive.after)
        day, known = None, set[tuple[str, int]]()
        while True:
            page = await self._read(archive.namespace, cursor)
            if page.tasks and _day(page) != day:
                day = _day(page)
                known = await asyncio.to_thread(destination.finishes, folder, day)
            finishes = [(task.id, task.finished_at.ToMicroseconds()) for task in page.tasks]
            count = max((at for at, finish in enumerate(finishes, 1) if finish in known), default=0)
            if count:
                matched_page = await self._read(archive.namespace, cursor, count)
                if len(matched_page.tasks) != count or matched_page.tasks[-1].id != page.tasks[count - 1].id:
                    continue  # A task was removed between the two reads.
                after = matched_page.after
            if page.is_end:
                return after
            cursor = page.after

    async def _cluster_id(self) -> str:
        request = pb.GetClusterInfoRequest()
        info = await self._connection.call(Rpc.GET_CLUSTER_INFO, request, pb.ClusterInfo, _TIMEOUT_S)
        return info.cluster_id

    async def _write(self, archive: pb.Archive, deadline_s: float) -> tuple[str, int, bytes, bool]:
        """Write the next finished tasks to a temporary file, and sync it. A file covers at most one day.

        Returns:
            The file's path, its number of tasks, the position at which archiving continues, and whether all
            finished tasks have been read. The path is "" if there were no tasks.
        """
        page = await self._read(archive.namespace, archive.after)
        if not page.tasks:
            return "", 0, archive.after, True
        day, part = _day(page), self._part(archive.namespace, page.tasks[0])
        rows, after, is_end = 0, archive.after, False
        with closing(self._destination.write(part)) as file:
            writer = ParquetWriter(file, _build_schema(archive.namespace))
            while rows < MAX_ROWS and (not page.tasks or _day(page) == day):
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
        """Return the temporary path for a new archive file that starts with the task `first`.

        The name includes a random ID of this archiver. After a restore from a backup, two files may start
        with the same task, and the ID keeps their names distinct.
        """
        finished_at = first.finished_at.ToDatetime(UTC)
        name = f"{finished_at:%H%M%S.%f}-{first.id}-{self._run}"
        return f"{folder_of(namespace)}/{DAY_PREFIX}{finished_at:%Y-%m-%d}/_{name}{PART_SUFFIX}"

    async def _get(self, namespace: str) -> pb.Archive:
        request = pb.GetArchiveRequest(namespace=namespace)
        archive = await self._connection.call(Rpc.GET_ARCHIVE, request, pb.Archive, _TIMEOUT_S)
        # Peers of 0.2.0 stored both fields unchecked.
        archive.location = strip_credentials(archive.location)
        if not is_partial_file(namespace, archive.file):
            archive.file = ""
        return archive

    async def _set(self, archive: pb.Archive) -> pb.Archive:
        request = pb.SetArchiveRequest(archive=archive)
        stored = await self._connection.call(Rpc.SET_ARCHIVE, request, pb.Archive, _TIMEOUT_S)
        # The response shows the current record, which another caller may already have replaced.
        archive.revision = stored.revision
        if archive.location and archive != stored:
            raise ArchiveError(f"another caller changed the archive of {archive.namespace!r}; retry later")
        return archive

    async def _read(self, namespace: str, after: bytes, count: int = 0) -> pb.ReadFinishedResponse:
        """Fetch the next page of finished tasks from the cluster, starting after the position `after`.

        The page has at most `count` tasks. If `count` is 0, the server's default page size applies.
        """
        request = pb.ReadFinishedRequest(namespace=namespace, after=after, page_size=count)
        return await self._connection.call(Rpc.READ_FINISHED, request, pb.ReadFinishedResponse, _TIMEOUT_S)


def _day(page: pb.ReadFinishedResponse) -> date:
    return page.tasks[0].finished_at.ToDatetime(UTC).date()
