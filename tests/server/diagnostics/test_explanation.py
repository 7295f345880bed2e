"""Tests the sentences of explanations and their length."""

from dataclasses import replace
from datetime import timedelta
from itertools import product
from typing import Any

import pytest

from tests.cli.base.sample_task import HOUR, NOW, TASK
from tests.server.diagnostics.brevity import MAX_LINES, check_brevity
from tests.server.diagnostics.listed_history import ListedHistory
from z4sql.client import ConnectedConsumer, Failure, Namespace, TaskEvent
from z4sql.proto.failures import CELERY_STARTED
from z4sql.server.diagnostics.evidence import Evidence, OpenLease, SameCause
from z4sql.server.diagnostics.explanation import explain
from z4sql.server.diagnostics.history import Change, explain_missing
from z4sql.server.diagnostics.states import Situation

SECOND, MINUTE = timedelta(seconds=1), timedelta(minutes=1)
NAMESPACE = Namespace("emails", 5 * MINUTE, 5, SECOND, MINUTE, 2.0, 24 * HOUR, False, None, NOW - HOUR)
PAUSED = replace(NAMESPACE, paused=True)
FAILURE = Failure(
    "f" * 16, "OSError", "OSError: down", "", "", "a:1", "b:2/v2", 3, 1, NOW - HOUR, NOW - MINUTE
)
TIMEOUT = replace(
    FAILURE, fingerprint="e" * 16, error_type="Timeout", error="the attempt timed out after 1 s"
)
DUE: dict[str, Any] = {"deliver_at": NOW - HOUR, "next_attempt_at": NOW - 5 * MINUTE}
LEASED: dict[str, Any] = {
    "state": "leased",
    "attempts": 1,
    "lease_owner": "b:2",
    "lease_until": NOW + 4 * MINUTE,
    "last_attempt_at": NOW - MINUTE,
}
FINISHED: dict[str, Any] = {
    "deliver_at": NOW - HOUR,
    "next_attempt_at": None,
    "finished_at": NOW - MINUTE / 7,
}
DJANGO: dict[str, Any] = {
    "namespace": "django.default",
    "metadata": {"task": "shop.tasks.job", "priority": "0"},
    "unique_key": "5f0c1d7e9a2b4c6d8e0f1a2b3c4d5e6f:default",
}
"""A task as the Django backend of 0.8.0 stores it."""


def fail(*failures: Failure) -> dict[str, Any]:
    last = failures[-1]
    return {"failures": failures, "error_fingerprint": last.fingerprint, "last_error": last.error}


def describe(changes: dict[str, Any], namespace: Namespace = NAMESPACE, **circumstances: Any) -> str:
    """Return an explanation without the sentence that has only the creation time."""
    history = ListedHistory(circumstances.pop("history", ()))
    circumstances.setdefault("evidence", Evidence(is_failing=bool(changes.get("attempts"))))
    lines, remedy, _ = explain(Situation(replace(TASK, **changes), namespace, NOW, history, **circumstances))
    text = check_brevity("\n".join([*lines, remedy]).strip())
    created = f"\nIt was created at {changes.get('created_at', TASK.created_at):%FT%T}Z"
    assert created in text
    return text.replace(f"{created}.", "")


@pytest.mark.parametrize(
    ("kind", "hours", "other", "is_possible"),
    [
        ("removed_by_retention", -200, "", False),
        ("removed_by_retention", 23, "", False),
        ("removed_by_retention", 23, "settings_changed", True),
        ("removed_by_retention", 24, "", True),
        ("removed_by_retention", 24, "namespace_deleted", False),
        ("purged", 2, "", False),
        ("purged", 2, "redriven", True),
    ],
)
def test_missing_task_has_no_guess_that_its_history_contradicts(
    kind: str, hours: int, other: str, is_possible: bool
) -> None:
    history = [
        Change("emails", NOW, "canceled", None, task_id=TASK.id),
        Change("emails", NOW + HOUR, other, None, detail={"retention_seconds": {"old": 0}}),
        Change("emails", NOW + hours * HOUR, kind, None, tasks=200, detail={"states": {"dead": 200}}),
    ]
    history.sort(key=lambda row: row.at)
    text = "\n".join(explain_missing(TASK.id, NOW, NAMESPACE, ListedHistory(history), NOW + 99 * HOUR))
    assert ("may have" in text) == is_possible
    assert "It was canceled" in text and "Check the" not in text


