"""Stores an archive as one Delta Lake table, partitioned by the day on which the tasks finished.

The archiver writes its temporary files to the folder ``_staging``, which query engines ignore. Publishing a
file appends its rows to the table. The same commit records the archiver's *position*, which marks how far a
namespace has been archived. A file is not appended again if the table has already reached the file's
position. The position survives compaction and erasure.

The table's log outlives the data files, so it must not contain anything that may have to be erased. It has
statistics only for the namespace and two timestamps, and it never records the condition of an erasure.

This module requires the optional package ``deltalake``.
"""

import os
import struct
import uuid
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, date, datetime
from functools import partial
from pathlib import PurePosixPath
from typing import Final, NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit

import duckdb
import pyarrow as pa
from deltalake import CommitProperties, DeltaTable, Transaction, WriterProperties, write_deltalake
from deltalake.exceptions import CommitFailedError, DeltaError, TableNotFoundError

from z4sql.archive.destination import ArchiveError, Destination, collect_finishes, to_url
from z4sql.archive.parquet import ROW_GROUP_ROWS, SCHEMA
from z4sql.archive.paths import DAY_PREFIX, DELTA_LOG
from z4sql.proto import z4_pb2 as pb
from z4sql.urls import Redactor, strip_credentials

_DAY: Final = pa.field("day", pa.date32())
TABLE_SCHEMA: Final = pa.schema(
    [*(field.with_type(pa.int64()) if field.type == pa.uint32() else field for field in SCHEMA), _DAY]
)
"""The columns of the table. Delta Lake has no unsigned integers."""
_TABLE_PROPERTIES: Final = {
    "delta.dataSkippingStatsColumns": "namespace,deliver_at,finished_at",
    "delta.logRetentionDuration": "interval 2 days",
}
_WRITER: Final = WriterProperties(compression="ZSTD", max_row_group_size=ROW_GROUP_ROWS)
_POSITION: Final = struct.Struct(">3q")
"""The format that splits an archiver's position into three 64-bit integers.

The table stores each integer as the version of a Delta Lake application transaction.
"""
_TARGET_FILE_BYTES: Final = 128 << 20
_REPLACED_FILE_RETENTION_HOURS: Final = 24
"""How long the files that compaction has replaced remain available to running queries."""
_COMMIT_ATTEMPTS: Final = 5


class _DataFile(NamedTuple):
    """A Parquet file of the table. Its ``path`` is relative to the table's directory."""

    path: str
    day: date
    size_bytes: int


def open_table(location: str) -> DeltaTable:
    """Load the current version of the Delta Lake table at a path or URL in the form that ``--to`` accepts.

    Raises:
        DeltaError: If the location has no table or the table cannot be loaded.
        OSError: If the location cannot be read.
    """
    url, options = _translate_location(location)
    return DeltaTable(url, storage_options=options)


def _translate_location(location: str) -> tuple[str, dict[str, str]]:
    """Convert a path or an Arrow file system URL to a URL and storage options for ``deltalake``."""
    url = urlsplit(to_url(location))
    query = dict(parse_qsl(url.query))

    options = {}
    if url.scheme == "s3":
        if url.username:
            options["aws_access_key_id"] = unquote(url.username)
            options["aws_secret_access_key"] = unquote(url.password or "")
        elif "AWS_ACCESS_KEY_ID" not in os.environ:
            # With a custom endpoint, deltalake would otherwise ignore the credentials file.
            options["AWS_FORCE_CREDENTIAL_LOAD"] = "true"
        if "region" in query:
            options["aws_region"] = query["region"]
        if endpoint := query.get("endpoint_override"):
            if "://" not in endpoint:
                scheme = query.get("scheme", "https")
                endpoint = f"{scheme}://{endpoint}"
            options["aws_endpoint_url"] = endpoint
            options["allow_http"] = str(endpoint.startswith("http://")).lower()

    plain_url, _, _ = strip_credentials(to_url(location)).partition("?")
    return plain_url, options


