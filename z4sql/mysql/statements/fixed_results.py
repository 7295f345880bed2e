"""Builds the results of statements that the server handles without running a query, such as SHOW."""

from collections.abc import AsyncGenerator, Sequence

import pyarrow as pa

from z4sql.mysql.result import ResultSet, build_batch
from z4sql.mysql.values.types import Kind, ResultColumn, SqlType, TableDefinition

TEXT = SqlType(Kind.STRING, 512)
LONG_TEXT = SqlType(Kind.STRING, 65535)
_DEFINITION = SqlType(Kind.STRING, 1024)
"""The column type that MySQL reports for SHOW CREATE output. The actual text may be longer."""
INT = SqlType(Kind.INT)
UINT = SqlType(Kind.UINT)


async def _one_batch(batch: pa.RecordBatch | None) -> AsyncGenerator[pa.RecordBatch]:
    if batch is not None:
        yield batch


def result_set(columns: Sequence[ResultColumn], rows: Sequence[Sequence[object]]) -> ResultSet:
    """Return a result set that holds `rows`. Each value must match the type of its column."""
    batch = build_batch(columns, rows) if rows else None
    return ResultSet(tuple(columns), _one_batch(batch))


def text_columns(*names: str, nullable: bool = True) -> tuple[ResultColumn, ...]:
    """Return a string result column for each of the given names."""
    return tuple(ResultColumn(name, TEXT, nullable) for name in names)


def definition(kind: str, name: str, text: str) -> ResultSet:
    """Return the one-row result of SHOW CREATE for an object.

    Args:
        kind: The object type as it appears in the column headers, such as "Table".
        name: The name of the object.
        text: Its CREATE statement.
    """
    columns = (
        ResultColumn(kind, TEXT, nullable=False),
        ResultColumn(f"Create {kind}", _DEFINITION, nullable=False),
    )
    return result_set(columns, [(name, text)])


def table_columns(table: TableDefinition) -> tuple[ResultColumn, ...]:
    """Return the stored and computed columns of `table` as result columns."""
    return tuple(
        ResultColumn(
            column.name,
            column.result_type,
            column.nullable,
            table=table.name,
            original_table=table.name,
            original_name=column.name,
            database=table.database,
            key=column.key,
        )
        for column in (*table.columns, *table.computed)
    )
