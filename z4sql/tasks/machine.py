"""The replicated state machine, which applies log entries to the task store on every replica.

`TaskMachine.apply` turns its entries into one RocksDB batch that also stores the applied index. After any
crash, the state therefore corresponds exactly to a prefix of the log.

A batch cannot be read until it is written, so the data that commands look up is also held in memory until
then (`NamespaceTable`, `RequestTable`, `TaskTable`). The result of an entry never depends on how the entries
were divided into batches. Newly created tasks are not held in memory. Instead, their batch is written early
if a later entry needs to look up tasks.
"""

from __future__ import annotations

import json
import struct
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Protocol, assert_never

from google.protobuf.message import DecodeError

from raftcore import (
    Batch,
    CreatedShard,
    Entry,
    EntryKind,
    Index,
    Membership,
    NodeId,
    ShardId,
    Stalled,
    Store,
    UnsupportedFormat,
    decode_group,
    decode_membership,
    recover_directory,
    replace_directory,
    require,
)
from z4sql.proto.failures import ReasonKind
from z4sql.proto.fields import AUTOMATIC_PREFIX, Extra
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.commands.costs import estimate_cost_us
from z4sql.tasks.errors import InvalidTask, QuotaExceeded, UnsupportedCommand, known_kind
from z4sql.tasks.formats.clock_steps import CLOCK_KEY, NEVER_SET, ClusterMoment, read_clock
from z4sql.tasks.formats.keys import (
    AT_TIME,
    DUE,
    LANE,
    SCHEDULE,
    SEQUENCE_BITS,
    SUFFIX_BYTES,
    TASK,
    TIME_BYTES,
    UNIQUE,
    count_by_namespace,
    decode_suffix,
    format_id,
    make_sequence,
    namespace_prefix,
)
from z4sql.tasks.formats.model import validate_namespace
from z4sql.tasks.formats.record import (
    DUE_VALUE,
    EXPIRES_AT,
    FLAG_BY_CLOCK,
    FLAGS_AT,
    NEVER,
    NONE,
    Record,
    State,
    due_value,
)
from z4sql.tasks.formats.results import (
    BATCH_CONFLICT_ITEM,
    CREATED,
    CreateOutcome,
    ExceededLimits,
    ItemOutcome,
    created_count,
    item_outcomes,
    repeat_item,
)
from z4sql.tasks.ordering.batches import locate_batch
from z4sql.tasks.ordering.lanes import Lane, limit_key_lane
from z4sql.tasks.ordering.table import LaneTable
from z4sql.tasks.reading.reader import (
    APPLIED_KEY,
    FORMAT_KEY,
    MEMBER_PREFIX,
    POSITION,
    SHARD_PREFIX,
)
from z4sql.tasks.tables import requests
from z4sql.tasks.tables.archives import ArchiveTable
from z4sql.tasks.tables.counters import CounterTable
from z4sql.tasks.tables.effects import Effects
from z4sql.tasks.tables.grants import GrantTable
from z4sql.tasks.tables.history import HistoryTable, describe_duplicate
from z4sql.tasks.tables.holds import HoldTable
from z4sql.tasks.tables.namespaces import NamespaceTable
from z4sql.tasks.tables.quota_records import measure_records
from z4sql.tasks.tables.quotas import Quota, QuotaTable, find_violation, quota_result, task_size
from z4sql.tasks.tables.requests import KnownRequest, RequestTable
from z4sql.tasks.tables.schedules import ScheduleTable, count_schedule_records
from z4sql.tasks.tables.unique_keys import OnExisting, UniqueKeys
from z4sql.tasks.transitions.changes import (
    HELD_RESULT,
    OVER_QUOTA_RESULT,
    ChangeProblem,
    ChangeResult,
    change_result,
    change_task,
    change_tasks,
    replace_waiting,
)
from z4sql.tasks.transitions.configuration import settings_result
from z4sql.tasks.transitions.leasing import lease, lease_new
from z4sql.tasks.transitions.retirement import key_holder, retire
from z4sql.tasks.transitions.revoked import RevokedLeases
from z4sql.tasks.transitions.settlement import settle
from z4sql.tasks.transitions.table import TaskTable, initial_index_key
from z4sql.versions import NEWEST, OLDEST, describe_required_release

_SEQUENCE = struct.Struct(">Q")
_MAX_TASKS = 1 << SEQUENCE_BITS
_CREATED = ItemOutcome.CREATED
_MIXED = int(CreateOutcome.MIXED)
_NO_BATCH = ("", b"", b"")
_OVER_QUOTA = frozenset({ItemOutcome.OVER_QUOTA})
_COMMANDS = int(EntryKind.COMMANDS)
_LOOKUP_COMMANDS = frozenset({"lease", "settle", "change_task", "change_tasks", "retire", "set_quota"})
"""The kinds of commands that read existing tasks. Newly created tasks must be written before these run.

A command that creates tasks with unique keys also reads existing tasks.
"""
_NOT_SETTINGS = ("namespace", "targets")
_MAX_DELETED_KEYS = 1_000
"""The maximum number of unique keys that one DeleteNamespace command deletes.

The same maximum applies separately to limit keys.
"""
_MAX_UNWRITTEN_BYTES = 16 << 20
"""The size of the buffered task changes that triggers an early write to the store, in bytes."""


class ChangeObserver(Protocol):
    """An observer that is notified of task changes before readers can see them."""

    def changing(self, task_keys: Collection[bytes]) -> AbstractContextManager[None]:
        """Return a context manager that wraps the write of the tasks with these keys.

        It exits when the write has completed or failed.
        """
        ...

    def changed(self, records: Mapping[bytes, bytes | None]) -> None:
        """Called with the records that were just written, by task key. None marks a deleted task.

        The call is made inside the `changing` context. Newly created tasks may be omitted.
        """
        ...

    def clock_set(self) -> None:
        """Called inside the `changing` context when the cluster's clock has changed.

        The displayed timestamps of any task may now be different.
        """
        ...


_SCAN_DRAIN_TIMEOUT_S = 10.0
"""How long to wait for readers to close the old store after a snapshot replaces it, in seconds."""


