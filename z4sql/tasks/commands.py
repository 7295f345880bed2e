"""Builds commands for the task state machine on the leader, and decodes their results.

Everything that depends on time or randomness is decided here and carried in the command. A command's stamp is
the monotonic cluster time (`raftcore.host.cluster_time`), and is never less than the newest stamp in the log.
The builder remembers its own stamps and reads those of earlier leaders from the state machine. A leader may
therefore build commands only after it has applied all entries of earlier leaders.

A task with a delay is scheduled in monotonic time. A task with an explicit delivery time is scheduled in
wall-clock time (`z4sql.tasks.formats.clock_steps`).
"""

from __future__ import annotations

import json
import struct
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from enum import IntEnum
from functools import lru_cache, partial
from hashlib import blake2b

import numpy as np

from raftcore import Membership, ShardId, encode_membership, require
from z4sql.proto.failures import ERROR_KINDS, NO_REPORT, REASON_KINDS, complete_report
from z4sql.proto.fields import (
    MAX_METADATA_BYTES,
    MAX_METADATA_PAIRS,
    MAX_PAYLOAD_BYTES,
)
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.errors import InvalidTask, QuotaExceeded, RequestIdReused
from z4sql.tasks.formats.events import encode_creator_entry, truncate_utf8
from z4sql.tasks.formats.keys import (
    ID_CHARACTERS,
    SUFFIX_BYTES,
    TIME_BYTES,
    decode_suffix,
    format_id,
    format_ids,
    namespace_prefix,
    time_bytes,
)
from z4sql.tasks.formats.model import (
    MAX_DELIVER_AT_US,
    MIN_DELIVER_AT_US,
    NO_OPTIONS,
    MemberAddresses,
    NewTask,
    check_sizes,
    check_time,
    encode_field,
    out_of_range,
    read_options,
    validate_extras,
    validate_name,
    validate_namespace,
    validate_new_namespace,
    validate_request_id,
)
from z4sql.tasks.formats.record import (
    ETAG_BYTES,
    FLAG_AWAITS_BATCH,
    FLAG_BY_CLOCK,
    FLAG_IN_BATCH,
    FLAGS_AT,
    MAX_LAST_ERROR_BYTES,
    MAX_LEASE_OWNER_BYTES,
    MAX_PAYLOAD_INLINE_BYTES,
    REQUEST_FIELDS_OFFSET,
    add_creator,
    decode_order,
    encode_extras,
    etag,
    metadata_json,
    new_record,
)
from z4sql.tasks.ordering.due import Due
from z4sql.tasks.tables.namespaces import (
    FIELD_NAMES,
    STORED_NAMES,
    NamespaceSettings,
    SettingsChange,
    check_change,
    decode_settings,
    encode_settings,
)
from z4sql.tasks.tables.quotas import check_quota_result
from z4sql.tasks.transitions.lifecycle import (
    FAILING_KINDS,
    MAX_RANGE_LIMIT,
    MAX_RETIRED,
    ChangeKind,
    RangeChange,
    SettleKind,
    Settlement,
    TaskChange,
)

_CAUSES = {SettleKind.ACK: ERROR_KINDS, SettleKind.SNOOZE: REASON_KINDS}
"""The kinds that the text of a settlement can have, unless it fails the attempt."""
FINGERPRINT_BYTES = 16
_DELAY = struct.Struct(">Q")
_ONE_TASK = (1).to_bytes(4, "big")
"""The task count at the start of a batch's fingerprint input."""
_MAX_CACHED_SCOPES = 1_024

CREATED = struct.Struct("<BQq")
"""The binary layout of a CreateTasks command's result.

The fields are a `CreateOutcome`, the first new task's sequence number, and the time from which delays were
measured.
"""
_ITEM_BYTES = 17
_OVER_QUOTA_ITEM = struct.Struct("<IIQ")
"""The binary layout of the error details for a task that exceeded a quota.

The fields identify the exceeded limit, the amount that the task would add, and the quota's current usage.
"""


class CreateOutcome(IntEnum):
    """The overall result of a command that creates tasks."""

    DONE = 0
    """All tasks of the command were created, in order."""
    MIXED = 1
    """Each task has its own outcome. The result lists an `ItemOutcome` and a task ID for every task."""
    CONFLICT = 2
    """The command's request ID was already used for a different request. Nothing was created."""
    STALE = 3
    """Nothing was created, because the command was built from an outdated version of a recurring schedule."""
    OVER_QUOTA = 4
    """Nothing was created, because a recurring schedule's tasks would exceed a quota.

    The schedule remains due.
    """


class ItemOutcome(IntEnum):
    """The outcome for one task, in a command whose tasks may succeed or fail individually."""

    CREATED = 0
    KNOWN = 1
    """The task is a duplicate and was not created. The result contains the existing task's ID.

    The existing task has the same request ID or the same unique key.
    """
    CONFLICT = 2
    HELD = 3
    """The task was rejected because another task holds its unique key."""
    OVER_QUOTA = 4
    """The task was rejected because it would exceed a quota. See `ExceededLimits`."""
    BATCH_CONFLICT = 5
    """The request ID of the task's merged batch was already used for a different batch."""


_KNOWN = int(ItemOutcome.KNOWN)
BATCH_CONFLICT_ITEM = bytes((ItemOutcome.BATCH_CONFLICT,)).ljust(_ITEM_BYTES, b"\0")


