"""Estimates the number of rows in z4's tables, for the column TABLE_ROWS of ``information_schema``."""

from collections import Counter
from collections.abc import Mapping
from typing import Final

import pyarrow as pa

from raftcore import Store
from z4sql.mysql.context import StatementContext
from z4sql.sql.catalog.z4_tables import DATABASE
from z4sql.tasks.formats.record import State
from z4sql.tasks.reading.reader import TaskReader

TABLE_ROWS: Final = "TABLE_ROWS"


def estimate_rows(store: Store, context: StatementContext) -> dict[str, int]:
    """Return the estimates that follow from the counters of the granted namespaces, by table name."""
    reader = TaskReader(store)
    tasks = Counter[State]()
    for name, counts in reader.counts_of_namespaces().items():
        if context.grant.allows(name):
            tasks.update(counts)

    # Assume one attempt. A task then has an event for its creation, its lease and its outcome.
    events = 2 * tasks.total() - tasks[State.SCHEDULED] + tasks[State.DONE] + tasks[State.DEAD]
    estimates = {
        "tasks": tasks.total(),
        "task_events": events,
        "leases": tasks[State.LEASED],
        "namespaces": sum(1 for name in reader.namespaces() if context.grant.allows(name)),
    }

    # Tasks in other states can have failures too, so an estimate of 0 would be misleading.
    if tasks[State.DEAD]:
        estimates["task_failures"] = tasks[State.DEAD]
    return estimates


def add_estimates(rows: pa.Table, estimates: Mapping[str, int]) -> pa.Table:
    """Fill in `TABLE_ROWS` if ``rows`` has that column. It is NULL for a z4 table without an estimate."""
    if TABLE_ROWS not in rows.column_names or not rows.num_rows:
        return rows

    databases = rows["TABLE_SCHEMA"].to_pylist()
    names = rows["TABLE_NAME"].to_pylist()
    old_counts = rows[TABLE_ROWS].to_pylist()
    new_counts = [
        estimates.get(name) if database == DATABASE else old_count
        for database, name, old_count in zip(databases, names, old_counts, strict=True)
    ]

    column_index = rows.column_names.index(TABLE_ROWS)
    return rows.set_column(column_index, TABLE_ROWS, pa.array(new_counts, pa.uint64()))