class TaskMachine:
    """The `raftcore.host.machine.StateMachine` that stores tasks.

    Args:
        path: The directory of the state.
        with_due_index: False for a copy that only serves queries. It never delivers tasks, so it has neither
            a due-time index nor a finish index.
        observer: Is notified of every task that is created, changed, moved or removed.
    """

    syncs_while_applying = True
    apply_delay_us = 20_000
    estimate_cost_us = staticmethod(estimate_cost_us)

    def __init__(
        self,
        path: Path,
        *,
        with_due_index: bool = True,
        observer: ChangeObserver | None = None,
    ) -> None:
        self.directory = path
        self._store: Store | None = None
        self.with_due_index = with_due_index
        self.observer = observer
        self.quotas = QuotaTable()
        self.effects = Effects()
        self.history = HistoryTable(self.quotas)
        self.namespaces = NamespaceTable(self.effects, self.quotas, self.history)
        self.requests = RequestTable(self.quotas)
        self.lanes = LaneTable(self.effects, self.quotas)
        self.grants = GrantTable(self.requests)
        self.revoked = RevokedLeases(self.lanes, self.grants, self.effects)
        self.schedules = ScheduleTable(self.quotas, self.history)
        self.counters = CounterTable(self.effects)
        self.archives = ArchiveTable(self.quotas)
        self.holds = HoldTable()
        self.applied_index = Index(0)
        self.applied_term = 0
        self.clock_us = 0
        """The latest timestamp of any applied command, in monotonic cluster time."""
        self.command_version = 0
        """The cluster version of the newest applied command, or 0 before the first command."""
        self.clock = NEVER_SET
        """The history of offsets that converts monotonic cluster time to wall-clock time."""
        self.created_shards: tuple[CreatedShard, ...] = ()
        """The child shards that were created by commands in this shard's log."""
        self.snapshot_at_s = 0.0
        """The Unix time of the last checkpoint taken or installed, or 0 if there was none since startup."""

    @property
    def is_open(self) -> bool:
        """True if the machine has an open `store`."""
        return self._store is not None

    @property
    def open_store(self) -> Store | None:
        """The store, or None if it is closed. See `raftcore.host.machine.StoreMachine`."""
        return self._store

    @property
    def cluster_version(self) -> int:
        """The cluster version of the newest applied command.

        A new cluster starts with the newest version that its founding peer supports.
        """
        return self.command_version or NEWEST

    @property
    def store(self) -> Store:
        require(self._store is not None, "the state machine must be open")
        assert self._store is not None
        return self._store

    def open(self, *, lock_timeout_s: float = 0.0) -> Index:
        """Open the state and return its applied index. ``lock_timeout_s`` is passed to `Store.open`.

        Raises:
            UnsupportedFormat: If the state was written by an incompatible release.
            StorageError: If the store cannot be opened.
        """
        self.directory.parent.mkdir(parents=True, exist_ok=True)
        recover_directory(self.directory)
        self._store = Store.open(self.directory, wal=False, lock_timeout_s=lock_timeout_s)
        self._read_position()
        return self.applied_index

    def apply(self, entries: Sequence[Entry]) -> list[list[bytes]]:
        """Apply entries in order, and return one list of command results per applied entry.

        If the store stalls partway, only the results of the written entries are returned, and the caller can
        pass the others again. After any exception, ``applied_index`` is the last entry that was applied.

        Raises:
            Stalled: If the store temporarily rejects writes and no entry was written.
            UnsupportedCommand: If the log has a command of a newer version. The replica must halt.
        """
        previous, results = self.applied_index, []
        if not self.effects.has_reader:
            self.effects.clear()
        try:
            application = _ApplyBatch(self)
            for entry in entries:
                results.append(application.entry(entry))
            application.write()
        except BaseException as error:
            # The failed batch was not written, so the in-memory state is ahead of the store. Reload it.
            self._read_position()
            if isinstance(error, Stalled) and self.applied_index > previous:
                return results[: self.applied_index - previous]
            raise
        return results

    def check_oldest_command(self, command: bytes) -> None:
        """Reject a log that is too old. See `raftcore.host.machine.VersionedMachine`."""
        if (version := pb.Command.FromString(command).version) < OLDEST:
            advice = describe_required_release(version)
            raise UnsupportedFormat(f"the log has cluster version {version}; {advice}")

    def counts(self, namespace: str) -> Mapping[State, int]:
        """Return the exact number of tasks in each state of a namespace, as of the applied index.

        Raises:
            InvalidTask: If the namespace is invalid.
        """
        return self.counters.counts(namespace_prefix(validate_namespace(namespace)))

    def prepare_bootstrap(self, node: NodeId, index: Index) -> None:
        """Prepare this state to be the initial state of a new cluster whose log starts after ``index``.

        The replica ``node`` becomes the only initial member of each child shard.
        """
        batch = Batch()
        for created in self.created_shards:
            founded = replace(created, membership=Membership(frozenset((node,))))
            batch.put(SHARD_PREFIX + b"%d" % created.shard, founded.encode())
        self.store.write(batch)
        self.skip_to(index)

    def skip_to(self, index: Index) -> None:
        """Advance the applied index to ``index``, as if the entries up to it had been empty."""
        batch = Batch()
        batch.put(APPLIED_KEY, POSITION.pack(index, self.applied_term, self.clock_us))
        self.store.write(batch)
        self._read_position()

    def sync(self) -> Index:
        """Flush the state to disk and return the durable applied index. Safe to call from another thread."""
        index = self.applied_index
        self.store.flush()
        return index

    def resume_writes(self) -> None:
        """Reopen the store after the disk was full. See `Store.resume_writes`."""
        self.store.resume_writes()

    def reclaim(self) -> bool:
        """Reclaim disk space. See `Store.reclaim`."""
        return self.store.reclaim()

    def checkpoint(self, path: Path) -> Index:
        """Hard-link a copy of the state into the new directory ``path``, and return its applied index."""
        index = self.applied_index
        self.store.checkpoint(path)
        self.snapshot_at_s = time.time()
        return index

    def install(self, path: Path) -> Index:
        """Replace the state by moving the checkpoint at ``path`` into place, and return its applied index.

        `store` is unavailable during the call.

        Raises:
            StorageError: If the new state cannot be opened.
            OSError: If the directory cannot be replaced.
        """
        self.close()
        replace_directory(path, self.directory)
        self.snapshot_at_s = time.time()
        return self.open(lock_timeout_s=_SCAN_DRAIN_TIMEOUT_S)

    def close(self) -> None:
        store, self._store = self._store, None
        if store is not None:
            store.close()

    def _read_position(self) -> None:
        """Reload all in-memory state from the store."""
        position = self.store.get(APPLIED_KEY)
        self.command_version = 0 if position is None else self._read_format_version()
        index, self.applied_term, self.clock_us = POSITION.unpack(position) if position else (0, 0, 0)
        self.applied_index = Index(index)
        self.clock = read_clock(self.store)
        shards = self.store.scan(SHARD_PREFIX, SHARD_PREFIX + b"\xff")
        self.created_shards = tuple(CreatedShard.decode(value) for _, value in shards)
        self.namespaces.open(self.store)
        self.requests.open(self.store)
        self.schedules.open(self.store)
        self.archives.open(self.store)
        self.holds.open(self.store)
        self.counters.open(self.store)
        self.grants.open(self.store)
        self.revoked.open(self.store)
        self.quotas.open(self.store)
        self.lanes.open(self.store, self.namespaces.limited, self._count_leases, indexed=self.with_due_index)

    def _count_leases(self, ns_prefix: bytes) -> int:
        return self.counters.leased(ns_prefix) + self.revoked.counts.get(ns_prefix, 0)

    def _read_format_version(self) -> int:
        """Return the cluster version that is recorded in the store.

        Raises:
            UnsupportedFormat: If this release does not support that version.
        """
        stored = self.store.get(FORMAT_KEY) or b"1"
        version = int(stored) if stored.isdigit() else NEWEST + 1
        if version and not OLDEST <= version <= NEWEST:
            raise UnsupportedFormat(
                f"{self.directory} has cluster version {version}; {describe_required_release(version)}"
            )
        return version