class ExceededLimits:
    """Encodes the quota errors in the result of a CreateTasks command.

    Each task's entry in the result has a fixed size, which is too small for a quota's name. The exceeded
    limits are therefore appended to the result as a JSON list of (quota, field, limit). Each entry refers to
    its limit by position in that list.
    """

    def __init__(self) -> None:
        self._indexes: dict[tuple[str, str, int], int] = {}

    def encode_item(self, violation: QuotaExceeded) -> bytes:
        """Encode a quota error as the fixed-size details of the rejected task's result entry."""
        quota, limit_field, limit, used, added = violation.args
        index = self._indexes.setdefault((quota, limit_field, limit), len(self._indexes))
        return _OVER_QUOTA_ITEM.pack(index, added, used)

    def encode_list(self) -> bytes:
        """Encode the list of exceeded quota limits, which is appended to the command's result.

        Return empty bytes if no limit was exceeded.
        """
        return json.dumps(list(self._indexes)).encode() if self._indexes else b""


def item_outcomes(command: pb.CreateTasks, result: bytes) -> bytes:
    """Extract the `ItemOutcome` of each task from the result of a CreateTasks command, one byte per task.

    Return empty bytes unless the overall outcome is `CreateOutcome.MIXED`.
    """
    return result[CREATED.size :: _ITEM_BYTES][: len(command.records)]


def repeat_item(stored: bytes, create: pb.CreateTasks, position: int, clock_us: int) -> bytes:
    """Return the result entry for a task of a merged batch that was applied before.

    Args:
        stored: The original result of the batch, which had only this task.
        create: The command that repeats the batch.
        position: The position of the task in ``create``.
        clock_us: The wall-clock time from which ``create`` measures delays.
    """
    outcome, sequence, original_clock_us = CREATED.unpack_from(stored)
    if outcome == CreateOutcome.MIXED:
        item = stored[CREATED.size :]
        return bytes((item[0] or ItemOutcome.KNOWN,)) + item[1:]
    suffix: bytes = sequence.to_bytes(SUFFIX_BYTES - TIME_BYTES, "big")
    deliver_at_us, _ = decode_suffix(create.task_keys[position][-TIME_BYTES:] + suffix)
    if not create.records[position][FLAGS_AT] & FLAG_BY_CLOCK:
        deliver_at_us += original_clock_us - clock_us
    return bytes((ItemOutcome.KNOWN,)) + time_bytes(deliver_at_us) + suffix


def created_count(command: pb.CreateTasks, result: bytes) -> int:
    """Return how many tasks a CreateTasks command created."""
    if result[0] == CreateOutcome.DONE:
        return len(command.records)
    return item_outcomes(command, result).count(ItemOutcome.CREATED)


@dataclass(slots=True, frozen=True)
class CreateResult:
    """The result of a create request: an ID or an error for each requested task."""

    ids: list[str]
    """The ID of each requested task. The ID is empty if the task has an error in ``problems``."""
    problems: dict[int, CreateError]
    etags: list[str] = field(default_factory=list)
    """The etag of each task, if etags were requested. The etag is empty if this request did not create it."""


@dataclass(slots=True, frozen=True)
class Conflict:
    """A rejection because the request ID was already used for a different request.

    ``task_id`` is the task that the earlier request created, or empty if that is unknown.
    """

    task_id: str


@dataclass(slots=True, frozen=True)
class UniqueKeyHeld:
    """A rejection because the task ``task_id`` already holds the unique key."""

    task_id: str


CreateError = InvalidTask | Conflict | UniqueKeyHeld | QuotaExceeded
"""Why a task was not created."""