def test_future_task_takes_one_line() -> None:
    assert describe({}) == "The task is not due yet: it will be due at 2022-04-16T13:00:00Z (in 3 h)."


def test_ordinary_success_takes_one_line_and_a_late_one_has_one_measure_of_its_delay() -> None:
    done = FINISHED | {"state": "done", "attempts": 1, "worker_name": "b:2", "last_attempt_at": NOW - MINUTE}
    start = "The task completed at 2022-04-16T09:59:51Z (8.6 s ago). "
    assert describe(done | {"deliver_at": NOW - MINUTE}) == start + "It took 51.4 s on b:2."
    late = "Attempt 2 started 59 min after the task became due, and took 51.4 s on b:2."
    assert describe(done | {"attempts": 2}) == start + late


@pytest.mark.parametrize("order", [{"group": "solo"}, {"after_batch": "empty"}])
def test_delay_without_a_recorded_cause_is_not_explained(order: dict[str, Any]) -> None:
    done = FINISHED | {"state": "done", "attempts": 2, "last_attempt_at": NOW - MINUTE}
    assert describe(done | order) == describe(done)


@pytest.mark.parametrize("has_ended", [True, False])
def test_backlog_is_cited_without_its_inexact_end_and_only_if_it_explains_the_conclusion(
    has_ended: bool,
) -> None:
    detail = {"cause": "no consumer", "since": (NOW - HOUR).isoformat()}
    history = [Change("emails", NOW - HOUR + 10 * SECOND, "overdue", None, detail=detail)]
    history += [Change("emails", NOW, "caught_up", None)] * has_ended
    started = FINISHED | {"attempts": 1, "last_attempt_at": NOW - MINUTE}
    line = "For a time after 2022-04-16T09:00:00Z, the namespace had no consumer."
    assert line in describe(started | {"state": "done"}, history=history)
    assert line in describe(FINISHED | {"state": "expired"}, history=history)
    for state in ("canceled", "expired", "dead"):
        assert "consumer." not in describe(started | {"state": state}, history=history)


@pytest.mark.parametrize(
    ("kinds", "is_mentioned"),
    [
        ("leased nacked leased dead", True),
        ("leased lease_expired leased dead", True),
        ("leased lease_expired dead", False),
        ("leased lease_expired dead redriven leased dead", False),
    ],
)
def test_death_mentions_an_attempt_that_did_not_count(kinds: str, is_mentioned: bool) -> None:
    events = [TaskEvent(kind, NOW, 1, "", cause="worker_lost") for kind in kinds.split()]
    dead = FINISHED | {"state": "dead", "attempts": 1, "events": events}
    assert ("did not count" in describe(dead, replace(NAMESPACE, max_attempts=1))) == is_mentioned


@pytest.mark.parametrize(
    ("consumers", "cause"),
    [
        ([], "no worker of 'emails' is connected.\nStart a worker."),
        ([(8, 0, False)], "1 worker of 'emails' is connected but all its slots are busy (8 leased)."),
        ([(8, 0, False), (1, 5, True)], "are connected but busy or draining (9 leased)."),
        ([(1, 5, True)], "1 worker of 'emails' is connected but draining."),
        ([(8, 0, False), (0, 9, False)], "are connected (1 with free capacity)."),
    ],
)
def test_due_task_is_explained_by_its_consumers(consumers: list[tuple[int, int, bool]], cause: str) -> None:
    text = describe(DUE, consumers=[ConnectedConsumer("a", *one) for one in consumers])
    assert text.startswith("The task has been due since 2022-04-16T09:55:00Z (5 min ago), but has not")
    assert text.endswith(cause)


