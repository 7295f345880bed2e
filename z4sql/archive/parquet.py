"""Writes tasks to Parquet files, with the same column names as the SQL table `tasks`."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from operator import attrgetter
from typing import Any, Final

import pyarrow as pa
import pyarrow.parquet

from z4sql.model import Task
from z4sql.proto.fields import TASK_FIELDS, FieldType, format_json_list, format_json_object

_TIMESTAMP: Final = pa.timestamp("us", "UTC")
_TYPES: Final = {FieldType.INTEGER: pa.uint32(), FieldType.BYTES: pa.binary()}
_OPTIONAL: Final = {row.column: row for row in TASK_FIELDS}
_COLUMNS: Final = (
    pa.field("namespace", pa.string(), nullable=False),
    pa.field("id", pa.string(), nullable=False),
    pa.field("deliver_at", _TIMESTAMP, nullable=False),
    pa.field("metadata", pa.string()),
    pa.field("payload", pa.binary()),
    pa.field("state", pa.string(), nullable=False),
    pa.field("created_at", _TIMESTAMP, nullable=False),
    pa.field("attempts", pa.uint32(), nullable=False),
    pa.field("next_attempt_at", _TIMESTAMP),
    pa.field("last_error", pa.string()),
    pa.field("finished_at", _TIMESTAMP),
    pa.field("last_attempt_at", _TIMESTAMP),
    pa.field("request_id", pa.string()),
    pa.field("expire_at", _TIMESTAMP),
    *(pa.field(row.column, _TYPES.get(row.type, pa.string())) for row in TASK_FIELDS),
)
SCHEMA: Final = pa.schema(_COLUMNS)
ROW_GROUP_ROWS: Final = 20_000
"""The target number of rows per Parquet row group, which is the smallest unit that a query can skip."""
ROW_GROUP_BYTES: Final = 64 << 20


def to_record_batch(tasks: Sequence[Task], schema: pa.Schema = SCHEMA) -> pa.RecordBatch:
    """Convert tasks to an Arrow record batch with `schema`. Metadata is encoded as a JSON object."""
    columns = [pa.array(_read_column(tasks, field), field.type) for field in schema]
    return pa.RecordBatch.from_arrays(columns, schema=schema)


def _read_column(tasks: Sequence[Task], field: pa.Field) -> list[Any]:
    """Return the value of each task for the column `field`."""
    match field.name:
        case "metadata":
            return [format_json_object(task.metadata) for task in tasks]
        case "namespace_name":
            return [task.namespace for task in tasks]
        case "failures" | "steps":
            return [format_json_list(map(asdict, getattr(task, field.name))) for task in tasks]
        case "batch_result":
            return [task.batch_result and format_json_object(asdict(task.batch_result)) for task in tasks]

    optional = _OPTIONAL.get(field.name)
    if optional is not None and optional.unit:
        # A duration is stored as an integer in its unit.
        return [optional.read(task) or 0 for task in tasks]

    attribute = field.name if optional is None else optional.name
    values = list(map(attrgetter(attribute), tasks))
    if field.nullable and pa.types.is_string(field.type):
        return [value or None for value in values]
    return values


class ParquetWriter:
    """A writer that streams tasks to an open file in Parquet format, using bounded memory."""

    def __init__(self, file: Any, schema: pa.Schema = SCHEMA) -> None:
        self._schema = schema
        self._writer = pyarrow.parquet.ParquetWriter(file, schema, compression="zstd")
        self._waiting: list[pa.RecordBatch] = []

    def write(self, tasks: Sequence[Task]) -> None:
        """Buffer `tasks`, and write a row group once enough rows or bytes have accumulated."""
        if not tasks:
            return
        self._waiting.append(to_record_batch(tasks, self._schema))

        rows = sum(batch.num_rows for batch in self._waiting)
        size_bytes = sum(batch.nbytes for batch in self._waiting)
        if rows >= ROW_GROUP_ROWS or size_bytes >= ROW_GROUP_BYTES:
            self._flush()

    def describe(self, metadata: Mapping[bytes, bytes]) -> None:
        """Add key-value pairs to the file's Parquet metadata."""
        self._writer.add_key_value_metadata(dict(metadata))

    def close(self) -> None:
        """Write the buffered rows and the Parquet footer. The underlying file stays open."""
        self._flush()
        self._writer.close()

    def _flush(self) -> None:
        if self._waiting:
            self._writer.write_table(pa.Table.from_batches(self._waiting, self._schema))
            self._waiting.clear()
