"""Checks the recorded history of a test run against z4's guarantees for tasks. The checker performs no I/O.

A request is *confirmed* if the client received a successful response. A *fault* is a failure that the test
injects, such as a crash. The invariants are:

- I1 *No task is lost.* Every task whose creation was confirmed is on every peer at the end. Every finished
  task has a reason for its state. A done task was acked, and a dead task used up its attempts or was marked
  dead by a consumer. A canceled task had a cancel request or was replaced during its last attempt, and an
  expired task has an `expire_at` in the past. If the cluster confirmed a request to ack a task, cancel it or
  mark it dead, the task's final state matches that request. A replaced task is canceled instead of dead.
- I2 *No task is fabricated.* Every delivered or stored task was requested by a client, with the same content.
- I3 *A request ID creates one task*, regardless of how often it was sent and which peer responded.
- I4 *A lease ends only once.* A lease is invalid once the cluster has confirmed a request to ack, nack or
  cancel its task or to mark it dead. A finished task is not leased again. A lease cannot be acked or nacked
  twice, or after its task has been leased again.
- I5 *No task is early.* A task is not leased before `deliver_at`, before the delay of a confirmed nack has
  elapsed, or at or after `expire_at`. This is checked with the leader's timestamps and the consumer's clock.
  A task that waits for a batch is not leased for the first time while a confirmed task of that batch is
  unfinished.
- I6 *A task has one owner at a time.* It is leased again only if the previous lease has ended. A lease ends
  if it expires (taking confirmed extensions into account), its consumer releases it, its consumer
  disconnects, or the attempt times out. The task's events record the reason. Lease tokens never repeat, and
  the attempt number increases with the token. A timeout never takes effect early. Unless there is a fault, it
  takes effect at most `Limits.order_us` late.
- I7 *Tasks are delivered in order.* The tasks that one Raft command leases to a consumer are ordered by due
  time. Across commands, first attempts start in order of due time, with a tolerance of `Limits.order_us`. A
  new task may also be overtaken for up to `Limits.order_us` after its creation was confirmed. This order
  applies within a group, and among tasks of one priority that have no group or limit key. The order across
  commands is not checked during faults (see below).
- I8 *No task is stuck.* After the last fault, every due task finishes within `Limits.patience_us`.
- I9 *SQL counts are correct.* On every peer, SQL reports the stored number of tasks in each state.
- I10 *Replicas agree.* They have the same hash and the same tasks, and every store is internally consistent.
- I11 *A unique key has one task at a time.* No task is created while an unfinished task holds its key, unless
  it replaces a running task. A create request returns a task that has the key and had not finished before the
  request. If a request replaces a task's content, the new content remains until a newer request replaces it.
  A request that identifies a task by its key affects the task that acquired the key most recently.
- I12 *Each occurrence of a schedule creates one task*, from the first occurrence to the end of the run. If a
  schedule is allowed to skip occurrences, each occurrence either creates one task or is counted once as
  skipped.
- I13 *Concurrency limits are enforced.* At most one task of a group is leased at a time. At most
  `MAX_RUNNING_PER_KEY` tasks with the same limit key are leased at a time.
- I14 *The highest priority goes first.* While a due task is waiting, tasks with a lower priority make up at
  most about one tenth of the tasks that start. The check begins `Limits.order_us` after the waiting task
  became due or its creation was confirmed, whichever is later. This invariant is not checked during faults
  (see below).
- I15 *Progress and results are durable.* Every delivery of a task, and the stored task, contain the last
  confirmed progress report. They may instead contain an unconfirmed report that could have been applied after
  it. A done task has the result that was sent with its ack.
- I16 *Dead tasks have a separate retention period.* Dead tasks are deleted according to the namespace's
  `dead_retention` setting, and done tasks according to its `retention` setting.
- I17 *A stored step never runs again, and only a valid lease stores one.* Every later delivery of a task, and
  the stored task, contain each confirmed step with its first value. A step is never confirmed after the task
  was leased again, and it never appears later than in the delivery that follows its lease.

I14 and the order across commands in I7 are not checked for a task if a fault was active at any time while the
task was waiting for delivery. A fault counts as active until `Limits.aftermath_us` after it ends.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

from tests.system.support.ledger import (
    MAX_RUNNING_PER_KEY,
    NEVER_US,
    OCCURRENCE_US,
    RETAINED_STATES,
    Canceled,
    Created,
    Delivered,
    Ending,
    Final,
    History,
    LeaseAction,
    LeaseRequest,
    Outcome,
    Step,
)
from z4sql.server.delivery.queues.levels import LOW_PRIORITY_INTERVAL
from z4sql.tasks.formats.events import MAX_EVENTS
from z4sql.tasks.formats.keys import SEQUENCE_BITS

DISCONNECT_DETAIL = "the consumer disconnected before acknowledging the task"
"""The event detail that the cluster records when it releases a disconnected consumer's lease."""
TIMED_OUT = "the attempt timed out"
"""The start of the event detail that the cluster records for an attempt timeout."""
_ENDS = {LeaseAction.ACK: "done", LeaseAction.DEAD: "dead"}


