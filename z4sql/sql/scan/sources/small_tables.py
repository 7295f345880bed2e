"""Builds the tables that are always read in full, from the store or from rows that the peer sends."""

import json
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields
from itertools import chain, islice
from operator import attrgetter, itemgetter
from typing import Final

import pyarrow as pa

from raftcore import Store
from z4sql.mysql.values.types import ColumnDefinition, Kind, TableDefinition, arrow_type
from z4sql.patterns import WILDCARD, compile_patterns
from z4sql.sql.catalog.z4_tables import BATCHES, CHANGES, LANES, NAMESPACES
from z4sql.tasks.formats.clock_steps import read_clock
from z4sql.tasks.formats.keys import namespace_name
from z4sql.tasks.formats.record import State
from z4sql.tasks.ordering.gates import read_gates
from z4sql.tasks.ordering.lanes import Lane, all_lanes, find_next_lane_owner, lanes_in
from z4sql.tasks.ordering.limits import UNLIMITED
from z4sql.tasks.reading.history_reader import HistoryReader
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables.archives import archives_in, position_us
from z4sql.tasks.tables.history import KINDS
from z4sql.tasks.tables.namespaces import NamespaceSettings
from z4sql.times import format_rate

MAX_LANES: Final = 100_000
MAX_CHANGES: Final = 100_000


Row = Mapping[str, object]


@dataclass(slots=True, frozen=True)
class TableRequest:
    """The arguments of a table's reader.

    Attributes:
        patterns: The namespaces that the query needs. Only a reader with a row limit must apply them, because
            the executor filters the rows by the user's grants.
        kinds: The values with which the query compares the column ``kind`` of ``changes``, or None for all.
    """

    store: Store
    wall_us: int
    patterns: Sequence[str] = (WILDCARD,)
    kinds: frozenset[str] | None = None


def read_namespace_names(store: Store) -> pa.Table:
    """Return the column ``name`` of `read_namespaces`."""
    names = TaskReader(store).namespace_names("", sys.maxsize)
    return pa.table({"name": pa.array(names, pa.string())})


def read_namespaces(request: TableRequest) -> tuple[pa.Table, bool]:
    """Return a table with one row per namespace, holding its settings and task counts by state."""
    reader = TaskReader(request.store)
    counts = reader.counts_of_namespaces()
    clock = reader.clock()
    settings_by_name = reader.namespaces()
    names = list(settings_by_name)
    settings = list(settings_by_name.values())

    zero_counts = dict.fromkeys(State, 0)
    task_counts = [counts.get(name, zero_counts) for name in names]
    archives_by_name = {
        namespace_name(ns_prefix).decode(): archive for ns_prefix, archive in archives_in(request.store)
    }
    archives = [archives_by_name.get(name) for name in names]

    # Build the table column by column for speed, because there may be thousands of namespaces.
    values: dict[str, list[object]] = {
        "name": list(names),
        **{field.name: list(map(attrgetter(field.name), settings)) for field in fields(NamespaceSettings)},
        "created_at": [clock.to_wall_clock(item.created_at_us) for item in settings],
        "dead_retention_seconds": [item.effective_dead_retention_seconds for item in settings],
        "paused": [item.is_paused(request.wall_us) for item in settings],
        "paused_until": [
            item.paused_until_us if item.is_paused(request.wall_us) else None for item in settings
        ],
        "rate_limit_text": [format_rate(item.rate_limit) or None for item in settings],
        "rate_limit_per_key_text": [format_rate(item.rate_limit_per_key) or None for item in settings],
        "archive": [None if archive is None else archive.location for archive in archives],
        "archived_until": [
            clock.to_wall_clock(position_us(archive.after)) if archive is not None and archive.after else None
            for archive in archives
        ],
        **{f"tasks_{state.name.lower()}": list(map(itemgetter(state), task_counts)) for state in State},
    }

    columns = [_column(column, values[column.name]) for column in NAMESPACES.columns]
    return pa.table(columns, names=[column.name for column in NAMESPACES.columns]), False


def _scan_lanes(store: Store, patterns: Sequence[str]) -> Iterator[Lane]:
    """Yield the groups, limit keys and batches of the namespaces that match `patterns`."""
    if WILDCARD in patterns:
        yield from all_lanes(store)
        return

    matches = compile_patterns(patterns)
    ns_prefix = b""
    while ns_prefix := find_next_lane_owner(store, ns_prefix):
        if matches(namespace_name(ns_prefix).decode()):
            yield from lanes_in(store, ns_prefix)


