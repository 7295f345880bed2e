"""Passes the rows of a short scan to DuckDB in a form with which it can reuse its plan.

Parsing, binding and optimizing take most of the time of a short query. DuckDB repeats them for each run of a
prepared statement that scans a table or an Arrow stream, but not if functions supply the rows.
"""

from collections.abc import Hashable, Sequence
from typing import Final, NamedTuple, Self

import pyarrow as pa

from z4sql.mysql.lowering.tree import quote_identifier

COLUMN_FUNCTIONS: Final = {
    "my_strings": "VARCHAR[]",
    "my_blobs": "BLOB[]",
    "my_integers": "BIGINT[]",
    "my_unsigned_integers": "UBIGINT[]",
}
"""The result type of each function that returns a column of the running query's `ShortTable`."""
HAS_ROWS: Final = "has_rows"
"""The Boolean parameter of `ShortTable.select`. If it is false, the statement fails with `NO_ROWS`."""
NO_ROWS: Final = "the short table has no rows"
_TIMESTAMP: Final = pa.timestamp("us")
_EXPRESSIONS: Final = {
    pa.string(): "unnest(my_strings({}))",
    pa.string_view(): "unnest(my_strings({}))",
    pa.dictionary(pa.int8(), pa.string()): "unnest(my_strings({}))",
    pa.dictionary(pa.int32(), pa.string()): "unnest(my_strings({}))",
    pa.binary_view(): "unnest(my_blobs({}))",
    pa.int64(): "unnest(my_integers({}))",
    pa.uint64(): "unnest(my_unsigned_integers({}))",
    _TIMESTAMP: "make_timestamp(unnest(my_integers({})))",
}
_GUARD: Final = f"case when ${HAS_ROWS}::boolean then true else error('{NO_ROWS}') end"


class ShortTable(NamedTuple):
    """The rows of a scan, as Python values.

    Attributes:
        select: The query that returns the rows. It depends only on the schema.
        columns: The values of each column. DuckDB pads a shorter list with NULL.
        owner: A value that must be equal for two queries to share a plan.
    """

    select: str
    columns: list[list[object]]
    owner: Hashable

    @staticmethod
    def supports(schema: pa.Schema) -> bool:
        return all(kind in _EXPRESSIONS for kind in schema.types)

    @classmethod
    def of(cls, schema: pa.Schema, batches: Sequence[pa.RecordBatch], owner: Hashable) -> Self:
        """Convert the batches of a scan, whose schema must be supported."""
        items = []
        for position, field in enumerate(schema):
            expression = _EXPRESSIONS[field.type].format(position)
            items.append(f"{expression} as {quote_identifier(field.name)}")

        table = pa.Table.from_batches(batches, schema)
        columns: list[list[object]] = []
        for column in table.columns:
            # Most columns of a task are NULL. The first one must still determine the number of rows.
            if columns and column.null_count == table.num_rows:
                columns.append([])
            elif column.type == _TIMESTAMP:
                columns.append([us for chunk in column.chunks for us in chunk.view(pa.int64()).to_pylist()])
            else:
                columns.append(column.to_pylist())
        return cls(f"select {', '.join(items)} where {_GUARD}", columns, owner)
