"""Counts the finished members of Celery chords in z4's key-value store, and sends their callbacks.

A chord is a group of tasks, its members, followed by a callback. All keys of a chord expire together::

    state/size            the number of members, or an empty value until Celery reports a size
    state/failed          present once the callback has been marked as failed
    errbacks              empty once the callback's errbacks have been called
    state/counts/N        a share of the numbers of added, finished and failed members
    sending, failing      a worker's claim to conclude the chord, which expires in case the worker is killed
    header                the IDs of the members, and the callback
    added/ID              a member that another member added
    outcomes/ID/INDEX     the state and the result of a finished member

z4 cannot increment a key, so a member updates a counter with a conditional write. There are several counters,
so that members that finish together rarely conflict.
"""

import json
import logging
import random
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, suppress
from itertools import islice
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote

from celery import states
from celery.canvas import group, maybe_signature
from celery.exceptions import ChordError
from celery.result import GroupResult
from kombu.exceptions import EncodeError, OperationalError
from kombu.utils.encoding import bytes_to_str, str_to_bytes

from z4sql.client.errors import PreconditionFailed, QuotaExceeded
from z4sql.contrib.celery import large_values
from z4sql.contrib.celery.cluster import MAX_TTL_MS, TRANSIENT_ERRORS, Cluster, new_request_id
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

_MIN_LIFETIME_S: Final = 14 * 86_400
"""How long a chord waits after a member has finished. z4 retains a dead member for as long by default."""
_COUNTERS: Final = 32
_CLAIM_MS: Final = 60_000
"""How long a worker has to send a callback before another worker does."""
_CHECKS_PER_PASS: Final = 20
_MAX_REMEMBERED: Final = 10_000
_SIZE: Final = "state/size"
_FAILED: Final = "state/failed"
_COUNTS: Final = "state/counts/"

_log = logging.getLogger(__name__)

Members = list[Any]
"""The IDs of a chord's members. A nested group is a nested list."""


class Outcome(NamedTuple):
    """How a member finished. `result` is in the backend's encoded form."""

    task_id: str
    position: int | None
    state: str
    result: Any