class CreateCommand:
    """An encoded command that creates tasks, with the information needed to decode its result."""

    __slots__ = ("_accepted", "_clock_us", "_etags", "_namespaces", "_tasks", "data", "invalid")

    def __init__(
        self,
        data: bytes | None,
        tasks: Sequence[NewTask],
        accepted: list[int],
        invalid: dict[int, InvalidTask],
        namespaces: Collection[str] = (),
        *,
        etags: Sequence[str] = (),
        clock_us: int = 0,
    ) -> None:
        """Store the command and the requested tasks.

        Args:
            data: The encoded command, or None if no task is valid.
            tasks: All requested tasks.
            accepted: The positions in ``tasks`` of the tasks that the command contains.
            invalid: The validation errors of the other tasks, by position.
            namespaces: The namespaces of the tasks.
            etags: The etags of the accepted tasks, if they were requested.
            clock_us: The wall-clock time from which delays are measured.
        """
        self.data = data
        """The encoded command, or None if no task is valid and there is nothing to propose."""
        self.invalid = invalid
        self._tasks = tasks
        self._accepted = accepted
        self._namespaces = namespaces
        self._etags = etags
        self._clock_us = clock_us

    def counts(self, created: CreateResult) -> Mapping[str, int]:
        """Count the successfully created tasks in the result ``created``, by namespace."""
        if len(self._namespaces) == 1:
            (namespace,) = self._namespaces
            return {namespace: len(created.ids) - len(created.problems)}
        return Counter(
            task.namespace for task, task_id in zip(self._tasks, created.ids, strict=True) if task_id
        )

    def outcome(self, result: bytes | None) -> CreateResult:
        """Decode the state machine's result into task IDs and errors. Pass None if nothing was proposed."""
        ids = [""] * (len(self._accepted) + len(self.invalid))
        problems: dict[int, CreateError] = dict(self.invalid)
        if result is None:
            return CreateResult(ids, problems)
        outcome, first, clock_us = CREATED.unpack_from(result)
        if outcome == CreateOutcome.CONFLICT:
            problems |= {position: Conflict("") for position in self._accepted}
        elif outcome == CreateOutcome.MIXED:
            self._read_items(result, ids, problems)
        elif self.invalid:
            new_ids = _format_new_ids(self._list_delivery_times(clock_us), first)
            for position, task_id in zip(self._accepted, new_ids, strict=True):
                ids[position] = task_id
        else:
            ids = _format_new_ids(self._list_delivery_times(clock_us), first)
        return CreateResult(ids, problems, self._compute_etags(outcome, clock_us, result))

    def _list_delivery_times(self, clock_us: int) -> Sequence[int]:
        """Return the delivery time of each valid task, with delays measured from ``clock_us``."""
        return [self._tasks[position].due_us(clock_us) for position in self._accepted]

    def _compute_etags(self, outcome: int, clock_us: int, result: bytes) -> list[str]:
        """Return the etag of each task that this command created, and empty strings for the others.

        A duplicate refers to an existing task, which may have changed. Its etag is therefore unknown.
        """
        if not self._etags:
            return []
        etags = [""] * (len(self._accepted) + len(self.invalid))
        if outcome == CreateOutcome.CONFLICT or clock_us != self._clock_us:
            return etags
        all_created = outcome == CreateOutcome.DONE
        for ordinal, position in enumerate(self._accepted):
            if all_created or result[CREATED.size + _ITEM_BYTES * ordinal] == ItemOutcome.CREATED:
                etags[position] = self._etags[ordinal]
        return etags

    def _read_items(self, result: bytes, ids: list[str], problems: dict[int, CreateError]) -> None:
        at = CREATED.size
        trailer = result[at + _ITEM_BYTES * len(self._accepted) :]
        limits = json.loads(trailer) if trailer else []
        for position in self._accepted:
            outcome, task_key = result[at], result[at + 1 : at + 17]
            task_id = format_id(*decode_suffix(task_key))
            if outcome <= _KNOWN:
                ids[position] = task_id
            elif outcome == ItemOutcome.CONFLICT:
                problems[position] = Conflict(task_id)
            elif outcome == ItemOutcome.HELD:
                problems[position] = UniqueKeyHeld(task_id)
            elif outcome == ItemOutcome.OVER_QUOTA:
                index, added, used = _OVER_QUOTA_ITEM.unpack(task_key)
                quota, limit_field, limit = limits[index]
                problems[position] = QuotaExceeded(quota, limit_field, limit, used, added)
            else:
                problems[position] = Conflict("")
            at += _ITEM_BYTES


def _format_new_ids(delivery_times_us: Sequence[int], first: int) -> list[str]:
    """Return the IDs of new tasks, given their delivery times.

    The tasks have consecutive sequence numbers, starting at ``first``.
    """
    count = len(delivery_times_us)
    if count < 64:  # Vectorizing has a fixed cost of about 64 IDs that are formatted in Python.
        return list(map(format_id, delivery_times_us, range(first, first + count)))
    sequences = np.uint64(first) + np.arange(count, dtype=np.uint64)
    text = format_ids(np.array(delivery_times_us, np.int64), sequences).tobytes().decode()
    return [text[at : at + ID_CHARACTERS] for at in range(0, len(text), ID_CHARACTERS)]


