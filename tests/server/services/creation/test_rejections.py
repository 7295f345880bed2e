"""Tests the bounds of the log of rejected creates. ``test_producers.py`` tests it on real peers."""

from pathlib import Path

import pytest
from structlog.testing import capture_logs

from tests.server.services.contexts import build_rejection_log
from z4sql.access.users import UserStore, new_token, token_hash
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.server.rpc.auth import FORWARDED, Guard
from z4sql.server.rpc.errors import AccessDenied, buffer_full, invalid, unique_key_held
from z4sql.server.rpc.methods import LocalCall
from z4sql.server.services.creation.rejections import MAX_ROWS_PER_USER

TOKENS = {name: new_token() for name in ("ada", "bob")}
ERROR = invalid("payload", "is too large")
MINUTE_US = 60_000_000


@pytest.fixture
def guard(tmp_path: Path) -> Guard:
    users = [
        f'[users.{name}]\nroles = ["produce"]\nnamespaces = ["{name}.*"]\n'
        f'tokens = ["{token_hash(token).hex()}"]'
        for name, token in TOKENS.items()
    ]
    (tmp_path / "access.toml").write_text("\n".join([f'peer_token = "{new_token()}"', *users]))
    return Guard(UserStore(tmp_path / "access.toml"))


def call_as(user: str) -> LocalCall:
    return LocalCall((("authorization", f"Bearer {TOKENS[user]}"),), None, "10.0.0.1:1")


def test_flood_of_one_user_is_bounded_and_displaces_no_row(guard: Guard) -> None:
    log = build_rejection_log(guard, lambda: MINUTE_US)
    with capture_logs() as entries:
        log.record_task("bob.first", ERROR, call_as("bob"))
        for number in range(1_000):
            log.record_task(f"ada.{number}", ERROR, call_as("ada"))
        log.record_task("bob.last", ERROR, call_as("bob"))

    counts = {row.namespace: row.tasks for row in log.list_recent()}
    assert counts.keys() == {"", "bob.first", "bob.last", *(f"ada.{n}" for n in range(MAX_ROWS_PER_USER))}
    assert sum(counts.values()) == 1_002
    assert [entry["namespace"] for entry in entries] == ["bob.first", "ada.0"]


def test_row_remains_for_an_hour_after_its_last_rejection() -> None:
    minutes = 0
    log = build_rejection_log(wall_us=lambda: minutes * MINUTE_US)
    for namespace in ("repeated", "single"):
        log.record_task(namespace, ERROR, call_as("ada"))
    minutes = 60
    log.record_task("repeated", ERROR, call_as("ada"))
    assert len(log.list_recent()) == 2

    minutes = 120
    assert [(row.namespace, row.tasks) for row in log.list_recent()] == [("repeated", 2)]
    minutes = 121
    assert not log.list_recent()


def test_row_names_neither_the_namespace_of_another_tenant_nor_a_token(guard: Guard) -> None:
    log = build_rejection_log(guard)
    request = pb.CreateTaskRequest(namespace="bob.mail").SerializeToString()
    log.record_request(Rpc.CREATE_TASK, invalid("on_existing", TOKENS["ada"]), call_as("ada"), request)
    assert [(row.namespace, row.message) for row in log.list_recent()] == [("", "on_existing: <token>")]


def test_forwarded_temporary_duplicate_and_unrelated_errors_are_ignored() -> None:
    log = build_rejection_log()
    log.record_request(Rpc.CREATE_TASKS, ERROR, LocalCall(((FORWARDED, "1"),), None), b"")
    log.record_request(Rpc.GET_TASK, ERROR, call_as("ada"), b"")
    for error in (buffer_full(), unique_key_held("1")):
        log.record_task("mail", error, call_as("ada"))
    assert not log.list_recent()


def test_one_mistake_at_many_positions_of_a_batch_is_one_row() -> None:
    log = build_rejection_log()
    for position in range(120):
        error = invalid(f"tasks[{position}].metadata", "must be a string")
        log.record_request(Rpc.CREATE_TASKS, error, call_as("ada"), b"")
    log.record_request(Rpc.CREATE_TASKS, invalid("tasks[0].payload", "is not Base64"), call_as("ada"), b"")

    assert [(row.message, row.tasks) for row in log.list_recent()] == [
        ("tasks[119].metadata: must be a string", 120),
        ("tasks[0].payload: is not Base64", 1),
    ]


def test_unreadable_requests_do_not_hide_the_rejections_of_a_namespace() -> None:
    log = build_rejection_log()
    for number in range(3 * MAX_ROWS_PER_USER):
        log.record_request(Rpc.CREATE_TASKS, invalid(f"user_{number}", "is unknown"), call_as("ada"), b"")
    log.record_task("crm.mail", ERROR, call_as("ada"))

    rows = log.list_recent()
    assert rows[-1].namespace == "crm.mail"
    assert len(rows) == MAX_ROWS_PER_USER + 2


def test_forbidden_namespace_counts_only_its_own_tasks(guard: Guard) -> None:
    log = build_rejection_log(guard)
    tasks = [{"namespace": "ada.mail"}] * 498 + [{"namespace": "bob.invoices"}] * 2
    request = pb.CreateTasksRequest(tasks=tasks).SerializeToString()
    log.record_request(Rpc.CREATE_TASKS, AccessDenied("forbidden", "bob.invoices"), call_as("ada"), request)
    assert [(row.namespace, row.tasks) for row in log.list_recent()] == [("bob.invoices", 2)]