class Chord:
    """The stored state of the chord `group_id`. Its methods raise the client's `Z4Error`."""

    def __init__(self, backend: Any, group_id: str) -> None:
        self._backend = backend
        self._cluster: Cluster = backend.cluster
        self._id = group_id
        self._prefix = f"{bytes_to_str(backend.chord_keyprefix)}{quote(str(group_id), safe='')}/"
        """The prefix of the chord's keys, and the name of the lease with which they expire."""
        self._waiting_key = _waiting_prefix(backend) + quote(str(group_id), safe="")

    def open(self, results: Any, callback: Any) -> None:
        """Store a new chord, whose members have the result objects `results`."""
        members = _list_ids(results)
        try:
            header = self._backend.encode([members, callback])
        except EncodeError:
            # Only the members' serializer can encode the callback, and they carry a copy of it.
            header = self._backend.encode([members, None])

        while True:
            self._renew()
            values = {self._prefix + _SIZE: b"", self._waiting_key: b""}
            with self._pack("header", header) as packed:
                values[self._prefix + "header"] = packed
                if self._write(values, {_SIZE: 0}):
                    return

            # The chord exists already, because the application runs the same frozen signature again.
            self._close()

    def set_size(self, size: int) -> None:
        """Store the number of members, which is never less than the number of IDs in the header.

        Celery also calls this when a worker sends a nested group. It then passes the ID of the enclosing
        chord with the size of that group alone, either before or after the call for the whole chord.
        """
        while (key := self._cluster.read_key(self._prefix + _SIZE)) is not None:
            if key.value:
                known_size = int(key.value)
            else:
                members, _, _ = self._read_header()
                known_size = len(list(_flatten(members)))

            value = b"%d" % max(size, known_size)
            if value == key.value:
                return
            if self._write({self._prefix + _SIZE: value}, {_SIZE: key.version}):
                return

    def add(self, task_id: str) -> None:
        """Make the chord wait for another member.

        Raises:
            ChordError: The chord has no stored state.
        """
        if not self._record(f"added/{quote(task_id, safe='')}", b"", Counter(added=1)):
            raise ChordError(self._describe_absence())

    def finish_member(self, outcome: Outcome, callback: Any) -> None:
        """Count a member once. If it is the last one, send `callback` or mark it as failed.

        A success replaces an earlier failure, so redriving all failed members completes the chord.
        """
        name = f"outcomes/{quote(outcome.task_id, safe='')}/{outcome.position}"
        has_failed = outcome.state in states.PROPAGATE_STATES
        counts = Counter(finished=1, failed=int(has_failed))
        if not self._record(name, self._backend.encode(list(outcome)), counts):
            _log.warning("did not count the task %s: %s", outcome.task_id, self._describe_absence())
            return

        state = self._read_state()
        if not _is_complete(state):
            return
        if _FAILED in state and _sum_counts(state)["failed"]:
            return  # The callback is marked as failed, and stays so while any member has failed.

        members, _, _ = self._read_header()
        self._conclude(state, members, self._read_outcomes(), callback)

    def check(self, awaited_id: str) -> str:
        """Conclude the chord if all members have finished, even if some of them were not counted.

        A worker can be killed after it has stored a member's result, or before it has sent the callback.

        Args:
            awaited_id: The return value of the previous call, or an empty string.

        Returns:
            The ID of an unfinished member, or an empty string. While that member is unfinished, the cost of
            a call does not depend on the size of the chord.
        """
        if awaited_id and self._is_unfinished(awaited_id):
            return awaited_id

        state = self._read_state()
        if not _has_size(state):
            return ""

        # Check the last member before reading the outcomes of all members.
        members, callback, opened_version = self._read_header()
        ids = list(_flatten(members))
        if ids and not _is_complete(state) and self._is_unfinished(ids[-1]):
            return ids[-1]

        outcomes = self._read_outcomes()
        if not _is_complete(state):
            for key in self._list("added/"):
                _, _, quoted_id = key.key.rpartition("/")
                ids.append(unquote(quoted_id))

            # A member that was not counted has finished if it has a stored result.
            counted_ids = {outcome.task_id for outcome in outcomes}
            for position, task_id in reversed(list(enumerate(ids))):
                if task_id in counted_ids:
                    continue
                outcome = self._read_result(task_id, opened_version)
                if outcome is None:
                    return task_id
                outcomes.append(outcome._replace(position=position))

        if callback is not None:
            self._conclude(state, members, outcomes, callback)
        return ""

    def _is_unfinished(self, task_id: str) -> bool:
        outcomes = list(self._list(f"outcomes/{quote(task_id, safe='')}/"))
        return not outcomes and self._read_result(task_id) is None

    def _record(self, name: str, value: str | bytes, counts: Counter[str]) -> bool:
        """Store the key `name` and add `counts` in one write. Return False if the chord has no state."""
        state = self._read_state()
        if _SIZE not in state:
            return False
        self._renew()

        # The version of the failure that this write replaces. While it is 0, the key must not exist.
        replaced_version = 0
        with self._pack(name, value) as packed:
            while _SIZE in state:
                counter_name = f"{_COUNTS}{random.randrange(_COUNTERS)}"  # noqa: S311
                counter = state.get(counter_name, pb.Key(value=b"{}"))
                totals = Counter(json.loads(counter.value))
                if replaced_version:
                    totals["failed"] -= 1  # The member already counts as finished.
                else:
                    totals.update(counts)

                values = {
                    self._prefix + name: packed,
                    self._prefix + counter_name: json.dumps(totals).encode(),
                }
                versions = {
                    name: replaced_version,
                    counter_name: counter.version,
                    _SIZE: state[_SIZE].version,
                }
                if self._write(values, versions):
                    break

                # An existing key has been counted. It is replaced only if a success follows a failure.
                earlier = self._cluster.read_key(self._prefix + name)
                if earlier is not None:
                    is_success = counts["finished"] and not counts["failed"]
                    if not is_success or self._decode_outcome(earlier).state not in states.PROPAGATE_STATES:
                        break
                    replaced_version = earlier.version
                state = self._read_state()
        return True

    def _conclude(
        self, state: Mapping[str, pb.Key], members: Members, outcomes: list[Outcome], callback: Any
    ) -> None:
        """Send the callback or mark it as failed, unless another worker is doing so."""
        has_failure = any(outcome.state in states.PROPAGATE_STATES for outcome in outcomes)
        # The claims differ, so that a redriven member does not wait for the report of its own failure.
        claim = "failing" if has_failure else "sending"
        conditions = {claim: 0, _SIZE: state[_SIZE].version}
        if has_failure:
            conditions[_FAILED] = 0
        if not self._write({self._prefix + claim: b""}, conditions, ttl_ms=_CLAIM_MS):
            return

        callback = maybe_signature(callback, app=self._backend.app)
        try:
            self._send(callback, self._arrange(members, outcomes))
        except (OperationalError, *TRANSIENT_ERRORS) as error:
            _log.warning("cannot send the callback of the chord %s yet: %s", self._id, error)
        except ChordError as error:
            try:
                self._fail(callback, error, {_SIZE: state[_SIZE].version})
            except QuotaExceeded:
                self._cluster.delete_key(self._prefix + claim)
                raise
        else:
            self._close()

    def _fail(self, callback: Any, error: ChordError, versions: Mapping[str, int]) -> None:
        """Mark `callback` as failed. After `QuotaExceeded`, a further call does not repeat its errbacks."""
        # An empty value shows that the errbacks were called, unless it is left from an earlier run.
        key = self._prefix + "errbacks"
        marker = self._cluster.read_key(key)
        has_called_errbacks = marker is not None and not marker.value and marker.version > versions[_SIZE]
        if has_called_errbacks:
            callback.options.pop("link_error", None)
        else:
            self._write({key: b"due"}, versions)
            _log.error("Chord %r raised: %r", self._id, error, exc_info=error)

        try:
            self._backend.chord_error_from_stack(callback, error)
        finally:
            self._write({key: b""}, versions)  # Even a full store accepts a smaller value.

        if isinstance(callback, group):  # Celery only logs it if it cannot store the result of a member.
            members = _list_ids(callback.freeze().results)
            for task_id in _flatten(members):
                if self._read_result(task_id) is None:
                    self._backend.mark_as_failure(task_id, error)

        self._write({self._prefix + _FAILED: b""}, versions)
        self._cluster.delete_key(self._waiting_key)

    @staticmethod
    def _send(callback: Any, results: list[Any]) -> None:
        try:
            callback.delay(results)
        except (OperationalError, *TRANSIENT_ERRORS):
            raise
        except Exception as error:
            raise ChordError(f"Callback error: {error!r}") from error

    def _arrange(self, members: Members, outcomes: list[Outcome]) -> list[Any]:
        """Return the argument of the callback.

        Raises:
            ChordError: A member failed or was revoked.
        """
        if self._backend.is_chord_ordered:
            # Members without a position come last.
            outcomes = sorted(outcomes, key=lambda item: (item.position is None, item.position, item.task_id))

        for outcome in outcomes:
            if outcome.state in states.PROPAGATE_STATES:
                error = self._backend.exception_to_python(outcome.result)
                raise ChordError(f"Dependency {outcome.task_id} raised {error!r}") from error

        has_nested_group = any(isinstance(member, list) for member in members)
        if not has_nested_group:
            return [outcome.result for outcome in outcomes]

        # The results are nested in the same way as the members.
        by_id = {outcome.task_id: outcome for outcome in outcomes}

        def get_result(member: Members | str) -> Any:
            if isinstance(member, list):
                return [get_result(item) for item in member]

            found = by_id.get(member) or self._read_result(member)
            if found is None:
                raise ChordError(f"Join error: the task {member} has no result")
            return found.result

        return [get_result(member) for member in members]

    def _describe_absence(self) -> str:
        return f"the chord {self._id} has finished or expired"

    # Keys

    def _list(self, name: str) -> Iterator[pb.Key]:
        return self._cluster.list_keys(self._prefix + name)

    def _read_state(self) -> dict[str, pb.Key]:
        return {key.key.removeprefix(self._prefix): key for key in self._list("state/")}

    def _read_header(self) -> tuple[Members, Any, int]:
        """Return the members, the callback, and the version of the store when the chord was opened."""
        if (key := self._cluster.read_key(self._prefix + "header")) is None:
            return [], None, 0
        members, callback = self._decode(key)
        return members, callback, key.version

    def _read_outcomes(self) -> list[Outcome]:
        """Return the counted outcomes, in the order in which the members finished."""
        keys = sorted(self._list("outcomes/"), key=lambda key: key.version)
        return [self._decode_outcome(key) for key in keys]

    def _read_result(self, task_id: str, after_version: int = 0) -> Outcome | None:
        """Return the outcome in a task's stored result, or None if there is none after `after_version`.

        A result from before the chord was opened belongs to an earlier task with the same ID.
        """
        key = self._cluster.read_key(bytes_to_str(self._backend.get_key_for_task(task_id)))
        if key is None or key.version <= after_version:
            return None

        stored = self._decode(key)
        if stored["status"] not in states.READY_STATES:
            return None
        return Outcome(task_id, None, stored["status"], stored["result"])

    def _decode_outcome(self, key: pb.Key) -> Outcome:
        return Outcome(*self._decode(key))

    def _decode(self, key: pb.Key) -> Any:
        return self._backend.decode(large_values.unpack(self._cluster, key.value))

    def _pack(self, name: str, value: str | bytes) -> AbstractContextManager[bytes]:
        return large_values.pack(self._cluster, self._prefix + name, str_to_bytes(value), lease=self._prefix)

    def _write(self, values: Mapping[str, bytes], versions: Mapping[str, int], ttl_ms: int = 0) -> bool:
        """Set the keys `values` if the chord's keys have `versions`. Return False if they do not."""
        prefix = self._cluster.prefix
        # A key without its own lifetime expires with the chord.
        lease = "" if ttl_ms else prefix + self._prefix

        request = pb.WriteKeysRequest(request_id=new_request_id())
        for key, value in values.items():
            request.operations.add(set=pb.KeySet(key=prefix + key, value=value, ttl_ms=ttl_ms, lease=lease))
        for name, version in versions.items():
            request.conditions.add(key=prefix + self._prefix + name, expected_version=version)

        try:
            self._cluster.call(Rpc.WRITE_KEYS, request, pb.WriteKeysResponse)
        except PreconditionFailed as error:
            if error.reason != "KEY_CHANGED":
                raise
            return False
        return True

    def _renew(self) -> None:
        """Restart the lifetime of the chord's keys."""
        configured = self._backend.app.conf.get("result_chord_expires")
        lifetime_s = self._backend.prepare_expires(configured)
        if lifetime_s and not configured:
            lifetime_s = max(lifetime_s, _MIN_LIFETIME_S)

        # A chord that should never expire gets the longest lifetime that z4 allows.
        ttl_ms = int(1000 * (lifetime_s or 0))
        if ttl_ms == 0 or ttl_ms > MAX_TTL_MS:
            ttl_ms = MAX_TTL_MS

        request = pb.KeepLeaseRequest(name=self._cluster.prefix + self._prefix, ttl_ms=ttl_ms)
        self._cluster.call(Rpc.KEEP_LEASE, request, pb.KeyLease)

    def _close(self) -> None:
        """Delete the chord's keys."""
        # z4 deletes the keys of a lease gradually, and the size is what marks a chord as open.
        deletes = [
            pb.KeyOperation(delete=pb.KeyDelete(key=self._cluster.prefix + self._prefix + name))
            for name in (_SIZE, "sending", "failing")
        ]
        request = pb.WriteKeysRequest(request_id=new_request_id(), operations=deletes)
        self._cluster.call(Rpc.WRITE_KEYS, request, pb.WriteKeysResponse)

        end = pb.EndLeaseRequest(request_id=new_request_id(), name=self._cluster.prefix + self._prefix)
        self._cluster.call(Rpc.END_LEASE, end, pb.EndLeaseResponse)


