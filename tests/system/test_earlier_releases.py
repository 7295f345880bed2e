"""Tests that the data directories and backups of every release since 0.8.0 open directly."""

import sys
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from importlib import resources

import pytest

from tests.system.support.backups import restored
from tests.system.support.clocked_server import ERRORS, ERRORS_FILE
from tests.system.support.peers import FaultyCluster
from tests.system.support.releases import ROOT, run_command, run_source, source_of, versions_of
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client import Client
from z4sql.versions import NEWEST, RELEASES

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.real_timers("election")]

DAY = timedelta(days=1)
PAYLOAD = bytes(range(256)) * 20


def connect(cluster):
    return Client(cluster.members[0].service_address, rpc_timeout=HANG_TIMEOUT_S)


def create_reminder(client, due):
    return client.create("mail", deliver_at=due, payload=PAYLOAD, metadata={"to": "ada"}, request_id="once")


def store_everything(client, due):
    """Store tasks that wait or have finished in every way, schedules, settings and keys."""
    client.namespaces.set("mail", max_attempts=7, retention=30 * DAY, rate_limit_per_key="6 per minute")
    client.namespaces.set_limit("mail", "key", rate_limit=1, burst=4)
    client.quotas.set("mail", max_tasks=100)

    for payload in (b"done", b"dead"):
        client.create("mail", deliver_at=due - 91 * DAY, payload=payload)
    with client.consume("mail", limit=2) as deliveries:
        for delivery in deliveries:
            if delivery.task.payload == b"done":
                delivery.ack(b"result")
            else:
                delivery.dead("ValueError: no address", traceback="line 1")

    create_reminder(client, due)
    client.create("mail", deliver_at=due, group="order", priority=3, unique_key="visit")
    client.create("mail", deliver_at=due, limit_key="key", expire_at=due + DAY)
    client.cancel("mail", client.create("mail", deliver_at=due))
    client.create("due", deliver_at=due - 91 * DAY, payload=b"due")

    client.schedules.set("yearly", cron=f"0 12 1 {due.month} *", time_zone="Europe/Berlin", payload=b"report")
    client.schedules.set("paused", every=30 * DAY)
    client.schedules.pause("paused")

    client.keys.renew_lease("holder", DAY)
    client.keys.set("plain", PAYLOAD)
    client.keys.set("expiring", "1", ttl=DAY)
    client.keys.set("attached", "2", lease="holder")


def read_everything(client):
    namespaces = list(client.namespaces.list())
    listed = [task for namespace in namespaces for task in client.list(namespace.name)]
    return {
        "tasks": [client.get(task.namespace, task.id) for task in listed],
        "schedules": list(client.schedules.list()),
        # Each peer refreshes its figures about due tasks in the background.
        "settings": [replace(namespace, due_tasks=0, due_since=None) for namespace in namespaces],
        "limit": client.namespaces.limit("mail", "key"),
        "quotas": list(client.quotas.list()),
        "keys": list(client.keys.list()),
    }


@pytest.mark.essential
@pytest.mark.parametrize("release", [release.name for release in RELEASES[:-1]])
def test_directory_and_backup_of_an_earlier_release_open_whole(tmp_path, release):
    backup = tmp_path / "backup"
    due = datetime.now(UTC) + 90 * DAY
    with FaultyCluster(tmp_path / "original", 1) as original, FaultyCluster(tmp_path / "copy", 1) as copy:
        (peer,) = original.members
        source = source_of(release, tmp_path)
        run_source(peer, source)
        original.form()
        with connect(original) as client:
            store_everything(client, due)
            reminder_id = create_reminder(client, due)
            stored = read_everything(client)
        assert [len(stored[name]) for name in ("tasks", "schedules", "quotas", "keys")] == [7, 2, 1, 3]
        run_command(source, "z4t", "-t", peer.service_address, "backup", backup)

        # The new release must also replay the log of the old one.
        peer.kill()
        run_source(peer, ROOT)
        original.revive()

        copy.members[0].bootstrap = False
        restored(backup, copy.members[0]).check_returncode()
        copy.form()

        for cluster in (original, copy):
            wait_for(lambda cluster=cluster: versions_of(cluster) == {NEWEST}, "the newest cluster version")
            with connect(cluster) as client:
                assert read_everything(client) == stored
                assert create_reminder(client, due) == reminder_id
                assert [task.id for task in client.list("mail", metadata={"to": "ada"})] == [reminder_id]
                with client.consume("due", limit=1) as deliveries:
                    assert [delivery.task.payload for delivery in deliveries] == [b"due"]


def use_offset(peer, directory, hours):
    """Give the peer time zone rules, newer than any real ones, in which Tokyo is `hours` ahead of UTC."""
    rules = directory / f"rules {hours}"
    (rules / "Asia").mkdir(parents=True)
    (rules / "tzdata.zi").write_text("# version 9999a\n")
    (rules / "Asia/Tokyo").write_bytes((resources.files("tzdata") / f"zoneinfo/Etc/GMT-{hours}").read_bytes())
    peer.environment["PYTHONTZPATH"] = str(rules)


def test_schedule_of_an_earlier_release_follows_new_time_zone_rules(tmp_path):
    """The old peer's clock is two days slow, so the schedule has missed two runs when the new one starts."""
    next_run = datetime.now(UTC).replace(minute=0, second=0, microsecond=0) + DAY / 2
    hour = timedelta(hours=1)
    clock = tmp_path / "clock"
    clock.write_bytes(ERRORS.pack(-2 * DAY // timedelta(seconds=1) * 10**9, 0, 0, 0))

    with FaultyCluster(tmp_path / "cluster", 1) as cluster:
        (peer,) = cluster.members
        program = peer.program
        run_source(peer, source_of("0.10.0", tmp_path))
        peer.environment[ERRORS_FILE] = str(clock)
        peer.program = [sys.executable, "-m", "tests.system.support.clocked_server"]
        use_offset(peer, tmp_path, 9)
        cluster.form()
        with connect(cluster) as client:
            cron = f"0 {(next_run + 9 * hour).hour} * * *"
            client.schedules.set("daily", cron=cron, time_zone="Asia/Tokyo", catch_up="all", overlap="all")

        def restart(hours):
            peer.stop()
            use_offset(peer, tmp_path, hours)
            cluster.revive()

        # The stored time has no offset, and the difference of one hour is inferred.
        run_source(peer, ROOT)
        peer.program = program
        restart(8)
        wait_for(lambda: versions_of(cluster) == {NEWEST}, "the newest cluster version")
        with connect(cluster) as client:
            wait_for(lambda: len(list(client.list("daily"))) >= 2, "the missed runs")
            times = [task.deliver_at for task in client.list("daily")]
            assert times == [next_run + hour - 2 * DAY, next_run + hour - DAY]
            client.schedules.set("daily", cron=cron, time_zone="Asia/Tokyo", catch_up="all", overlap="all")

        # No inference would recognize a difference of three hours.
        restart(5)
        with connect(cluster) as client:
            assert client.schedules.get("daily").next_times[0] == next_run + 4 * hour