class _ApplyBatch:
    """Applies the log entries of one `TaskMachine.apply` call, and collects their changes for writing."""

    __slots__ = (
        "_batch",
        "_clock",
        "_clock_us",
        "_cluster_version",
        "_counters",
        "_created",
        "_created_shards",
        "_entry",
        "_first_created",
        "_has_expired",
        "_has_unreadable_tasks",
        "_history",
        "_index",
        "_lanes",
        "_looked_up",
        "_machine",
        "_namespaces",
        "_quotas",
        "_requests",
        "_schedules",
        "_tasks",
        "_term",
        "_used_sequences",
    )

    def __init__(self, machine: TaskMachine) -> None:
        self._machine = machine
        self._namespaces = machine.namespaces
        self._requests = machine.requests
        self._schedules = machine.schedules
        self._counters = machine.counters
        self._lanes = machine.lanes
        self._quotas = machine.quotas
        self._history = machine.history
        self._tasks = TaskTable(
            machine.store,
            machine.counters,
            machine.lanes,
            UniqueKeys(machine.requests),
            machine.archives,
            quotas=machine.quotas,
            grants=machine.grants,
            revoked=machine.revoked,
            history=machine.history,
            holds=machine.holds,
            effects=machine.effects,
            indexed=machine.with_due_index,
        )
        self._index = machine.applied_index
        self._term = machine.applied_term
        self._used_sequences = 0
        self._clock_us = machine.clock_us
        self._cluster_version = machine.command_version
        self._clock = machine.clock
        self._created_shards = machine.created_shards
        self._begin()

    def _begin(self) -> None:
        self._batch = Batch()
        self._created: list[bytes] = []
        """The keys of newly created tasks, for the observer."""
        self._tasks.begin(self._batch)
        self._schedules.begin(self._batch)
        self._lanes.begin(self._batch)
        self._has_unreadable_tasks = False
        """True if the write batch contains new tasks. They cannot be looked up until the batch is written."""
        self._looked_up = False
        """True if the current log entry looks up tasks.

        Any tasks that it creates must then be cached in memory.
        """

    def entry(self, entry: Entry) -> list[bytes]:
        """Apply one log entry, and return the result of each of its commands."""
        require(
            entry.index == self._index + 1,
            "entries must be applied in order, exactly once",
            index=entry.index,
            applied=self._index,
        )
        results: list[bytes] = []
        self._entry = entry
        if entry.kind == _COMMANDS:
            commands, kinds, needs_lookup, newest_us = [], [], False, self._clock_us
            for data in decode_group(entry.data):
                commands.append(command := _parse(bytes(data)))
                kinds.append(kind := command.WhichOneof("kind"))
                if kind in _LOOKUP_COMMANDS or command.create_tasks.unique_tasks:
                    needs_lookup = True
                newest_us = max(newest_us, command.stamp_us)
            # Request expiry scans the store, so earlier entries must be written first. Otherwise, the result
            # would depend on how entries were batched.
            if self._pending and (
                (needs_lookup and self._has_unreadable_tasks)
                # Measuring reads many key ranges, and each read filters all unwritten tasks.
                or "set_quota" in kinds
                or self._tasks.unwritten_bytes > _MAX_UNWRITTEN_BYTES
                # Deleting a namespace walks its stored lanes in steps.
                or "delete_namespace" in kinds
                or self._requests.due(newest_us)
            ):
                self.write()
                self._begin()
            if "set_quota" in kinds:
                self._measure_records(commands)
            self._looked_up = needs_lookup
            self._has_expired = False
            self._used_sequences = self._first_created = 0
            first = make_sequence(entry.index, 0)
            for command, kind in zip(commands, kinds, strict=True):
                results.append(self._command(command, kind, first))
                if self._lanes.needs_reindex:
                    self._lanes.reindex()
        self._index = entry.index
        self._term = entry.term
        return results

    @property
    def _pending(self) -> bool:
        return self._index != self._machine.applied_index

    def write(self) -> None:
        """Write the pending changes to the store, together with the applied index."""
        if not self._pending:
            return
        machine = self._machine
        if machine.applied_index == 0 or self._cluster_version != machine.command_version:
            self._batch.put(FORMAT_KEY, b"%d" % self._cluster_version)
        self._counters.write(self._batch)
        self._quotas.write(self._batch)
        self._lanes.write(self._batch)
        self._batch.put(APPLIED_KEY, POSITION.pack(self._index, self._term, self._clock_us))
        observer = machine.observer
        if observer is None:
            machine.store.write(self._batch)
        else:
            with observer.changing([*self._created, *self._tasks.changed]):
                machine.store.write(self._batch)
                observer.changed(self._tasks.changed)
                if machine.clock is not self._clock:
                    observer.clock_set()
        machine.applied_index = self._index
        machine.applied_term = self._term
        machine.clock_us = self._clock_us
        machine.command_version = self._cluster_version
        machine.created_shards = self._created_shards
        machine.clock = self._clock
        self._requests.written()
        self._namespaces.written()
        self._counters.written()

    def _command(self, command: pb.Command, kind: str | None, first: int) -> bytes:
        clock_us = self._clock_us = max(self._clock_us, command.stamp_us)
        self._cluster_version = self._tasks.cluster_version = max(self._cluster_version, command.version)
        self._history.start_command(command.author, self._entry.index, clock_us)
        if self._requests.due(clock_us):
            self._expire_requests(command)
        now = self._lanes.now = ClusterMoment(clock_us, clock_us + self._clock.offset_us)
        match kind:
            case "create_tasks" if command.HasField("author"):
                return self._run_schedule(command, first)
            case "create_tasks":
                used = self._used_sequences
                result = self._create_once(command, first)
                self._first_created = first + used if self._used_sequences > used else 0
                return result
            case "lease":
                token = first + self._take_sequences(len(command.lease.task_keys))
                if command.lease.has_new_tasks:
                    return lease_new(self._tasks, command.lease, now, token, self._first_created)
                return lease(self._tasks, command.lease, now, token)
            case "settle":
                return settle(self._tasks, command.settle, clock_us)
            case "change_task":
                return self._change_once(command, now)
            case "change_tasks":
                return change_tasks(self._tasks, command.change_tasks, now)
            case "retire":
                return retire(self._tasks, command.retire, now)
            case "confirm_finished":
                return self._confirm_finished(command.confirm_finished)
            case "refresh_lanes":
                return self._refresh_lanes(command.refresh_lanes)
            case _:
                return self._configure(command, kind, first, now)

    def _configure(self, command: pb.Command, kind: str | None, first: int, now: ClusterMoment) -> bytes:
        """Apply a command that configures a namespace or the cluster, and return its result."""
        match kind:
            case "register_member":
                member = command.register_member
                self._batch.put(MEMBER_PREFIX + member.name.encode(), member.SerializeToString())
                return b""
            case "set_namespace":
                return self._set_once(command, now)
            case "set_limit":
                return self._set_limit(command.set_limit)
            case "set_quota":
                return self._set_quota(command.set_quota, first)
            case "set_schedule":
                return self._set_schedule(command.set_schedule, now)
            case "delete_namespace":
                return self._delete_namespace(namespace_prefix(command.delete_namespace.namespace.encode()))
            case "set_archive":
                return self._set_archive(command.set_archive)
            case "record_changes":
                self._history.apply(command.record_changes)
                return b""
            case "raise_cluster_version":
                return b""
            case "create_shard":
                self._create_shard(command.create_shard)
                return b""
            case "set_clock":
                # Advance by one microsecond, so that earlier commands are displayed with the old offset.
                self._clock_us += 1
                self._clock = self._clock.with_step(self._clock_us, command.set_clock.offset_us)
                self._batch.put(CLOCK_KEY, self._clock.encode())
                return b""
            case _:
                raise UnsupportedCommand("unknown command kind")

    def _refresh_lanes(self, command: pb.RefreshLanes) -> bytes:
        for lane in command.lanes:
            self._lanes.refresh(lane)
        return b""

    def _confirm_finished(self, command: pb.ConfirmFinished) -> bytes:
        if (ns_prefix := namespace_prefix(command.namespace.encode())) in self._namespaces:
            self._tasks.holds.confirm(self._batch, ns_prefix, command.after, self._clock_us)
        return b""

    def _set_archive(self, command: pb.SetArchive) -> bytes:
        archives, ns_prefix = self._tasks.archives, namespace_prefix(command.namespace.encode())
        before = {"location": archives.get_location(ns_prefix)}
        result = archives.set(ns_prefix, command, self._entry.index)
        after = {"location": archives.get_location(ns_prefix)}
        self._history.record_values(ns_prefix, "archive_changed", before, after)
        return result

    def _run_schedule(self, command: pb.Command, first: int) -> bytes:
        """Create the task for a manual run of a schedule, which is the only create that has an author."""
        create, sequence = command.create_tasks, first + self._used_sequences
        result = self._create_once(command, first)
        # The result of a repeated request has an earlier sequence number.
        if created_count(create, result) and CREATED.unpack_from(result)[1] == sequence:
            keys = [create.task_keys[0] + _SEQUENCE.pack(sequence)]
            name = json.loads(Record(create.records[0]).metadata)["schedule"]
            self._history.record_tasks("schedule_run", keys, keys, detail={"schedule": name})
        return result

    def _set_schedule(self, command: pb.SetSchedule, now: ClusterMoment) -> bytes:
        name = namespace_prefix(command.namespace.encode())
        if self._quotas.limits_records(name) and (
            violation := self._find_excess_records(name, self._schedules.count_added_records(command))
        ):
            return quota_result(violation)
        self._namespaces.ensure_exist(self._batch, {name}, now.monotonic_us)
        self._schedules.set(command)
        return b""

    def _find_excess_records(self, ns_prefix: bytes, records: int) -> QuotaExceeded | None:
        """Return the error if a quota has no space for ``records`` and for the namespace, if that is new."""
        records += ns_prefix not in self._namespaces
        return find_violation(self._quotas.covering(ns_prefix), 0, 0, records)

    def _measure_records(self, commands: Sequence[pb.Command]) -> None:
        """Continue the scans of records for an entry's SetQuota commands, before it changes anything."""
        for command in commands:
            quota = self._quotas.by_name.get(command.set_quota.namespace.encode())
            if quota is not None and quota.records_cursor:
                measure_records(self._machine.store, quota, _count_stored_records)
                self._quotas.put(quota)

    def _set_quota(self, command: pb.SetQuota, first: int) -> bytes:
        """Set a quota, and add the sizes of a limited number of existing tasks to its usage.

        Return the byte 1 if the command must be repeated to count more tasks, and the byte 0 otherwise.
        """
        name = command.namespace.encode()
        quota = self._quotas.by_name.get(name)
        if quota is None:
            quota = Quota(name, first_sequence=first + self._used_sequences)
            quota.used_tasks = self._counters.total(quota)
            self._tasks.archives.add_copies_to(quota)
        before = quota.limits
        if command.HasField("max_tasks"):
            quota.max_tasks = command.max_tasks
        if command.HasField("max_bytes"):
            quota.max_bytes = command.max_bytes
        if command.HasField("max_records"):
            quota.limit_records(command.max_records)
        self._history.record_values(namespace_prefix(name), "quota_changed", before, quota.limits)
        self._quotas.put(quota)
        if name not in self._quotas.by_name:
            return b"\0"
        if quota.cursor:
            self._tasks.measure(quota)
        return b"\1" if quota.is_measuring else b"\0"

    def _find_request(self, request_id: str, scope: bytes) -> KnownRequest | None:
        """Return the earlier request with the same request ID and namespaces, or None."""
        return self._requests.find(requests.command_key(request_id, scope), self._clock_us)

    def _find_command(self, command: pb.Command) -> KnownRequest | None:
        return self._find_request(command.request_id, command.request_scope)

    def _remember_request(self, command: pb.Command, result: bytes) -> None:
        key = requests.command_key(command.request_id, command.request_scope)
        self._requests.remember(self._batch, key, self._clock_us, command.fingerprint, result)

    def _expire_requests(self, command: pb.Command) -> None:
        """Delete some expired request IDs and unique keys.

        A larger ``command`` deletes more of them, so that cleanup keeps up with new requests.
        """
        create = command.create_tasks
        request_ids = len(create.requests) + len(create.batches.request_ids)
        if self._has_expired:
            # The minimum applies once per entry, because an entry can hold a thousand small commands.
            added = 1 + request_ids + len(create.unique_tasks) + len(command.settle.task_keys)
            count = requests.EXPIRED_PER_REQUEST * added
        else:
            count = max(requests.MIN_EXPIRED_PER_COMMAND, requests.EXPIRED_PER_REQUEST * request_ids)
        self._has_expired |= self._requests.expire(self._batch, self._clock_us, count)

    def _create_shard(self, wanted: pb.CreateShard) -> None:
        if any(created.shard == wanted.shard for created in self._created_shards):
            return
        shard, entry = ShardId(wanted.shard), self._entry
        created = CreatedShard(shard, entry.index, entry.term, decode_membership(wanted.membership))
        self._batch.put(SHARD_PREFIX + b"%d" % shard, created.encode())
        self._created_shards = (*self._created_shards, created)

    def _set_once(self, command: pb.Command, now: ClusterMoment) -> bytes:
        """Change a namespace's settings. If the command is a retry, return the original result instead."""
        if command.request_id and (known := self._find_command(command)) is not None:
            is_retry = known.fingerprint == command.fingerprint
            return known.result if is_retry else settings_result(None)
        name = namespace_prefix(command.set_namespace.namespace.encode())
        if violation := self._find_excess_records(name, 0):
            return quota_result(violation)
        result = self._set_namespace(command, now)
        if command.request_id:
            self._remember_request(command, result)
        return result

    def _set_namespace(self, command: pb.Command, now: ClusterMoment) -> bytes:
        message = command.set_namespace
        change = {
            field.name: value for field, value in message.ListFields() if field.name not in _NOT_SETTINGS
        }
        name = namespace_prefix(message.namespace.encode())
        targets = [namespace_prefix(target.encode()) for target in message.targets]
        try:
            return settings_result(self._namespaces.change(self._batch, name, change, now, targets))
        except InvalidTask as problem:
            return settings_result(problem)

    def _delete_namespace(self, ns_prefix: bytes) -> bytes:
        """Delete a namespace. A namespace with much data may need several commands.

        Return the byte 1 if the namespace is gone, 2 if it still has schedules, or 0 if it still has tasks,
        unique keys or limit keys.
        """
        # Schedules are deleted first, so that they create no more tasks.
        if not self._schedules.clear(ns_prefix):
            return b"\2"
        if any(self._counters.counts(ns_prefix).values()):
            return b"\0"
        if not self._requests.clear(self._batch, UNIQUE + ns_prefix, _MAX_DELETED_KEYS):
            return b"\0"
        if not self._lanes.delete_namespace(ns_prefix, _MAX_DELETED_KEYS):
            return b"\0"
        if ns_prefix in self._namespaces:
            self._history.record(ns_prefix, "namespace_deleted", {}, self._history.count_purged(ns_prefix))
        self._tasks.archives.delete_namespace(ns_prefix)
        self._tasks.holds.delete_namespace(self._batch, ns_prefix)
        self._counters.delete_namespace(self._batch, ns_prefix)
        self._namespaces.delete_namespace(self._batch, ns_prefix)
        return b"\1"

    def _set_limit(self, limit: pb.SetLimit) -> bytes:
        """Set the limits of a limit key, which does not need to have any tasks yet."""
        ns_prefix, name = namespace_prefix(limit.namespace.encode()), limit_key_lane(limit.limit_key)
        sets_limit = bool(limit.rate_limit or limit.burst) or (
            limit.HasField("max_concurrency") and limit.max_concurrency >= 0
        )
        is_new = sets_limit and not self._lanes.is_counted(ns_prefix, name)
        if violation := self._find_excess_records(ns_prefix, is_new):
            return quota_result(violation)
        self._namespaces.ensure_exist(self._batch, {ns_prefix}, self._clock_us)
        before = self._lanes.read_limits(ns_prefix, name)
        self._lanes.set_limits(
            ns_prefix,
            name,
            limit.max_concurrency if limit.HasField("max_concurrency") else None,
            limit.rate_limit if limit.HasField("rate_limit") else None,
            limit.burst if limit.HasField("burst") else None,
        )
        after = self._lanes.read_limits(ns_prefix, name)
        self._history.record_values(ns_prefix, "limit_changed", before, after, limit_key=limit.limit_key)
        return b""

    def _create_once(self, command: pb.Command, first: int) -> bytes:
        """Create tasks. If the command is a retry of an earlier request, return the original result
        instead.
        """
        if command.create_tasks.HasField("occurrence"):
            return self._create_occurrence(command, first)
        if not command.request_id:
            return self._create(command, first)
        known = self._find_command(command)
        if known is not None:
            if known.fingerprint != command.fingerprint:
                return CREATED.pack(CreateOutcome.CONFLICT, 0, _delay_base_us(command))
            return known.result
        result = self._create(command, first)
        # A batch that a quota rejected entirely changed nothing, so it may be sent again later.
        if result[0] == CreateOutcome.DONE or set(item_outcomes(command.create_tasks, result)) != _OVER_QUOTA:
            self._remember_request(command, result)
        return result

    def _create_occurrence(self, command: pb.Command, first: int) -> bytes:
        """Create the tasks for a schedule's due run, and advance the schedule to its next run time.

        Do nothing if the schedule's next run time no longer matches the command.
        """
        occurrence = command.create_tasks.occurrence
        if not self._schedules.is_next(occurrence):
            return CREATED.pack(CreateOutcome.STALE, 0, _delay_base_us(command))
        records = command.create_tasks.records
        quotas = self._quotas.covering(namespace_prefix(occurrence.namespace.encode()))
        if quotas and find_violation(quotas, len(records), sum(map(task_size, records))):
            return CREATED.pack(CreateOutcome.OVER_QUOTA, 0, _delay_base_us(command))
        superseded_id = self._supersede_retry(command.create_tasks)
        result = self._create(command, first)
        self._schedules.advance(occurrence, created_count(command.create_tasks, result))
        self._schedules.record(occurrence, [*self._list_outcomes(command, result, superseded_id)])
        return result

    def _supersede_retry(self, create: pb.CreateTasks) -> str:
        """Cancel a schedule's previous task if it is waiting for a retry, so that the new run can proceed.

        Return the ID of the canceled task, or an empty string if no task was canceled.
        """
        if not create.unique_tasks:
            return ""
        name, now = Record(create.records[0]).extras[Extra.UNIQUE_KEY], self._lanes.now
        holder = key_holder(self._tasks, create.task_keys[0][:-8], name, now)
        if holder is None or holder.record is None or not holder.waits:
            return ""
        record = Record(holder.record)
        now_us = now.clock_us if record.flags & FLAG_BY_CLOCK else now.monotonic_us
        if record.last_attempt_at_us == NONE or record.next_attempt_at_us <= now_us:
            return ""
        cancel = pb.ChangeTask(id_key=holder.id_key, kind=pb.ChangeTask.CANCEL)
        reason = AUTOMATIC_PREFIX + "superseded by its schedule"
        self._history.author = pb.Author(reason=reason, kind=ReasonKind.AUTOMATIC)
        change_task(self._tasks, cancel, now)
        return format_id(*decode_suffix(holder.id_key[-SUFFIX_BYTES:]))

    def _list_outcomes(
        self, command: pb.Command, result: bytes, superseded_id: str
    ) -> Iterator[pb.ScheduleHistory.Outcome]:
        """Yield the entries to add to a schedule's run history after its tasks have been created.

        Each entry records that a run was created, skipped, missed or superseded. The oldest entry is first.
        """
        create, now = command.create_tasks, self._lanes.now
        outcome = partial(pb.ScheduleHistory.Outcome, at_us=now.clock_us, count=1)
        if superseded_id:
            yield outcome(kind="superseded", task_id=superseded_id)
        if create.occurrence.missed:
            yield outcome(kind="missed", count=create.occurrence.missed)
        first, items = CREATED.unpack_from(result)[1], item_outcomes(create, result)
        for position, task_key in enumerate(create.task_keys):
            if not items or items[position] == ItemOutcome.CREATED:
                at_us, sequence = decode_suffix(task_key[-8:] + _SEQUENCE.pack(first + position))
                yield outcome(kind="created", at_us=at_us, task_id=format_id(at_us, sequence))
            elif items[position] == ItemOutcome.KNOWN:
                name = Record(create.records[position]).extras[Extra.UNIQUE_KEY]
                if holder := self._tasks.unique_keys.holder(task_key[:-8], name, now.monotonic_us):
                    task_id = format_id(*decode_suffix(holder.id_key[-SUFFIX_BYTES:]))
                    cause = "waiting" if holder.waits else "running"
                    is_replaced = create.unique_tasks[position].on_existing == pb.UniqueTask.REPLACE
                    yield outcome(kind="created" if is_replaced else cause, task_id=task_id)

    def _change_once(self, command: pb.Command, now: ClusterMoment) -> bytes:
        """Change a task. If the command is a retry of an earlier request, return the original result
        instead.
        """
        if not command.request_id:
            return change_task(self._tasks, command.change_task, now)
        known = self._find_command(command)
        if known is not None:
            is_retry = known.fingerprint == command.fingerprint
            return known.result if is_retry else change_result(ChangeResult(None, ChangeProblem.CONFLICT))
        result = change_task(self._tasks, command.change_task, now)
        if not result.startswith((OVER_QUOTA_RESULT, HELD_RESULT)):
            self._remember_request(command, result)
        return result

    def _take_sequences(self, count: int) -> int:
        """Reserve ``count`` consecutive sequence numbers for new tasks or leases.

        Return the first number, relative to the start of the current log entry.
        """
        require(self._used_sequences + count < _MAX_TASKS, "too many tasks or leases in one log entry")
        first = self._used_sequences
        self._used_sequences += count
        return first

    def _create(self, command: pb.Command, first: int) -> bytes:
        create = command.create_tasks
        task_keys, records = create.task_keys[:], create.records[:]
        count = len(task_keys)
        first += self._take_sequences(count)
        if create.requests or create.unique_tasks or create.HasField("batches"):
            return self._create_each_once(command, first)
        counts = count_by_namespace(task_keys, TIME_BYTES)
        if self._quotas.by_name and any(map(self._quotas.covering, counts)):
            size_bytes, name = sum(map(task_size, records)), task_keys[0][:-TIME_BYTES]
            # Checking each task is several times slower, so avoid it if the whole batch fits.
            if len(counts) > 1 or find_violation(self._quotas.covering(name), count, size_bytes):
                return self._create_each_once(command, first)
            if (create.orders or name not in self._namespaces) and self._quotas.limits_records(name):
                return self._create_each_once(command, first)
            self._quotas.count(task_keys[0] + _SEQUENCE.pack(first), count, size_bytes)
        pack = _SEQUENCE.pack
        keys = [task_key + pack(sequence) for sequence, task_key in enumerate(task_keys, first)]
        if create.orders:
            self._tasks.put_new(keys, records, list(create.orders))
        else:
            self._put_plain(create, keys, records)
        for position, payload in create.payloads.items():
            self._tasks.put_large_payload(keys[position], payload)
        if self._machine.observer is not None:
            self._created += keys
        if self._looked_up:
            self._tasks.cache_new(keys, records)
        else:
            self._has_unreadable_tasks = True
        self._count(counts, command.stamp_us)
        return CREATED.pack(CreateOutcome.DONE, first, _delay_base_us(command))

    def _put_plain(self, create: pb.CreateTasks, keys: Sequence[bytes], records: Sequence[bytes]) -> None:
        """Write new tasks that have no priority, group, limit key or batch.

        This is a faster version of `TaskTable.put_new` for the common case.
        """
        put = self._batch.put
        index_keys, tasks = self._machine.effects.index_keys, zip(keys, records, strict=True)
        if not self._machine.with_due_index:
            for key, record in tasks:
                put(TASK + key, record)
        elif create.clock_us:
            for key, record in tasks:
                put(TASK + key, record)
                put(entry := initial_index_key(key, record), due_value(record))
                index_keys.append(entry)
        else:
            # Without a clock offset, the due time equals deliver_at, so the index key repeats that time.
            for key, record in tasks:
                put(TASK + key, record)
                index = AT_TIME if record[FLAGS_AT] & FLAG_BY_CLOCK else DUE
                value = b"" if record[EXPIRES_AT] == NEVER else record[DUE_VALUE]
                put(entry := index + key[:-8] + key[-16:], value)
                index_keys.append(entry)

    def _create_each_once(self, command: pb.Command, first: int) -> bytes:
        """Create tasks one by one, checking each task's request IDs, unique key and quotas."""
        create, table, batch = command.create_tasks, self._requests, self._batch
        base_us, merged = _delay_base_us(command), create.batches
        parts = [CREATED.pack(_MIXED, first, base_us)]
        batches = [*zip(merged.request_ids[:], merged.scopes[:], merged.fingerprints[:], strict=True)]
        created: Counter[bytes] = Counter()
        has_quotas, exceeded = bool(self._quotas.by_name), ExceededLimits()
        # Every access to a protobuf field is a call, so each one is read only once.
        request_ids, unique_tasks, payloads = dict(create.requests), set(create.unique_tasks), create.payloads
        orders, has_payloads = create.orders[:], bool(payloads)
        # Plain tasks are written together at the end, unless a later task may look them up by unique key.
        is_deferred, deferred = not (orders or unique_tasks), dict[bytes, bytes]()
        for position, (task_key, record) in enumerate(zip(create.task_keys, create.records, strict=True)):
            batch_id, scope, batch_fingerprint = batches[position] if batches else _NO_BATCH
            if batch_id and (known := self._find_request(batch_id, scope)):
                is_retry = known.fingerprint == batch_fingerprint
                parts.append(
                    repeat_item(known.result, create, position, base_us) if is_retry else BATCH_CONFLICT_ITEM
                )
                continue
            suffix = _SEQUENCE.pack(first + position)
            result_id = task_key[-8:] + suffix
            outcome, key, fingerprint = _CREATED, b"", b""
            if (request := request_ids.get(position)) is not None:
                key, fingerprint = requests.task_request_key(task_key[:-8], request.id), request.fingerprint
                known = table.find(key, self._clock_us)
                if known is not None:
                    is_retry = known.fingerprint == fingerprint
                    outcome = ItemOutcome.KNOWN if is_retry else ItemOutcome.CONFLICT
                    result_id, key = known.result, b""
            try:
                if position in unique_tasks and outcome is _CREATED:
                    outcome, result_id = self._take_unique_key(create, position, result_id)
                elif has_quotas and outcome is _CREATED:
                    self._check_quotas(task_key[:-8], 1, task_size(record))
                    self._claim_records(create, position)
            except QuotaExceeded as violation:
                # Nothing is remembered, so the request may be sent again later.
                parts += (bytes((ItemOutcome.OVER_QUOTA,)), exceeded.encode_item(violation))
                continue
            if key and outcome is not ItemOutcome.HELD:
                table.remember(batch, key, self._clock_us, fingerprint, result_id)
            parts.append(item := bytes((outcome,)) + result_id)
            if batch_id:
                key, result = (
                    requests.command_key(batch_id, scope),
                    CREATED.pack(_MIXED, first + position, base_us),
                )
                table.remember(batch, key, self._clock_us, batch_fingerprint, result + item)
            if outcome is not _CREATED:
                continue
            created[task_key[:-8]] += 1
            if has_quotas:
                self._quotas.count(task_key + suffix, 1, task_size(record))
            self._created.append(task_key + suffix)
            if is_deferred:
                deferred[task_key + suffix] = record
            else:
                self._tasks.put_new([task_key + suffix], [record], [orders[position] if orders else b""])
            if has_payloads and position in payloads:
                self._tasks.put_large_payload(task_key + suffix, payloads[position])
            if self._looked_up:
                self._tasks.cache_new([task_key + suffix], [record])
        self._put_plain(create, [*deferred], [*deferred.values()])
        self._has_unreadable_tasks = self._has_unreadable_tasks or not self._looked_up
        self._count(created, command.stamp_us)
        return b"".join(parts) + exceeded.encode_list()

    def _check_quotas(self, ns_prefix: bytes, tasks: int, size_bytes: int) -> None:
        """Raise `QuotaExceeded` if a namespace cannot grow by ``tasks`` tasks and ``size_bytes`` bytes."""
        if violation := find_violation(self._quotas.covering(ns_prefix), tasks, size_bytes):
            raise violation

    def _claim_records(self, create: pb.CreateTasks, position: int) -> None:
        """Count the namespace and the batch of a task that is about to be created, if they are new records.

        The tasks of a schedule are exempt, because they reuse the same few records for every occurrence.

        Raises:
            QuotaExceeded: If these records, the unique key and the limit key do not all fit into a quota.
        """
        if not self._quotas.by_name:
            return
        ns_prefix = create.task_keys[position][:-8]
        if not self._quotas.limits_records(ns_prefix) or create.HasField("occurrence"):
            return
        record = Record(create.records[position])
        extras = record.extras
        # A limit key becomes a record when a task starts under a rate limit, which a quota must not prevent.
        limit_keys = [limit_key_lane(extras[Extra.LIMIT_KEY].decode())] if Extra.LIMIT_KEY in extras else []
        records = sum(not self._lanes.is_counted(ns_prefix, name) for name in limit_keys)
        if Extra.UNIQUE_KEY in extras:
            records += self._tasks.unique_keys.find_latest(ns_prefix, extras[Extra.UNIQUE_KEY]) is None
        if violation := self._find_excess_records(ns_prefix, records):
            raise violation
        if Extra.BATCH in extras:
            owner, name = locate_batch(ns_prefix, record)
            records += (ns_prefix not in self._namespaces) + (not self._lanes.is_counted(owner, name))
            if violation := find_violation(self._quotas.covering(owner), 0, 0, records):
                raise violation
            self._lanes.count_early(owner, name)
        self._namespaces.ensure_exist(self._batch, {ns_prefix}, self._clock_us)

    def _take_unique_key(
        self, create: pb.CreateTasks, position: int, result_id: bytes
    ) -> tuple[ItemOutcome, bytes]:
        """Try to acquire the unique key for a new task, whose 16-byte ID is ``result_id``.

        Returns:
            The outcome for the task, and the 16-byte ID of the task that holds the key afterward.

        Raises:
            QuotaExceeded: If the new or the replacing task does not fit into a quota.
        """
        task_key, data, requested = (
            create.task_keys[position],
            create.records[position],
            create.unique_tasks[position],
        )
        ns_prefix, name, now_us = task_key[:-8], Record(data).extras[Extra.UNIQUE_KEY], self._clock_us
        until_us = now_us + requested.period_us if requested.period_us else 0
        unique_keys = self._tasks.unique_keys
        on_existing = known_kind(OnExisting, requested.on_existing)
        holder = key_holder(self._tasks, ns_prefix, name, self._lanes.now)
        if holder is not None:
            found = holder.id_key[-SUFFIX_BYTES:]
            match on_existing:
                case OnExisting.SKIP:
                    describe = partial(describe_duplicate, data, holder.record, self._lanes.now.clock_us)
                    self._count_duplicate("skipped", holder.id_key, describe)
                    return ItemOutcome.KNOWN, found
                case OnExisting.REFUSE:
                    return ItemOutcome.HELD, found
                case OnExisting.REPLACE if holder.waits:
                    assert holder.record is not None
                    is_held = partial(self._tasks.holds.protects, holder.id_key)
                    if is_held(Record(holder.record)) and not is_held(Record(data)):
                        return ItemOutcome.HELD, found
                    self._check_quotas(ns_prefix, 0, task_size(data) - task_size(holder.record))
                    self._claim_records(create, position)
                    deliver_at_us, _ = decode_suffix(result_id)
                    payload = create.payloads.get(position)
                    replace_waiting(
                        *(self._tasks, holder.id_key, data),
                        deliver_at_us=deliver_at_us,
                        payload=payload,
                        stamp_us=now_us,
                    )
                    unique_keys.take(ns_prefix, name, found, until_us)
                    self._count_duplicate("replaced", holder.id_key)
                    return ItemOutcome.KNOWN, found
                case OnExisting.REPLACE:
                    pass
                case _:
                    assert_never(on_existing)
        self._check_quotas(ns_prefix, 1, task_size(data))
        self._claim_records(create, position)
        unique_keys.take(ns_prefix, name, result_id, until_us)
        return ItemOutcome.CREATED, result_id

    def _count_duplicate(
        self, kind: str, id_key: bytes, describe: Callable[[], Mapping[str, object]] | None = None
    ) -> None:
        """Count a create that found its unique key held. The holder's etag must not change."""
        self._history.record_tasks(
            kind, [id_key], [id_key], merge_key=id_key[-SUFFIX_BYTES:], describe_request=describe
        )

    def _count(self, created: Mapping[bytes, int], stamp_us: int) -> None:
        """Add new tasks to the counters of their namespaces, and create namespaces that do not exist."""
        self._namespaces.ensure_exist(self._batch, created.keys(), stamp_us)
        for name, count in created.items():
            self._counters.created(name, count)


def _delay_base_us(command: pb.Command) -> int:
    """Return the wall-clock time from which a CreateTasks command measures its tasks' delays."""
    return command.create_tasks.clock_us or command.stamp_us


def _parse(data: bytes) -> pb.Command:
    try:
        command = pb.Command.FromString(data)
    except DecodeError as error:
        raise UnsupportedCommand(f"cannot decode command: {error}") from error
    if not OLDEST <= command.version <= NEWEST:
        raise UnsupportedCommand(
            f"the log has cluster version {command.version}; {describe_required_release(command.version)}"
        )
    return command


def _count_stored_records(key: bytes, value: bytes) -> int:
    """Return how much a stored lane, namespace, schedule or unique key counts toward ``max_records``."""
    if key.startswith(LANE):
        end = 2 + key[1]
        return Lane(key[1:end], key[end:], value).is_record
    return count_schedule_records(value) if key.startswith(SCHEDULE) else 1