class DeltaDestination(Destination):
    """A local directory or object store prefix that holds an archive as a Delta Lake table."""

    schema = TABLE_SCHEMA.remove(TABLE_SCHEMA.get_field_index(_DAY.name))
    _parts_folder = "_staging"

    def __init__(self, location: str) -> None:
        """Open a path, or a URL such as ``s3://bucket/prefix``. The table is created when it is first used.

        Raises:
            ArchiveError: If the location is invalid.
        """
        super().__init__(location)
        # The deltalake library would percent-decode the path twice.
        if "%" in str(self.root):
            raise ArchiveError(
                f"invalid location {self.location}: the path of a Delta Lake table must not contain '%'"
            )

        self._secret_location = location
        self._table: DeltaTable | None = None

    def check(self) -> None:
        """Create the table if it does not exist, and verify that the location is writable.

        Raises:
            ArchiveError: If the table cannot be created or loaded.
            OSError: If the location is not writable.
        """
        with self._translate_errors():
            self._load()
        super().check()

    def publish(self, archive: pb.Archive) -> str:
        """Append the rows of the temporary file `archive.file` to the table, and then delete the file.

        The rows are not appended again if an earlier call has committed them.

        Returns:
            The name of the partition folder that holds the file's tasks.

        Raises:
            ArchiveError: If the commit fails, or the file was lost before its rows were committed.
        """
        with self._translate_errors():
            self._commit(partial(self._append, archive))
        self.delete_parts([archive.file])
        return PurePosixPath(archive.file).parent.name

    def archived(self, namespace: str, cluster: str, since: date) -> bytes | None:
        """Return the position that marks how far a namespace of `cluster` has been archived.

        Return b"" if the table has no position for the namespace.

        Raises:
            ArchiveError: If the table cannot be loaded.
        """
        with self._translate_errors():
            return _read_position(self._load(), namespace, cluster)

    def finishes(self, namespace: str, day: date) -> set[tuple[str, int]]:
        """Return the ID and finish time, in microseconds, of a namespace's archived tasks for `day`.

        Raises:
            ArchiveError: If the table cannot be read.
        """
        with self._translate_errors():
            rows = _scan(self._load(), day, [namespace], ["id", "finished_at"]).read_all()
            return collect_finishes(rows)

    def compact(self) -> list[date]:
        """Merge the small files of each past day, and return the days whose files were merged.

        This also deletes the files that an earlier compaction replaced at least 24 hours ago.

        Raises:
            ArchiveError: If the table cannot be read or changed.
        """
        if not self.is_delta_table():
            return []

        with self._translate_errors():
            files = _list_data_files(self._load())
            # The cluster's clock may be ahead of this machine's, so the newest day counts as today.
            today = max([datetime.now(UTC).date(), *(file.day for file in files)])

            # Count only files below half the target size. Compaction leaves at most one of them per day, so a
            # compacted day is not selected again.
            small_files = Counter(file.day for file in files if file.size_bytes < _TARGET_FILE_BYTES // 2)
            days = sorted(day for day, count in small_files.items() if count > 1 and day < today)
            for day in days:
                self._commit(partial(_merge_files, day))

            if days:
                self._load().vacuum(
                    _REPLACED_FILE_RETENTION_HOURS, dry_run=False, enforce_retention_duration=False
                )
            return days

    def erase(
        self,
        select: Callable[[pa.RecordBatchReader], duckdb.DuckDBPyRelation],
        namespaces: Sequence[str],
        *,
        dry_run: bool = False,
    ) -> int:
        """Remove the rows that match a condition, and delete every data file that may still contain them.

        An erasure that was interrupted is completed by running it again.

        Args:
            select: Returns the rows to erase, among rows with the columns of `TABLE_SCHEMA`.
            namespaces: The namespaces to search. If it is empty, all namespaces are searched.
            dry_run: Whether to count the rows without removing them.

        Returns:
            The number of rows that matched.

        Raises:
            ArchiveError: If the condition fails, the table cannot be changed, or an archiver has left a
                temporary file that may contain matching rows.
        """
        with self._translate_errors():
            staged = self._list_staged_files()

            def erase_day(day: date, table: DeltaTable) -> int:
                rows = select(_scan(table, day, namespaces, TABLE_SCHEMA.names))
                keys = rows.project("namespace, id, finished_at").to_arrow_table()
                if keys.num_rows and not dry_run:
                    _delete_rows(table, day, keys)
                return int(keys.num_rows)

            days = sorted({file.day for file in _list_data_files(self._load())})
            count = sum(self._commit(partial(erase_day, day)) for day in days)
            if dry_run:
                return count

            self._delete_unused_files()

            # A temporary file that existed throughout the erasure has not been searched.
            if left := staged & self._list_staged_files():
                raise ArchiveError(
                    f"the erasure may be incomplete. Rows erased from the table: {count}. The temporary file "
                    f"{min(left)} is not part of the table yet, and may contain more matching rows. Wait for "
                    "`z4 archive` to complete a run, and then repeat this command"
                )
            return count

    def _append(self, archive: pb.Archive, table: DeltaTable) -> None:
        """Commit the rows of the temporary file `archive.file`, together with the new archive position.

        Do nothing if the table has already reached that position.
        """
        position = archive.after.ljust(_POSITION.size, b"\0")
        if position <= _read_position(table, archive.namespace, archive.cluster_id):
            return

        path = self._resolve(archive.file)
        if not self.files.get_file_info(str(path)).is_file:
            raise ArchiveError(
                f"archive file {path} not found, although the cluster has recorded its tasks as "
                "archived. Restore the file to continue archiving"
            )

        day = date.fromisoformat(path.parent.name.removeprefix(DAY_PREFIX))
        file = self._open(str(path))
        batches = (
            batch.append_column(_DAY, pa.repeat(day, batch.num_rows))
            for group in range(file.num_row_groups)
            for batch in file.read_row_group(group).to_batches()
        )

        # Two commits with the same transaction ID conflict, so only one of two concurrent archivers succeeds.
        ids = _name_transactions(archive.namespace, archive.cluster_id)
        versions = _POSITION.unpack(position)
        transactions = [Transaction(name, version) for name, version in zip(ids, versions, strict=True)]
        write_deltalake(
            table,
            pa.RecordBatchReader.from_batches(file.schema_arrow.append(_DAY), batches),
            mode="append",
            # The table or the file may come from a release that has fewer columns.
            schema_mode="merge",
            target_file_size=_TARGET_FILE_BYTES,
            writer_properties=_WRITER,
            commit_properties=CommitProperties(app_transactions=transactions),
        )

    def _delete_unused_files(self) -> None:
        """Delete the data files that the table's current version does not use, including failed writes."""
        stored = [
            entry
            for entry, day in self._list_files(self.root, date.min)
            if day and ".parquet" in entry.base_name
        ]

        # Another process may be about to commit one of these files. Changing a table property makes every
        # write in progress fail with a conflict, so the other process writes new files instead.
        change = {"z4.lastErasure": uuid.uuid4().hex}
        self._commit(lambda table: table.alter.set_table_properties(change, raise_if_not_exists=False))

        used = {PurePosixPath(file.path).name for file in _list_data_files(self._load())}
        for entry in stored:
            if entry.base_name not in used:
                with suppress(FileNotFoundError):
                    self.files.delete_file(entry.path)

    def _list_staged_files(self) -> set[str]:
        return {entry.path for entry, _ in self._list_files(self.root / self._parts_folder, date.min)}

    def _commit[T](self, change: Callable[[DeltaTable], T]) -> T:
        """Apply `change` to the table's current version, make it durable and return its result.

        If the change conflicts with a commit of another process, it is applied again to the newer version.

        Raises:
            ArchiveError: If every attempt conflicts.
        """
        for _ in range(_COMMIT_ATTEMPTS):
            table = self._load()
            old_version = table.version()
            old_files = set(_list_data_files(table))
            with suppress(CommitFailedError):
                result = change(table)
                self._sync_changes(table, old_version, old_files)
                return result

        raise ArchiveError(
            f"cannot commit to the Delta Lake table at {self.location}: every attempt conflicted with a "
            "change by another process. It is safe to retry"
        )

    def _sync_changes(self, table: DeltaTable, old_version: int, old_files: set[_DataFile]) -> None:
        """Sync the data files and log files that `table` has gained. The deltalake library does not."""
        for file in set(_list_data_files(table)) - old_files:
            self._sync_file(self.root / file.path)

        for number in range(old_version, table.version() + 1):
            for name in (f"{number:020}.json", f"{number:020}.checkpoint.parquet"):
                with suppress(FileNotFoundError):  # Most versions have no checkpoint.
                    self._sync_file(self.root / DELTA_LOG / name)

    def _load(self) -> DeltaTable:
        """Return the current version of the table, and create the table if it does not exist.

        Raises:
            ArchiveError: If the location holds partitioned files that are not part of a table.
        """
        if self._table is not None:
            self._table.update_incremental()
            return self._table

        if self.is_delta_table():
            with suppress(TableNotFoundError):  # The process that was creating the table was killed.
                self._table = open_table(self._secret_location)
                return self._table

        if any("=" in entry.base_name for entry in self._list(self.root)):
            raise ArchiveError(
                f"cannot create a Delta Lake table in {self.location}: it already holds Parquet files; "
                "use an empty location"
            )

        self._create_root()
        url, options = _translate_location(self._secret_location)
        self._table = DeltaTable.create(
            url,
            TABLE_SCHEMA,
            mode="ignore",
            partition_by=_DAY.name,
            configuration=_TABLE_PROPERTIES,
            storage_options=options,
        )
        return self._table

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        """Convert the errors of the storage libraries to an `ArchiveError` that contains no credentials."""
        try:
            yield
        except (DeltaError, OSError, duckdb.Error, pa.ArrowException) as error:
            problem = Redactor([self._secret_location]).redact(str(error))
            raise ArchiveError(f"operation on Delta Lake table {self.location} failed: {problem}") from None


def _list_data_files(table: DeltaTable) -> list[_DataFile]:
    """Return the Parquet files that make up the loaded version of `table`."""
    actions = pa.table(table.get_add_actions(flatten=True))
    columns = (actions[name].to_pylist() for name in ("path", "partition.day", "size_bytes"))
    return list(map(_DataFile, *columns, strict=True))


def _scan(
    table: DeltaTable, day: date, namespaces: Sequence[str], columns: list[str]
) -> pa.RecordBatchReader:
    """Stream `columns` of the tasks in `namespaces` that finished on `day`.

    If `namespaces` is empty, all namespaces are included. A column that the table lacks is NULL.
    """
    condition = f"day = '{day}'"
    if namespaces:
        literals = ", ".join("'{}'".format(name.replace("'", "''")) for name in namespaces)
        condition += f" AND namespace IN ({literals})"

    stored = [field.name for field in table.schema().fields if field.name in columns]
    rows = table.scan(stored, condition)
    schema = pa.schema(map(TABLE_SCHEMA.field, columns))

    def complete(batch: pa.RecordBatch) -> pa.RecordBatch:
        arrays = [batch[name] if name in stored else pa.nulls(len(batch)) for name in columns]
        # The deltalake library returns string views, which Arrow cannot compare with ordinary strings.
        return pa.record_batch(arrays, names=columns).cast(schema)

    return pa.RecordBatchReader.from_batches(schema, map(complete, pa.RecordBatchReader.from_stream(rows)))


def _name_transactions(namespace: str, cluster: str) -> list[str]:
    """Return the three Delta Lake transaction IDs under which a namespace's archive position is stored."""
    # Both strings come from users, and quoting them keeps different pairs from producing the same ID.
    return [f"z4:{cluster!a}:{namespace!a}:{index}" for index in range(3)]


def _read_position(table: DeltaTable, namespace: str, cluster: str) -> bytes:
    """Return the position that `table` records for a cluster's namespace, or b"" if it has none."""
    versions = [table.transaction_version(name) for name in _name_transactions(namespace, cluster)]
    return b"" if None in versions else _POSITION.pack(*versions)


def _merge_files(day: date, table: DeltaTable) -> None:
    """Replace the small files of `day` with larger ones, in one commit."""
    table.optimize.compact([(_DAY.name, "=", str(day))], _TARGET_FILE_BYTES, writer_properties=_WRITER)


def _delete_rows(table: DeltaTable, day: date, keys: pa.Table) -> None:
    """Rewrite the files of `day`, omitting each row that matches a row of `keys` on all key columns."""
    # DeltaTable.delete() has no JSON functions, and it would write the condition to the log.
    conditions = [f"t.day = '{day}'"]
    conditions += [f"t.{name} = s.{name}" for name in keys.column_names]
    predicate = " AND ".join(conditions)

    merge = table.merge(keys, predicate, source_alias="s", target_alias="t", writer_properties=_WRITER)
    merge.when_matched_delete().execute()