class CommandBuilder:
    """Builds the leader's Raft log commands, and adds the current time and cluster version to each one.

    The arguments are functions because their values change and are needed for every command.

    Args:
        monotonic_us: Returns the monotonic cluster time.
        machine_clock_us: Returns the timestamp of the last applied command.
        cluster_version: Returns the cluster version of the state.
        offset_us: Returns the wall-clock time minus the monotonic cluster time.
    """

    def __init__(
        self,
        monotonic_us: Callable[[], int],
        machine_clock_us: Callable[[], int],
        cluster_version: Callable[[], int],
        offset_us: Callable[[], int] = lambda: 0,
    ) -> None:
        self.cluster_version = cluster_version
        self.offset_us = offset_us
        self.monotonic_us = monotonic_us
        self._machine_clock_us = machine_clock_us
        self._last_stamp_us = 0

    def stamp_us(self) -> int:
        """Return the timestamp for a new command, in monotonic cluster time.

        The result is never less than an earlier result or than the timestamp of the last applied command.
        """
        stamp = max(self.monotonic_us(), self._last_stamp_us, self._machine_clock_us())
        self._last_stamp_us = stamp
        return stamp

    def forget_stamps(self) -> None:
        """Let new timestamps be less than earlier ones that did not reach the log.

        Call this method when the peer starts to act as the leader, because its clock may have been ahead.
        """
        self._last_stamp_us = 0

    def encode(self, command: pb.Command) -> bytes:
        """Set the cluster version and the timestamp of ``command``, and return its encoded form."""
        command.version, command.stamp_us = self.cluster_version(), self.stamp_us()
        return command.SerializeToString()

    def create_tasks(
        self,
        tasks: Sequence[NewTask],
        request_id: str = "",
        *,
        with_etags: bool = False,
        occurrence: pb.Occurrence | None = None,
        batch_ids: Sequence[str] = (),
        creators: Sequence[str] = (),
    ) -> CreateCommand:
        """Build one command that creates all valid tasks in ``tasks``.

        Invalid tasks are reported by position in the result and do not affect the others.

        Args:
            tasks: The tasks to create.
            request_id: Makes the whole command idempotent. If it is invalid, every task is reported as
                invalid.
            with_etags: Whether to compute the etags of the new tasks.
            occurrence: The schedule occurrence that the tasks belong to. If it is given, ``tasks`` may be
                empty.
            batch_ids: For each task, the valid request ID of the batch that had only this task, or an empty
                string. It cannot be combined with ``request_id``.
            creators: The creator of all tasks, or of each task. See `z4sql.tasks.formats.events`. It is not
                part of a fingerprint, because another process may repeat a request.
        """
        try:
            validate_request_id(request_id)
        except InvalidTask as problem:
            return CreateCommand(None, tasks, [], dict.fromkeys(range(len(tasks)), problem))
        stamp, offset_us = self.stamp_us(), self.offset_us()
        clock_us = stamp + offset_us
        envelope = pb.Command(version=self.cluster_version(), stamp_us=stamp, request_id=request_id)
        command = envelope.create_tasks
        any_by_clock = any_lanes = False
        task_keys: list[bytes] = []
        records: list[bytes] = []
        requested: list[bytes] = []
        """The records without the origins of their tasks, because a retry may have a different origin."""
        delays: dict[int, bytes] = {}
        """The encoded delay of each task that has no explicit delivery time, by position.

        Retries are detected by hashing the request. The hash uses the delay, because the computed delivery
        time would differ on each retry.
        """
        accepted: list[int] = []
        invalid: dict[int, InvalidTask] = {}
        prefixes: dict[str, bytes] = {}
        for position, task in enumerate(tasks):
            try:
                due_us = task.due_us(clock_us)
                check_time(task, due_us)
                prefix = prefixes.get(task.namespace)
                if prefix is None:
                    prefix = prefixes[task.namespace] = namespace_prefix(
                        validate_new_namespace(task.namespace)
                    )
                text = check_sizes(task)
                task_request_id = validate_request_id(task.request_id) if task.request_id else b""
                extras, flags, in_lane = b"", 0, False
                if (options := read_options(task)) != NO_OPTIONS or task.unique_for_ms or task.on_existing:
                    extras = encode_extras(validate_extras(task, options, envelope.version))
                    flags = bool(task.batch) * FLAG_IN_BATCH | bool(task.after_batch) * FLAG_AWAITS_BATCH
                    in_lane = bool(task.priority or task.group or task.limit_key or flags)
            except InvalidTask as problem:
                # The traceback would form a reference cycle with this frame. Collecting thousands of such
                # cycles blocks the event loop.
                invalid[position] = problem.with_traceback(None)
                continue
            except UnicodeEncodeError:
                invalid[position] = InvalidTask("metadata", "is not valid Unicode")
                continue
            by_clock = task.deliver_at_us is not None and not task.is_delayed
            build_record = partial(
                new_record,
                created_at_us=stamp,
                due_us=due_us if by_clock else due_us - offset_us,
                payload=task.payload,
                request_id=task_request_id,
                expire_at_us=task.expire_at_us,
                by_clock=by_clock,
                extras=extras,
                flags=flags,
            )
            record = build_record(metadata_text=text)
            requested.append(record)
            record = build_record(metadata_text=_merge_origin(task, text)) if task.origin else record
            any_by_clock |= by_clock
            any_lanes = any_lanes or in_lane
            if task.unique_key:
                on_existing = task.on_existing.upper() or "SKIP"
                unique = pb.UniqueTask(on_existing=on_existing, period_us=task.unique_for_ms * 1_000)
                command.unique_tasks[len(records)].CopyFrom(unique)
            if (request_id or batch_ids) and not by_clock:
                delays[len(records)] = prefix + _delay(task)
            if len(task.payload) > MAX_PAYLOAD_INLINE_BYTES:
                command.payloads[len(records)] = task.payload
            if task_request_id:
                request = command.requests[len(records)]
                request.id = task.request_id
                request.fingerprint = _fingerprint(task, text, extras)
            task_keys.append(prefix + time_bytes(due_us))
            records.append(record)
            accepted.append(position)
        if occurrence is None and not records:
            return CreateCommand(None, tasks, accepted, invalid)
        command.by_clock = any_by_clock
        command.clock_us = clock_us if offset_us else 0
        creators = [creators[at] for at in accepted] if len(creators) > 1 else creators
        stored = _add_creators(records, creators)
        _add_tasks(command, task_keys, stored, occurrence, has_lanes=any_lanes)
        if request_id:
            envelope.fingerprint = _batch_fingerprint(command, task_keys, requested, delays)
            envelope.request_scope = _request_scope(prefixes.values())
        if batch_ids:
            timings = [*map(delays.get, range(len(task_keys)), task_keys)]
            _add_batches(envelope, [batch_ids[at] for at in accepted], task_keys, timings, requested)
        data = envelope.SerializeToString()
        etags = [etag(record).hex() for record in stored] if with_etags else ()
        return CreateCommand(data, tasks, accepted, invalid, prefixes, etags=etags, clock_us=clock_us)

    def set_namespace(
        self, namespace: str, change: SettingsChange, request_id: str = "", targets: Sequence[str] = ()
    ) -> bytes:
        """Return a command that changes the settings of a namespace, and creates it if necessary.

        Decode the result with `settings_outcome`.

        Args:
            namespace: A namespace or a pattern.
            change: The settings to change.
            request_id: If given, makes the command idempotent.
            targets: Restricts a pattern to these names.

        Raises:
            InvalidTask: If the name or the request ID is invalid, or if a setting is out of range.
        """
        validate_request_id(request_id)
        validate_new_namespace(namespace, may_be_pattern=True)
        check_change(change)
        scope = _request_scope([namespace_prefix(namespace.encode())])
        command = pb.SetNamespace(namespace=namespace, **change)  # type: ignore[arg-type]  # by name
        requested = command.SerializeToString(deterministic=True) if request_id else b""
        command.targets.extend(targets)
        return self.encode(
            _identify(pb.Command(set_namespace=command), request_id, b"settings" + requested, scope)
        )

    def delete_namespace(self, namespace: str) -> bytes:
        """Return a command that deletes a namespace that has no tasks.

        Raises:
            InvalidTask: If the name is invalid.
        """
        validate_namespace(namespace)
        return self.encode(pb.Command(delete_namespace=pb.DeleteNamespace(namespace=namespace)))

    def confirm_finished(self, namespace: str, after: bytes) -> bytes:
        """Return a command that releases the held tasks that have finished up to the position ``after``.

        Raises:
            InvalidTask: If the namespace or the position is invalid.
        """
        validate_namespace(namespace)
        if len(after) not in (TIME_BYTES, TIME_BYTES + SUFFIX_BYTES):
            raise InvalidTask("after", "must be a position returned by ReadFinished")
        command = pb.ConfirmFinished(namespace=namespace, after=after)
        return self.encode(pb.Command(confirm_finished=command))

    def set_archive(self, namespace: str, revision: int, archive: pb.Archive | None) -> bytes:
        """Return a command that creates or advances an archive, or deletes it if ``archive`` is None.

        The command has no effect unless ``revision`` is the archive's current revision (0 for a new archive).

        Raises:
            InvalidTask: If the namespace is invalid.
        """
        validate_namespace(namespace)
        command = pb.SetArchive(namespace=namespace, revision=revision, archive=archive)
        return self.encode(pb.Command(set_archive=command))

    def set_limit(
        self,
        namespace: str,
        limit_key: str,
        *,
        max_concurrency: int | None = None,
        rate_limit: float | None = None,
        burst: int | None = None,
    ) -> bytes:
        """Return a command that sets the concurrency and rate limits of a limit key.

        Args:
            namespace: The namespace of the key.
            limit_key: The key.
            max_concurrency: The concurrency limit. -1 restores the namespace's default, and None leaves it
                unchanged.
            rate_limit: The rate limit. 0 restores the namespace's default, and None leaves it
                unchanged.
            burst: The burst size, with the same special values.

        Raises:
            InvalidTask: If a name is invalid or a limit is out of range.
        """
        validate_new_namespace(namespace)
        validate_name("limit_key", limit_key)
        check_change(SettingsChange(max_concurrency=max_concurrency, rate_limit=rate_limit, burst=burst))
        limit = pb.SetLimit(
            namespace=namespace,
            limit_key=limit_key,
            max_concurrency=max_concurrency,
            rate_limit=rate_limit,
            burst=burst,
        )
        return self.encode(pb.Command(set_limit=limit))

    def set_quota(
        self,
        namespace: str,
        max_tasks: int | None = None,
        max_bytes: int | None = None,
        max_records: int | None = None,
    ) -> bytes:
        """Return a command that sets a quota and starts or continues to measure its usage.

        A new quota must add up the sizes of the tasks that already exist. Each command does this for a
        limited number of tasks. Its result is 1 if the command must be repeated to count more tasks, and
        otherwise 0.

        Args:
            namespace: A namespace or a pattern.
            max_tasks: The maximum number of tasks. `NO_LIMIT` removes the limit, and None leaves it
                unchanged.
            max_bytes: The maximum total size of the tasks, with the same special values.
            max_records: The maximum number of records, with the same special values.

        Raises:
            InvalidTask: If the name is invalid.
        """
        validate_new_namespace(namespace, may_be_pattern=True)
        quota = pb.SetQuota(
            namespace=namespace, max_tasks=max_tasks, max_bytes=max_bytes, max_records=max_records
        )
        return self.encode(pb.Command(set_quota=quota))

    def record_changes(
        self, rows: Iterable[tuple[str, str, Mapping[str, object]]] = (), expired: Sequence[bytes] = ()
    ) -> bytes:
        """Return a command that adds rows to the history and deletes the rows with the keys ``expired``.

        Each of ``rows`` consists of a namespace (empty for the whole cluster), a kind and the details.
        """
        command = pb.RecordChanges(expired=expired)
        for name, kind, detail in rows:
            command.entries.add(
                ns_prefix=namespace_prefix(name.encode()), kind=kind, detail=json.dumps(detail)
            )
        return self.encode(pb.Command(record_changes=command))

    def raise_cluster_version(self, version: int) -> bytes:
        """Return a command that raises the cluster version.

        A replica that does not support ``version`` halts.
        """
        return pb.Command(
            version=version, stamp_us=self.stamp_us(), raise_cluster_version=pb.RaiseClusterVersion()
        ).SerializeToString()

    def create_shard(self, shard: ShardId, membership: Membership) -> bytes:
        """Return a command that creates another shard. Pass the task shard's current ``membership``."""
        return self.encode(
            pb.Command(create_shard=pb.CreateShard(shard=shard, membership=encode_membership(membership)))
        )

    def set_clock(self, offset_us: int) -> bytes:
        """Return a command that sets the offset of wall-clock time from monotonic cluster time."""
        return self.encode(pb.Command(set_clock=pb.SetClock(offset_us=offset_us)))

    def register_member(self, member: MemberAddresses) -> bytes:
        """Return a command that publishes a peer's addresses to the cluster."""
        return self.encode(pb.Command(register_member=pb.RegisterMember(**asdict(member))))


