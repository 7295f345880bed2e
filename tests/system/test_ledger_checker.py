"""Tests that the history checker accepts a valid history and identifies each injected violation."""

import copy
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace

import pytest

from tests.system.support.ledger import (
    Canceled,
    Created,
    Delivered,
    Disconnect,
    Ending,
    Fault,
    Final,
    Finished,
    History,
    LeaseAction,
    LeaseRequest,
    Outcome,
    Skips,
    Step,
)
from tests.system.support.ledger_checks import DISCONNECT_DETAIL, TIMED_OUT, Limits, violations
from z4sql.tasks.formats.events import MAX_EVENTS

S = 1_000_000
T0 = 1_700_000_000 * S
LIMITS = Limits(skew_us=1_000, behind_us=0, aftermath_us=2 * S, order_us=S, patience_us=10 * S)


@dataclass
class Case:
    history: History
    ending: Ending

    @property
    def found(self) -> list[str]:
        return violations(self.history, self.ending, LIMITS)

    def finals(self, task_id: str) -> list[Final]:
        """Return the task's final record from every peer."""
        return [one for tasks in self.ending.tasks.values() for one in tasks if one.task_id == task_id]

    def add_everywhere(self, final: Final) -> None:
        for peer, tasks in self.ending.tasks.items():
            tasks.append(copy.deepcopy(final))
            self.ending.counts[peer][final.state] = self.ending.counts[peer].get(final.state, 0) + 1

    def run(
        self,
        name: str,
        token: int,
        due_s: float,
        leased_s: float,
        acked_s: float,
        *,
        group: str = "",
        limit_key: str = "",
        priority: int = 0,
    ) -> None:
        """Add a task that is created, leased and acked on its first attempt."""
        self.history.creates.append(
            replace(created(name, due_s), group=group, limit_key=limit_key, priority=priority)
        )
        self.history.deliveries.append(delivered(name, token, due_s, leased_s, 1))
        self.history.lease_requests.append(lease_request(name, token, LeaseAction.ACK, acked_s))
        steps = (("leased", leased_s, 1, "a"), ("acked", acked_s + 0.01, 1, ""))
        self.add_everywhere(final(name, due_s, "done", 1, *steps))

    def drop(self, task_id: str) -> None:
        """Remove a task from every peer and from the SQL counts."""
        for peer, tasks in self.ending.tasks.items():
            (gone,) = [one for one in tasks if one.task_id == task_id]
            tasks.remove(gone)
            self.ending.counts[peer][gone.state] -= 1
            if not self.ending.counts[peer][gone.state]:
                del self.ending.counts[peer][gone.state]

    def become(self, task_id: str, state: str) -> None:
        """Set a task's final state on every peer, and clear its events."""
        for peer in self.ending.tasks:
            counts = self.ending.counts[peer]
            (final,) = [one for one in self.ending.tasks[peer] if one.task_id == task_id]
            counts[final.state] -= 1
            if not counts[final.state]:
                del counts[final.state]
            counts[state] = counts.get(state, 0) + 1
            final.state, final.steps = state, []


def at(seconds: float) -> int:
    return T0 + round(seconds * S)


def created(name: str, due_s: float, *, requested_s: float = 0.0, expire_s: float | None = None) -> Created:
    return Created(
        request_id=f"r-{name}",
        payload=f"p-{name}",
        deliver_at_us=at(due_s),
        tts_s=0,
        expire_at_us=None if expire_s is None else at(expire_s),
        invoked_us=at(requested_s),
        ended_us=at(requested_s + 0.1),
        outcome=Outcome.OK,
        task_id=name,
    )


def delivered(
    name: str, token: int, due_s: float, leased_s: float, attempt: int, consumer_name: str = "a"
) -> Delivered:
    return Delivered(
        consumer=consumer_name,
        task_id=name,
        request_id=f"r-{name}",
        payload=f"p-{name}",
        token=token,
        attempt=attempt,
        received_us=at(leased_s + 0.01),
        leased_us=at(leased_s),
        lease_until_us=at(leased_s + 2),
        task_due_us=at(due_s),
    )


