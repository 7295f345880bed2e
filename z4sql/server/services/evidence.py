"""Reads the facts that an explanation needs in addition to its task, with a bounded amount of work.

Every search skips the namespaces that the reader may not read before it applies a bound, so such a namespace
can neither appear in an explanation nor displace a task from it.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import cache, cached_property
from itertools import islice
from typing import Final

from z4sql.access.users import Grant
from z4sql.model import Task
from z4sql.patterns import matches_pattern
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import Extra
from z4sql.server.diagnostics.evidence import Evidence, OpenLease, SameCause
from z4sql.server.rpc.errors import CallError
from z4sql.server.services.read_tasks import read_task
from z4sql.tasks.errors import InvalidTask
from z4sql.tasks.formats.failures import is_failing, read_failures
from z4sql.tasks.formats.keys import (
    decode_namespace,
    encode_suffix,
    namespace_name,
    namespace_of_task,
    namespace_prefix,
    parse_id,
)
from z4sql.tasks.formats.record import FINISHED, STATE_AT, Record, State, has_in_extras
from z4sql.tasks.ordering.lanes import limit_key_lane
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables.lease_batches import LeaseBatch
from z4sql.tasks.transitions.table import decode_task_id
from z4sql.times import to_datetime, to_epoch_us

_SMALL_NAMESPACE_TASKS: Final = 5_000
"""The size up to which all tasks of a namespace are examined."""
_NEIGHBORS: Final = 200
"""The number of tasks that are examined on each side of a task in a larger namespace."""
_MAX_SEARCHED: Final = 1_000
"""The number of leases, or of tasks on each side of a callback, that are searched for a blocker."""
_MAX_NAMESPACES: Final = 128
_START_DELAY_US: Final = 500_000
"""The time within which the leader replicates the start of an attempt."""

_Row = tuple[bytes, bytes]
"""The key of a task and its encoded record."""


class EvidenceReader:
    """Collects evidence for the tasks of one request. Its methods block, so call them in a thread."""

    def __init__(
        self, reader: TaskReader, leases: Mapping[int, LeaseBatch], grant: Grant, wall_us: int
    ) -> None:
        """Create a reader for a user with ``grant``. ``leases`` is a copy of the open leases by token."""
        self.reader = reader
        self.clock = reader.clock()
        self.now = to_datetime(wall_us)
        self._leases = leases
        self._grant = grant
        self._wall_us = wall_us
        self._small_namespace: tuple[str, list[_Row]] = "", []
        """The last namespace that was read completely. A request's tasks are ordered by namespace."""
        self._first_failures_us: dict[bytes, dict[str, int]] = {}
        """The time of the first failure with each fingerprint, by task key."""
        self._blockers: dict[tuple[str, ...], Task | None] = {}

    def read(self, namespace: str, task_id: str) -> Task | None:
        """Return a task, or None if it does not exist or the user may not read it."""
        if not self._grant.allows(namespace):
            return None

        request = pb.GetTaskRequest(namespace=namespace, task_id=task_id)
        try:
            found = read_task(self.reader, request, self._wall_us, self._grant.allows)
        except CallError, InvalidTask:
            return None
        return Task._from_message(found)

    def collect(self, task: Task) -> Evidence:
        """Return the evidence about a task."""
        blocker = None
        if task.blocker_kind:
            # All tasks that wait in one lane have the same blocker.
            lane = task.namespace, task.blocker_kind, task.scope, task.group, task.limit_key, task.after_batch
            if lane not in self._blockers:
                self._blockers[lane] = self._find_blocker(task)
            blocker = self._blockers[lane]

        holder_id = self.reader.find_id(task.namespace, task.unique_key) if task.unique_key else None
        lease = self._read_lease(task) if task.state == "leased" else None
        same_cause = self._count_same_cause(task) if task.error_fingerprint else None
        blocker_lease = self._read_lease(blocker) if blocker else None

        parent = None
        if parent_id := task.metadata.get("parent_id"):
            parent = self.read(task.metadata.get("parent_namespace", ""), parent_id)

        key_holder = None
        if holder_id and holder_id != task.id:
            key_holder = self.read(task.namespace, holder_id)

        return Evidence(
            lease=lease or OpenLease(),
            same_cause=same_cause,
            blocker=blocker,
            blocker_lease=blocker_lease,
            occupant=self._find_occupant(task) if lease and lease.is_buffered else None,
            parent=parent,
            key_holder=key_holder,
            is_key_paused=task.blocker_kind == "limit_key" and self._is_key_paused(task),
            is_failing=task.state == "scheduled" and self._is_failing(task),
            rate_limited_tasks=self._count_rate_limited(task) if task.blocker_kind == "limit_key" else 0,
        )

    def _is_failing(self, task: Task) -> bool:
        (data,) = self.reader.records_at([_to_key(task.namespace, task)])
        return data is not None and is_failing(Record(data))

    def _count_rate_limited(self, task: Task) -> int:
        """Count the waiting tasks of a blocked task's limit key, or return 0 if its concurrency blocks it."""
        lane = self.reader.lane(task.namespace, limit_key_lane(task.limit_key))
        limits = lane.limits(self.reader.settings(task.namespace))
        return lane.waiting if lane.running < limits.max_concurrency else 0

    def _is_key_paused(self, task: Task) -> bool:
        lane = self.reader.lane(task.namespace, limit_key_lane(task.limit_key))
        settings = self.reader.settings(task.namespace)
        return lane.limits(settings).max_concurrency == 0

    @cached_property
    def _tokens(self) -> Mapping[bytes, Mapping[bytes, int]]:
        """The token of each open lease by namespace prefix and task key, oldest first."""
        found: dict[bytes, dict[bytes, int]] = defaultdict(dict)
        for token, batch in self._leases.items():
            found[batch.message.ns_prefix][batch.get_task_key(token)] = token
        return found

    @cached_property
    def _namespaces(self) -> list[str]:
        """The names of the namespaces that have tasks and that the user may read."""
        counts = self.reader.counts_of_namespaces()
        return [name for name in counts if self._grant.allows(name) and any(counts[name].values())]

    @cached_property
    def _longest_running(self) -> Mapping[str, _Row]:
        """The readable task that each worker has been running for the longest time, by the worker's name."""
        is_readable = cache(lambda ns_prefix: self._grant.allows(namespace_name(ns_prefix).decode()))
        readable = (
            (batch.get_task_key(token), batch.terms)
            for token, batch in self._leases.items()
            if is_readable(batch.message.ns_prefix)
        )
        terms_by_key = dict(islice(readable, _MAX_SEARCHED))

        started = []
        for key, data in self._read_rows(list(terms_by_key)):
            record = Record(data)
            terms = terms_by_key[key]
            has_started = not terms.report_start or record.last_attempt_at_us != terms.granted_us
            if record.state == State.LEASED and has_started:
                started.append((record.last_attempt_at_us, record.lease_owner.decode(), (key, data)))

        # The earliest start comes last, and replaces the later ones.
        return {worker: row for _, worker, row in sorted(started, reverse=True)}

    def _find_occupant(self, task: Task) -> Task | None:
        """Return a task that the worker of a buffered task is running, or None if none is known."""
        row = self._longest_running.get(task.lease_owner)
        if row is None:
            return None

        key, data = row
        return self.read(decode_namespace(key), decode_task_id(key, data))

    def _read_lease(self, task: Task) -> OpenLease | None:
        """Describe the open lease of a task, or return None if it has none."""
        key = _to_key(task.namespace, task)
        token = self._tokens[namespace_of_task(key)].get(key)
        (data,) = self.reader.records_at([key])
        if token is None or data is None:
            return None

        terms = self._leases[token].terms
        settings = self.reader.settings(task.namespace)

        # The shorter timeout applies, and 0 means that there is none.
        namespace_timeout_ms = settings.attempt_timeout_ms if settings else 0
        timeouts = [timedelta(milliseconds=ms) for ms in (terms.timeout_ms, namespace_timeout_ms) if ms]

        # Until its start is reported, an attempt has the time of its lease. A recent lease proves nothing,
        # because its start may not have been replicated yet.
        started_by_us = self._wall_us - self.clock.offset_us - _START_DELAY_US
        has_lease_time = Record(data).last_attempt_at_us == terms.granted_us
        is_unstarted = has_lease_time and terms.granted_us < started_by_us

        return OpenLease(
            is_buffered=task.state == "leased" and terms.report_start and is_unstarted,
            is_polled=terms.is_unary,
            timeout=min(timeouts, default=None),
        )

    def _count_same_cause(self, task: Task) -> SameCause | None:
        """Count the other tasks that have failed with the same fingerprint, or return None if none has."""
        own_key = _to_key(task.namespace, task)
        fingerprint = task.error_fingerprint
        encoded_fingerprint = fingerprint.encode()
        rows, is_complete = self._read_neighbors(task.namespace, own_key)

        times_us = []
        for key, data in rows:
            # Searching the encoded record avoids decoding the failures of most tasks.
            if key == own_key or not has_in_extras(data, encoded_fingerprint):
                continue

            if key not in self._first_failures_us:
                failures = read_failures(Record(data), self.clock)
                self._first_failures_us[key] = {one.fingerprint: one.first_at_us for one in failures}
            if at_us := self._first_failures_us[key].get(fingerprint):
                times_us.append(at_us)

        if not times_us:
            return None
        return SameCause(len(times_us), to_datetime(min(times_us)), is_complete)

    def _read_neighbors(self, namespace: str, task_key: bytes) -> tuple[list[_Row], bool]:
        """Return the tasks around ``task_key``, and whether they are all the tasks of the namespace."""
        cached_namespace, cached_rows = self._small_namespace
        if cached_namespace == namespace:
            return cached_rows, True

        total = sum(self.reader.counts(namespace).values())
        per_side = total if total <= _SMALL_NAMESPACE_TASKS else _NEIGHBORS
        rows = self.reader.records_around(task_key, per_side)

        is_complete = len(rows) >= total
        if is_complete:
            self._small_namespace = namespace, rows
        return rows, is_complete

    def _find_blocker(self, task: Task) -> Task | None:
        """Return the most relevant task that blocks a scheduled task, or None if none is found."""
        rows = self._list_blockers(task)
        if not rows:
            return None

        key, data = rows[0]
        blocker = self.read(decode_namespace(key), decode_task_id(key, data))
        if blocker is None:
            return None

        settings = self.reader.settings(blocker.namespace)
        if settings and settings.is_paused(self._wall_us):
            return replace(blocker, blocked_by="its namespace is paused")
        return blocker

    def _list_blockers(self, task: Task) -> list[_Row]:
        """Return the tasks that block a scheduled task, starting with the most relevant one."""
        stored = self.reader.get(task.namespace, task.id, with_payload=False)
        lane = self.reader.read_lane(stored) if stored else None
        settings = self.reader.settings(task.namespace)

        # A running task blocks no others through a rate limit, or through a concurrency limit of 0.
        match task.blocker_kind:
            case "batch":
                return self._list_unfinished_members(task)
            case "group" if lane and (head := self.reader.find_group_head(lane)):
                return self._read_rows([head])
            case "group":
                leased = self._read_leased(self._list_scope(task))
                return _select(task, leased, Extra.GROUP, task.group)
            case "limit_key" if lane and 0 < lane.limits(settings).max_concurrency <= lane.running:
                leased = self._read_leased([task.namespace])
                return _select(task, leased, Extra.LIMIT_KEY, task.limit_key)
            case "namespace" if settings and settings.max_concurrency:
                is_full = settings.max_concurrency <= self.reader.count_used_slots(task.namespace, settings)
                return self._read_leased([task.namespace]) if is_full else []
        return []

    def _list_unfinished_members(self, callback: Task) -> list[_Row]:
        """Search around a callback for the members of its batch. Those that have failed come first."""
        names = self._list_scope(callback)
        per_side = _MAX_SEARCHED // len(names)

        unfinished: list[_Row] = []
        for name in names:
            rows = self.reader.records_around(_to_key(name, callback), per_side)
            unfinished += [(key, data) for key, data in rows if data[STATE_AT] not in FINISHED]

        members = _select(callback, unfinished, Extra.BATCH, callback.after_batch)
        return sorted(members, key=_has_no_error)

    def _list_scope(self, task: Task) -> list[str]:
        """Return the readable namespaces that share the task's group and batches, starting with its own."""
        names = [task.namespace]
        if task.scope:
            for name in self._namespaces:
                if matches_pattern(name, task.scope) and name != task.namespace:
                    names.append(name)
        return names[:_MAX_NAMESPACES]

    def _read_leased(self, names: Sequence[str]) -> list[_Row]:
        """Return at most `_MAX_SEARCHED` tasks that have open leases in these namespaces."""
        keys = (key for name in names for key in self._tokens[namespace_prefix(name.encode())])
        return self._read_rows(list(islice(keys, _MAX_SEARCHED)))

    def _read_rows(self, keys: Sequence[bytes]) -> list[_Row]:
        records = self.reader.records_at(keys)
        return [(key, data) for key, data in zip(keys, records, strict=True) if data]


def _has_no_error(row: _Row) -> bool:
    _, data = row
    return not Record(data).last_error


def _select(task: Task, rows: Sequence[_Row], field: Extra, name: str) -> list[_Row]:
    """Return the rows that share the group, the batch or the limit key ``name`` with ``task``."""
    encoded_name = name.encode()
    selected = []
    for key, data in rows:
        # Searching the encoded record avoids decoding the optional fields of most tasks.
        if not has_in_extras(data, encoded_name):
            continue
        record = Record(data)
        if record.extras.get(field) != encoded_name:
            continue

        # Within one namespace, only batches are separated by their scopes.
        is_local = field is not Extra.BATCH and decode_namespace(key) == task.namespace
        if is_local or record.scope == task.scope.encode():
            selected.append((key, data))

    return selected


def _to_key(namespace: str, task: Task) -> bytes:
    """Return the key that a task has, or would have, in a namespace."""
    _, sequence = parse_id(task.id)
    suffix = encode_suffix(to_epoch_us(task.deliver_at), sequence)
    return namespace_prefix(namespace.encode()) + suffix