def _add_creators(records: Sequence[bytes], creators: Sequence[str]) -> Sequence[bytes]:
    """Return new records with their creators. ``creators`` has one item for all records, or one for each."""
    if not any(creators):
        return records
    entries = [*map(encode_creator_entry, creators)] * (len(records) if len(creators) == 1 else 1)
    return [*map(add_creator, records, entries)]


def _add_tasks(
    command: pb.CreateTasks,
    task_keys: Sequence[bytes],
    records: Sequence[bytes],
    occurrence: pb.Occurrence | None,
    *,
    has_lanes: bool,
) -> None:
    """Add encoded tasks to ``command``. If a schedule is creating them, ``occurrence`` identifies its run."""
    command.task_keys.extend(task_keys)
    command.records.extend(records)
    if has_lanes:
        command.orders.extend(map(decode_order, records))
    if occurrence is not None:
        command.occurrence.CopyFrom(occurrence)


def _add_batches(
    envelope: pb.Command,
    request_ids: Sequence[str],
    task_keys: Sequence[bytes],
    timings: Sequence[bytes],
    records: Sequence[bytes],
) -> None:
    """Give each task the ID, scope and fingerprint of a batch that has only this task.

    ``timings`` holds the key or the delay of each task, as in `_batch_fingerprint`.
    """
    require(not envelope.request_id, "these batches cannot be merged")
    command = envelope.create_tasks
    contents = [record[REQUEST_FIELDS_OFFSET:] for record in records]
    for position, payload in command.payloads.items():
        contents[position] += payload
    for position, unique in command.unique_tasks.items():
        contents[position] += unique.SerializeToString()
    scopes, fingerprints = [], []
    for request_id, task_key, timing, content in zip(request_ids, task_keys, timings, contents, strict=True):
        scopes.append(_namespace_scope(task_key[:-TIME_BYTES]) if request_id else b"")
        fingerprints.append(digest(_ONE_TASK + timing + content) if request_id else b"")
    command.batches.request_ids.extend(request_ids)
    command.batches.scopes.extend(scopes)
    command.batches.fingerprints.extend(fingerprints)