def lease_request(
    name: str, token: int, action: LeaseAction, at_s: float, *, span_s: float = 0.0, consumer_name: str = "a"
) -> LeaseRequest:
    return LeaseRequest(
        consumer_name, name, token, action, at(at_s), round(span_s * S), at(at_s + 0.05), Outcome.OK
    )


def final(name: str, due_s: float, state: str, attempts: int, *steps: tuple[str, float, int, str]) -> Final:
    return Final(
        task_id=name,
        request_id=f"r-{name}",
        payload=f"p-{name}",
        state=state,
        attempts=attempts,
        due_us=at(due_s),
        next_attempt_us=None,
        steps=[Step("created", at(0), 0, ""), *(Step(kind, at(s), n, text) for kind, s, n, text in steps)],
    )


def with_unique_key(create: Created, on_existing: str, task_id: str = "") -> Created:
    """Return a copy of the request `create` that uses the unique key "k".

    If `task_id` is given, the request is recorded as having returned that existing task.
    """
    task_id = task_id or create.task_id
    return replace(create, unique_key="k", on_existing=on_existing, task_id=task_id)


def with_creation_time(final: Final, at_s: float) -> Final:
    """Return a copy of the task record `final` that has a unique key and the creation time `at_s`."""
    return replace(final, unique_key="k", steps=[Step("created", at(at_s), 0, ""), *final.steps[1:]])


def token(index: int, ordinal: int = 0) -> int:
    return index << 20 | ordinal


