"""Collects the facts about other tasks that an explanation cites, with a bounded amount of work.

Every search skips the namespaces that the reader may not read before it applies a bound, so such a namespace
can neither appear in an explanation nor displace a task from it.
"""

from __future__ import annotations

import json
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from functools import cached_property
from itertools import islice, pairwise
from typing import Final, NamedTuple

from z4sql.access.users import Grant
from z4sql.client.model import Namespace, Task
from z4sql.diagnostics.attempts import list_failures
from z4sql.diagnostics.evidence import (
    Evidence,
    Extent,
    Members,
    Namesakes,
    Occupancy,
    Occupant,
    OpenLease,
    Outcome,
    Window,
)
from z4sql.diagnostics.frameworks import (
    count_retries,
    is_celery,
    is_continued,
    list_callback_ids,
    read_error_kind,
)
from z4sql.diagnostics.history import Change, Wait, find_queue_wait
from z4sql.diagnostics.related import MAX_CITED_TASKS, get_name
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.failures import ErrorKind, classify
from z4sql.proto.fields import Extra
from z4sql.rpc.errors import CallError
from z4sql.rpc.messages import task_message
from z4sql.services.read_tasks import find_group_head, read_task
from z4sql.tasks.errors import InvalidTask
from z4sql.tasks.formats.events import OUTCOME_KINDS, EventKind, decode_events, list_workers
from z4sql.tasks.formats.failures import read_failures, read_fingerprint
from z4sql.tasks.formats.keys import SUFFIX_BYTES, decode_suffix, encode_suffix, namespace_prefix, parse_id
from z4sql.tasks.formats.record import (
    FINISHED,
    FLAG_AWAITS_BATCH,
    FLAG_BY_CLOCK,
    NONE,
    STATE_AT,
    STATE_NAMES,
    Record,
    State,
    encode_lane,
    has_in_extras,
)
from z4sql.tasks.ordering.lanes import limit_key_lane
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.reading.samples import Sample, SampledTask
from z4sql.tasks.tables import grants
from z4sql.tasks.transitions.table import decode_task_id
from z4sql.times import MICROSECOND, to_datetime, to_epoch_us

_SMALL_NAMESPACE_TASKS: Final = 5_000
"""The size up to which all tasks of a namespace are examined."""
_NEIGHBORS: Final = 200
"""The number of tasks that are examined on each side of a task in a larger namespace."""
_MAX_SEARCHED: Final = 1_000
_MAX_NAMESPACES: Final = 128
_MAX_BUSY_NAMESPACES: Final = 8
_MAX_FINISHED: Final = 96
_MAX_LEASES: Final = 1_000
_MAX_DECODED: Final = 20
_MIN_SHARE: Final = 0.1
"""The share of a wait for which tasks must have run to count as its cause."""
_START_DELAY_US: Final = 500_000
"""The time within which the leader replicates the start of an attempt."""


class _Queued(NamedTuple):
    """A due task in the queue of its limit key. Lower places are delivered first."""

    limit_key: str
    place: tuple[int, int, bytes]
    name: str


class _Namesake(NamedTuple):
    """The parts of a task that are compared with those of the other tasks of its function."""

    task: SampledTask
    arguments: bytes
    outcomes: list[Outcome]
    first_failures_us: dict[str, int]