_CONFLICT = 2


def settings_result(settings: NamespaceSettings | InvalidTask | None) -> bytes:
    """Encode the result of a change of namespace settings.

    The result is the byte 1 followed by the new settings, or 0 followed by the validation error. If
    ``settings`` is None, it is the byte 2, which means that the request ID was used for a different request.
    """
    if settings is None:
        return bytes((_CONFLICT,))
    if isinstance(settings, InvalidTask):
        return (
            b"\0" + json.dumps([STORED_NAMES.get(settings.field, settings.field), settings.problem]).encode()
        )
    return b"\1" + encode_settings(settings)


def settings_outcome(result: bytes) -> NamespaceSettings:
    """Decode the result of a settings change, and return the settings immediately after the change.

    Raises:
        InvalidTask: If the change contradicted the existing settings.
        RequestIdReused: If the request ID was already used for a different request.
        QuotaExceeded: If the namespace is new and does not fit into a quota.
    """
    check_quota_result(result)
    if result[0] == _CONFLICT:
        raise RequestIdReused("request_id: already used for a different request; use a new request ID")
    if result[0]:
        return decode_settings(result[1:])
    name, problem = json.loads(result[1:])
    # The stored text is replicated state, so it is reworded here instead of in the state machine.
    raise InvalidTask(
        FIELD_NAMES.get(name, name),
        problem.replace("the least", "the minimum").replace("the greatest", "the maximum"),
    )


def digest(data: bytes) -> bytes:
    """Hash a request's content, to distinguish a retry from a different request with the same request ID."""
    return blake2b(data, digest_size=FINGERPRINT_BYTES).digest()


def _identify(command: pb.Command, request_id: str, content: bytes, scope: bytes) -> pb.Command:
    """Return ``command`` with the fields that identify a retry, if ``request_id`` is given."""
    if request_id:
        command.request_id, command.fingerprint, command.request_scope = request_id, digest(content), scope
    return command