def good() -> Case:
    """Build a valid history that has one task for each possible course of a task's life.

    Consumers a and b stay connected, and consumer c disconnects.
    """
    history = History(max_attempts=5)
    for name, due_s in (("plain", 1), ("beside", 1), ("again", 1), ("slow", 1), ("held", 1), ("poison", 1)):
        history.creates.append(created(name, due_s))
    history.creates += [
        created("known", 0.95),
        created("new", 0.9, requested_s=0.85),
        created("left", 1),
        created("broken", 20),
        created("stopped", 30),
        created("stale", 1, expire_s=3),
        # These share a unique key. The second replaces a running task, and the third replaces one that is
        # waiting for a retry.
        with_unique_key(created("runs", 2), "replace"),
        with_unique_key(created("beside it", 2.2, requested_s=2.1), "replace"),
        with_unique_key(created("newest", 3, requested_s=2.5), "replace", "beside it"),
        with_unique_key(created("too many", 3, requested_s=2.7), "skip", "beside it"),
        replace(
            with_unique_key(created("refused", 3, requested_s=2.8), "refuse", "beside it"),
            outcome=Outcome.FAIL,
        ),
        with_unique_key(created("next", 5, requested_s=4), "skip"),
    ]
    # A retry with the same request ID, whose response was lost.
    history.creates.append(
        replace(created("plain", 1), invoked_us=at(0.2), outcome=Outcome.UNKNOWN, task_id="")
    )
    history.deliveries = [
        delivered("plain", token(10), 1, 1.0, 1),
        delivered("beside", token(10, 1), 1, 1.0, 1),
        # Two commands in one log entry. The second task was created after the first was selected.
        delivered("known", token(9), 0.95, 0.98, 1),
        delivered("new", token(9, 1), 0.9, 0.99, 1),
        delivered("again", token(11), 1, 1.1, 1),
        delivered("again", token(30), 1, 2.0, 2, "b"),
        delivered("slow", token(12), 1, 1.1, 1),
        delivered("slow", token(31), 1, 3.2, 2, "b"),
        delivered("held", token(13), 1, 1.1, 1),
        delivered("poison", token(14), 1, 1.1, 1, "b"),
        delivered("left", token(15), 1, 1.1, 1, "c"),
        delivered("left", token(20), 1, 1.5, 2, "b"),
        delivered("broken", token(40), 20, 20.0, 1),
        delivered("broken", token(41), 20, 20.5, 2, "b"),
        delivered("runs", token(32), 2, 2.0, 1),
        delivered("beside it", token(33), 2.2, 2.2, 1),
        replace(delivered("newest", token(34), 3, 3.0, 1, "b"), task_id="beside it"),
        delivered("next", token(35), 5, 5.0, 1),
    ]
    history.lease_requests = [
        lease_request("plain", token(10), LeaseAction.ACK, 1.2),
        lease_request("known", token(9), LeaseAction.ACK, 1.2),
        lease_request("new", token(9, 1), LeaseAction.ACK, 1.2),
        lease_request("beside", token(10, 1), LeaseAction.ACK, 1.2),
        lease_request("again", token(11), LeaseAction.NACK, 1.2, span_s=0.5),
        lease_request("again", token(30), LeaseAction.ACK, 2.2, consumer_name="b"),
        replace(lease_request("slow", token(12), LeaseAction.ACK, 3.3), outcome=Outcome.FAIL),
        lease_request("slow", token(31), LeaseAction.ACK, 3.3, consumer_name="b"),
        lease_request("held", token(13), LeaseAction.EXTEND, 2.0, span_s=4),
        lease_request("held", token(13), LeaseAction.ACK, 5.0),
        lease_request("poison", token(14), LeaseAction.DEAD, 1.2, consumer_name="b"),
        lease_request("left", token(20), LeaseAction.ACK, 1.7, consumer_name="b"),
        replace(
            lease_request("broken", token(40), LeaseAction.ACK, 20.2),
            outcome=Outcome.UNKNOWN,
            ended_us=at(23),
        ),
        lease_request("broken", token(41), LeaseAction.ACK, 20.8, consumer_name="b"),
        lease_request("runs", token(32), LeaseAction.ACK, 2.6),
        lease_request("beside it", token(33), LeaseAction.NACK, 2.3, span_s=5),
        lease_request("beside it", token(34), LeaseAction.ACK, 3.2, consumer_name="b"),
        lease_request("next", token(35), LeaseAction.ACK, 5.2),
    ]
    history.disconnects = [Disconnect("c", at(1.3))]
    history.cancels = [Canceled("stopped", at(2), at(2.1), Outcome.OK)]
    history.faults = [Fault("kill of the leader", at(19.9), at(20.6))]
    history.faults_ended_us = at(20.6)
    tasks = [
        final("known", 0.95, "done", 1, ("leased", 0.98, 1, "a"), ("acked", 1.21, 1, "")),
        final("new", 0.9, "done", 1, ("leased", 0.99, 1, "a"), ("acked", 1.21, 1, "")),
        final("plain", 1, "done", 1, ("leased", 1.0, 1, "a"), ("acked", 1.21, 1, "")),
        final("beside", 1, "done", 1, ("leased", 1.0, 1, "a"), ("acked", 1.21, 1, "")),
        final(
            "again",
            1,
            "done",
            2,
            ("leased", 1.1, 1, "a"),
            ("nacked", 1.21, 1, "no"),
            ("leased", 2.0, 2, "b"),
            ("acked", 2.21, 2, ""),
        ),
        final(
            "slow",
            1,
            "done",
            2,
            ("leased", 1.1, 1, "a"),
            ("lease_expired", 3.15, 1, ""),
            ("leased", 3.2, 2, "b"),
            ("acked", 3.31, 2, ""),
        ),
        final("held", 1, "done", 1, ("leased", 1.1, 1, "a"), ("acked", 5.01, 1, "")),
        final("poison", 1, "dead", 1, ("leased", 1.1, 1, "b"), ("dead", 1.21, 1, "poison")),
        final(
            "left",
            1,
            "done",
            2,
            ("leased", 1.1, 1, "c"),
            ("nacked", 1.31, 1, DISCONNECT_DETAIL),
            ("leased", 1.5, 2, "b"),
            ("acked", 1.71, 2, ""),
        ),
        final(
            "broken",
            20,
            "done",
            2,
            ("leased", 20.0, 1, "a"),
            ("nacked", 20.4, 1, DISCONNECT_DETAIL),
            ("leased", 20.5, 2, "b"),
            ("acked", 20.81, 2, ""),
        ),
        final("stopped", 30, "canceled", 0, ("canceled", 2.05, 0, "")),
        final("stale", 1, "expired", 0, ("expired", 3.0, 0, "")),
        with_creation_time(final("runs", 2, "done", 1, ("leased", 2.0, 1, "a"), ("acked", 2.61, 1, "")), 0),
        with_creation_time(
            replace(
                final(
                    "newest",
                    3,
                    "done",
                    1,
                    ("leased", 2.2, 1, "a"),
                    ("nacked", 2.31, 1, "no"),
                    ("updated", 2.55, 0, "replaced"),
                    ("leased", 3.0, 1, "b"),
                    ("acked", 3.21, 1, ""),
                ),
                task_id="beside it",
            ),
            2.15,
        ),
        with_creation_time(
            final("next", 5, "done", 1, ("leased", 5.0, 1, "a"), ("acked", 5.21, 1, "")), 4.05
        ),
    ]
    counts = Counter(task.state for task in tasks)
    history.first_occurrence_us = at(1)
    peers = ("peer1", "peer2", "peer3")
    ending = Ending(
        ended_us=at(40),
        tasks={peer: copy.deepcopy(tasks) for peer in peers},
        counts={peer: dict(counts) for peer in peers},
        hashes=dict.fromkeys(peers, "cafe"),
        audits={peer: [] for peer in peers},
        occurrences={peer: [at(second) for second in range(1, 41)] for peer in peers},
    )
    case = Case(history, ending)
    # A group's tasks run sequentially. A limit key runs two at a time, and one is canceled as it runs.
    case.run("first", token(36), 3, 5.5, 6.2, group="g")
    case.run("next in group", token(38), 3, 6.6, 6.8, group="g")
    case.run("beside canceled", token(36, 1), 3, 5.5, 6.8, limit_key="l")
    case.run("canceled", token(37), 3, 5.6, 6.2, limit_key="l")
    case.run("next under key", token(39), 3, 6.6, 6.9, limit_key="l")
    find_lease_request(case, "canceled", LeaseAction.ACK).outcome = Outcome.FAIL
    history.cancels.append(Canceled("canceled", at(6.1), at(6.15), Outcome.OK))
    case.become("canceled", "canceled")
    return case


