"""Finds and opens the data files of an archive, in either the plain Parquet or the Delta Lake format."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import date
from pathlib import PurePosixPath
from typing import Final, NamedTuple
from urllib.parse import unquote

import pyarrow as pa
import pyarrow.fs
import pyarrow.parquet

from z4sql.archive.destination import ArchiveError, Destination
from z4sql.archive.paths import DAY_PREFIX, NAMESPACE_PREFIX, format_folder_name, parse_folder_name
from z4sql.urls import Redactor

_BUFFER_BYTES: Final = 1 << 20
"""The size of each read from a file, in bytes.

Without a buffer, Arrow loads an entire column of a row group into memory.
"""
_LOG_PRECISION_US: Final = 1_000
"""The precision, in microseconds, of the timestamps in a Delta log, which are truncated to milliseconds."""


class ArchiveFile(NamedTuple):
    """A Parquet file in an archive, with the metadata that is available without opening the file.

    Attributes:
        files: The file system that holds the file.
        path: The file's full path in that file system.
        namespace: The namespace in whose folder the file is stored, or "" for a file of a Delta table.
        deliver_at_us: Inclusive lower and upper bounds on the tasks' ``deliver_at``, or None if unknown.
    """

    files: pyarrow.fs.FileSystem
    path: str
    namespace: str = ""
    deliver_at_us: tuple[int, int] | None = None

    @property
    def day(self) -> date | None:
        """The UTC date on which the file's tasks finished, or None if the file is not in a day's folder."""
        _, _, text = PurePosixPath(self.path).parent.name.partition(DAY_PREFIX)
        with suppress(ValueError):
            return date.fromisoformat(text)
        return None

    def open(self) -> pyarrow.parquet.ParquetFile:
        """Open the file and read its footer. The caller must close the result."""
        return pyarrow.parquet.ParquetFile(
            self.path, filesystem=self.files, buffer_size=_BUFFER_BYTES, pre_buffer=False
        )

    def read_namespaces(self) -> frozenset[str]:
        """Read the names of the namespaces that have tasks in this file."""
        with pyarrow.parquet.ParquetFile(self.path, filesystem=self.files) as parquet:
            columns = sorted({"namespace", "namespace_name"}.intersection(parquet.schema_arrow.names))
            if not columns:
                return frozenset({self.namespace})

            names: set[str] = set()
            for batch in parquet.iter_batches(columns=columns[:1], use_threads=False):
                names.update(filter(None, batch.column(0).unique().to_pylist()))
            return frozenset(names)


class ArchiveReader:
    """Read-only access to the archive in a directory or at a URL such as ``s3://bucket/prefix``.

    Attributes:
        redactor: Removes the URL's credentials from error messages.
    """

    def __init__(self, location: str) -> None:
        self._location = location
        self.redactor = Redactor([location])
        self._namespaces_by_path: dict[str, frozenset[str]] = {}
        """The cached results of `ArchiveFile.read_namespaces`. An archive file never changes."""

    def list_namespaces(self) -> Iterator[frozenset[str]]:
        """Yield sets of names that together contain every namespace in the archive.

        At most one file is read for each set, so the caller can enforce a time limit.

        Raises:
            ArchiveError: If the archive does not exist or its format is not supported.
            OSError: If the storage cannot be read.
        """
        archive = Destination(self._location)
        files: list[ArchiveFile] = []
        if archive.is_delta_table():
            files += self._list_delta_files(archive)
        else:
            for entry in archive.files.get_file_info(pyarrow.fs.FileSelector(str(archive.root))):
                if entry.is_file or not entry.base_name.startswith(NAMESPACE_PREFIX):
                    continue
                name = parse_folder_name(entry.base_name)
                if name is not None:
                    yield frozenset({name})
                else:
                    # The folder's name may be truncated, so only its files have the exact name.
                    literal_name = unquote(entry.base_name.removeprefix(NAMESPACE_PREFIX))
                    files += _list_folder(archive, entry.path, literal_name)

        # Evict the entries of files that compaction or erasure has removed.
        known = self._namespaces_by_path.copy()
        cache = {file.path: known[file.path] for file in files if file.path in known}
        self._namespaces_by_path = cache

        for file in files:
            if file.path not in cache:
                cache[file.path] = file.read_namespaces()
            yield cache[file.path]

    def list_files(self, namespaces: Iterable[str]) -> Iterator[ArchiveFile]:
        """Yield the files that may contain tasks of ``namespaces``. They may also contain other tasks.

        Each call connects to the storage again, so it sees new files and renewed credentials.
        ``namespaces`` is consumed one folder at a time, so the caller can enforce a time limit.

        Raises:
            ArchiveError: If the archive does not exist or its format is not supported.
            OSError: If the storage cannot be read.
        """
        archive = Destination(self._location)
        if archive.is_delta_table():
            yield from self._list_delta_files(archive)
            return

        if archive.files.get_file_info(str(archive.root)).type is not pyarrow.fs.FileType.Directory:
            raise ArchiveError(f"archive {archive.location} not found")
        for namespace in namespaces:
            yield from _list_folder(archive, str(archive.root / format_folder_name(namespace)), namespace)

    def _list_delta_files(self, archive: Destination) -> Iterator[ArchiveFile]:
        """Yield the files of a Delta table's latest version, omitting obsolete files in its folders."""
        from z4sql.archive.delta import open_table  # The deltalake library is optional.

        table = open_table(self._location)
        if table.protocol().min_reader_version > 1:
            raise ArchiveError(
                "cannot read the Delta Lake table: it requires a feature that z4 does not support, "
                "such as deletion vectors or column mapping"
            )

        actions = pa.table(table.get_add_actions(flatten=True))
        earliest = _read_statistic_us(actions, "min.deliver_at")
        latest = _read_statistic_us(actions, "max.deliver_at")
        for path, min_us, max_us in zip(actions["path"].to_pylist(), earliest, latest, strict=True):
            bounds = None
            if min_us is not None and max_us is not None:
                bounds = (min_us - _LOG_PRECISION_US, max_us + _LOG_PRECISION_US)
            yield ArchiveFile(archive.files, str(archive.root / unquote(path)), deliver_at_us=bounds)


def _read_statistic_us(actions: pa.Table, name: str) -> list[int | None]:
    """Return the timestamp `name` of each file in a Delta log, or None if the log does not have it."""
    if name not in actions.column_names:
        return [None] * len(actions)
    return list(actions[name].cast(pa.int64()).to_pylist())


def _list_folder(archive: Destination, folder: str, namespace: str) -> Iterator[ArchiveFile]:
    """Yield the complete files in the folder of `namespace` in a plain Parquet archive."""
    selector = pyarrow.fs.FileSelector(folder, allow_not_found=True, recursive=True)
    for entry in archive.files.get_file_info(selector):
        if entry.is_file and entry.extension == "parquet" and entry.base_name[0] not in "._":
            yield ArchiveFile(archive.files, entry.path, namespace)
