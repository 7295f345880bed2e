"""Estimates the number of rows in z4's tables, for the column TABLE_ROWS of ``information_schema``."""

from __future__ import annotations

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
    reader, tasks = TaskReader(store), Counter[State]()
    for name, counts in reader.counts_of_namespaces().items():
        if context.grant.allows(name):
            tasks.update(counts)
    # Assume one attempt. A task then has an event for its creation, its lease and its outcome.
    events = 2 * tasks.total() - tasks[State.SCHEDULED] + tasks[State.DONE] + tasks[State.DEAD]
    return {
        "tasks": tasks.total(),
        "task_events": events,
        "leases": tasks[State.LEASED],
        "namespaces": sum(map(context.grant.allows, reader.namespaces())),
        # Tasks in other states can have failures too, so an estimate of 0 would be misleading.
        **({"task_failures": tasks[State.DEAD]} if tasks[State.DEAD] else {}),
    }


def add_estimates(rows: pa.Table, estimates: Mapping[str, int]) -> pa.Table:
    """Fill in `TABLE_ROWS` if ``rows`` has that column. It is NULL for a z4 table without an estimate."""
    if TABLE_ROWS not in rows.column_names or not rows.num_rows:
        return rows
    columns = (rows[name].to_pylist() for name in ("TABLE_SCHEMA", "TABLE_NAME", TABLE_ROWS))
    values = [
        estimates.get(name) if schema == DATABASE else own for schema, name, own in zip(*columns, strict=True)
    ]
    return rows.set_column(rows.column_names.index(TABLE_ROWS), TABLE_ROWS, pa.array(values, pa.uint64()))