def test_valid_history_has_no_violations() -> None:
    assert good().found == []


def test_checker_allows_a_replacement_when_the_lease_event_was_dropped() -> None:
    """The checker lets a new task take the unique key of a running task whose lease event is missing.

    The cluster drops older events of a task that has many, so the checker cannot always prove that the task
    was running.
    """
    case = good()
    for runs in case.finals("runs"):
        later = [Step("extended", at(2.2), 1, "a")] * MAX_EVENTS
        runs.steps = [runs.steps[0], *later[1:], runs.steps[-1]]
    assert case.found == []


def test_checker_allows_a_replacement_that_was_applied_after_a_newer_lease() -> None:
    """The checker accepts a task that replaces a running task, even if its timestamp precedes the lease.

    This history is valid because the leader timestamps a create request when it arrives. The leader may lease
    the existing task before it proposes that request.
    """
    case = good()
    move_creation(case, "beside it", 1.9, 2.15)
    assert case.found == []


def test_checker_allows_only_a_replaced_task_to_be_canceled_instead_of_dead() -> None:
    def cancel_instead_of_dead(name: str, action: LeaseAction) -> list[str]:
        case = good()
        find_lease_request(case, name, action).action = LeaseAction.DEAD
        *earlier, last = case.finals(name)[0].steps
        case.become(name, "canceled")
        for record in case.finals(name):
            record.steps = [*earlier, replace(last, kind="nacked"), Step("canceled", last.at_us, 1, "")]
        return case.found

    assert cancel_instead_of_dead("runs", LeaseAction.ACK) == []
    assert "I1: poison is canceled, and was confirmed as dead" in cancel_instead_of_dead(
        "poison", LeaseAction.DEAD
    )


def test_checker_allows_one_in_ten_starts_at_a_lower_priority() -> None:
    case = good()
    others_start(case, 10)
    assert case.found == []


def one(case: Case, name: str, number: int = 0) -> Delivered:
    return [delivery for delivery in case.history.deliveries if delivery.task_id == name][number]