def _request_scope(parts: Iterable[bytes]) -> bytes:
    """Return a hash of the namespaces in a request. Request IDs are unique only within this scope.

    ``parts`` holds the key prefixes of the namespaces. The scope prevents one tenant's request IDs from
    affecting another tenant's requests.
    """
    return digest(b"".join(sorted(parts)))


def _merge_origin(task: NewTask, metadata_text: bytes) -> bytes:
    """Return the encoded metadata of a task with its origin, or `metadata_text` if that does not fit."""
    if len(task.origin) > MAX_METADATA_PAIRS:
        return metadata_text
    try:
        return check_sizes(replace(task, metadata={**task.origin, **task.metadata}))
    except InvalidTask:
        return metadata_text


@lru_cache(_MAX_CACHED_SCOPES)
def _namespace_scope(ns_prefix: bytes) -> bytes:
    """Return the `_request_scope` of a request for one namespace."""
    return _request_scope((ns_prefix,))


def _delay(task: NewTask) -> bytes:
    """Encode a task's delay as input for the request hash that detects retries.

    The result never equals the encoding of an absolute time in or after 1970.
    """
    return _DELAY.pack(task.tts_seconds * 1_000 + task.tts_ms)


def _batch_fingerprint(
    command: pb.CreateTasks, task_keys: Sequence[bytes], records: Sequence[bytes], delays: Mapping[int, bytes]
) -> bytes:
    """Return a hash of all tasks in a request, which is used to recognize a retry of the request.

    The hash does not depend on how the client serialized the request.
    """
    times = list(task_keys)
    for position, delay in delays.items():
        times[position] = delay
    # `_add_batches` must compute the same hash for a batch of one task.
    payloads = [command.payloads[position] for position in sorted(command.payloads)]
    unique = [command.unique_tasks[at].SerializeToString() for at in sorted(command.unique_tasks)]
    requested = [record[REQUEST_FIELDS_OFFSET:] for record in records]
    return digest(b"".join((len(times).to_bytes(4, "big"), *times, *requested, *payloads, *unique)))


def _fingerprint(task: NewTask, metadata_text: bytes, extras: bytes) -> bytes:
    """Return a hash of one requested task, which is used to recognize a retry of the request.

    If the task has a delay, the hash includes the delay instead of the delivery time. A later retry therefore
    has the same hash.
    """
    delay_ms = task.tts_seconds * 1_000 + task.tts_ms
    time = f"+{delay_ms}" if delay_ms else str(task.deliver_at_us)
    times = f"{time}|{task.expire_at_us}|"
    if task.unique_key:
        times += f"{task.unique_for_ms}|{task.on_existing}|"
    requested = extras + f"{times}{len(task.namespace)}|{task.namespace}|".encode()
    return digest(requested + len(metadata_text).to_bytes(4, "big") + metadata_text + task.payload)


