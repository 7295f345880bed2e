"""Builds the notes that explain why a result is empty."""

import heapq
import sys
from collections.abc import Iterator
from difflib import get_close_matches
from itertools import islice, pairwise
from typing import Final

from raftcore import Store
from z4sql.mysql.context import Grant
from z4sql.patterns import is_pattern
from z4sql.sql.catalog.z4_tables import ARCHIVED_TASKS
from z4sql.sql.executor.run_builder import QueryRequest
from z4sql.tasks.errors import InvalidTask
from z4sql.tasks.reading.reader import TaskReader

_SEARCH_NOTE: Final = (
    "search does not look into payloads that are not JSON, or into encrypted or hidden arguments. Query "
    "all_tasks with payload LIKE for a plain payload, archived_tasks for a task that retention has deleted, "
    "and alerts for a create that was rejected"
)
_MAX_REPORTED_NAMES: Final = 3
_MAX_COMPARED_NAMES: Final = 20


def explain_empty_result(request: QueryRequest, store: Store) -> Iterator[str]:
    """Yield the notes for a query that has returned no rows. It must have passed `require_granted`."""
    # A range that does not come from the list of namespaces was named by the query. The archive also has
    # the tasks of deleted namespaces.
    planned = request.planned
    tables = [table for table in planned.plan.references.values() if table.table is not ARCHIVED_TASKS]
    named = {time_range.namespace for table in tables for time_range in table.ranges} - planned.listed.names

    reader = TaskReader(store)
    missing = (name for name in sorted(named) if not _exists(name, reader))
    for name in islice(missing, _MAX_REPORTED_NAMES):
        closest = _find_closest(name, reader, request.context.grant)
        suggestion = f". Did you mean {closest!r}?" if closest else ""
        yield f"Namespace {name!r} does not exist{suggestion}"

    if request.compiled.reads_search:
        yield _SEARCH_NOTE


def _exists(name: str, reader: TaskReader) -> bool:
    try:
        return reader.settings(name) is not None
    except InvalidTask:
        return False


def _find_closest(name: str, reader: TaskReader, grant: Grant) -> str:
    """Return the readable namespace that is most similar to ``name``, or "" if none is similar."""
    names = reader.namespace_names("", sys.maxsize)
    readable = {other.lower(): other for other in names if grant.allows(other) and not is_pattern(other)}

    # `difflib` is too slow for thousands of names, so the pairs of adjacent characters select a few.
    pairs = set(pairwise(name.lower()))
    candidates = heapq.nsmallest(
        _MAX_COMPARED_NAMES, readable, key=lambda other: len(pairs.symmetric_difference(pairwise(other)))
    )

    closest = get_close_matches(name.lower(), candidates, n=1)
    return readable[closest[0]] if closest else ""