def find_lease_request(case: Case, name: str, action: LeaseAction) -> LeaseRequest:
    return next(
        lease_request
        for lease_request in case.history.lease_requests
        if lease_request.task_id == name and lease_request.action is action
    )


def lost_everywhere(case: Case) -> None:
    case.drop("plain")


def lost_on_one_peer(case: Case) -> None:
    tasks = case.ending.tasks["peer3"]
    tasks.remove(tasks[0])
    case.ending.counts["peer3"]["done"] -= 1


def done_without_an_ack(case: Case) -> None:
    case.history.lease_requests.remove(find_lease_request(case, "plain", LeaseAction.ACK))


def done_after_a_rejected_ack(case: Case) -> None:
    find_lease_request(case, "plain", LeaseAction.ACK).outcome = Outcome.FAIL


def dead_without_a_cause(case: Case) -> None:
    case.history.lease_requests.remove(find_lease_request(case, "poison", LeaseAction.DEAD))


def canceled_without_a_request(case: Case) -> None:
    case.history.cancels.clear()


def expired_without_a_time(case: Case) -> None:
    for create in case.history.creates:
        create.expire_at_us = None


def confirmed_and_undone(case: Case) -> None:
    case.become("plain", "canceled")
    case.history.cancels.append(Canceled("plain", at(1.1), at(1.3), Outcome.UNKNOWN))


def delivered_from_nowhere(case: Case) -> None:
    case.history.deliveries.append(delivered("ghost", token(50), 1, 25.0, 1))


def delivered_with_other_content(case: Case) -> None:
    one(case, "plain").payload = "p-beside"


def stored_from_nowhere(case: Case) -> None:
    case.add_everywhere(final("ghost", 100, "canceled", 0))
    case.history.cancels.append(Canceled("ghost", at(1), at(2), Outcome.OK))


def two_responses_for_a_request(case: Case) -> None:
    unconfirmed = next(one for one in case.history.creates if one.outcome is Outcome.UNKNOWN)
    unconfirmed.outcome, unconfirmed.task_id = Outcome.OK, "plain-twin"


def two_tasks_of_a_request(case: Case) -> None:
    twin = replace(final("twin", 1, "canceled", 0), request_id="r-plain", payload="p-plain")
    case.add_everywhere(twin)
    case.history.cancels.append(Canceled("twin", at(1), at(2), Outcome.OK))


def leased_after_an_ack(case: Case) -> None:
    case.history.deliveries.append(delivered("plain", token(50), 1, 25.0, 2, "b"))


def leased_after_dead(case: Case) -> None:
    case.history.deliveries.append(delivered("poison", token(50), 1, 25.0, 2, "a"))


def leased_after_a_cancel(case: Case) -> None:
    case.history.deliveries.append(delivered("stopped", token(50), 30, 30.0, 1))


def two_ends_of_a_lease(case: Case) -> None:
    case.history.lease_requests.append(lease_request("plain", token(10), LeaseAction.NACK, 1.3))


def late_ack_is_accepted(case: Case) -> None:
    find_lease_request(case, "slow", LeaseAction.ACK).outcome = Outcome.OK


def received_a_millisecond_early(case: Case) -> None:
    one(case, "plain").received_us = at(1) - 1_001


def leased_a_millisecond_early(case: Case) -> None:
    one(case, "plain").leased_us = at(1) - 1_001


def stored_with_another_time(case: Case) -> None:
    one(case, "again").task_due_us += 100


def back_before_its_delay(case: Case) -> None:
    find_lease_request(case, "again", LeaseAction.NACK).span_us = 2 * S


def leased_after_its_expiry(case: Case) -> None:
    case.history.deliveries.append(delivered("stale", token(50), 1, 3.0, 1))


def token_is_reused(case: Case) -> None:
    case.history.deliveries.append(replace(one(case, "plain"), consumer="b"))


def attempts_do_not_increase(case: Case) -> None:
    one(case, "again", 1).attempt = 1


def final_attempts_decrease(case: Case) -> None:
    for found in case.finals("again"):
        found.attempts = 1