class ChordMonitor:
    """Calls `Chord.check` for the waiting chords in turn. It writes nothing while a chord is waiting."""

    def __init__(self, backend: Any) -> None:
        self._backend = backend
        self._after = ""
        self._awaited_ids: dict[str, str] = {}

    def check(self) -> None:
        """Check the next `_CHECKS_PER_PASS` chords."""
        prefix = _waiting_prefix(self._backend)
        listed = self._backend.cluster.list_keys(prefix, self._after, page_size=_CHECKS_PER_PASS)
        keys = [key.key for key in islice(listed, _CHECKS_PER_PASS)]

        # A partial page is the last one, so the next pass starts from the beginning.
        is_last_page = len(keys) < _CHECKS_PER_PASS
        if is_last_page:
            self._after = ""

        for key in keys:
            if not is_last_page:
                self._after = key

            chord = Chord(self._backend, unquote(key.removeprefix(prefix)))
            awaited_id = self._awaited_ids.pop(key, "")
            with suppress(QuotaExceeded):  # The end of another chord may free enough space.
                self._awaited_ids[key] = chord.check(awaited_id)

            if len(self._awaited_ids) > _MAX_REMEMBERED:
                oldest_key = next(iter(self._awaited_ids))
                del self._awaited_ids[oldest_key]


