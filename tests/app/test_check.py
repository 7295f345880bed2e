"""Tests for ``z4-worker --check``."""

import sys
from contextlib import ExitStack, nullcontext
from types import SimpleNamespace
from typing import Annotated

import pytest
from pydantic import AfterValidator

from z4sql.app import App, check
from z4sql.app.command import main
from z4sql.client import NewTask

pytestmark = pytest.mark.system

KEYS = {"a": bytes(32)}


@pytest.fixture
def run_check(monkeypatch, capsys):
    """Provide a function that checks an application, and returns the exit code and the lines of output."""
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr("z4sql.app.command.show_worker_log", lambda _: None)
    monkeypatch.setattr("z4sql.app.command.ensure_exit", nullcontext)

    def run(app):
        monkeypatch.setitem(sys.modules, "checked", SimpleNamespace(app=app))
        code = 0
        clients.enter_context(app.client)
        try:
            main(["checked", "--check"])
        except SystemExit as ended:
            code = ended.code
        return code, capsys.readouterr().out.splitlines()

    with ExitStack() as clients:
        yield run


def test_each_cause_is_counted_and_nothing_is_changed(cluster, run_check):
    app = App("billing", cluster.address)

    @app.task(aliases=["charge"], max_attempts=7, on_dead=lambda task: None)
    def renew(member: int) -> None:
        raise AssertionError

    client = cluster.client
    client.create("billing.renew", payload=b'{"member": 1}')
    client.create("billing.renew.on_dead", payload=b"invalid")
    client.cancel("billing.renew", client.create("billing.renew", payload=b"invalid"))
    client.create("billing2.other")
    code, lines = run_check(app)
    assert code == 0 and "2 unfinished tasks" in lines[0] and "steps" in lines[1]

    mistyped = [NewTask("billing.renew", payload=b'{"member": "%d"}' % number) for number in range(30)]
    mistyped_id, *_ = client.create_many(mistyped)
    unknown_id = client.create("billing.charge", payload=b'{"member": 1, "plan": 2}', delay=3_600)
    removed_id = client.create("billing.removed")
    client.schedules.set("billing.report", name="nightly", cron="0 3 1 1 *")
    before = list(client.list("billing.renew", linearizable=True))

    code, lines = run_check(app)
    assert code == 1
    assert lines[0] == f"billing.charge: 1 task, such as {unknown_id}: unknown argument 'plan'"
    assert lines[1] == f"billing.removed: 1 task, such as {removed_id}: no function has this name"
    assert lines[2].startswith(f"billing.renew: 30 tasks, such as {mistyped_id}: invalid argument 'member'")
    assert lines[3] == "billing.report: 1 schedule, such as 'nightly': no function has this name"
    assert list(client.list("billing.renew", linearizable=True)) == before
    assert client.namespaces.get("billing.renew", linearizable=True).max_attempts != 7


def test_misspelled_application_is_not_reported_as_compatible(cluster, run_check):
    cluster.client.create("store.greet")
    app = App("stroe", cluster.address)

    @app.task
    def greet() -> None:
        raise AssertionError

    code, lines = run_check(app)
    assert code == 0 and lines[0].startswith("Nothing was checked") and "stroe.*" in lines[0]


def test_encrypted_tasks_are_decrypted_and_their_errors_concealed(cluster, run_check):
    def reject(card):
        raise KeyError(card)

    def build_app(keys, annotation):
        def charge(card: annotation) -> None: ...

        app = App("sealed", cluster.address, encryption_keys=keys)
        app.task(encrypt=["card"])(charge)
        return app

    old = build_app(KEYS, str)
    old.functions["sealed.charge"].enqueue("secret")
    assert run_check(old)[0] == 0

    code, lines = run_check(build_app(KEYS, Annotated[str, AfterValidator(reject)]))
    assert code == 1 and "invalid argument 'card'" in lines[0] and "secret" not in lines[0]
    code, lines = run_check(build_app({"b": bytes(32)}, str))
    assert code == 1 and "add the key 'a'" in lines[0]
    assert "without a key" in run_check(build_app({}, str))[0]


def test_number_of_causes_is_limited(cluster, run_check, monkeypatch):
    app = App("causes", cluster.address)
    app.task(name="run")(lambda: None)
    cluster.client.create_many([NewTask("causes.run", payload=b'{"%c": 1}' % name) for name in b"abcde"])

    monkeypatch.setattr(check, "_MAX_CAUSES", 2)
    _, lines = run_check(app)
    assert [line.split()[1] for line in lines[:-2]] == ["1", "1", "3"]