def two_owners_at_a_time(case: Case) -> None:
    one(case, "slow", 1).leased_us = at(2.9)


def an_extension_is_ignored(case: Case) -> None:
    case.history.lease_requests.append(lease_request("slow", token(12), LeaseAction.EXTEND, 2.5, span_s=2))


def released_without_a_fault(case: Case) -> None:
    case.history.faults.clear()


def released_without_a_disconnect(case: Case) -> None:
    case.history.disconnects.clear()


def expired_before_its_time(case: Case) -> None:
    for found in case.finals("slow"):
        found.steps[2].at_us = at(3.0)


def leased_within_a_lease(case: Case) -> None:
    for found in case.finals("slow"):
        del found.steps[2]


def ended_without_a_lease(case: Case) -> None:
    for found in case.finals("beside"):
        del found.steps[1]


def ack_event_without_a_request(case: Case) -> None:
    find_lease_request(case, "beside", LeaseAction.ACK).action = LeaseAction.EXTEND


def acknowledged_then_leased(case: Case) -> None:
    for found in case.finals("beside"):
        found.steps.append(Step("leased", at(9), 2, "b"))


def an_unrecorded_delivery(case: Case) -> None:
    for found in case.finals("plain"):
        found.steps[1].at_us += 5


def nack_event_without_a_request(case: Case) -> None:
    for found in case.finals("left"):
        found.steps[2].detail = "no"


def delivered_but_released_as_unsent(case: Case) -> None:
    for found in case.finals("left"):
        found.steps[2].kind = "released"


def unordered_in_a_command(case: Case) -> None:
    one(case, "beside").task_due_us -= 1
    concurrent = next(create for create in case.history.creates if create.task_id == "beside")
    concurrent.deliver_at_us = one(case, "beside").task_due_us


def overtaken(case: Case) -> None:
    case.run("late", token(50), 8, 8.0, 9.9)
    case.run("early", token(51), 2, 9.5, 9.9)


def overtaken_in_a_group(case: Case) -> None:
    case.run("late", token(50), 8, 8.0, 8.2, group="g")
    case.run("early", token(51), 2, 9.5, 9.9, group="g")


def stuck(case: Case) -> None:
    case.history.creates.append(created("stuck", 2))
    case.add_everywhere(final("stuck", 2, "scheduled", 0))


def stuck_under_a_lease(case: Case) -> None:
    case.history.creates.append(created("stuck", 2))
    case.add_everywhere(replace(final("stuck", 2, "leased", 1), next_attempt_us=at(2), steps=[]))


def sql_counts_one_less(case: Case) -> None:
    case.ending.counts["peer2"]["done"] -= 1


def hashes_differ(case: Case) -> None:
    case.ending.hashes["peer2"] = "beef"


def a_peer_was_not_compared(case: Case) -> None:
    del case.ending.hashes["peer2"]


def an_attempt_differs(case: Case) -> None:
    case.finals("again")[1].attempts = 3


def a_store_contradicts_itself(case: Case) -> None:
    case.ending.audits["peer2"].append("ledger 1 2: it is unfinished, and not in the due-time index")


def move_creation(case: Case, name: str, created_s: float, responded_s: float) -> None:
    """Change the times at which the history in `case` records the creation of the task `name`.

    The request is sent and the task is timestamped at `created_s`. The response arrives at `responded_s`.
    """
    create = find_create(case, name)
    create.invoked_us, create.ended_us = at(created_s), at(responded_s)
    for found in case.finals(name):
        found.steps[0].at_us = at(created_s)


def created_while_another_waits(case: Case) -> None:
    move_creation(case, "next", 2.9, 2.91)


def created_while_another_runs(case: Case) -> None:
    move_creation(case, "next", 3.1, 3.11)


def created_instead_of_replacing(case: Case) -> None:
    move_creation(case, "beside it", 1.9, 1.91)


def find_create(case: Case, name: str) -> Created:
    return next(create for create in case.history.creates if create.request_id == f"r-{name}")


def create_returns_a_finished_task(case: Case) -> None:
    find_create(case, "too many").invoked_us = at(3.3)


