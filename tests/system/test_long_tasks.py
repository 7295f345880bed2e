"""Tests that tasks that outlive the retained log survive a rolling restart, with each kind of worker."""

from pathlib import Path

import pytest

from tests.cli.runner import run_cli
from tests.contrib.celery.application import create_app, run_celery_worker
from tests.system.support.long_tasks import LEASE_S, call, read_first_index, run_python_worker
from tests.system.support.peers import FaultyCluster
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client import Client
from z4sql.tasks.formats.keys import SEQUENCE_BITS

pytestmark = [
    pytest.mark.system,
    pytest.mark.expensive,
    pytest.mark.failover,
    pytest.mark.real_reconnect_timeout,
]


def test_long_tasks_run_once_through_a_rolling_restart(tmp_path: Path) -> None:
    cluster = FaultyCluster(tmp_path)
    for peer in cluster.members:
        # Each rewrite drops all applied entries from the log.
        peer.environment |= {"Z4_REWRITE_INTERVAL": "2s", "Z4_SCRUB_INTERVAL": "0"}
    addresses = [peer.service_address for peer in cluster.members]
    url = "z4://{}?peer={}&peer={}".format(*addresses)
    starts = [tmp_path / "python", tmp_path / "celery"]

    try:
        cluster.form()
        with (
            Client(addresses, rpc_timeout=HANG_TIMEOUT_S) as client,
            create_app(url) as app,
            run_python_worker(addresses, tmp_path),
            run_celery_worker(
                url, tmp_path / "celery.log", "--pool=threads", "--without-mingle", lease_s=LEASE_S
            ),
        ):
            app.send_task("block_late", [str(tmp_path / "celery")], ignore_result=True)
            for namespace in ("python", "json", "hung"):
                client.create(namespace)
            lease = {"lease_ms": LEASE_S * 1000, "wait_ms": 30_000}
            (held,) = call(cluster.leader(), "Lease", namespaces=["json"], **lease)["deliveries"]
            wait_for(lambda: all(map(Path.exists, starts)), "the handlers to start")

            client.namespaces.set("hung", max_attempts=1)
            response = call(cluster.leader(), "Lease", namespaces=["hung"], timeout_ms=8000, **lease)
            (hung,) = response["deliveries"]

            # After the compaction, a new leader can learn of these leases only from the state.
            last_index = int(hung["leaseToken"]) >> SEQUENCE_BITS
            wait_for(lambda: min(map(read_first_index, cluster.members)) > last_index, "compaction")

            leader = cluster.leader()
            for peer in (leader, *cluster.others(leader)):
                assert peer.stop() == 0
                cluster.revive()

            item = {"lease_token": held["leaseToken"]}
            for kind in ("extensions", "acks", "acks"):
                response = call(cluster.leader(), "Settle", namespaces=["json"], **{kind: [item]})
                (settled,) = response["settled"]
                assert not settled.get("status"), settled
            (tmp_path / "continue").touch()

            def read_outcomes() -> list[tuple[str, int]] | None:
                tasks = [task for name in ("python", "celery", "json", "hung") for task in client.list(name)]
                is_finished = all(task.finished_at for task in tasks)
                return [(task.state, task.attempts) for task in tasks] if is_finished else None

            outcomes = wait_for(read_outcomes, "the tasks to finish")
            assert outcomes == [("done", 1), ("done", 1), ("done", 1), ("dead", 1)]

        assert [path.read_text() for path in starts] == ["started\n"] * 2
        checked = run_cli("z4t", "-t", addresses[0], "-timeout", "30", "check")
        assert checked.returncode == 0, checked
    finally:
        cluster.stop()
