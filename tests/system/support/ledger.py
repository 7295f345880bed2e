"""Data model for a test history: the clients' operations, their results and the final state.

Timestamps are in microseconds on the test harness's wall clock, unless they are documented as coming from the
leader. A request that received no response has the outcome UNKNOWN, and its end time is when the caller gave
up.
"""

import hashlib
import itertools
import json
import time
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from pathlib import Path

from z4sql.client import OnExisting
from z4sql.tasks.formats.events import MAX_EVENTS

NEVER_US = 1 << 62
"""A timestamp in the far future, used as the end time of anything that has not ended."""
OCCURRENCE_US = 1_000_000
"""The interval, in microseconds, of the recurring schedule that creates tasks throughout a test run."""
MAX_RUNNING_PER_KEY = 2
"""The maximum number of tasks with the same limit key that may run concurrently."""
RETAINED_STATES = {"retains_dead": "dead", "retains_done": "done"}
"""The namespaces that test retention. Each retains the tasks in one state, and soon deletes the others."""
_FINISHED = {"done", "dead", "canceled", "expired"}


class Outcome(StrEnum):
    OK = "ok"
    FAIL = "fail"
    """The request definitely had no effect."""
    UNKNOWN = "unknown"


class LeaseAction(StrEnum):
    """An operation that a consumer performs on a lease."""

    ACK = "ack"
    NACK = "nack"
    DEAD = "dead"
    EXTEND = "extend"


@dataclass(slots=True)
class Created:
    """One attempt to create a task. Several attempts may have the same `request_id`.

    The task is due immediately if `deliver_at_us` is None and `tts_s` is 0. `task_id` identifies the created
    task, or the existing task that holds the unique key.
    """

    request_id: str
    payload: str
    deliver_at_us: int | None
    tts_s: int
    expire_at_us: int | None
    invoked_us: int
    ended_us: int = NEVER_US
    outcome: Outcome = Outcome.UNKNOWN
    task_id: str = ""
    unique_key: str = ""
    on_existing: OnExisting = "skip"
    group: str = ""
    limit_key: str = ""
    priority: int = 0
    """The task's priority. Set only for tasks without a group or a limit key."""
    batch: str = ""
    after_batch: str = ""

    @property
    def due_us(self) -> int:
        """Return the earliest possible due time of the task that this request creates, in microseconds."""
        if self.tts_s > 0:
            return self.invoked_us + self.tts_s * 1_000_000
        return self.invoked_us if self.deliver_at_us is None else self.deliver_at_us


@dataclass(slots=True)
class Delivered:
    """The record of one delivery of a task to a consumer.

    The timestamps `leased_us`, `lease_until_us` and `task_due_us` (the task's `deliver_at`) were set by the
    leader, not by the test.
    """

    consumer: str
    task_id: str
    request_id: str
    payload: str
    token: int
    attempt: int
    received_us: int
    leased_us: int
    lease_until_us: int
    task_due_us: int
    progress: str = ""
    stored_steps: dict[str, str] = field(default_factory=dict)


@dataclass(slots=True)
class LeaseRequest:
    """An ack, nack, dead-letter request or lease extension that a consumer sent, with its outcome.

    `span_us` is the retry delay of a nack, or the duration of an extension. `progress` is the report of an
    extension, and `result` is the digest of an ack's result. `step` is the name of the step that an extension
    stores, whose value is the lease token.
    """

    consumer: str
    task_id: str
    token: int
    action: LeaseAction
    invoked_us: int
    span_us: int = 0
    ended_us: int = NEVER_US
    outcome: Outcome = Outcome.UNKNOWN
    progress: str = ""
    result: str = ""
    step: str = ""


@dataclass(slots=True)
class Canceled:
    """A cancellation. If it selects its task by `unique_key`, `task_id` is known only after a success."""

    task_id: str
    invoked_us: int
    ended_us: int = NEVER_US
    outcome: Outcome = Outcome.UNKNOWN
    unique_key: str = ""

    def may_have_canceled(self, task: Final) -> bool:
        """Return True if this request canceled `task`, or could have."""
        is_selected = self.task_id == task.task_id if self.task_id else self.unique_key == task.unique_key
        return is_selected and self.outcome is not Outcome.FAIL


@dataclass(slots=True)
class Finished:
    """A task in a namespace of `RETAINED_STATES` that was confirmed to be done or dead."""

    namespace: str
    task_id: str
    state: str


@dataclass(slots=True)
class Skips:
    """One peer's account of the schedule that skips occurrences, up to its occurrence at `last_us`."""

    last_us: int
    created: int
    skipped: int


@dataclass(slots=True)
class Disconnect:
    """The record of a consumer that disconnected without acking or nacking its remaining tasks."""

    consumer: str
    invoked_us: int


@dataclass(slots=True)
class Fault:
    """An injected fault. `ended_us` is the time when all peers were responding again."""

    name: str
    started_us: int
    ended_us: int = NEVER_US


@dataclass(slots=True)
class Step:
    """One event in a task's lifecycle, as recorded by the cluster."""

    kind: str
    at_us: int
    attempt: int
    detail: str