def create_rejected_for_a_finished_task(case: Case) -> None:
    find_create(case, "refused").invoked_us = at(3.3)


def create_returns_a_task_without_the_key(case: Case) -> None:
    find_create(case, "too many").task_id = "held"


def replacement_is_lost(case: Case) -> None:
    for found in case.finals("beside it"):
        found.request_id, found.payload = "r-beside it", "p-beside it"


def an_occurrence_is_left_out(case: Case) -> None:
    del case.ending.occurrences["peer2"][7]


def an_occurrence_has_two_tasks(case: Case) -> None:
    case.ending.occurrences["peer2"].append(at(8))


def an_occurrence_has_another_time(case: Case) -> None:
    case.ending.occurrences["peer2"][7] += 1


def schedule_stops(case: Case) -> None:
    for times in case.ending.occurrences.values():
        del times[-3:]


def two_tasks_of_a_group_run(case: Case) -> None:
    one(case, "next in group").leased_us = at(6.1)


def group_continues_after_a_rejected_ack(case: Case) -> None:
    find_lease_request(case, "first", LeaseAction.ACK).outcome = Outcome.FAIL


def three_tasks_of_a_limit_key_run(case: Case) -> None:
    one(case, "next under key").leased_us = at(6.0)


def others_start(case: Case, lower_every: int) -> None:
    """Add 40 deliveries of other tasks to the history while a high-priority task is waiting.

    One in every `lower_every` of those tasks has a lower priority.
    """
    case.run("urgent", token(200), 24, 32, 32.1, priority=9)
    for number in range(40):
        leased_s = 26 + number / 10
        priority = 9 if (number + 1) % lower_every else 0
        case.run(f"other {number}", token(100 + number), 24, leased_s, leased_s + 0.05, priority=priority)


def lower_priorities_go_first(case: Case) -> None:
    others_start(case, 3)


PLANTED: dict[str, list[Callable[[Case], None]]] = {
    "I1": [
        lost_everywhere,
        lost_on_one_peer,
        done_without_an_ack,
        done_after_a_rejected_ack,
        dead_without_a_cause,
        canceled_without_a_request,
        expired_without_a_time,
        confirmed_and_undone,
    ],
    "I2": [delivered_from_nowhere, delivered_with_other_content, stored_from_nowhere],
    "I3": [two_responses_for_a_request, two_tasks_of_a_request],
    "I4": [
        leased_after_an_ack,
        leased_after_dead,
        leased_after_a_cancel,
        two_ends_of_a_lease,
        late_ack_is_accepted,
    ],
    "I5": [
        received_a_millisecond_early,
        leased_a_millisecond_early,
        stored_with_another_time,
        back_before_its_delay,
        leased_after_its_expiry,
    ],
    "I6": [
        token_is_reused,
        attempts_do_not_increase,
        final_attempts_decrease,
        two_owners_at_a_time,
        an_extension_is_ignored,
        released_without_a_fault,
        released_without_a_disconnect,
        expired_before_its_time,
        leased_within_a_lease,
        ended_without_a_lease,
        ack_event_without_a_request,
        acknowledged_then_leased,
        an_unrecorded_delivery,
        nack_event_without_a_request,
        delivered_but_released_as_unsent,
    ],
    "I7": [unordered_in_a_command, overtaken, overtaken_in_a_group],
    "I8": [stuck, stuck_under_a_lease],
    "I9": [sql_counts_one_less],
    "I10": [hashes_differ, a_peer_was_not_compared, an_attempt_differs, a_store_contradicts_itself],
    "I11": [
        created_while_another_waits,
        created_while_another_runs,
        created_instead_of_replacing,
        create_returns_a_finished_task,
        create_rejected_for_a_finished_task,
        create_returns_a_task_without_the_key,
        replacement_is_lost,
    ],
    "I12": [
        an_occurrence_is_left_out,
        an_occurrence_has_two_tasks,
        an_occurrence_has_another_time,
        schedule_stops,
    ],
    "I13": [
        two_tasks_of_a_group_run,
        group_continues_after_a_rejected_ack,
        three_tasks_of_a_limit_key_run,
    ],
    "I14": [lower_priorities_go_first],
}


