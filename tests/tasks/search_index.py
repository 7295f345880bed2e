"""Runs the leader's job for the search index on a bare state machine, and checks the index's rows."""

import json
from collections import Counter
from collections.abc import Iterator

from raftcore import Store
from raftcore.core.codec import encode_group
from raftcore.core.types import Entry, EntryKind, Index, Term
from tests.tasks.task_log import TaskLog
from z4sql.arguments import format_argument_values
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.commands.indexing import build_backfill, build_pending
from z4sql.tasks.formats import keys, runs
from z4sql.tasks.formats.failures import decode_failures
from z4sql.tasks.formats.record import Record
from z4sql.tasks.formats.summaries import encode_summary
from z4sql.tasks.formats.terms import FAILED, PENDING_DIGESTS, UNREAD_ARGUMENTS, compute_digests
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.reading.search import Lookup, count_pending, list_stale_runs
from z4sql.tasks.tables.search import has_failed, pointer_key
from z4sql.versions import NEWEST


def list_next_commands(store: Store) -> Iterator[pb.Command]:
    """Yield each command that the leader's job could propose now."""
    if (state := runs.IndexState.read(store)) is None:
        yield pb.Command(start_index=b"secret")
        return
    if state.missing:
        yield pb.Command(index_tasks=build_backfill(store, state.backfilled_key))
    for name in count_pending(store):
        yield pb.Command(index_tasks=build_pending(store, Lookup(store, state, [name], [()]).scan_keys()))
    yield from (pb.Command(repack_run=stale.run) for stale in list_stale_runs(store))


def catch_up(machine: TaskMachine, log: TaskLog | None = None) -> None:
    """Start the index and do all of the job's work. If `log` is given, the entries are appended to it."""
    while command := next(list_next_commands(machine.store), None):
        assert not command.HasField("index_tasks") or command.index_tasks.ByteSize(), "the job is stuck"
        command.version, command.stamp_us = NEWEST, machine.applied_monotonic_us
        data, index = command.SerializeToString(), Index(machine.applied_index + 1)
        machine.apply(
            [log.add(data) if log else Entry(Term(1), index, EntryKind.COMMANDS, encode_group([data]))]
        )


def audit_search_index(store: Store) -> Iterator[str]:
    """Yield a message for each slot or counter of the index that differs from the tasks."""
    if (state := runs.IndexState.read(store)) is None:
        return
    marks, missing, indexed = Counter[bytes](), 0, 0
    for key, data in store.scan(keys.TASK, keys.TASK + b"\xff\xff"):
        if (slot := store.get(pointer_key(task_key := key[1:]))) is None:
            missing += 1
            continue
        row, record, indexed = store.get(slot) or b"", Record(data), indexed + 1
        terms = row[len(task_key) :]
        if terms[:4] in runs.COUNTED_MARKS:
            marks[keys.MARKED + terms[:4] + task_key[: -keys.SUFFIX_BYTES]] += 1
        digests, values = set(memoryview(terms).cast("I")), [*json.loads(record.metadata).values()]
        if UNREAD_ARGUMENTS not in digests:
            values += json.loads(format_argument_values(TaskReader(store).read_payload(task_key, data)))
        needed = compute_digests(values) | ({FAILED} if has_failed(record) else set())
        if not row.startswith(task_key) or (terms != PENDING_DIGESTS and needed - digests):
            yield f"the slot of task {task_key!r} has another key or lacks a digest"
        summary = encode_summary(task_key, record, decode_failures(record)) if has_failed(record) else None
        if store.get(keys.SUMMARY + task_key) != summary:
            yield f"the failure summary of task {task_key!r} is missing or outdated"
    for key in store.keys(keys.SUMMARY, keys.SUMMARY + b"\xff\xff"):
        if store.get(keys.TASK + key[1:]) is None:
            yield f"the failure summary {key!r} has no task"
    counts = [sum(1 for _ in store.keys(kind, kind + b"\xff")) for kind in (keys.SLOT, keys.SLOT_OF)]
    if [state.missing, *counts] != [missing, indexed, indexed]:
        yield f"the index has {counts} rows for {indexed} tasks, and misses {state.missing} of {missing}"
    if marks != {key: int.from_bytes(count) for key, count in store.scan(keys.MARKED, keys.MARKED + b"\xff")}:
        yield "the counts of the search index's marks are wrong"