class EvidenceReader:
    """Collects evidence for the tasks of one request. Its methods block, so call them in a thread."""

    def __init__(
        self, reader: TaskReader, leases: Mapping[int, grants.Grant], grant: Grant, now_us: int
    ) -> None:
        """Create a reader for a user with ``grant``. ``leases`` is a copy of the open leases by token."""
        self.reader, self.clock, self.now = reader, reader.clock(), to_datetime(now_us)
        self._sampler = reader.sampler()
        self._leases = leases
        self._grant = grant
        self._now_us = now_us - self.clock.offset_us
        self._neighbors = b"", Sample([], is_complete=False)
        self._leased: dict[bytes, SampledTask] = {}
        self._retrying: dict[bytes, list[SampledTask]] = {}
        self._queued: dict[bytes, _Queued | None] = {}
        self._namesakes: dict[bytes, _Namesake] = {}
        self._wait_reasons: dict[bytes, tuple[str, bytes] | None] = {}
        self._last_successes: dict[str, tuple[Iterator[SampledTask], dict[str, Outcome]]] = {}
        self._evidence = Evidence()

    def read(self, namespace: str, task_id: str) -> Task | None:
        """Return a task, or None if it does not exist or the user may not read it."""
        if not self._grant.allows(namespace):
            return None
        request, now_us = pb.GetTaskRequest(namespace=namespace, task_id=task_id), to_epoch_us(self.now)
        try:
            return Task._from_message(
                task_message(read_task(self.reader, request, now_us, self._grant.allows))
            )
        except (CallError, InvalidTask):
            return None

    def collect(
        self, task: Task, namespace: Namespace, workers: Collection[str], history: Sequence[Change]
    ) -> Evidence:
        """Return the evidence about a task. ``workers`` are the connected consumers of its namespace."""
        evidence = self._evidence = Evidence(is_restricted=not self._grant.everything)
        self._note_lease(task)
        self._find_relatives(task)
        fingerprints = (failure.fingerprint for failure in list_failures(task, evidence))
        evidence.extents = {one: self._measure_extent(task, one) for one in fingerprints}
        evidence.namesakes = self._examine_namesakes(task)
        if task.state == "scheduled":
            evidence.same_wait = self._count_same_wait(task)
        wait = find_queue_wait(task, history, self.now, is_buffered=evidence.is_buffered(task))
        if wait and task.group:
            evidence.blocker = self._find_blocker(task, wait)
        if task.after_batch:
            evidence.awaited = self._find_batch(task, task.after_batch)
        if task.batch:
            evidence.siblings = self._find_batch(task, task.batch)
        elif is_celery(task) and "group_id" in task.metadata and not evidence.awaited:
            evidence.siblings = self._find_chord(task, task)
        if wait and not (task.state == "scheduled" and namespace.is_paused(self.now)):
            # Until these tasks had finished, the task did not compete for a worker.
            for one in filter(
                None, (evidence.blocker, *(evidence.awaited.cited if evidence.awaited else ()))
            ):
                wait = wait._replace(start=max(wait.start, one.finished_at or wait.end))
            if wait.is_long or task.blocker_kind in ("limit_key", "namespace"):
                evidence.occupancy = self._find_occupancy(task, namespace, wait, workers)
                if task.state == "scheduled":
                    self._count_backlog(task)
        return evidence

    def _cite(self, sampled: SampledTask) -> Task | None:
        task = self.read(sampled.namespace, decode_task_id(sampled.key, sampled.data))
        if task is None:
            return None
        self._note_lease(task)
        if (settings := self.reader.settings(task.namespace)) and settings.is_paused(to_epoch_us(self.now)):
            return replace(task, blocked_by="its namespace is paused")
        return task

    @cached_property
    def _tokens(self) -> Mapping[bytes, Mapping[bytes, int]]:
        """The token of each open lease by namespace prefix and task key, oldest first."""
        found: dict[bytes, dict[bytes, int]] = defaultdict(dict)
        for token, grant in self._leases.items():
            found[grant.message.ns_prefix][grant.get_task_key(token)] = token
        return found

    @cached_property
    def _namespaces(self) -> list[str]:
        counts = self.reader.counts_of_namespaces()
        return [name for name in counts if self._grant.allows(name) and any(counts[name].values())]

    def _list_namespaces(self, task: Task, pattern: str) -> list[str]:
        """Return the readable matches of a pattern, starting with the task's namespace and application."""
        if not pattern:
            return [task.namespace]
        application = task.namespace.partition(".")[0] + "."
        names = [name for name in self._namespaces if name.startswith(pattern[:-1])]
        return sorted(names, key=lambda name: (name != task.namespace, not name.startswith(application)))

    def _read_leased(self, names: Sequence[str]) -> list[SampledTask]:
        keys = list(islice((key for name in names for key in self._tokens[_to_prefix(name)]), _MAX_LEASES))
        new = self._sampler.read_tasks([key for key in keys if key not in self._leased])
        self._leased |= {one.key: one for one in new}
        return [self._leased[key] for key in keys if key in self._leased]

    def _read_retrying(self, prefix: bytes) -> list[SampledTask]:
        if prefix not in self._retrying:
            keys = self._sampler.list_postponed(prefix, self._now_us, self.clock.offset_us, _MAX_DECODED)
            found = self._sampler.read_tasks(keys)
            self._retrying[prefix] = [
                one for one in found if one.record.last_attempt_at_us != NONE and not one.record.lease_token
            ]
        return self._retrying[prefix]

    def _is_buffered(self, task: SampledTask) -> bool:
        grant, started_us = self._leases.get(task.record.lease_token), task.record.last_attempt_at_us
        return bool(
            grant
            and grant.terms.report_start
            and started_us == grant.terms.granted_us < self._now_us - _START_DELAY_US
        )

    def _note_lease(self, task: Task) -> None:
        token = self._tokens[_to_prefix(task.namespace)].get(_to_key(task))
        # The task may have finished normally since the leases were copied.
        is_revoked = task.state == "canceled" or (
            task.state != "done" and read_error_kind(task) is ErrorKind.TIMED_OUT
        )
        if task.state == "leased" or (token and is_revoked):
            settings = self.reader.settings(task.namespace)
            limits_ms = (
                self._leases[token].terms.timeout_ms if token else 0,
                settings.attempt_timeout_ms if settings else 0,
            )
            timeout = min((timedelta(milliseconds=one) for one in limits_ms if one), default=None)
            is_buffered = any(map(self._is_buffered, self._sampler.read_tasks([_to_key(task)])))
            self._evidence.leases[task.id] = OpenLease(not is_buffered, timeout)

    def _read_neighbors(self, task: Task) -> Sample:
        (cached_key, sample), key = self._neighbors, _to_key(task)
        if cached_key != key and not (
            sample.is_complete and cached_key[:-SUFFIX_BYTES] == key[:-SUFFIX_BYTES]
        ):
            total = sum(self.reader.counts(task.namespace).values())
            sample = self._sampler.read_around(
                key, total + 1 if total <= _SMALL_NAMESPACE_TASKS else _NEIGHBORS
            )
            sample = Sample(sample.rows, sample.is_complete or len(sample.rows) >= total)
            self._neighbors = key, sample
        return sample

    def _search(self, task: Task, pattern: str, text: str) -> tuple[list[SampledTask], bool]:
        """Return tasks that contain ``text`` and were due around the task's creation, or are in progress."""
        names = self._list_namespaces(task, pattern)
        is_complete, names, found = len(names) <= _MAX_NAMESPACES, names[:_MAX_NAMESPACES], []
        for name in names:
            prefix, limit = _to_prefix(name), _MAX_SEARCHED // len(names)
            key = prefix + encode_suffix(to_epoch_us(task.created_at), 0)
            sample = (
                self._read_neighbors(task)
                if name == task.namespace
                else self._sampler.read_around(key, limit)
            )
            found += (matches := sample.find(text))
            is_complete &= sample.is_complete
            if matches and not sample.is_complete:
                keys = self._sampler.list_postponed(
                    prefix, self._now_us, self.clock.offset_us, limit // 10 + 1
                )
                found += self._sampler.read_tasks(keys)
        found += self._read_leased(names)
        return list({one.key: one for one in found if text.encode() in one.data}.values()), is_complete

    def _search_celery(self, task: Task, key: str) -> tuple[dict[str, SampledTask], bool]:
        """Return the latest try of each Celery task that shares the value of a metadata key with ``task``."""
        prefix = "".join(task.namespace.partition(".")[:2]) if "." in task.namespace else ""
        found, is_complete = self._search(task, prefix + "*", _format_pair(key, task.metadata[key]))
        found.sort(key=lambda one: one.record.created_at_us)
        matches = (one for one in found if one.metadata.get(key) == task.metadata[key])
        return {one.metadata.get("task_id", ""): one for one in matches}, is_complete

    def _find_relatives(self, task: Task) -> None:
        evidence, first, celery_id = self._evidence, task, is_celery(task) and task.metadata["task_id"]
        while "parent_id" in first.metadata and len(evidence.earlier_tries) < _MAX_DECODED:
            parent = self.read(first.metadata.get("parent_namespace", ""), first.metadata["parent_id"])
            if (
                not parent
                or parent.metadata.get("task_id") != celery_id
                or count_retries(parent) >= count_retries(first)
            ):
                evidence.parent = parent
                break
            evidence.earlier_tries.insert(0, first := parent)
        # The last member of a chord sends the callback, whose signature is in every member's message.
        if celery_id and (parent := evidence.parent) and "group_id" in parent.metadata:
            is_callback = celery_id in list_callback_ids(parent)
            evidence.awaited = self._find_chord(task, parent) if is_callback else None
        if celery_id and is_continued(task):
            # A delayed retry is far from this task, but has its Celery ID as a unique key.
            latest = self._search_celery(task, "task_id")[0].get(celery_id)
            tries = (self._find_holder(task, celery_id), latest and self._cite(latest))
            later = [one for one in tries if one and one.created_at > task.created_at]
            evidence.successor = max(later, key=count_retries, default=None)
        elif task.unique_key and task.finished_at and (holder := self._find_holder(task, task.unique_key)):
            evidence.successor = None if holder.finished_at else holder

    def _find_holder(self, task: Task, unique_key: str) -> Task | None:
        try:
            holder = self.read(task.namespace, self.reader.find_id(task.namespace, unique_key) or "")
        except InvalidTask:
            return None
        if holder:
            self._note_lease(holder)
        return holder

    def _measure_extent(self, task: Task, fingerprint: str) -> Extent:
        sample, wanted, own = self._read_neighbors(task), fingerprint.encode(), _to_key(task)
        rows = [row for row in sample.rows if has_in_extras(row[1], wanted)]
        states = {key[1:]: STATE_NAMES[data[STATE_AT]] for key, data in rows}
        if is_celery(task):
            # The tries of one Celery task can be several z4 tasks.
            states = {
                _find_celery_id(data) or key: "retried" if _is_retried(data) else states[key[1:]]
                for key, data in rows
            }
            own = task.metadata["task_id"].encode()
        states.pop(own, None)
        return Extent(Counter(states.values()), 0 if sample.is_complete else len(sample.rows))

    def _examine_namesakes(self, task: Task) -> Namesakes | None:
        name, own, sample = get_name(task), _to_key(task), self._read_neighbors(task)
        pair = _format_pair("task", name).encode() if name != task.namespace else b""
        candidates = [row for row in sample.rows if pair in row[1]] if pair else sample.rows
        rows = [
            row
            for row in _select_nearest(candidates, task, _NEIGHBORS)
            if self._decode(*row).task.name == name
        ]
        found = {key[1:]: self._namesakes[key] for key, _ in rows}
        if own not in found:
            return None
        facts = Namesakes(
            _build_window(rows),
            [outcome for one in found.values() for outcome in one.outcomes],
            is_complete=sample.is_complete and len(rows) == len(candidates),
        )
        self._evidence.durations = [
            (record.finished_at_us - record.last_attempt_at_us) * MICROSECOND
            for key, one in found.items()
            if key != own and (record := one.task.record).state == State.DONE
        ]
        if cause := task.error_fingerprint:
            times_us = [
                one.first_failures_us[cause] for one in found.values() if cause in one.first_failures_us
            ]
            facts.first_failure_at = min(map(to_datetime, times_us), default=None)
            facts.last_success = self._find_last_success(task)
            facts.is_last_success_known = (
                facts.last_success is not None
                or sum(self.reader.counts(task.namespace).values()) <= _SMALL_NAMESPACE_TASKS
            )
        # The tries of one Celery task are not duplicates of each other.
        celery_id = is_celery(task) and task.metadata["task_id"]
        duplicates = [
            one.task
            for key, one in found.items()
            if key != own and found[own].arguments == one.arguments != b""
            if one.task.metadata.get("task_id") != celery_id
        ]
        duplicates.sort(key=lambda one: abs(one.record.created_at_us - found[own].task.record.created_at_us))
        facts.duplicates = len(duplicates)
        facts.cited_duplicates = list(filter(None, map(self._cite, duplicates[:MAX_CITED_TASKS])))
        return facts

    def _decode(self, key: bytes, data: bytes) -> _Namesake:
        if key not in self._namesakes:
            task = SampledTask(key[1:], data)
            events, arguments = decode_events(task.record.events), task.record.payload
            outcomes = [
                Outcome(to_datetime(self.clock.to_wall_clock(one.at_us)), worker, one.kind == EventKind.ACKED)
                for one, worker in zip(events, list_workers(events), strict=True)
                if worker and one.kind in OUTCOME_KINDS
            ]
            if "task_id" in task.metadata:
                # The last line of a Celery message is its envelope, which is unique.
                arguments = arguments.rpartition(b"\n")[0] or arguments
            failures = {one.fingerprint: one.first_at_us for one in read_failures(task.record, self.clock)}
            self._namesakes[key] = _Namesake(task, arguments, outcomes, failures)
        return self._namesakes[key]

    def _find_last_success(self, task: Task) -> Outcome | None:
        """Search the most recently finished tasks. The tasks of one request share the search."""
        if task.namespace not in self._last_successes:
            latest = self._sampler.read_last_finished(_to_prefix(task.namespace), _SMALL_NAMESPACE_TASKS)
            self._last_successes[task.namespace] = latest, {}
        (latest, found), name = self._last_successes[task.namespace], get_name(task)
        while name not in found and (one := next(latest, None)):
            if one.record.state == State.DONE and one.name not in found:
                at = to_datetime(self.clock.to_wall_clock(one.record.finished_at_us))
                workers = list_workers(decode_events(one.record.events))
                found[one.name] = Outcome(at, next(filter(None, reversed(workers)), ""), is_success=True)
        return found.get(name)

    def _count_same_wait(self, task: Task) -> tuple[int, Window] | None:
        scheduled, own = State.SCHEDULED, _to_key(task)
        rows = [row for row in self._read_neighbors(task).rows if row[1][STATE_AT] == scheduled]
        rows, reasons = _select_nearest(rows, task, _MAX_SEARCHED // 2), self._wait_reasons
        for key, data in rows:
            if key[1:] not in reasons:
                reasons[key[1:]] = self._find_wait_reason(SampledTask(key[1:], data))
        count = sum(reasons[key[1:]] == reasons[own] for key, _ in rows) - 1 if reasons.get(own) else 0
        return (count, _build_window(rows)) if count > 0 else None

    def _find_wait_reason(self, task: SampledTask) -> tuple[str, bytes] | None:
        """Return a value that is equal for tasks that wait for one reason, or None if a task is on time."""
        record = task.record
        for event in decode_events(record.events)[-1:]:
            if event.kind == EventKind.SNOOZED and event.detail:
                return "snoozed", event.detail.encode()
        if self._get_due_us(record) <= self._now_us:
            return "due", record.lane
        return ("retry", read_fingerprint(record).encode()) if record.attempts else None

    def _get_due_us(self, record: Record) -> int:
        return record.next_attempt_at_us - (self.clock.offset_us if record.flags & FLAG_BY_CLOCK else 0)

    def _find_batch(self, task: Task, name: str) -> Members:
        found, is_complete = self._search(task, task.scope, name)
        lane = encode_lane(Extra.AFTER_BATCH, name.encode(), task.scope.encode())
        progress = self.reader.lane(task.scope or task.namespace, lane).progress
        # A batch's name can be reused, and only the start of its current use is stored.
        reused_us = progress.started_at_us if progress else 0
        is_current = self._to_monotonic_us(task.finished_at or self.now) >= reused_us
        members = [
            one
            for one in found
            if (one.record.extras.get(Extra.BATCH), one.record.scope) == (name.encode(), task.scope.encode())
            and is_current == (one.record.state not in FINISHED or one.record.finished_at_us >= reused_us)
        ]
        if progress and is_current:
            is_complete = len(members) >= progress.unfinished + sum(progress.result)
        return self._summarize(task, members, is_complete=is_complete and is_current)

    def _find_chord(self, task: Task, member: Task) -> Members:
        members, is_complete = self._search_celery(member, "group_id")
        for callback_id in list_callback_ids(member):
            members.pop(callback_id, None)
        return self._summarize(task, list(members.values()), is_complete=is_complete)

    def _summarize(self, task: Task, members: Sequence[SampledTask], *, is_complete: bool) -> Members:
        """Cite the members that have not succeeded, and the last one if all have finished."""
        own = _to_key(task)
        cited = [one for one in members if one.record.state != State.DONE and one.key != own]
        cited.sort(
            key=lambda one: (one.record.state in FINISHED, not one.record.last_error, -one.record.state)
        )
        del cited[MAX_CITED_TASKS:]
        if members and all(one.record.state in FINISHED and one.key != own for one in members):
            cited.append(max(members, key=lambda one: one.record.finished_at_us))
        states = Counter(STATE_NAMES[one.record.state] for one in members)
        return Members(states, list(filter(None, map(self._cite, dict.fromkeys(cited)))), is_complete)

    def _find_blocker(self, task: Task, wait: Wait) -> Task | None:
        own, names = _to_key(task), self._list_namespaces(task, task.scope)

        def is_member(one: SampledTask) -> bool:
            is_shared = one.namespace == task.namespace or one.record.scope == task.scope.encode()
            return is_shared and one.key != own and one.record.extras.get(Extra.GROUP) == task.group.encode()

        if task.state == "scheduled":
            stored = self.reader.task_at(own, with_payload=False)
            lane = stored and self.reader.read_lane(stored)
            head = find_group_head(self.reader, lane) if lane and lane.is_group else None
            found = self._sampler.read_tasks([head]) if head else filter(is_member, self._read_leased(names))
            return next((self._cite(one) for one in found if one.key != own), None)
        start_us, end_us = self._to_monotonic_us(wait.start), self._to_monotonic_us(wait.end)
        candidates = [
            *self._search(task, task.scope, task.group)[0],
            *self._sample_active(names, start_us, end_us)[0],
        ]
        ends_us = {
            one: min(one.record.finished_at_us, end_us) if one.record.state in FINISHED else end_us
            for one in filter(is_member, candidates)
            if one.key[-SUFFIX_BYTES:] < own[-SUFFIX_BYTES:]
            and (not wait.worker or start_us < one.record.finished_at_us <= end_us)
        }
        # Each member blocks the group from the end of the previous one.
        held_us = {}
        for one in sorted(ends_us, key=ends_us.__getitem__):
            if ends_us[one] > start_us:
                held_us[one], start_us = ends_us[one] - start_us, ends_us[one]
        return self._cite(max(held_us, key=held_us.__getitem__)) if held_us else None

    def _find_occupancy(
        self, task: Task, namespace: Namespace, wait: Wait, connected: Collection[str]
    ) -> Occupancy | None:
        """Return the users of the limit that applies to the task, or else those of its workers."""
        key, own = task.limit_key.encode(), [task.namespace]
        lane = self.reader.lane(task.namespace, limit_key_lane(task.limit_key))
        key_rate = lane.rate_limit or namespace.rate_limit_per_key
        key_limit = lane.max_concurrency or namespace.max_concurrency_per_key
        limits: list[tuple[str, str, int | None, float | None, Callable[[SampledTask, str], bool]]] = [
            (
                "limit_key",
                f"limit key {task.limit_key!r}",
                key_limit if key else None,
                key_rate if key else None,
                lambda one, _: one.record.extras.get(Extra.LIMIT_KEY) == key,
            ),
            ("namespace", "the namespace", namespace.max_concurrency, namespace.rate_limit, lambda *_: True),
        ]
        for kind, owner, concurrency, rate, is_user in limits:
            applies = task.blocker_kind == kind if task.state == "scheduled" else not wait.is_in_buffer
            if applies and (concurrency or rate):
                occupants, is_complete = self._find_occupants(
                    task, own, wait, is_user, 0 if rate else _MIN_SHARE
                )
                if occupants and (
                    task.blocked_by
                    or rate
                    or not is_complete
                    or sum(one.tasks for one in occupants) >= (concurrency or 0)
                ):
                    return Occupancy(f"the limit of {owner}", occupants, is_complete)
        workers = {wait.worker} if wait.worker else set(connected)
        if task.blocked_by or not workers:
            return None
        names = self._list_namespaces(task, "*")
        found = self._find_occupants(
            task,
            names,
            wait,
            lambda one, worker: worker in workers and not self._is_buffered(one),
            _MIN_SHARE,
        )
        return Occupancy(
            f"worker {min(workers)}" if len(workers) == 1 else f"the pool of {len(workers)} workers", *found
        )

    def _find_occupants(
        self,
        task: Task,
        names: Sequence[str],
        wait: Wait,
        is_user: Callable[[SampledTask, str], bool],
        min_share: float,
    ) -> tuple[list[Occupant], bool]:
        """Group the tasks that ran during a wait by name. ``is_user`` receives a task and its worker."""
        start_us, end_us, own = (
            self._to_monotonic_us(wait.start),
            self._to_monotonic_us(wait.end),
            _to_key(task),
        )
        weights, is_complete = self._sample_active(names, start_us, end_us)
        by_name: dict[str, dict[SampledTask, int]] = defaultdict(dict)
        shares: dict[str, float] = defaultdict(float)
        # If no run ended when the wait did, the task was not waiting for the slot of one.
        is_cause = not (is_complete and min_share and wait.worker) or wait.end == self.now
        for one, weight in weights.items():
            runs = [
                run
                for run in self._list_runs(one)
                if run[1] < end_us and run[2] > start_us and is_user(one, run[0])
            ]
            if runs and one.key != own:
                is_cause |= any(abs(to - end_us) < 2 * _START_DELAY_US for _, _, to in runs)
                used_us = by_name[one.name][one] = sum(
                    min(to, end_us) - max(at, start_us) for _, at, to in runs
                )
                shares[one.name] += weight * used_us / max(end_us - start_us, 1)
        ranked = (
            sorted(shares, key=lambda name: -shares[name])
            if is_cause and sum(shares.values()) >= min_share
            else []
        )
        occupants = []
        for name in ranked[: MAX_CITED_TASKS + 1]:
            used = by_name[name]
            if shares[name] >= _MIN_SHARE * shares[ranked[0]] and (
                longest := self._cite(max(used, key=used.__getitem__))
            ):
                occupants.append(Occupant(len(used), longest))
        return occupants, is_complete

    def _sample_active(
        self, names: Sequence[str], start_us: int, end_us: int
    ) -> tuple[dict[SampledTask, float], bool]:
        """Return tasks that may have run in a period, each with the number of tasks that it represents."""
        prefixes = [_to_prefix(name) for name in names[:_MAX_NAMESPACES]]
        firsts = {one: at for one in prefixes for _, at in self._sampler.list_finished(one, start_us, 1)}
        busy = sorted(firsts, key=lambda one: (one != prefixes[0], firsts[one]))
        skipped, busy = busy[_MAX_BUSY_NAMESPACES:], busy[:_MAX_BUSY_NAMESPACES]
        weights = dict.fromkeys(self._read_leased(names), 1.0)
        is_complete = (
            len(names) <= _MAX_NAMESPACES
            and len(weights) < _MAX_LEASES
            and all(firsts[one] > end_us for one in skipped)
        )
        for prefix in prefixes[:_MAX_BUSY_NAMESPACES]:
            weights |= dict.fromkeys(self._read_retrying(prefix), 1.0)
        limit = _MAX_FINISHED // max(sum(firsts[one] <= end_us for one in busy), 1)
        for prefix in busy:
            found = self._sampler.list_finished(
                prefix, start_us, limit if firsts[prefix] <= end_us else _MAX_BUSY_NAMESPACES
            )
            is_cut = len(found) == limit and found[-1][1] < end_us
            is_complete &= not is_cut
            weight = (end_us - start_us) / max(found[-1][1] - start_us, 1) if is_cut else 1.0
            weights |= dict.fromkeys(self._sampler.read_tasks([key for key, _ in found]), weight)
        return weights, is_complete

    def _list_runs(self, task: SampledTask) -> list[tuple[str, int, int]]:
        """Return the worker, the start and the end of each attempt that the task's events still show."""
        events = [event for event in decode_events(task.record.events) if event.kind != EventKind.EXTENDED]
        # Only the last start is stored. An earlier attempt may have waited in a buffer, so half of it counts.
        runs = [
            (event.detail, (event.at_us + (end or event).at_us) // 2, end.at_us if end else self._now_us)
            for event, end in pairwise([*events, None])
            if event is not None and event.kind == EventKind.LEASED
        ]
        for worker, _, end_us in runs[-1:]:
            is_open = task.key in self._tokens[task.key[:-SUFFIX_BYTES]]
            runs[-1] = worker, task.record.last_attempt_at_us, self._now_us if is_open else end_us
        return runs

    def _count_backlog(self, task: Task) -> None:
        sample, own, names = self._read_neighbors(task), _to_key(task), []
        place = (-task.priority, self._to_monotonic_us(task.next_attempt_at or task.deliver_at), own)
        scheduled = State.SCHEDULED
        rows = [row for row in sample.rows if row[1][STATE_AT] == scheduled]
        for key, data in rows[:_MAX_SEARCHED]:
            if key not in self._queued:
                self._queued[key] = self._find_place(SampledTask(key[1:], data))
            one = self._queued[key]
            if one and one.place < place and one.limit_key == task.limit_key and one.place[-1] != own:
                names.append(one.name)
        self._evidence.backlog = Counter(names)
        self._evidence.is_backlog_complete = sample.is_complete and len(rows) <= _MAX_SEARCHED

    def _find_place(self, task: SampledTask) -> _Queued | None:
        """Return a scheduled task's place, or None if it is not due or waits in a group or for a batch."""
        record, extras = task.record, task.record.extras
        due_us = self._get_due_us(record)
        if due_us > self._now_us or Extra.GROUP in extras or record.flags & FLAG_AWAITS_BATCH:
            return None
        limit_key = extras.get(Extra.LIMIT_KEY, b"").decode()
        return _Queued(limit_key, (-record.priority, due_us, task.key), task.name)

    def _to_monotonic_us(self, at: datetime) -> int:
        # A second step corrects the estimate if the clock was changed after `at`.
        estimate_us = to_epoch_us(at) - self.clock.offset_us
        return estimate_us + to_epoch_us(at) - self.clock.to_wall_clock(estimate_us)


def _select_nearest(rows: list[tuple[bytes, bytes]], task: Task, limit: int) -> list[tuple[bytes, bytes]]:
    """Return up to ``limit`` of the sorted ``rows`` on each side of a task."""
    at = bisect_left(rows, _to_key(task), key=lambda row: row[0][1:])
    return rows[max(at - limit, 0) : at + limit]


def _build_window(rows: Sequence[tuple[bytes, bytes]]) -> Window:
    start, end = (to_datetime(decode_suffix(key[-SUFFIX_BYTES:])[0]) for key, _ in (rows[0], rows[-1]))
    return Window(len(rows), start, end)


def _is_retried(data: bytes) -> bool:
    if data[STATE_AT] != State.CANCELED:
        return False
    record = Record(data)
    kind = classify(ErrorKind, record.last_error.decode(), record.extras.get(Extra.ERROR_KIND, b"").decode())
    return kind is ErrorKind.CELERY_RETRIED


def _find_celery_id(record: bytes) -> bytes:
    return record.partition(b'"task_id": "')[2].partition(b'"')[0]


def _format_pair(key: str, value: str) -> str:
    return json.dumps({key: value}, ensure_ascii=False)[1:-1]


def _to_prefix(namespace: str) -> bytes:
    return namespace_prefix(namespace.encode())


def _to_key(task: Task) -> bytes:
    return _to_prefix(task.namespace) + encode_suffix(to_epoch_us(task.deliver_at), parse_id(task.id)[1])
