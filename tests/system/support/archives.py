"""Archives tasks on a real peer, and checks that SQL finds them."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path

import pymysql

from tests.sql_queries import query
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.client import Client
from z4sql.sql.catalog.z4_tables import TASKS

NAMESPACE = "mail/ü=1"
METADATA = {"user_id": "ada@example.com", "é": "ü", "b": '"', "aa": "", "template": "welcome"}
BOUNDS = f"namespace = '{NAMESPACE}' AND deliver_at >= '2000-01-01'"


@contextmanager
def start_peer(directory: Path, location: str) -> Iterator[PeerProcess]:
    """Run a cluster of one peer that serves the archive at `location`."""

    def is_sql_ready() -> bool:
        with suppress(pymysql.Error):
            return bool(query(peer.ports.sql, "SELECT COUNT(*) FROM namespaces"))
        return False

    with LocalCluster(directory, free_ports(1)) as cluster:
        (peer,) = cluster.peers
        peer.environment["Z4_ARCHIVE_LOCATION"] = location
        cluster.form()
        wait_for(is_sql_ready, "SQL")
        yield peer


def archive_three_tasks(peer: PeerProcess, location: str, kind: str) -> list[str]:
    """Archive a done, a dead and a canceled task of the same user, and return their IDs."""
    with Client(peer.service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
        client.namespaces.set(NAMESPACE, ack_deadline=timedelta(hours=1))
        client.create(NAMESPACE, metadata=METADATA, payload=b"Hi", priority=3, group="g", batch="b")
        with client.consume(NAMESPACE) as tasks:
            deliveries = iter(tasks)
            done = next(deliveries)
            done.ack(result=b"sent")
            client.create(NAMESPACE, metadata=METADATA, unique_key="u")
            dead = next(deliveries)
            dead.dead("no such mailbox")
        canceled = client.create(NAMESPACE, metadata=METADATA, delay=timedelta(days=1))
        client.cancel(NAMESPACE, canceled)
    command = ["archive", "-t", peer.service_address, "--to", location, "--format", kind, "--once"]
    subprocess.run([sys.executable, "-m", "z4sql.cli.z4", *command], check=True)
    return [done.task.id, dead.task.id, canceled]


def check_archived_tasks(peer: PeerProcess, location: str, kind: str) -> None:
    """Archive three tasks, and assert that SQL returns the same rows from the archive and from the store."""
    archive_three_tasks(peer, location, kind)
    assert query(peer.ports.sql, "SHOW TABLES LIKE 'arch%'") == [("archived_tasks",)]
    # The archive has no events, from which the first delivery is known.
    columns = ", ".join(column.name for column in TASKS.columns).replace("first_lateness_ms", "NULL")
    live = query(peer.ports.sql, f"SELECT {columns} FROM tasks WHERE {BOUNDS} ORDER BY id")
    assert len(live) == 3
    assert query(peer.ports.sql, f"SELECT * FROM archived_tasks WHERE {BOUNDS} ORDER BY id") == live
