"""Tests of the settings and schedules that workers with different declarations apply to a real peer."""

from __future__ import annotations

import inspect
import logging
import sys
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from types import ModuleType

import pytest

from tests.app.declarations import expire
from tests.cli.runner import run_cli
from tests.system.support.releases import LAST, source_of
from z4sql.app import TaskPolicy, policies
from z4sql.app.policies import PolicyReconciler
from z4sql.client import Client
from z4sql.client.resources.schedules import AsyncSchedules
from z4sql.proto.fields import SETTINGS
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]

CRON, OTHER_CRON = "0 3 1 1 *", "0 4 1 1 *"
Start = Callable[..., PolicyReconciler]


@pytest.fixture
def client(cluster: TestCluster) -> Client:
    for namespace in cluster.client.namespaces.list():
        cluster.client.namespaces.delete(namespace.name)
    for key in cluster.client.keys.list():
        cluster.client.keys.delete(key.key)
    return cluster.client


@pytest.fixture
def start(client: Client) -> Start:
    """Provide a function that starts a worker of the app "a" with the given policy for each function."""

    def start(aliases: dict[str, str] | None = None, **declared: TaskPolicy) -> PolicyReconciler:
        worker = PolicyReconciler(
            client, "a", {f"a.{name}": item for name, item in declared.items()}, aliases
        )
        worker.reconcile(force=True)
        return worker

    return start


def list_crons(client: Client) -> dict[str, str]:
    return {item.name.removeprefix("a."): item.cron for item in client.schedules.list()}


def test_old_workers_do_not_undo_a_deploy_but_take_over_after_a_rollback(
    client: Client, start: Start
) -> None:
    old_code = {"report": {"cron": CRON, "max_attempts": 3, "rate_limit": 2}, "removed": {"cron": CRON}}
    new_code = {"report": {"cron": OTHER_CRON, "max_attempts": 4}, "added": {"cron": CRON}}
    client.schedules.set("a.removed", name="by hand", cron=CRON)
    start(**old_code)
    client.schedules.pause("a.report")
    new = start(**new_code)
    old = start(**old_code)
    for worker in (old, new):
        worker.reconcile()
    assert list_crons(client) == {"report": OTHER_CRON, "added": CRON, "removed": CRON, "by hand": CRON}
    report = client.namespaces.get("a.report")
    assert (report.max_attempts, report.rate_limit) == (4, 2)

    expire(client, old)
    new.reconcile()
    assert list_crons(client) == {"report": OTHER_CRON, "added": CRON, "removed": CRON, "by hand": CRON}
    assert client.namespaces.get("a.report").rate_limit is None

    old = start(**old_code)
    assert client.namespaces.get("a.report").max_attempts == 4
    expire(client, new)
    old.reconcile()
    assert list_crons(client) == {"report": CRON, "added": CRON, "removed": CRON, "by hand": CRON}
    assert client.namespaces.get("a.report").max_attempts == 3
    assert client.schedules.get("a.report").paused


@pytest.mark.parametrize("is_billing_first", [True, False])
def test_workers_with_separate_functions_never_change_each_others_options(
    client: Client, start: Start, is_billing_first: bool
) -> None:
    codes = [{"collect": {"cron": CRON}, "charge": {"max_attempts": 1}}, {"resize": {"max_attempts": 7}}]
    workers = [start(**code) for code in (codes if is_billing_first else reversed(codes))]
    billing, images = workers if is_billing_first else reversed(workers)
    expire(client, billing)
    images.reconcile()
    images.reconcile(force=True)
    assert list_crons(client) == {"collect": CRON}
    assert [client.namespaces.get(name).max_attempts for name in ("a.charge", "a.resize")] == [1, 7]


def test_worker_never_deletes_the_schedule_of_a_function_that_it_lacks(client: Client, start: Start) -> None:
    """Both workers have a function in common, and the one with the schedule is scaled to zero."""
    billing = start(collect={"cron": CRON}, notify={})
    mail = start(notify={})
    expire(client, billing)
    for force in (False, True):
        mail.reconcile(force=force)
        assert list_crons(client) == {"collect": CRON}


def test_nothing_is_removed_right_after_an_outage(client: Client, start: Start) -> None:
    old, new = start(job={"cron": CRON}), start(job={})
    expire(client, old, new)
    new._reported_at_s -= 60
    new.reconcile()
    assert list_crons(client)