def _waiting_prefix(backend: Any) -> str:
    """Return the prefix of the keys that list the chords that have neither finished nor failed."""
    return f"kombu/chords/{bytes_to_str(backend.chord_keyprefix)}"


def _list_ids(results: Any) -> Members:
    members: Members = []
    for result in results:
        if isinstance(result, GroupResult):
            members.append(_list_ids(result.results))
        else:
            members.append(str(result.id))
    return members


def _flatten(members: Members) -> Iterator[str]:
    for member in members:
        if isinstance(member, list):
            yield from _flatten(member)
        else:
            yield member


def _sum_counts(state: Mapping[str, pb.Key]) -> Counter[str]:
    totals = Counter[str]()
    for name, key in state.items():
        if name.startswith(_COUNTS):
            totals.update(json.loads(key.value))
    return totals


def _has_size(state: Mapping[str, pb.Key]) -> bool:
    """Return True if the chord is open, and Celery has reported its size."""
    return _SIZE in state and bool(state[_SIZE].value)


def _is_complete(state: Mapping[str, pb.Key]) -> bool:
    """Return True if all members have been counted as finished, including the added ones."""
    if not _has_size(state):
        return False

    counts = _sum_counts(state)
    return counts["finished"] >= int(state[_SIZE].value) + counts["added"]
