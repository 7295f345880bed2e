"""Stores an archive as plain Parquet files in a local directory or an object store."""

import os
import uuid
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import date
from pathlib import PurePosixPath
from typing import Any, Final
from urllib.parse import quote

import pyarrow as pa
import pyarrow.fs
import pyarrow.parquet

from z4sql.archive.parquet import SCHEMA
from z4sql.archive.paths import DAY_PREFIX, DELTA_LOG, PART_SUFFIX, format_folder_name, get_final_name
from z4sql.proto import z4_pb2 as pb
from z4sql.urls import Redactor, is_ambiguous, strip_credentials

CLUSTER_KEY: Final = b"z4.cluster"
"""The Parquet metadata key under which each file records the ID of the cluster that its tasks came from."""
AFTER_KEY: Final = b"z4.after"
"""The Parquet metadata key under which each file records where archiving continues after its last task."""


class ArchiveError(Exception):
    """Archiving failed. No data is lost, because unarchived tasks remain in the cluster."""


class Destination:
    """A local directory or object store prefix that holds an archive of plain Parquet files.

    Attributes:
        location: The URL of the archive without credentials, which may be stored and printed.
        files: The file system that contains the archive.
        root: The archive's directory in `files`.
        schema: The columns of the files that the archiver writes.
    """

    # Query engines derive a column called "namespace" from the folder name, so the file cannot have one. That
    # value may be escaped or truncated, whereas "namespace_name" is exact.
    schema = pa.schema([*SCHEMA, pa.field("namespace_name", pa.string())]).remove(
        SCHEMA.get_field_index("namespace")
    )
    _parts_folder = ""
    """The base folder for the paths of temporary files, relative to `root`."""

    def __init__(self, location: str) -> None:
        """Open a path, or a URL such as ``s3://bucket/prefix``.

        Raises:
            ArchiveError: The location is invalid.
        """
        location = to_url(location)
        self.location = strip_credentials(location)
        if is_ambiguous(location):
            raise ArchiveError(
                "invalid URL: cannot determine where the credentials end. Percent-encode the characters "
                "/ ? # @ in the user name and password. In the path and query string, write @ as %40"
            )

        try:
            self.files, root = pyarrow.fs.FileSystem.from_uri(location)
        except (pa.ArrowException, OSError, ValueError) as error:
            problem = Redactor([location]).redact(str(error))
            raise ArchiveError(f"cannot open archive {self.location}: {problem}") from None

        self.root = PurePosixPath(root)
        self._is_local = isinstance(self.files, pyarrow.fs.LocalFileSystem)

    def is_delta_table(self) -> bool:
        """Return True if the location holds a Delta Lake table."""
        return self.files.get_file_info(str(self.root / DELTA_LOG)).type is pyarrow.fs.FileType.Directory

    def check(self) -> None:
        """Verify that the destination can store and publish a file, by creating, renaming and deleting one.

        Raises:
            OSError: If the destination does not allow one of these operations.
        """
        name = f"_{uuid.uuid4().hex}{PART_SUFFIX}"
        new_name = f"_{name}"
        self.write(name).close()
        try:
            self._rename(str(self._resolve(name)), str(self._resolve(new_name)))
        finally:
            self.delete_parts([name, new_name])

    def _create_root(self) -> None:
        """Create a missing local directory so that only its owner can read the payloads in it."""
        if self._is_local:
            os.makedirs(self.root, mode=0o700, exist_ok=True)

    def write(self, path: str) -> Any:
        """Create the temporary file `path` and return its output stream."""
        full_path = self._resolve(path)
        if self._is_local:
            self._create_root()
            self.files.create_dir(str(full_path.parent), recursive=True)
        return self.files.open_output_stream(str(full_path))

    def sync(self, path: str) -> None:
        """Make a file that `write` created durable. The file must already be closed."""
        self._sync_file(self._resolve(path))

    def _sync_file(self, full_path: PurePosixPath) -> None:
        """Sync a local file and its parent directories. Object stores need no sync."""
        if not self._is_local:
            return

        for name in (full_path, *full_path.parents):
            descriptor = os.open(name, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)
            if name == self.root:
                break

    def publish(self, archive: pb.Archive) -> str:
        """Rename the temporary file `archive.file` to its final name, so that query engines can see it.

        Do nothing if the file has already been renamed. If it exists under both names, an earlier call was
        interrupted, so the final file is replaced.

        Returns:
            The path below `root` that now holds the file's tasks.

        Raises:
            ArchiveError: If the file exists under neither name or is not a regular file.
        """
        final_name = get_final_name(archive.file)
        source = str(self._resolve(archive.file))
        target = str(self._resolve(final_name))
        source_info, target_info = self.files.get_file_info([source, target])

        if source_info.type is pyarrow.fs.FileType.NotFound:
            if target_info.type is pyarrow.fs.FileType.NotFound:
                raise ArchiveError(
                    f"archive file {target} not found, although the cluster has recorded its tasks as "
                    "archived. Restore the file to continue archiving"
                )
            return final_name

        if not source_info.is_file:
            raise ArchiveError(f"cannot rename {source}: it is not a regular file")

        self._rename(source, target)
        self.sync(final_name)
        return final_name

    def _rename(self, source: str, target: str) -> None:
        try:
            self.files.move(source, target)
        except NotImplementedError:
            # Azure can rename only with a hierarchical namespace. Arrow renames like this on other stores.
            self.files.copy_file(source, target)
            self.files.delete_file(source)

    def compact(self) -> list[date]:
        """Merge the small files of each past day, and return the days whose files were merged.

        This implementation does nothing, and only Delta Lake archives override it. Plain Parquet files cannot
        be replaced atomically, so a concurrent query would see their rows twice or not at all.
        """
        return []

    def find_parts(self, namespace: str, since: date) -> list[str]:
        """Return the paths of a namespace's temporary (``_*.part``) files for the days from `since` on."""
        return [
            os.path.relpath(entry.path, self.root / self._parts_folder)
            for entry, _ in self._list_files(self._resolve(format_folder_name(namespace)), since)
            if entry.base_name.startswith("_") and entry.base_name.endswith(PART_SUFFIX)
        ]

    def delete_parts(self, parts: Iterable[str]) -> None:
        """Delete temporary files. Skip any that no longer exist or whose path contains a symbolic link."""
        for part in parts:
            with suppress(ArchiveError, FileNotFoundError):
                self.files.delete_file(str(self._resolve(part)))

    def _resolve(self, path: str) -> PurePosixPath:
        """Return the full path of the temporary file or folder `path`.

        Raises:
            ArchiveError: If the path passes through a symbolic link inside the archive.
        """
        path = os.path.join(self._parts_folder, path)
        full_path = self.root / path
        if self._is_local and os.path.realpath(full_path) != os.path.join(os.path.realpath(self.root), path):
            raise ArchiveError(f"cannot use {full_path}: symbolic links inside an archive are not followed")
        return full_path

    def archived(self, namespace: str, cluster: str, since: date) -> bytes | None:
        """Return how far a namespace of `cluster` has been archived, according to the files' metadata.

        Files for days before `since` are ignored.

        Returns:
            The highest position, in the order in which tasks finished, that any file records. The result is
            b"" if no file has a position for this cluster, and None if there are no files.

        Raises:
            ArchiveError: If a file is not valid Parquet.
        """
        after = None
        for entry, _ in self._list_files(self.root / format_folder_name(namespace), since):
            if entry.extension != "parquet":
                continue
            if after is None:
                after = b""

            metadata = self._open(entry.path).metadata.metadata or {}
            if metadata.get(CLUSTER_KEY) == cluster.encode():
                position = bytes.fromhex(metadata[AFTER_KEY].decode())
                after = max(after, position)
        return after

    def finishes(self, namespace: str, day: date) -> set[tuple[str, int]]:
        """Return the ID and finish time, in microseconds, of a namespace's archived tasks for `day`.

        This reads the namespace's subfolder for that day. It also reads any files that are not in a subfolder
        for a specific day, because they may hold tasks of any day.

        Raises:
            ArchiveError: If a file is not valid Parquet.
        """
        found: set[tuple[str, int]] = set()
        for entry, file_day in self._list_files(self.root / format_folder_name(namespace), day):
            if entry.extension == "parquet" and file_day in ("", str(day)):
                found |= collect_finishes(self._open(entry.path).read(["id", "finished_at"]))
        return found

    def _list_files(self, folder: PurePosixPath, since: date) -> Iterator[tuple[pyarrow.fs.FileInfo, str]]:
        """Yield each file below `folder` with the date of its ``day=YYYY-MM-DD`` subfolder, or "" if none.

        The subfolders for days before `since` are not listed.
        """
        for child in self._list(folder):
            if child.is_file:
                yield child, ""
                continue

            day = ""
            if child.base_name.startswith(DAY_PREFIX):
                day = child.base_name.removeprefix(DAY_PREFIX)
            if day and day < str(since):  # ISO dates sort like strings.
                continue

            for entry in self._list(child.path, recursive=True):
                if entry.is_file:
                    yield entry, day

    def _list(self, folder: PurePosixPath | str, *, recursive: bool = False) -> list[pyarrow.fs.FileInfo]:
        selector = pyarrow.fs.FileSelector(str(folder), allow_not_found=True, recursive=recursive)
        return list(self.files.get_file_info(selector))

    def _open(self, path: str) -> pyarrow.parquet.ParquetFile:
        try:
            return pyarrow.parquet.ParquetFile(path, filesystem=self.files)
        except pa.ArrowInvalid as error:
            raise ArchiveError(f"cannot read Parquet file {path}: {error}") from None


def to_url(location: str) -> str:
    """Convert a local path to an absolute ``file://`` URL. Return a URL unchanged."""
    return location if "://" in location else f"file://{quote(os.path.abspath(location))}"


def collect_finishes(rows: pa.Table) -> set[tuple[str, int]]:
    """Return the task ID and the finish time, in microseconds, of each row."""
    finished = rows["finished_at"].cast(pa.timestamp("us"), safe=False).cast(pa.int64())
    return set(zip(rows["id"].to_pylist(), finished.to_pylist(), strict=True))
