"""The interface through which the executor runs lowered SQL, wherever DuckDB runs."""

from collections.abc import Iterator, Mapping
from typing import Protocol, runtime_checkable

import pyarrow as pa

from z4sql.mysql.engine.short_tables import ShortTable


class StreamedTable(Protocol):
    """A table that is read in batches, once for each time that the engine scans it."""

    @property
    def schema(self) -> pa.Schema: ...

    def read_batches(self) -> Iterator[pa.RecordBatch]:
        """Start a scan. Each batch must have exactly the types of `schema`."""


@runtime_checkable
class Shortenable(Protocol):
    """A `StreamedTable` that is its query's only table, and may have few rows."""

    def read_if_short(self) -> ShortTable | None:
        """Return all rows that the query needs, or None if the engine must request batches."""


Sources = Mapping[str, pa.Table | StreamedTable | ShortTable]
"""The tables of a query, by the names that its SQL uses. A `ShortTable` must be the only one."""
Parameters = Mapping[str, str]
"""The value of each parameter that occurs in a query's SQL, by name."""


def shorten_sources(sources: Sources) -> Sources:
    """Return ``sources`` with a `ShortTable` in place of a table that allows it. This reads the table."""
    shortened = dict(sources)
    for name, source in sources.items():
        if isinstance(source, Shortenable):
            shortened[name] = source.read_if_short() or source
    return shortened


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

    def run(self, sql: str, sources: Sources, parameters: Parameters | None = None) -> EngineQuery:
        """Prepare a query without blocking. The arguments are those of `engine.Engine.run`."""
