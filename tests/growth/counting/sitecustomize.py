"""Makes a peer and its SQL process append each key that they read, and each call, to a file.

A line is the path of an RPC, or a key of the task store in hexadecimal. This module also replaces the timers
and caches that would make the counts depend on the machine's speed.
"""

import os
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from contextvars import ContextVar
from functools import cache, partial
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from typing import Any

VARIABLE = "TESTS_WORK_LOG"
_CONSTANTS: dict[str, dict[str, float]] = {
    # A bulk change returns after each step, as on the busiest leader.
    "z4sql.server.services.changes.bulk_run": {"_PART_S": 0},
    "z4sql.server.services.task_search": {"_MIN_TASKS": 0, "_CHECK_WAIT_S": 86_400},
    # This check reads all groups and limit keys, and would be charged to an arbitrary operation.
    "z4sql.server.delivery.maintenance.periodic_checks": {"_CHECK_S": 86_400},
    "z4sql.contrib.celery.worker": {"_CHECK_INTERVAL_S": 0.2},
    "z4sql.client.workers.deploys": {"_FIRST_REPORT_INTERVAL_S": 0.1},
}
_task_stores: set[Path] = set()
_is_ignored = ContextVar("is_ignored", default=False)


@cache
def _open_log() -> int:
    return os.open(os.environ[VARIABLE], os.O_WRONLY | os.O_APPEND)


def _record(store: Any, keys: Iterable[bytes]) -> None:
    if store.path in _task_stores and not _is_ignored.get():
        os.write(_open_log(), "".join(f"{key.hex()}\n" for key in keys).encode())


def _observe(owner: type, name: str, on_return: Callable[..., object]) -> None:
    """Pass the result and the positional arguments of each call of a method to `on_return`."""
    method = getattr(owner, name)

    def call(*arguments: Any, **options: Any) -> Any:
        result = method(*arguments, **options)
        on_return(result, *arguments)
        return result

    setattr(owner, name, call)


def _ignore_reads(function: Callable[..., Any]) -> Callable[..., Any]:
    def call(*arguments: Any) -> Any:
        token = _is_ignored.set(True)
        try:
            return function(*arguments)
        finally:
            _is_ignored.reset(token)

    return call


def _count_reads(kv: Any) -> None:
    def walk(store: Any, rows: Any) -> Iterator[Any]:
        with closing(rows):
            for row in rows:
                _record(store, [row if isinstance(row, bytes) else row[0]])
                yield row

    for name in ("scan", "keys"):
        _observe(kv.Store, name, lambda scan, store, *_: setattr(scan, "_rows", walk(store, scan._rows)))
    _observe(kv.Store, "get", lambda _, store, key: _record(store, [key]))
    _observe(kv.Store, "get_many", lambda _, store, keys: _record(store, keys if len(keys) > 1 else ()))
    _observe(kv.Store, "read_first", lambda found, store, *_: _record(store, dict(found[0])))
    _observe(kv.StoreSnapshot, "get", lambda _, snapshot, key: _record(snapshot._store, [key]))
    _observe(kv.StoreCursor, "_moved", lambda item, cursor, _: item and _record(cursor._store, item[:1]))


def _find_task_stores(module: Any) -> None:
    _observe(module.TaskMachine, "open", lambda _, machine: _task_stores.add(machine.store.path))


def _count_calls(module: Any) -> None:
    def record(_result: object, _methods: object, path: str, *_: object) -> None:
        os.write(_open_log(), f"{path}\n".encode())

    _observe(module.Methods, "_authorize", record)


def _count_only_cold_queries(process: Any) -> None:
    """Disable the column cache, and ignore the commands that the SQL process repeats after the peer."""
    process.SegmentSettings = partial(process.SegmentSettings, min_cached_rows=sys.maxsize)
    machine = sys.modules["z4sql.tasks.machine"].TaskMachine
    machine.apply = _ignore_reads(machine.apply)


def _ignore_tombstone_merges(module: Any) -> None:
    """Ignore the bounded search that follows each flush of the store."""
    module.TombstoneMerger.merge_if_flushed = _ignore_reads(module.TombstoneMerger.merge_if_flushed)


def _ignore_due_counts(module: Any) -> None:
    """Ignore the counts of due tasks, which a timer repeats. ``limits.md`` lists them as an exception."""
    reader = module.DueReader
    count = reader.count_due_in_steps
    reader.count_due_in_steps = _ignore_reads(lambda *arguments: iter(list(count(*arguments))))
    reader.may_become_due = _ignore_reads(reader.may_become_due)


def _set_constants(module: Any) -> None:
    constants = _CONSTANTS[module.__name__]
    assert constants.keys() <= vars(module).keys(), f"{module.__name__} no longer has {constants}"
    vars(module).update(constants)


_PATCHES: dict[str, Callable[[Any], None]] = {
    "raftcore.storage.kv": _count_reads,
    "z4sql.tasks.machine": _find_task_stores,
    "z4sql.tasks.ordering.tombstones": _ignore_tombstone_merges,
    "z4sql.tasks.ordering.due": _ignore_due_counts,
    "z4sql.server.rpc.methods": _count_calls,
    "z4sql.sql.process": _count_only_cold_queries,
    **dict.fromkeys(_CONSTANTS, _set_constants),
}


class _Loader(SourceFileLoader):
    def exec_module(self, module: Any) -> None:
        super().exec_module(module)
        _PATCHES[self.name](module)


class _Finder:
    def find_spec(self, name: str, path: list[str] | None, _target: object = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name in _PATCHES else None
        if spec is not None and spec.origin:
            spec.loader = _Loader(name, spec.origin)
        return spec


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, _Finder())  # type: ignore[arg-type]