def test_every_change_is_logged_and_manual_changes_last_until_a_worker_starts(
    client: Client, start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    def take_log() -> list[str]:
        lines = [line.replace(" namespace=a.job", "").partition(" old={")[0] for line in caplog.messages]
        caplog.clear()
        return [line.partition(" new={")[0] for line in lines]

    caplog.set_level(logging.INFO, "z4.worker")
    code = {"cron": CRON, "max_attempts": 3, "rate_limit": "60 per minute", "min_backoff": timedelta(0)}
    first = start(job=code)
    assert len(take_log()) == 4
    client.namespaces.set("a.job", max_attempts=9, max_backoff=timedelta(minutes=5))
    first.reconcile()
    assert not take_log() and client.namespaces.get("a.job").max_attempts == 9
    second = start(job=code)
    assert take_log() == ["setting_changed setting=max_attempts old=9 new=3"]

    client.namespaces.set("a.job", max_attempts=9)
    first.stop()
    second.stop()
    start(job={})
    assert sorted(take_log()) == [
        "schedule_deleted",
        "setting_changed setting=min_backoff old=0:00:00 new=0:00:01",
        "setting_changed setting=rate_limit old=1.0 new=None",
        "setting_kept setting=max_attempts: it was changed by hand",
    ]
    job = client.namespaces.get("a.job")
    assert (job.max_attempts, job.max_backoff) == (9, timedelta(minutes=5))


def test_backoff_bounds_of_two_versions_are_not_mixed(client: Client, start: Start) -> None:
    old = start(job={"min_backoff": timedelta(minutes=30)})
    new = start(job={"max_backoff": timedelta(minutes=1)})
    old.reconcile(force=True)
    assert client.namespaces.get("a.job").min_backoff == timedelta(seconds=1)
    expire(client, new)
    old.reconcile()
    assert client.namespaces.get("a.job").min_backoff == timedelta(minutes=30)


def test_schedule_moves_with_its_pause_when_a_function_is_renamed(client: Client, start: Start) -> None:
    old = start(before={"cron": CRON})
    client.schedules.pause("a.before")
    new = start({"a.before": "a.after"}, after={"cron": CRON, "max_attempts": 2})
    old.reconcile(force=True)
    assert list_crons(client) == {"after": CRON} and client.schedules.get("a.after").paused
    assert client.namespaces.get("a.before").max_attempts == 2
    expire(client, new)
    old.reconcile()
    assert list_crons(client)["before"] == CRON


def test_newest_declarations_prevail_when_two_workers_apply_concurrently(client: Client) -> None:
    new = PolicyReconciler(client, "a", {"a.job": {"max_attempts": 2}})

    class SlowOldWorker(PolicyReconciler):
        def _apply(self, *arguments: object) -> None:
            new.reconcile(force=True)
            super()._apply(*arguments)

    SlowOldWorker(client, "a", {"a.job": {"max_attempts": 1}}).reconcile()
    new.reconcile()
    assert client.namespaces.get("a.job").max_attempts == 2


def test_worker_applies_its_options_and_removes_none_when_it_cannot_write_keys(
    client: Client, start: Start
) -> None:
    start(job={"cron": CRON})
    client.quotas.set("a.*", max_keys=1)
    try:
        start(job={"max_attempts": 2})
    finally:
        client.quotas.delete("a.*")
    assert list_crons(client) and client.namespaces.get("a.job").max_attempts == 2


def load_previous(directory: Path, monkeypatch: pytest.MonkeyPatch) -> type[PolicyReconciler]:
    """Return the reconciler of the previous release."""
    source = (source_of(LAST, directory) / "z4sql/app/policies.py").read_text()
    monkeypatch.setitem(sys.modules, "previous", previous := ModuleType("previous"))
    exec(source, previous.__dict__)  # noqa: S102
    return previous.PolicyReconciler


def test_workers_of_the_previous_release_neither_lose_nor_undo_options(
    client: Client, start: Start, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    previous = load_previous(tmp_path, monkeypatch)
    old = previous(client, "a", {"a.job": {"attempt_timeout": 1}, "a.gone": {"cron": CRON}})
    old.reconcile(force=True)
    new = start(job={"attempt_timeout": 2}, added={"cron": CRON})
    other = previous(client, "a", {"a.resize": {"max_attempts": 3}})
    for worker in (old, other, new, old, other):
        worker.reconcile(force=worker is not new)
        assert list_crons(client).keys() == {"gone", "added"}
        assert client.namespaces.get("a.job").attempt_timeout == timedelta(seconds=2)
    expire(client, old, other)
    new.reconcile()
    assert list_crons(client).keys() == {"gone", "added"}
    expire(client, new)
    old.reconcile()
    assert client.namespaces.get("a.job").attempt_timeout == timedelta(seconds=1)
    assert "gone" in list_crons(client)


def test_defaults_that_removed_options_return_to_are_those_of_the_server(client: Client) -> None:
    namespace = client.namespaces.set("untouched", ack_deadline=timedelta(seconds=5))
    for name, default in policies._DEFAULT_SETTINGS.items():
        assert getattr(namespace, "attempt_timeout" if name == "timeout" else name) == default, name


def test_z4t_warns_exactly_if_the_next_start_undoes_a_change(
    cluster: TestCluster, client: Client, start: Start
) -> None:
    everything = dict.fromkeys(TaskPolicy.__optional_keys__ - policies.SCHEDULE_OPTIONS, 5) | {
        "min_backoff": 1,
        "cron": CRON,
    }
    start(full={}, some={"burst": 2}, removed=everything, former={"cron": CRON}).stop()

    def deploy() -> None:
        start({"a.former": "a.full"}, full=everything, some={"attempt_timeout": 5}).stop()
        start(separate={"max_attempts": 5}).stop()

    def read_options() -> object:
        settings = {one.name: [row.read(one) for row in SETTINGS] for one in client.namespaces.list()}
        return settings, [(one.name, one.cron, one.paused) for one in client.schedules.list()]

    flags = [
        f"--{row.attribute.replace('_', '-')} {'true' if row.is_boolean else 3}{'s' * bool(row.unit)}"
        for row in SETTINGS
    ]
    names = ("a.some", "a.ful", "a.former", "a.removed", "a.separate", "a.*", "a.so*", "a*", "b*")
    commands = [
        *(f"namespace set a.full {flag}" for flag in flags),
        "namespace set a.full --attempt-timeout 5s --rate-limit 300/min",
        "limit set a.full key --burst 2",
        *(f"namespace set {name} --max-attempts 9" for name in names),
        *(f"schedule create {name} --every 9d" for name in ("a.full", "a.full other", "a.former")),
        *(f"schedule {verb} a.full" for verb in ("pause", "delete")),
        *(f"namespace delete {name} --yes" for name in ("a.full", "a.removed", "a.*")),
    ]
    deploy()
    for command in commands:
        done = run_cli("z4t", "-t", cluster.address, *command.split())
        assert done.returncode == 0 and "cannot check" not in done.stderr, done
        changed = read_options()
        deploy()
        assert ("the next deploy will undo" in done.stderr) == (read_options() != changed), done


def test_settings_of_a_removed_function_are_declared_only_while_its_code_runs(
    client: Client, start: Start
) -> None:
    old, new = start(kept={}, removed={"max_attempts": 3}), start(kept={})
    for _ in range(2):
        new.reconcile()
        assert policies.read_declared(client, "a.*") == {"a.removed": {"max_attempts": "3"}}
        expire(client, old)
        new.reconcile()
        assert policies.read_declared(client, "a.*") == {"a.removed": {}}
        old.reconcile()


@pytest.mark.parametrize(("declared", "changed_s"), [("min_backoff", 10), ("max_backoff", 900)])
def test_worker_starts_when_an_operator_has_set_a_contradicting_backoff(
    client: Client, start: Start, declared: str, changed_s: int
) -> None:
    client.namespaces.set("a.report", min_backoff=changed_s, max_backoff=changed_s)
    start(report={declared: 300})
    assert getattr(client.namespaces.get("a.report"), declared) == timedelta(seconds=300)


def test_defaults_of_a_schedule_cover_its_whole_definition_and_are_those_of_the_server(
    client: Client,
) -> None:
    arguments = inspect.signature(AsyncSchedules.set).parameters.keys()
    assert arguments - policies._DEFAULT_SCHEDULE.keys() == {
        "self",
        "namespace",
        "name",
        "metadata",
        "payload",
    }
    cron = "0 2 * * monday"  # The cluster stores an abbreviation.
    assert policies._has_definition(client.schedules.set("a.job", cron=cron), {"cron": cron})