class LifecycleCommands:
    """Builds the commands that lease, acknowledge, change and delete existing tasks.

    ``builder`` supplies each command's timestamp and cluster version.
    """

    def __init__(self, builder: CommandBuilder) -> None:
        self.cluster_version = builder.cluster_version
        self._encode = builder.encode

    def lease(
        self,
        owner: str,
        lease_until_us: int,
        due_tasks: Sequence[Due],
        session: bytes = b"",
        session_stream: int = 0,
        *,
        is_unary: bool = False,
        timeout_ms: int = 0,
        report_start: bool = False,
        has_new_tasks: bool = False,
    ) -> bytes:
        """Return a command that leases due tasks to one consumer until ``lease_until_us``.

        The command skips a task if its due time no longer matches ``due_tasks``, or if it is not due yet. The
        other arguments become the terms of the leases, which ``LeaseTerms`` in ``command.proto`` documents.
        ``Lease`` documents ``has_new_tasks``. Decode the result with `lease_outcome`.
        """
        command = pb.Lease(
            task_keys=[due.task_key for due in due_tasks],
            next_attempt_at_us=[due.next_attempt_at_us for due in due_tasks],
            lease_until_us=lease_until_us,
            owner=truncate_utf8(owner.encode(errors="replace"), MAX_LEASE_OWNER_BYTES),
            is_unary=is_unary,
            timeout_ms=timeout_ms,
            report_start=report_start,
            has_new_tasks=has_new_tasks,
        )
        if session:
            command.session, command.session_stream = session, session_stream
        return self._encode(pb.Command(lease=command))

    def settle(self, items: Sequence[Settlement]) -> bytes:
        """Return a command that applies a list of acks, nacks and other lease changes in order.

        Decode the result with `settle_outcome`.
        """
        columns = zip(*items, strict=True) if items else [()] * len(Settlement._fields)
        task_keys, tokens, kinds, times_us, errors, results, progress, ends, starts, reports, steps = columns
        command = pb.Settle(task_keys=task_keys, tokens=tokens, kinds=bytes(kinds), at_us=times_us)
        if any(errors) or any(results) or progress.count(None) + ends.count(None) < 2 * len(items):
            for position, item in enumerate(items):
                if item.error:
                    error = item.error.encode(errors="replace")
                    command.errors[position] = truncate_utf8(error, MAX_LAST_ERROR_BYTES)
                if item.result:
                    command.results[position] = item.result
                if item.progress is not None:
                    command.progress[position] = item.progress
                if item.end is not None:
                    command.ends[position].CopyFrom(item.end)
        if steps.count(None) < len(items):
            for position, step in enumerate(steps):
                if step is not None:
                    command.steps[position].CopyFrom(step)
        if any(starts):
            command.started_us.extend(starts)
        if not FAILING_KINDS.isdisjoint(kinds) or reports.count(NO_REPORT) < len(items):
            for position, item in enumerate(items):
                self._add_report(command, position, item)
        return self._encode(pb.Command(settle=command))

    def _add_report(self, command: pb.Settle, position: int, item: Settlement) -> None:
        kind = item.report.error_kind
        if item.kind in FAILING_KINDS or (item.kind is SettleKind.EXTEND and item.report.log):
            report, failure = complete_report(item.error, item.report), command.failures[position]
            failure.fingerprint, failure.error_type = report.fingerprint, report.error_type
            failure.log, failure.kind = report.log, kind if kind in ERROR_KINDS else ""
        elif kind in _CAUSES.get(item.kind, ()):
            command.causes[position] = kind

    def change_task(self, change: TaskChange, request_id: str = "") -> bytes:
        """Return a command that changes one task. It is idempotent if ``request_id`` is given.

        Decode the result with `change_outcome`.

        Raises:
            InvalidTask: If the request ID or a field of the change is invalid.
        """
        validate_request_id(request_id)
        command = pb.ChangeTask(
            id_key=change.id_key, kind=pb.ChangeTask.Kind.Name(change.kind), unique_key=change.unique_key
        )
        command.discard_steps, command.force = change.discard_steps, change.force
        if change.etag:
            command.etag = parse_etag(change.etag)
        if change.kind is ChangeKind.RESCHEDULE:
            if not MIN_DELIVER_AT_US <= change.deliver_at_us <= MAX_DELIVER_AT_US:
                raise out_of_range("deliver_at", change.deliver_at_us)
            command.deliver_at_us = change.deliver_at_us
        if change.kind is ChangeKind.UPDATE:
            _fill_update(command, change)
        requested = command.SerializeToString(deterministic=True) if request_id else b""
        scope = _request_scope([change.id_key[:-SUFFIX_BYTES]])
        return self._encode(
            _identify(pb.Command(change_task=command), request_id, b"change" + requested, scope)
        )

    def change_tasks(self, change: RangeChange) -> bytes:
        """Return a command that applies a bulk change to the next batch of tasks in a key range.

        Decode the result with `range_outcome`.
        """
        command = pb.ChangeTasks(
            from_key=change.from_key,
            to_key=change.to_key,
            states=sum(1 << state for state in change.states),
            kind=pb.ChangeTasks.Kind.Name(change.kind),
            limit=max(1, min(change.limit, MAX_RANGE_LIMIT)),
            suffixes=change.suffixes,
            discard_steps=change.discard_steps,
            force=change.force,
        )
        return self._encode(pb.Command(change_tasks=command))

    def refresh_lanes(self, lanes: Sequence[bytes]) -> bytes:
        """Return a command that re-evaluates which tasks may start in the given groups and limit keys.

        This is needed after their limits have changed. See `z4sql.tasks.ordering.table.LaneTable.refresh`.
        """
        return self._encode(pb.Command(refresh_lanes=pb.RefreshLanes(lanes=lanes)))

    def retire(self, forget: Sequence[bytes], expire: Sequence[bytes]) -> bytes:
        """Return a command that deletes finished tasks and expires overdue ones.

        The two lists may hold at most `MAX_RETIRED` keys in total. Decode the result with `retire_outcome`.

        Args:
            forget: The keys of finished tasks to delete.
            expire: The keys of scheduled tasks whose expire_at has passed.
        """
        require(len(forget) + len(expire) <= MAX_RETIRED, "too many tasks in one Retire command")
        return self._encode(pb.Command(retire=pb.Retire(forget=forget, expire=expire)))


def parse_etag(etag: str) -> bytes:
    """Convert a hexadecimal etag to bytes.

    Raises:
        InvalidTask: If the etag is not hexadecimal or has the wrong length.
    """
    try:
        value = bytes.fromhex(etag)
    except ValueError:
        value = b""
    if len(value) != ETAG_BYTES:
        raise InvalidTask(
            "etag", f"must be {2 * ETAG_BYTES} hexadecimal digits, as returned when the task is read"
        )
    return value


def _fill_update(command: pb.ChangeTask, change: TaskChange) -> None:
    if change.metadata is None and change.payload is None:
        raise InvalidTask("update", "must specify metadata, payload or both")
    if change.metadata is not None:
        if len(change.metadata) > MAX_METADATA_PAIRS:
            raise InvalidTask(
                "metadata", f"has {len(change.metadata)} pairs; the limit is {MAX_METADATA_PAIRS}"
            )
        for name, value in change.metadata.items():
            encode_field("metadata", name)
            encode_field("metadata", value)
        command.metadata = metadata_json(change.metadata)
        if len(command.metadata) > MAX_METADATA_BYTES:
            raise InvalidTask(
                "metadata", f"has {len(command.metadata)} bytes as JSON; the limit is {MAX_METADATA_BYTES}"
            )
    if change.payload is not None:
        if len(change.payload) > MAX_PAYLOAD_BYTES:
            raise InvalidTask("payload", f"has {len(change.payload)} bytes; the limit is {MAX_PAYLOAD_BYTES}")
        command.payload = change.payload