def read_lanes(request: TableRequest) -> tuple[pa.Table, bool]:
    """Return the groups and limit keys of the namespaces that match the patterns, and whether more exist."""
    reader = TaskReader(request.store)
    clock = reader.clock()
    settings = reader.namespaces()
    lanes = (
        lane for lane in _scan_lanes(request.store, request.patterns) if lane.is_group or lane.is_limit_key
    )

    rows: list[Row] = []
    for lane in islice(lanes, MAX_LANES):
        name = namespace_name(lane.ns_prefix).decode()
        namespace_settings = settings.get(name)
        if namespace_settings is None or lane.is_home:
            continue

        lane.read_latest(request.store)
        limits = lane.limits(namespace_settings)

        # A burst lets a task start earlier than the steady rate would.
        burst_allowance_us = (limits.burst - 1) * limits.interval_us
        next_start_us = lane.next_start_us - burst_allowance_us + clock.offset_us
        is_throttled = bool(lane.next_start_us) and next_start_us > request.wall_us
        rows.append(
            {
                "namespace": name,
                "kind": "group" if lane.is_group else "limit_key",
                "name": lane.text,
                "running": lane.running,
                "waiting": lane.waiting,
                "max_concurrency": None if limits.max_concurrency == UNLIMITED else limits.max_concurrency,
                "rate_limit": limits.rate_limit,
                "next_start_at": next_start_us if is_throttled else None,
                "burst": limits.burst if limits.burst > 1 else None,
                "rate_limit_text": format_rate(limits.rate_limit) or None,
            }
        )

    return build_table(LANES, rows), next(lanes, None) is not None


def read_batches(request: TableRequest) -> tuple[pa.Table, bool]:
    """Return the batches of the namespaces that match the patterns, and whether more exist."""
    clock = TaskReader(request.store).clock()
    batches = (
        (lane, lane.progress)
        for lane in _scan_lanes(request.store, request.patterns)
        if lane.progress is not None
    )

    rows: list[Row] = []
    for lane, progress in islice(batches, MAX_LANES):
        lane.read_latest(request.store)
        callback_lanes = read_gates(request.store, lane) or [lane]
        times = {"started_at": progress.started_at_us, "changed_at": progress.changed_at_us}
        rows.append(
            {
                "namespace": namespace_name(lane.ns_prefix).decode(),
                "name": lane.text,
                "total": progress.unfinished + sum(progress.result),
                "unfinished": progress.unfinished,
                **progress.result._asdict(),
                "waiting_callbacks": sum(one.waiting for one in callback_lanes),
                **{name: clock.to_wall_clock(at_us) if at_us else None for name, at_us in times.items()},
            }
        )

    return build_table(BATCHES, rows), next(batches, None) is not None


def read_changes(request: TableRequest) -> tuple[pa.Table, bool]:
    """Return the history of the namespaces that match the patterns, oldest first, and whether more exists."""
    clock = read_clock(request.store)
    history = HistoryReader(request.store)
    matches = compile_patterns(request.patterns)
    names = (name for name in history.list_namespaces() if not name or matches(name))

    # Under the column's collation, an unknown value may be another spelling of a kind. The empty string then
    # selects all kinds.
    kinds = [""]
    if request.kinds and request.kinds.issubset(KINDS):
        kinds = sorted(request.kinds)

    changes = chain.from_iterable(history.read(name, kind) for name in names for kind in kinds)
    rows = [change.to_columns(clock) for change in islice(changes, MAX_CHANGES)]
    rows.sort(key=itemgetter("at"))
    for row in rows:
        row["detail"] = json.dumps(_sort_keys(row["detail"]), ensure_ascii=False)
    return build_table(CHANGES, rows), next(changes, None) is not None


def _sort_keys(value: object) -> object:
    """Order the keys of a JSON object and of the objects in it as MySQL does. The keys must be ASCII."""
    if not isinstance(value, dict):
        return value

    shortest_first = sorted(value, key=lambda key: (len(key), key))
    return {key: _sort_keys(value[key]) for key in shortest_first}


def build_table(definition: TableDefinition, rows: Sequence[Row]) -> pa.Table:
    """Build an Arrow table from rows that map column names to values. Missing values become NULL."""
    return pa.table(
        [_column(column, [row.get(column.name) for row in rows]) for column in definition.columns],
        names=[column.name for column in definition.columns],
    )


def _column(column: ColumnDefinition, values: list[object]) -> pa.Array:
    if column.type.kind is Kind.BOOL:
        values = [None if value is None else int(bool(value)) for value in values]
    return pa.array(values, arrow_type(column.type))


READERS: Final[Mapping[str, Callable[[TableRequest], tuple[pa.Table, bool]]]] = {
    NAMESPACES.name: read_namespaces,
    LANES.name: read_lanes,
    BATCHES.name: read_batches,
    CHANGES.name: read_changes,
}
"""The reader of each stored table. It returns the rows, and whether its row limit omitted any."""
