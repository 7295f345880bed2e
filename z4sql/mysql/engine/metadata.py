"""Extracts values from JSON documents for scans, with the parser that queries use."""

import threading
from collections.abc import Sequence
from typing import Final

import duckdb
import pyarrow as pa

from z4sql.mysql.engine.database import lock_database, open_database

_MEMORY_LIMIT_MB: Final = 512


class MetadataExtractor:
    """A DuckDB database that runs one fixed query on one batch at a time. Threads may share it."""

    def __init__(self) -> None:
        self._connection: duckdb.DuckDBPyConnection | None = None
        """The database, which is opened on first use."""
        self._lock = threading.Lock()

    def extract_metadata_values(self, metadata: pa.Array, legs: Sequence[str]) -> list[pa.Array]:
        """Extract the values of top-level keys from a column of JSON documents, exactly as a query would.

        Args:
            metadata: The JSON documents.
            legs: The keys, each escaped as one segment of a JSON pointer.

        Returns:
            One dictionary-encoded string column for each key, with NULL for documents that lack the key.
        """
        # Extract all values in one call, because each call parses the document again.
        escaped_legs = [leg.replace("'", "''") for leg in legs]
        pointers = ", ".join(f"'/{leg}'" for leg in escaped_legs)
        extraction = f"json_extract_string(document, [{pointers}])"

        # The call returns a list, whose elements DuckDB numbers from 1.
        select_list = ", ".join(f"found[{at + 1}] as m{at}" for at in range(len(legs)))
        sql = f"select {select_list} from (select {extraction} as found from documents)"  # noqa: S608 - quoted above

        with self._cursor() as cursor:
            cursor.register("documents", pa.table({"document": metadata}))
            table = cursor.sql(sql).to_arrow_table()
        return [column.combine_chunks().dictionary_encode() for column in table.columns]

    def _cursor(self) -> duckdb.DuckDBPyConnection:
        with self._lock:
            if self._connection is None:
                self._connection = open_database(_MEMORY_LIMIT_MB)
                lock_database(self._connection)
            return self._connection.cursor()