def test_task_that_has_just_become_due_is_not_called_late_if_it_has_a_consumer() -> None:
    text = describe({"next_attempt_at": NOW}, consumers=[ConnectedConsumer("a", 0, 9, False)])
    assert text == "The task has just become due, at 2022-04-16T10:00:00Z."
    text = describe({"next_attempt_at": NOW, "namespace": "shop.old"}, consumers=[])
    assert "no worker of 'shop.old'" in text and "`aliases`" in text


def test_paused_namespace_has_a_remedy_unless_the_pause_ends() -> None:
    assert describe(DUE, PAUSED).startswith("The namespace 'emails' is paused")
    assert "namespace resume emails" in describe(DUE, PAUSED)
    text = describe(DUE, replace(PAUSED, paused_until=NOW + HOUR))
    assert "until 2022-04-16T11:00:00Z (in 1 h)" in text and "resume" not in text
    assert "paused" not in describe(DUE, replace(PAUSED, paused_until=NOW - HOUR))


def test_dead_task_has_a_remedy_when_another_task_holds_its_unique_key() -> None:
    dead = FINISHED | {"state": "dead", "attempts": 5, "unique_key": "k"}
    remedy = describe(dead, evidence=Evidence(key_holder=TASK)).splitlines()[-1]
    assert TASK.id in remedy and "cancel it first" in remedy


def test_last_error_names_only_the_worker_and_the_place_of_the_last_attempt() -> None:
    traceback = '  File "/srv/shop/mail.py", line 9, in send\n    connect()\n'
    assert describe(fail(FAILURE) | {"attempts": 3, "traceback": traceback}).splitlines() == [
        "The task will be retried at 2022-04-16T13:00:00Z (in 3 h), after 3 attempts.",
        "Last error, at 2022-04-16T09:59:00Z on b:2/v2, in send() of mail.py: OSError: down",
    ]


def test_missing_worker_may_have_crashed_unless_it_polls() -> None:
    assert (
        "may have crashed. Unless it reconnects, the task is released within a minute, or when the lease "
        "expires at 2022-04-16T10:04:00Z if that is sooner."
    ) in describe(LEASED, consumers=[])
    assert "crashed" not in describe(LEASED, consumers=[], evidence=Evidence(OpenLease(is_polled=True)))
    assert "will be redelivered" in describe(LEASED | {"lease_until": NOW - SECOND})


def test_death_is_explained_by_the_limit_that_applied_then() -> None:
    dead = FINISHED | fail(FAILURE) | {"state": "dead", "attempts": 2}
    assert "permanent failure in attempt 2" in describe(dead)
    assert "attempt 2 was interrupted" in describe(dead | fail(TIMEOUT))
    raised = Change("emails", NOW, "settings_changed", "ada", detail={"max_attempts": {"old": 2, "new": 5}})
    assert "no attempts left (2 of 2 used)" in describe(dead, history=[raised])


@pytest.mark.parametrize(
    ("changes", "is_warned"),
    [
        (fail(FAILURE), False),
        (fail(TIMEOUT), True),
        (fail(replace(TIMEOUT, error_type="WorkerLost"), FAILURE), True),
        (fail(replace(FAILURE, error_type="TimeLimitExceeded")), True),
        (
            {"state": "canceled", "events": [TaskEvent(one, NOW, 1, "") for one in ("leased", "canceled")]},
            True,
        ),
    ],
)
def test_redrive_has_a_warning_if_an_attempt_was_interrupted(
    changes: dict[str, Any], is_warned: bool
) -> None:
    remedy = describe(FINISHED | {"state": "dead", "attempts": 5} | changes).splitlines()[-1]
    assert f"z4t {'task' if 'state' in changes else 'dead'} redrive emails" in remedy
    assert ("may already have had its effect" in remedy) == is_warned


