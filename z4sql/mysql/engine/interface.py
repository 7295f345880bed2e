"""The interface through which the executor runs lowered SQL, wherever DuckDB runs."""

from collections.abc import Iterator, Mapping
from typing import Protocol

import pyarrow as pa


class StreamedTable(Protocol):
    """A table that is read in batches, once for each time that the engine scans it."""

    @property
    def schema(self) -> pa.Schema: ...

    def read_batches(self) -> Iterator[pa.RecordBatch]:
        """Start a scan. Each batch must have exactly the types of `schema`."""


Sources = Mapping[str, pa.Table | StreamedTable]
"""The tables of a query, by the names that its SQL uses."""


class EngineQuery(Protocol):
    """A query in the engine. One thread iterates over `batches`, and any thread may call `cancel`."""

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Execute the query and yield the batches of its result.

        Raises:
            SqlError: If the query fails. An error of a `StreamedTable` is raised unchanged.
        """

    def cancel(self) -> None:
        """Stop the query, even if it has not started. `batches` then raises `Interrupted`."""

    def close(self) -> None:
        """Release the query's resources without blocking. No thread may be inside `batches`."""


class QueryEngine(Protocol):
    """Runs lowered queries."""

    def run(self, sql: str, sources: Sources) -> EngineQuery:
        """Prepare a query without blocking. The arguments are those of `engine.Engine.run`."""
