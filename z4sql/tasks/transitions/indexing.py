"""Applies the commands of the leader's job that maintains the search index."""

from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.formats.record import Record
from z4sql.tasks.formats.runs import IndexState
from z4sql.tasks.transitions.state import Tables


def start_index(tables: Tables, secret: bytes) -> None:
    """Start to index new and changed tasks, unless the index exists. The other tasks need a backfill."""
    if tables.search.state is None:
        tables.search.state = IndexState(secret, tables.counters.count_all())


def index_tasks(tables: Tables, command: pb.IndexTasks) -> None:
    """Store the digests of the tasks whose content is still the one that the leader has read."""
    search = tables.search
    if search.state is None:
        return

    task_keys = command.task_keys[:]
    found = tables.tasks.find_many(task_keys)
    for task_key, data, slot, digests in zip(task_keys, found, command.slots, command.terms, strict=True):
        # A task whose content has changed since the leader read it has another slot.
        if data is not None and search.find_slot(task_key) == slot:
            search.update(task_key, Record(data), digests)

    search.state.backfilled_key = max(search.state.backfilled_key, command.backfilled_key)