@dataclass(slots=True, frozen=True)
class Limits:
    """The checker's timing tolerances, in microseconds.

    Labels such as I6 refer to the invariants in the module docstring.

    Attributes:
        skew_us: The maximum difference between any two clocks.
        behind_us: How far the cluster's clock, which timestamps leases, may lag behind the other clocks. It
            can lag after a failover, because a new leader corrects it gradually.
        aftermath_us: How long the effects of a fault, such as broken streams, may last after the fault ends.
        order_us: How late an event may be before the checker reports it. This applies, for example, to
            timeouts (I6), the order of deliveries (I7, I14) and the tasks of schedules (I12).
        patience_us: The time within which due tasks must finish after the last fault (I8).
    """

    skew_us: int = 1_000
    behind_us: int = 50_000
    aftermath_us: int = 1_000_000
    order_us: int = 1_000_000
    patience_us: int = 20_000_000


def violations(history: History, ending: Ending, limits: Limits | None = None) -> list[str]:
    """Return a message for each violation, prefixed with the invariant's number, such as "I1"."""
    ledger = _Ledger(history, ending, limits or Limits())
    return [
        *ledger.check_losses(),
        *ledger.check_fabrications(),
        *ledger.check_request_ids(),
        *ledger.check_settlements(),
        *ledger.check_due_times(),
        *ledger.check_callbacks(),
        *ledger.check_exclusive_leases(),
        *ledger.check_events(),
        *ledger.check_order(),
        *ledger.check_liveness(),
        *ledger.check_sql_counts(),
        *ledger.check_replicas(),
        *ledger.check_unique_keys(),
        *ledger.check_unique_key_responses(),
        *ledger.check_occurrences(),
        *ledger.check_limits(),
        *ledger.check_priorities(),
        *ledger.check_changes_by_key(),
        *ledger.check_timeouts(),
        *ledger.check_skips(),
        *ledger.check_progress(),
        *ledger.check_results(),
        *ledger.check_retention(),
        *ledger.check_steps(),
    ]


class _Lane(NamedTuple):
    """The property of a task that constrains when it may start relative to other tasks.

    This is its group, its limit key, its priority, or the batch that it waits for. At most one field is set.
    """

    group: str = ""
    limit_key: str = ""
    priority: int = 0
    after_batch: str = ""


_NO_LANE = _Lane()