def build_version_4_case() -> Case:
    """Extend the valid history with progress, a result, changes by key, retention and skipped occurrences."""
    case = good()
    history, ending = case.history, case.ending
    for number in (1, 2):
        report = lease_request("again", token(11), LeaseAction.EXTEND, 1.1 + number / 50, span_s=2)
        history.lease_requests.append(replace(report, progress=f"page {number}"))
    find_retry(case).progress = "page 2"
    for one in history.lease_requests:
        if one.task_id == "again" and one.action is LeaseAction.ACK:
            one.result = "large"
    for one in case.finals("again"):
        one.progress, one.result = "page 2", "large"
    history.creates.append(replace(created("keyed", 30), unique_key="other"))
    case.add_everywhere(
        replace(final("keyed", 30, "canceled", 0, ("canceled", 6, 0, "")), unique_key="other")
    )
    history.cancels += [
        Canceled("", at(7), at(7.1), Outcome.FAIL, "other"),
        Canceled("keyed", at(5.9), at(6.1), Outcome.OK, "other"),
    ]
    history.timeout_us = 10 * S
    history.finishes = [Finished("retains_dead", state, state) for state in ("dead", "done")]
    history.first_skippable_us = ending.ended_us - 4 * S
    for peer in ending.tasks:
        ending.retained[peer] = ["dead"]
        ending.skips[peer] = Skips(ending.ended_us, 1, 4)
    return case


def find_retry(case: Case) -> Delivered:
    return next(one for one in case.history.deliveries if one.token == token(30))


def change_finals(case: Case, **fields: str) -> None:
    for one in case.finals("again"):
        for name, value in fields.items():
            setattr(one, name, value)


def change_skips(case: Case, **fields: int) -> None:
    case.ending.skips = {peer: replace(skips, **fields) for peer, skips in case.ending.skips.items()}


def time_out_early(case: Case) -> None:
    for one in case.finals("again"):
        next(step for step in one.steps if step.kind == "nacked").detail = TIMED_OUT


VERSION_4_VIOLATIONS: dict[str, Callable[[Case], None]] = {
    "I6: early timeout": time_out_early,
    "I6: no timeout": lambda case: case.history.lease_requests.append(
        lease_request("held", token(13), LeaseAction.EXTEND, 13)
    ),
    "I11: wrong key": lambda case: setattr(case.history.cancels[-1], "unique_key", "k"),
    "I11: holder not found": lambda case: case.history.cancels.append(
        Canceled("", at(1), at(1.1), Outcome.FAIL, "other")
    ),
    "I12: skip not counted": lambda case: change_skips(case, skipped=3),
    "I12: skip counted twice": lambda case: change_skips(case, skipped=5),
    "I12: schedule stopped": lambda case: change_skips(case, last_us=at(0), skipped=0),
    "I15: retry without progress": lambda case: setattr(find_retry(case), "progress", ""),
    "I15: retry with old progress": lambda case: setattr(find_retry(case), "progress", "page 1"),
    "I15: stored progress lost": lambda case: change_finals(case, progress=""),
    "I15: result lost": lambda case: change_finals(case, result=""),
    "I16: dead task deleted": lambda case: next(iter(case.ending.retained.values())).clear(),
    "I16: done task retained": lambda case: next(iter(case.ending.retained.values())).append("done"),
}


@pytest.mark.parametrize("name", VERSION_4_VIOLATIONS)
def test_checker_detects_a_violation_in_the_state_of_version_4(name: str) -> None:
    case = build_version_4_case()
    assert case.found == []
    VERSION_4_VIOLATIONS[name](case)
    assert {found.split()[0] for found in case.found} == {name.split(maxsplit=1)[0]}


@pytest.mark.parametrize(
    ("rule", "plant"),
    [pytest.param(rule, plant, id=plant.__name__) for rule in PLANTED for plant in PLANTED[rule]],
)
def test_checker_detects_an_injected_violation(rule: str, plant: Callable[[Case], None]) -> None:
    case = good()
    plant(case)
    assert any(found.startswith(f"{rule}: ") for found in case.found), case.found