@dataclass(slots=True)
class Final:
    """A task as stored on one peer at the end of a run.

    `steps` holds its events, oldest first. It may be empty, or lack older events of a long history.
    """

    task_id: str
    request_id: str
    payload: str
    state: str
    attempts: int
    due_us: int
    next_attempt_us: int | None
    steps: list[Step] = field(default_factory=list)
    unique_key: str = ""
    progress: str = ""
    result: str = ""
    """The digest of the result."""
    stored_steps: dict[str, str] = field(default_factory=dict)

    @property
    def is_finished(self) -> bool:
        return self.state in _FINISHED

    @property
    def finished_us(self) -> int:
        """Return the time when the task finished, or `NEVER_US` if it is unfinished or has no events."""
        return self.steps[-1].at_us if self.is_finished and self.steps else NEVER_US

    @property
    def has_all_events(self) -> bool:
        """Return True if `steps` contains all events of the task.

        For a task with many events, the cluster retains only the first event and the newest ones.
        """
        return 0 < len(self.steps) < MAX_EVENTS

    def was_leased(self, from_us: int, to_us: int) -> bool:
        """Return True if the task may have been under a lease at any time from `from_us` to `to_us`.

        The cluster stores a limited number of events per task. If the events that would show the task's state
        at `from_us` were dropped, the result is True.
        """
        before = [step.kind for step in self.steps if step.at_us < from_us]
        candidates = before[-1:] + [step.kind for step in self.steps if from_us <= step.at_us <= to_us]
        is_unknown = len(before) == 1 and not self.has_all_events
        return is_unknown or not {"leased", "extended"}.isdisjoint(candidates)


@dataclass(slots=True)
class Ending:
    """The state of the cluster after all activity has stopped.

    Attributes:
        ended_us: The time when the state was collected.
        tasks: The tasks on each peer.
        counts: The number of tasks in each state, as reported by each peer's SQL server.
        hashes: The hash of each peer's state, all taken at the same log index.
        audits: The inconsistencies found in the store of each stopped peer.
        occurrences: The due times of the tasks that the schedule created, for each peer.
        retained: The IDs of the tasks in the namespaces of `RETAINED_STATES`, for each peer.
        skips: The counters of the schedule that skips occurrences, for each peer.
    """

    ended_us: int
    tasks: dict[str, list[Final]]
    counts: dict[str, dict[str, int]]
    hashes: dict[str, str]
    audits: dict[str, list[str]]
    occurrences: dict[str, list[int]]
    retained: dict[str, list[str]] = field(default_factory=dict)
    skips: dict[str, Skips] = field(default_factory=dict)


@dataclass(slots=True)
class History:
    """All client operations and injected faults of one test run.

    A run has two recurring schedules. The first creates a task for every occurrence. The second may skip an
    occurrence if its previous task has not finished.

    Attributes:
        max_attempts: The namespace's maximum number of attempts per task.
        faults_ended_us: The time when the last fault ended.
        first_occurrence_us: The time at which the first schedule starts, or `NEVER_US` if the cluster does
            not support schedules.
        first_skippable_us: The time at which the second schedule starts, or `NEVER_US` if the cluster does
            not count skipped occurrences.
        timeout_us: The namespace's attempt timeout, or `NEVER_US` if the cluster does not support timeouts.
    """

    max_attempts: int
    creates: list[Created] = field(default_factory=list)
    deliveries: list[Delivered] = field(default_factory=list)
    lease_requests: list[LeaseRequest] = field(default_factory=list)
    cancels: list[Canceled] = field(default_factory=list)
    disconnects: list[Disconnect] = field(default_factory=list)
    faults: list[Fault] = field(default_factory=list)
    faults_ended_us: int = NEVER_US
    first_occurrence_us: int = NEVER_US
    first_skippable_us: int = NEVER_US
    timeout_us: int = NEVER_US
    finishes: list[Finished] = field(default_factory=list)

    def had_fault(self, from_us: int, to_us: int, aftermath_us: int) -> bool:
        """Return True if a fault was active at any time from `from_us` to `to_us`.

        Each fault counts as active for another `aftermath_us` microseconds after it ended.
        """
        return any(one.started_us <= to_us and from_us <= one.ended_us + aftermath_us for one in self.faults)

    def save(self, path: Path, ending: Ending | None) -> None:
        """Write the history and the final state to `path` as JSON, for manual inspection."""
        path.write_text(json.dumps({"history": asdict(self), "ending": ending and asdict(ending)}, indent=1))

    def summary(self) -> str:
        """Return a one-line summary with the operation counts and the names of the faults."""
        actions = [
            f"{count} {name}" for name, count in _count_names(one.action.value for one in self.lease_requests)
        ]
        outcomes = [
            f"{name} {count}"
            for name, count in _count_names(one.outcome.value for one in self.lease_requests)
        ]
        creates = [
            f"{name} {count}" for name, count in _count_names(one.outcome.value for one in self.creates)
        ]
        redeliveries = len(self.deliveries) - len({one.task_id for one in self.deliveries})
        return (
            f"{len(self.creates)} creates ({', '.join(creates)}), "
            f"{len(self.deliveries)} deliveries ({redeliveries} repeated), "
            f"{', '.join(actions)} ({', '.join(outcomes)}), "
            f"{sum(bool(one.progress) for one in self.deliveries)} deliveries with progress, "
            f"{sum(bool(one.stored_steps) for one in self.deliveries)} with steps, "
            f"{sum(one.outcome is Outcome.FAIL for one in self.lease_requests if one.step)} late steps, "
            f"{sum(bool(one.result) for one in self.lease_requests)} results, "
            f"{len(self.cancels)} cancels ({sum(bool(one.unique_key) for one in self.cancels)} by key), "
            f"{len(self.finishes)} retention checks, {len(self.disconnects)} disconnects, "
            f"faults: {', '.join(one.name for one in self.faults)}"
        )


def digest_result(result: bytes) -> str:
    """Return a short string that identifies a result, or an empty string if there is no result."""
    return f"{len(result)} bytes {hashlib.sha256(result).hexdigest()[:16]}" if result else ""


def now_us() -> int:
    return time.time_ns() // 1000


def _count_names(names: Iterable[str]) -> list[tuple[str, int]]:
    return [(name, len(list(group))) for name, group in itertools.groupby(sorted(names))]