@pytest.mark.parametrize(
    ("changes", "conclusion"),
    [
        ({"expire_at": NOW + HOUR}, "The task will not run"),
        ({"expire_at": NOW + 5 * HOUR}, "It expires at"),
        ({"progress": CELERY_STARTED}, "only with acks_late"),
        (DJANGO, "only if the Django option MAX_ATTEMPTS exceeds 1"),
        ({"blocked_by": "a limit"}, "only if it can be delivered"),
        ({"state": "leased", "attempts": 5, "lease_until": NOW}, "becomes dead"),
    ],
)
def test_conclusion_promises_no_retry_that_may_not_happen(changes: dict[str, Any], conclusion: str) -> None:
    assert conclusion in describe(fail(TIMEOUT) | {"attempts": 1} | changes).splitlines()[0]


@pytest.mark.parametrize(
    ("changes", "is_django"),
    [
        ({}, True),
        ({"namespace": "shop-default"}, True),
        ({"namespace": "default"}, True),
        ({"namespace": "django." + "q" * 40, "unique_key": f"{'0' * 32}:{'q' * 13}~{'0' * 16}"}, True),
        ({"unique_key": ""}, False),
        ({"unique_key": "order-7:default"}, False),
        ({"namespace": "emails"}, False),
        ({"metadata": {}}, False),
    ],
)
def test_explanation_names_django_only_for_a_task_of_its_backend(
    changes: dict[str, Any], is_django: bool
) -> None:
    """Any application may use the metadata keys ``task`` and ``priority``, and Django may use any prefix."""
    for state in ({}, FINISHED | {"state": "dead"}):
        assert ("Django" in describe(fail(TIMEOUT) | {"attempts": 1} | state | DJANGO | changes)) == is_django


def test_explanation_has_at_most_seven_lines_when_every_topic_has_something_to_say() -> None:
    origin = {
        "created_by": "ada",
        "producer_host": "web",
        "producer_process": "a[1]",
        "producer_release": "1",
    }
    other = replace(TASK, id=TASK.id[:-1] + "1", **DUE, **fail(FAILURE))
    change = Change("emails", NOW - HOUR, "redriven", "ada", "10.0.0.1:1", "ticket 7", TASK.id, 9)
    history = [change, change._replace(kind="paused"), change._replace(kind="skipped")]
    states = [{}, DUE, DUE | {"blocker_kind": "group", "blocked_by": "another task comes first"}, LEASED]
    states += [FINISHED | {"state": state} for state in ("done", "dead", "canceled", "expired")]
    evidence = Evidence(same_cause=SameCause(9, NOW, is_complete=False), blocker=other, parent=other)
    for state, namespace in product(states, (NAMESPACE, PAUSED)):
        task = replace(TASK, **fail(FAILURE, TIMEOUT) | origin | {"attempts": 3} | state)
        explanation = explain(Situation(task, namespace, NOW, ListedHistory(history), [], evidence))
        for lines, remedy, _ in (explanation, explanation.warn_of_missing_leader(is_cause=True)):
            assert len(lines) + bool(remedy) <= MAX_LINES and task.last_error in str(lines)


@pytest.mark.parametrize("attempts", [2, 5])
def test_celery_task_with_acks_late_that_died_of_crashes_names_its_last_worker(attempts: int) -> None:
    lost = replace(TIMEOUT, error_type="WorkerLost", error="the lease expired")
    celery = {"metadata": {"task": "resize", "task_id": "1", "root_id": "1"}}
    dead = FINISHED | fail(lost) | celery | {"state": "dead", "attempts": attempts}
    text = describe(dead, evidence=Evidence(same_cause=SameCause(68, NOW, True)))
    assert "its worker b:2/v2 was lost while running it, and " in text.splitlines()[0]
    assert "It has lost its worker 3 times" in text and "68" not in text