class _Ledger:
    """The checker of one recorded history. Its methods yield a message for each violated invariant."""

    def __init__(self, history: History, ending: Ending, limits: Limits) -> None:
        self._history = history
        self._ending = ending
        self._limits = limits
        self._requests: dict[str, list[Created]] = defaultdict(list)
        for create in history.creates:
            self._requests[create.request_id].append(create)
        self._lanes = {
            one.request_id: _Lane(one.group, one.limit_key, one.priority, one.after_batch)
            for one in history.creates
        }
        self._deliveries: dict[str, list[Delivered]] = defaultdict(list)
        for delivery in sorted(history.deliveries, key=lambda one: one.token):
            self._deliveries[delivery.task_id].append(delivery)
        self._lease_requests: dict[int, list[LeaseRequest]] = defaultdict(list)
        for lease_request in sorted(history.lease_requests, key=lambda one: one.invoked_us):
            self._lease_requests[lease_request.token].append(lease_request)
        self._disconnects = {one.consumer: one.invoked_us for one in history.disconnects}
        self._finals = {
            peer: {final.task_id: final for final in tasks} for peer, tasks in ending.tasks.items()
        }
        self._one_peer = next(iter(self._finals.values()), {})

    def _lane(self, delivery: Delivered) -> _Lane:
        return self._lanes.get(delivery.request_id, _NO_LANE)

    def check_losses(self) -> Iterator[str]:
        for create in self._history.creates:
            if create.outcome is not Outcome.OK:
                continue
            for peer, finals in self._finals.items():
                if create.task_id not in finals:
                    yield f"I1: {peer} lost {create.task_id}, acknowledged for {create.request_id}"
        requests_by_task = defaultdict(list)
        for one in self._history.lease_requests:
            requests_by_task[one.task_id].append(one)
        for task_id, final in self._one_peer.items():
            actions = {one.action for one in requests_by_task[task_id] if one.outcome is not Outcome.FAIL}
            kept = {
                _ENDS[one.action]
                for one in requests_by_task[task_id]
                if one.action in _ENDS and one.outcome is Outcome.OK
            }
            cancels = [one.outcome for one in self._history.cancels if one.may_have_canceled(final)]
            if Outcome.OK in cancels:
                kept.add("canceled")
            if final.state == "canceled" and self._was_replaced(final):
                kept.discard("dead")
            if kept - {final.state}:
                yield f"I1: {task_id} is {final.state}, and was confirmed as {', '.join(sorted(kept))}"
            if not self._explained(final, actions, bool(cancels)):
                yield f"I1: {task_id} is {final.state}, but no recorded client call explains that state"

    def _explained(self, final: Final, actions: set[LeaseAction], canceled: bool) -> bool:
        match final.state:
            case "done":
                return LeaseAction.ACK in actions
            case "dead":
                return LeaseAction.DEAD in actions or final.attempts >= self._history.max_attempts
            case "canceled":
                return canceled or self._was_replaced(final)
            case "expired":
                tries = self._requests.get(final.request_id, [])
                return any((one.expire_at_us or NEVER_US) <= self._ending.ended_us for one in tries)
            case _:
                return True

    def _was_replaced(self, final: Final) -> bool:
        """Return True if a newer task took the key of `final`, whose attempt then ended without success."""
        if not any(
            step.kind in {"nacked", "released", "lease_expired", "snoozed"} for step in final.steps[-2:]
        ):
            return False
        return any(
            later.unique_key == final.unique_key and later is not final and self._replaces(later, final)
            for later in self._one_peer.values()
            if later.unique_key and later.steps
        )

    def _replaces(self, later: Final, former: Final) -> bool:
        """Return True if a request to replace a task may have created `later` while `former` was leased."""
        is_requested = any(one.on_existing == "replace" for one in self._requests[later.request_id])
        return is_requested and former.was_leased(later.steps[0].at_us, self._applied_by_us(later))

    def check_fabrications(self) -> Iterator[str]:
        for delivery in self._history.deliveries:
            tries = self._requests.get(delivery.request_id, [])
            if not any(one.payload == delivery.payload for one in tries):
                yield f"I2: {delivery.task_id} was delivered but never requested ({delivery.request_id})"
        for peer, finals in self._finals.items():
            for final in finals.values():
                tries = self._requests.get(final.request_id, [])
                if not any(one.payload == final.payload for one in tries):
                    yield f"I2: {peer} holds {final.task_id}, but no client created it ({final.request_id})"

    def check_request_ids(self) -> Iterator[str]:
        found: dict[str, set[str]] = defaultdict(set)
        for create in self._history.creates:
            if create.outcome is Outcome.OK:
                found[create.request_id].add(create.task_id)
        for delivery in self._history.deliveries:
            found[delivery.request_id].add(delivery.task_id)
        for finals in self._finals.values():
            for final in finals.values():
                found[final.request_id].add(final.task_id)
        for request_id, task_ids in found.items():
            if len(task_ids) > 1:
                yield f"I3: {request_id} returned {', '.join(sorted(task_ids))}"

    def check_settlements(self) -> Iterator[str]:
        for task_id, deliveries in self._deliveries.items():
            for delivery in deliveries:
                ends = [
                    one
                    for one in self._lease_requests[delivery.token]
                    if one.action is not LeaseAction.EXTEND and one.outcome is Outcome.OK
                ]
                if len(ends) > 1:
                    yield f"I4: lease {delivery.token} of {task_id} was settled twice"
                name = f"lease {delivery.token} of {task_id}"
                for end in ends:
                    later = [one for one in deliveries if one.token > delivery.token]
                    if end.action in _ENDS and later:
                        yield f"I4: {name} was redelivered ({later[0].token}) after a confirmed {end.action}"
                    if any(one.received_us + self._limits.skew_us < end.invoked_us for one in later):
                        yield f"I4: {name}: {end.action} was accepted after a newer lease"
        for cancel in self._history.cancels:
            if cancel.outcome is not Outcome.OK:
                continue
            for delivery in self._deliveries.get(cancel.task_id, []):
                if delivery.leased_us > cancel.ended_us + self._limits.skew_us:
                    yield f"I4: {cancel.task_id} was leased after it was canceled"

    def check_due_times(self) -> Iterator[str]:
        skew_us = self._limits.skew_us
        for delivery in self._history.deliveries:
            tries = self._requests.get(delivery.request_id, [])
            # Any of the attempts may have created the task, so use the earliest of their due times.
            due_us = max(min((one.due_us for one in tries), default=0), delivery.task_due_us)
            leased_us = delivery.leased_us + self._limits.behind_us
            for name, at_us in (("leased", leased_us), ("received", delivery.received_us)):
                if at_us + skew_us < due_us:
                    yield f"I5: {delivery.task_id} was {name} {due_us - at_us} us before it was due"
            exact = {one.deliver_at_us for one in tries if one.tts_s <= 0}
            if tries and exact and None not in exact and delivery.task_due_us not in exact:
                yield f"I5: {delivery.task_id} has a different deliver_at than requested"
            expiries = [one.expire_at_us for one in tries if one.expire_at_us is not None]
            if expiries and delivery.leased_us >= max(expiries):
                yield f"I5: {delivery.task_id} was leased after it had expired"
        for task_id, deliveries in self._deliveries.items():
            for former, later in _pairs(deliveries):
                if later.request_id != former.request_id:
                    continue  # A replacement resets the due time and the attempt count.
                for lease_request in self._lease_requests.get(former.token, []):
                    if lease_request.action is LeaseAction.NACK and lease_request.outcome is Outcome.OK:
                        later_us = min(later.leased_us + self._limits.behind_us, later.received_us)
                        wait_us = lease_request.invoked_us + lease_request.span_us - later_us - skew_us
                        if wait_us > 0:
                            yield f"I5: {task_id} was redelivered {wait_us} us too early"

    def check_exclusive_leases(self) -> Iterator[str]:
        tokens = Counter(one.token for one in self._history.deliveries)
        for token, times in tokens.items():
            if times > 1:
                yield f"I6: lease {token} was delivered {times} times"
        for task_id, deliveries in self._deliveries.items():
            for former, later in _pairs(deliveries):
                if later.attempt <= self._count_attempts(former) and later.request_id == former.request_id:
                    yield f"I6: {task_id}: attempt {later.attempt} came after attempt {former.attempt}"
                if not self._may_follow(former, later):
                    yield (
                        f"I6: {task_id} was leased to {later.consumer} ({later.token})"
                        f" while {former.consumer} held it ({former.token})"
                    )
            final = self._one_peer.get(task_id)
            last = deliveries[-1]
            if final is None or final.request_id != last.request_id:
                continue
            if final.attempts < self._count_attempts(last):
                yield f"I6: {task_id} has {final.attempts} attempts, and was delivered at a later one"

    def _count_attempts(self, delivery: Delivered) -> int:
        """Return the lowest attempt count that the task can have after `delivery`.

        A delivery without a confirmed ack, nack or dead-letter request may not have been counted as an
        attempt.
        """
        is_settled = any(
            lease_request.action in (LeaseAction.ACK, LeaseAction.NACK, LeaseAction.DEAD)
            and lease_request.outcome is Outcome.OK
            for lease_request in self._lease_requests.get(delivery.token, [])
        )
        return delivery.attempt if is_settled else delivery.attempt - 1

    def _held_until_us(self, delivery: Delivered) -> int:
        """Return the earliest time at which the delivery's lease could have expired, given its extensions."""
        until_us = delivery.lease_until_us
        for lease_request in self._lease_requests.get(delivery.token, []):
            if lease_request.action is LeaseAction.EXTEND and lease_request.outcome is Outcome.OK:
                until_us = lease_request.invoked_us + lease_request.span_us
            elif lease_request.action is LeaseAction.EXTEND and lease_request.outcome is Outcome.UNKNOWN:
                until_us = min(until_us, lease_request.invoked_us + lease_request.span_us)
        return until_us

    def _may_follow(self, former: Delivered, later: Delivered) -> bool:
        """Return True if the `former` lease could have ended before the `later` one was granted."""
        at_us = later.leased_us + self._limits.skew_us + self._limits.behind_us
        until_us = min(self._held_until_us(former), former.leased_us + self._history.timeout_us)
        if until_us <= at_us or self._disconnects.get(former.consumer, NEVER_US) <= at_us:
            return True
        if any(
            lease_request.action is LeaseAction.NACK
            and lease_request.outcome is not Outcome.FAIL
            and lease_request.invoked_us <= at_us
            for lease_request in self._lease_requests[former.token]
        ):
            return True
        return self._has_released(former, later)

    def _has_released(self, former: Delivered, later: Delivered) -> bool:
        """Return True if the cluster may have released the lease of `former` before the delivery `later`.

        The cluster releases a lease when the consumer's stream breaks, which requires a fault between the two
        deliveries.
        """
        final = self._one_peer.get(former.task_id)
        recorded = (
            final is None
            or not final.has_all_events
            or any(
                step.kind == "nacked" and step.attempt == former.attempt and step.detail == DISCONNECT_DETAIL
                for step in final.steps
            )
        )
        return recorded and self._history.had_fault(
            former.leased_us, later.leased_us, self._limits.aftermath_us
        )

    def check_events(self) -> Iterator[str]:
        """Yield a message for each task whose stored events show a lease that ended without a cause or not at
        all.

        This is part of invariant I6: a task has one owner at a time.
        """
        for task_id, final in self._one_peer.items():
            if not final.has_all_events:
                continue
            # An attempt number is reused after an undelivered lease is released or the task is replaced.
            delivered = {
                (one.attempt, self._find_lease_time_us(final, one)): one
                for one in self._deliveries.get(task_id, [])
            }
            recorded = {(step.attempt, step.at_us) for step in final.steps if step.kind == "leased"}
            leased: Step | None = None
            """The event that started the current lease, if there is one."""
            over = ""
            for step in final.steps:
                if over and step.kind != "redriven":
                    yield f"I6: {task_id}: {step.kind} was recorded after {over}"
                if step.kind == "leased":
                    if leased:
                        within = f"within lease {leased.attempt}"
                        yield f"I6: {task_id}: lease {step.attempt} was recorded {within}"
                    leased = step
                elif step.kind in {"nacked", "released", "lease_expired", "acked"}:
                    if not leased:
                        yield f"I6: {task_id}: {step.kind} was recorded without a lease"
                    elif delivery := delivered.get((leased.attempt, leased.at_us)):
                        yield from self._end_without_reason(step.kind, step.at_us, step.detail, delivery)
                    leased = None
                if step.kind in {"acked", "dead", "canceled", "expired"}:
                    over = step.kind
                    leased = None
            for lease in delivered.keys() - recorded:
                yield f"I6: {task_id}: delivery {delivered[lease].token} (attempt {lease[0]}) is not recorded"

    def _find_lease_time_us(self, final: Final, delivery: Delivered) -> int:
        """Return the time at which the task's events should record the lease of `delivery`.

        A delivery shows that time with the current clock offset, which a new leader may have just changed.
        """
        limits = self._limits
        leased_us = delivery.leased_us
        if not self._history.had_fault(leased_us, delivery.received_us, limits.aftermath_us):
            return leased_us
        times_us = [
            step.at_us
            for step in final.steps
            if (step.kind, step.detail) == ("leased", delivery.consumer)
            and abs(step.at_us - leased_us) <= limits.order_us
        ]
        return min(times_us, key=lambda at_us: abs(at_us - leased_us), default=leased_us)

    def _end_without_reason(self, kind: str, at_us: int, detail: str, delivery: Delivered) -> Iterator[str]:
        skew_us = self._limits.skew_us + self._limits.behind_us
        requested_actions = {
            one.action
            for one in self._lease_requests.get(delivery.token, [])
            if one.outcome is not Outcome.FAIL
        }
        final = self._one_peer[delivery.task_id]
        if LeaseAction.DEAD in requested_actions and final.state == "canceled" and self._was_replaced(final):
            requested_actions.add(LeaseAction.NACK)
        name = f"I6: {delivery.task_id}: lease {delivery.token} of {delivery.consumer}"
        if kind == "lease_expired" and at_us + skew_us < self._held_until_us(delivery):
            yield f"{name} was ended {self._held_until_us(delivery) - at_us} us before its time"
        elif kind == "nacked" and detail.startswith(TIMED_OUT):
            if at_us + skew_us < delivery.leased_us + self._history.timeout_us:
                yield f"{name} timed out after only {at_us - delivery.leased_us} us"
        elif kind == "released":
            yield f"{name} was released as undelivered, although it was delivered"
        elif kind == "acked" and LeaseAction.ACK not in requested_actions:
            yield f"{name} was recorded as acknowledged, but no consumer sent an ack"
        elif kind == "nacked" and detail != DISCONNECT_DETAIL and LeaseAction.NACK not in requested_actions:
            yield f"{name} was recorded as nacked, but no consumer sent a nack"
        elif kind == "nacked" and detail == DISCONNECT_DETAIL:
            left = self._disconnects.get(delivery.consumer, NEVER_US) <= at_us + skew_us
            if not left and not self._history.had_fault(delivery.leased_us, at_us, self._limits.aftermath_us):
                yield f"{name} was released, but its consumer had not disconnected"

    def check_callbacks(self) -> Iterator[str]:
        members = [one for one in self._history.creates if one.batch and one.outcome is Outcome.OK]
        for callback in self._one_peer.values():
            batch = self._lanes.get(callback.request_id, _NO_LANE).after_batch
            leases_us = [step.at_us for step in callback.steps if step.kind == "leased"]
            if not (batch and leases_us and callback.has_all_events):
                continue
            for member in members:
                final = self._one_peer.get(member.task_id)
                is_known = member.batch == batch and member.ended_us + self._limits.skew_us < leases_us[0]
                if is_known and final is not None and final.steps and final.finished_us > leases_us[0]:
                    yield f"I5: {callback.task_id} was leased before {member.task_id} of {batch} finished"

    def _is_first_try(self, delivery: Delivered) -> bool:
        """Return True if `delivery` is the first delivery of its task.

        The attempt number does not show this, because a redelivery after a lost lease can also be attempt 1.
        """
        final = self._one_peer.get(delivery.task_id)
        steps = final.steps if final else []
        was_lost = any(
            step.kind in {"nacked", "lease_expired"} and step.at_us <= delivery.leased_us for step in steps
        )
        # The events that were dropped from a long history may include a lost lease.
        was_lost |= len(steps) >= MAX_EVENTS
        is_repeated = any(
            earlier.token < delivery.token and earlier.request_id == delivery.request_id
            for earlier in self._deliveries[delivery.task_id]
        )
        return delivery.attempt == 1 and not was_lost and not is_repeated

    def check_order(self) -> Iterator[str]:
        # A log entry may contain several commands, each with its own timestamp.
        commands: dict[tuple[int, str, int], list[Delivered]] = defaultdict(list)
        for delivery in self._history.deliveries:
            if self._is_first_try(delivery) and self._lane(delivery) == _NO_LANE:
                entry = delivery.token >> SEQUENCE_BITS
                commands[entry, delivery.consumer, delivery.leased_us].append(delivery)
        for together in commands.values():
            together.sort(key=lambda one: one.token)
            for former, later in zip(together, together[1:], strict=False):
                if later.task_due_us < former.task_due_us:
                    yield f"I7: {former.task_id} was leased before {later.task_id}, which was due earlier"
        yield from self._overtaken()

    def _overtaken(self) -> Iterator[str]:
        """Yield a message for each task that was first delivered before a task that was due much earlier.

        Such a delivery violates invariant I7: tasks are delivered in order.
        """
        order_us = self._limits.order_us
        confirmed_us = {
            one.task_id: one.ended_us for one in self._history.creates if one.outcome is Outcome.OK
        }
        fresh = sorted(
            (
                one
                for one in self._history.deliveries
                if self._is_first_try(one)
                and one.task_id in confirmed_us
                and not (self._lane(one).limit_key or self._lane(one).after_batch)
            ),
            key=lambda one: one.leased_us,
        )
        for position, former in enumerate(fresh):
            for later in fresh[position + 1 :]:
                waited = later.task_due_us + order_us < former.task_due_us
                known = confirmed_us[later.task_id] + order_us < former.leased_us
                is_clearly_later = later.leased_us > former.leased_us + order_us
                if (
                    waited
                    and known
                    and is_clearly_later
                    and self._lane(former) == self._lane(later)
                    and not self._history.had_fault(
                        later.task_due_us, later.leased_us, self._limits.aftermath_us
                    )
                ):
                    yield f"I7: {former.task_id} overtook {later.task_id}, which was due long before"

    def check_liveness(self) -> Iterator[str]:
        until_us = self._ending.ended_us
        if self._history.faults_ended_us + self._limits.patience_us <= until_us:
            until_us -= self._limits.patience_us
        for task_id, final in self._one_peer.items():
            due_us = final.due_us if final.next_attempt_us is None else final.next_attempt_us
            if not final.is_finished and due_us <= until_us:
                late_us = self._ending.ended_us - due_us
                yield f"I8: {task_id} is still {final.state}, and was due {late_us} us ago"

    def check_sql_counts(self) -> Iterator[str]:
        for peer, finals in self._finals.items():
            stored = Counter(final.state for final in finals.values())
            counted = Counter(self._ending.counts.get(peer, {}))
            if stored != counted:
                yield f"I9: {peer} counts {dict(counted)} by SQL and holds {dict(stored)}"

    def check_replicas(self) -> Iterator[str]:
        if len(set(self._ending.hashes.values())) > 1 or set(self._ending.hashes) != set(self._finals):
            yield f"I10: the peers' states differ: {self._ending.hashes}"
        for peer, finals in self._finals.items():
            if finals != self._one_peer:
                every = finals.keys() | self._one_peer.keys()
                different = {key for key in every if finals.get(key) != self._one_peer.get(key)}
                yield f"I10: {peer} holds other tasks: {sorted(different)[:5]}"
        for peer, found in self._ending.audits.items():
            for difference in found:
                yield f"I10: {peer}: {difference}"

    def _applied_by_us(self, task: Final) -> int:
        """Return an upper bound for the time at which `task` was actually created.

        The task's own creation timestamp can be too early. The leader assigns it when the request arrives,
        but may propose other commands before it proposes the request. The task certainly existed once a
        create request returned it, or once its next event was recorded. The result is the earlier of those
        times.
        """
        responses_us = [one.ended_us for one in self._history.creates if one.task_id == task.task_id]
        return min([NEVER_US, *responses_us, *(step.at_us for step in task.steps[1:])])

    def check_unique_keys(self) -> Iterator[str]:
        """Yield a message for each task that was created while another task held its unique key (invariant
        I11).
        """
        slack_us = self._limits.skew_us + self._limits.behind_us
        by_key: dict[str, list[Final]] = defaultdict(list)
        for final in self._one_peer.values():
            if final.unique_key and final.steps:
                by_key[final.unique_key].append(final)
        for key, tasks in by_key.items():
            # The most recently created task holds the key.
            for former, later in pairwise(sorted(tasks, key=lambda one: one.steps[0].at_us)):
                created_us = later.steps[0].at_us
                applied_us = self._applied_by_us(later)
                is_replacement = self._replaces(later, former)
                if former.finished_us > max(created_us + slack_us, applied_us) and not is_replacement:
                    yield f"I11: {later.task_id} was created while {former.task_id} held {key}"

    def check_unique_key_responses(self) -> Iterator[str]:
        """Yield a message for each request with a unique key that had the wrong result (invariant I11).

        Either the request returned the wrong task, or the content that it should have stored in an existing
        task was lost.
        """
        slack_us = self._limits.skew_us + self._limits.behind_us
        for create in self._history.creates:
            final = self._one_peer.get(create.task_id)
            if not create.unique_key or final is None:
                continue
            name = f"I11: {create.request_id} returned {create.task_id}"
            # A retry returns the result of the first attempt that was applied.
            requested_us = min(one.invoked_us for one in self._requests[create.request_id])
            if final.unique_key != create.unique_key:
                yield f"{name}, which does not have the key {create.unique_key}"
            if final.finished_us + slack_us < requested_us:
                yield f"{name}, which had finished"
            newest_us = max((one.ended_us for one in self._requests[final.request_id]), default=0)
            if create.outcome is Outcome.OK and create.on_existing == "replace" and newest_us < requested_us:
                yield f"{name}, which still has the content of {final.request_id}"

    def check_occurrences(self) -> Iterator[str]:
        for peer in self._finals:
            found = self._ending.occurrences.get(peer, [])
            until_us = max([self._ending.ended_us - self._limits.order_us, *found])
            times = Counter(range(self._history.first_occurrence_us, until_us + 1, OCCURRENCE_US))
            if missing := times - Counter(found):
                yield f"I12: {peer} has no task for the occurrences {sorted(missing)[:5]}"
            if further := Counter(found) - times:
                yield f"I12: {peer} has further tasks for the occurrences {sorted(further)[:5]}"

    def check_limits(self) -> Iterator[str]:
        by_lane: dict[_Lane, list[Delivered]] = defaultdict(list)
        for delivery in sorted(self._history.deliveries, key=lambda one: one.token):
            by_lane[self._lane(delivery)].append(delivery)
        for lane, deliveries in by_lane.items():
            name = lane.group or lane.limit_key
            if not name:
                continue
            max_concurrency = 1 if lane.group else MAX_RUNNING_PER_KEY
            for position, later in enumerate(deliveries):
                running = [one.token for one in deliveries[:position] if not self._has_freed_slot(one, later)]
                if len(running) >= max_concurrency:
                    yield f"I13: {later.task_id} was leased ({later.token}) along with {running} of {name}"

    def check_priorities(self) -> Iterator[str]:
        order_us = self._limits.order_us
        confirmed_us = {
            one.task_id: one.ended_us for one in self._history.creates if one.outcome is Outcome.OK
        }
        starts = self._history.deliveries
        for late in starts:
            priority = self._lane(late).priority
            if not priority or not self._is_first_try(late) or late.task_id not in confirmed_us:
                continue
            from_us = max(late.task_due_us, confirmed_us[late.task_id]) + order_us
            meanwhile = [one for one in starts if from_us < one.leased_us < late.leased_us - order_us]
            lower = sum(self._lane(one).priority < priority for one in meanwhile)
            # A new leader resets its count of starts, and leases that are in flight may be rejected.
            if lower > len(meanwhile) / LOW_PRIORITY_INTERVAL + 2 and not self._history.had_fault(
                from_us, late.leased_us, self._limits.aftermath_us
            ):
                yield f"I14: {late.task_id} waited, and {lower} of {len(meanwhile)} starts had less priority"

    def check_changes_by_key(self) -> Iterator[str]:
        slack_us = self._limits.skew_us + self._limits.behind_us
        for cancel in self._history.cancels:
            if not cancel.unique_key or cancel.outcome is Outcome.UNKNOWN:
                continue
            holders = [one for one in self._one_peer.values() if one.unique_key == cancel.unique_key]
            holders = sorted((one for one in holders if one.steps), key=lambda one: one.steps[0].at_us)
            earlier = [one for one in holders if self._applied_by_us(one) + slack_us < cancel.invoked_us]
            # If a task was created before the cancel call, so were all earlier holders of the key, even those
            # that have no response or later event to prove it.
            earlier = holders[: holders.index(earlier[-1]) + 1] if earlier else []
            # These tasks may have held the key at some time during the call.
            candidates = earlier[-1:] + [
                one for one in holders[len(earlier) :] if one.steps[0].at_us <= cancel.ended_us + slack_us
            ]
            if cancel.outcome is Outcome.OK:
                if cancel.task_id not in {one.task_id for one in candidates}:
                    yield f"I11: {cancel.task_id} was canceled by {cancel.unique_key}, which it did not hold"
            elif earlier and all(one.finished_us > cancel.ended_us + slack_us for one in candidates):
                yield f"I11: a cancel by {cancel.unique_key} failed while {earlier[-1].task_id} held it"

    def check_timeouts(self) -> Iterator[str]:
        for delivery in self._history.deliveries:
            latest_us = delivery.received_us + self._history.timeout_us + self._limits.order_us
            for lease_request in self._lease_requests.get(delivery.token, []):
                is_late = lease_request.outcome is Outcome.OK and lease_request.invoked_us > latest_us
                if is_late and not self._history.had_fault(
                    delivery.leased_us, lease_request.invoked_us, self._limits.aftermath_us
                ):
                    yield f"I6: lease {delivery.token} accepted a late {lease_request.action}"

    def check_skips(self) -> Iterator[str]:
        first_us = self._history.first_skippable_us
        for peer, skips in self._ending.skips.items():
            until_us = max(skips.last_us, self._ending.ended_us - self._limits.order_us - OCCURRENCE_US)
            occurrences = len(range(first_us, until_us + 1, OCCURRENCE_US))
            if skips.created + skips.skipped != occurrences:
                yield f"I12: {peer} has {skips} for {occurrences} occurrences"

    def check_progress(self) -> Iterator[str]:
        for delivery in self._history.deliveries:
            allowed = self._list_possible_progress(delivery, delivery.token)
            if delivery.progress not in allowed:
                yield f"I15: lease {delivery.token} has the progress {delivery.progress!r}, not {allowed}"
        for final in self._one_peer.values():
            allowed = self._list_possible_progress(final, NEVER_US)
            if final.progress not in allowed:
                yield f"I15: {final.task_id} has the progress {final.progress!r}, not {allowed}"

    def _list_possible_progress(self, task: Delivered | Final, before_token: int) -> list[str]:
        """Return the values that a task's progress can have after the leases before `before_token`."""
        possible = [""]
        for delivery in self._deliveries.get(task.task_id, []):
            # A replacement has another request ID, and starts without progress.
            if delivery.token >= before_token or delivery.request_id != task.request_id:
                continue
            reports = [one for one in self._lease_requests.get(delivery.token, []) if one.progress]
            if confirmed := [one.progress for one in reports if one.outcome is Outcome.OK]:
                possible = confirmed[-1:]
            # A report is resent after a fault. One copy can be applied late, or before another is rejected.
            possible += [
                one.progress
                for one in reports
                if one.outcome is Outcome.UNKNOWN
                or self._history.had_fault(one.invoked_us, one.ended_us, self._limits.aftermath_us)
                and (one.outcome is Outcome.FAIL or one.ended_us - one.invoked_us > self._limits.order_us)
            ]
        return possible

    def check_steps(self) -> Iterator[str]:
        for task_id, deliveries in self._deliveries.items():
            final = [self._one_peer[task_id]] if task_id in self._one_peer else []
            for position, delivery in enumerate(deliveries):
                later = deliveries[position + 1 :]
                # A replacement has another request ID, and starts without steps.
                later_views: list[Delivered | Final] = [*later, *final]
                views = [one for one in later_views if one.request_id == delivery.request_id]
                for view in views:
                    if not delivery.stored_steps.items() <= view.stored_steps.items():
                        yield f"I17: {task_id} lost or changed a step after lease {delivery.token}"
                for request in self._lease_requests.get(delivery.token, []):
                    if not request.step:
                        continue
                    name = f"{request.step} of lease {delivery.token} of {task_id}"
                    seen = [one.stored_steps.get(request.step) == str(delivery.token) for one in views]
                    if request.outcome is Outcome.OK and not all(seen):
                        yield f"I17: {name} was confirmed, but a later attempt would run it again"
                    is_late = any(
                        one.received_us + self._limits.skew_us < request.invoked_us for one in later
                    )
                    if (any(seen) and not seen[0]) or (
                        is_late and (any(seen) or request.outcome is Outcome.OK)
                    ):
                        yield f"I17: {name} was stored after a newer lease"

    def check_results(self) -> Iterator[str]:
        for task_id, final in self._one_peer.items():
            acks = [
                lease_request
                for delivery in self._deliveries.get(task_id, [])
                for lease_request in self._lease_requests.get(delivery.token, [])
                if lease_request.action is LeaseAction.ACK and lease_request.outcome is not Outcome.FAIL
            ]
            acks = [one for one in acks if one.outcome is Outcome.OK] or acks
            allowed = [one.result for one in acks] if final.state == "done" else [""]
            if final.result not in allowed:
                yield f"I15: {task_id} has the result {final.result!r}, not {allowed}"

    def check_retention(self) -> Iterator[str]:
        for peer, task_ids in self._ending.retained.items():
            for task in self._history.finishes:
                is_stored = task.task_id in task_ids
                if is_stored != (task.state == RETAINED_STATES[task.namespace]):
                    fate = "retained" if is_stored else "deleted"
                    yield f"I16: {peer} {fate} {task}"

    def _has_freed_slot(self, former: Delivered, later: Delivered) -> bool:
        """Return True if the lease of `former` could have ended before the delivery `later` started.

        The two deliveries may belong to different tasks.
        """
        at_us = later.leased_us + self._limits.skew_us + self._limits.behind_us
        ends: list[LeaseRequest | Canceled] = [
            lease_request
            for lease_request in self._lease_requests[former.token]
            if lease_request.action in _ENDS
        ]
        if final := self._one_peer.get(former.task_id):
            ends += [one for one in self._history.cancels if one.may_have_canceled(final)]
        ended = any(one.outcome is not Outcome.FAIL and one.invoked_us <= at_us for one in ends)
        return ended or self._may_follow(former, later)


def _pairs(deliveries: list[Delivered]) -> Iterator[tuple[Delivered, Delivered]]:
    """Yield every (earlier, later) pair from the ordered deliveries of one task."""
    for position, former in enumerate(deliveries):
        for later in deliveries[position + 1 :]:
            yield former, later
