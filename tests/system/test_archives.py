"""Tests that an archive gains exactly one row each time a task finishes, even if the archiver crashes.

The tests read Parquet archives with DuckDB, and Delta Lake archives with the query engine of the
``deltalake`` package.
"""

import asyncio
import csv
import json
import os
import subprocess
import sys
from collections import Counter
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import duckdb
import pyarrow as pa
import pymysql
import pytest
from deltalake import DeltaTable

from tests.cli.runner import run_cli
from tests.clusters import sql_peer  # noqa: F401
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.archive import archiver
from z4sql.archive.archiver import Archiver
from z4sql.archive.delta import DeltaDestination
from z4sql.archive.destination import Destination
from z4sql.cli import z4
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.client import Client, NewTask, Z4Error
from z4sql.client.access import Access
from z4sql.client.connections.grpc_connection import GrpcConnection
from z4sql.proto import z4_pb2 as pb
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]

NAMESPACE = "mail/ü=1"
FORMATS = {"parquet": Destination, "delta": DeltaDestination}


class Killed(BaseException):
    pass


class Life:
    """A countdown that raises `Killed` after the given number of steps."""

    def __init__(self, steps: int) -> None:
        self.steps = steps

    def step(self) -> None:
        if not self.steps:
            raise Killed
        self.steps -= 1

    def guard(self, target: object, *names: str) -> None:
        """Wrap the named methods of `target` so that the archiver can be killed before or after each call."""

        def wrap(method: Any) -> Any:
            def guarded(*arguments: Any) -> Any:
                self.step()
                result = method(*arguments)
                self.step()
                return result

            return guarded

        for name in names:
            if hasattr(target, name):
                setattr(target, name, wrap(getattr(target, name)))


class Dying(Archiver):
    """An archiver that can be killed before or after any step with a durable effect."""

    def __init__(self, connection: GrpcConnection, destination: Destination, life: Life) -> None:
        super().__init__(connection, destination)
        life.guard(destination, "write", "sync", "publish", "_append")
        self.life = life

    async def _set(self, archive: pb.Archive) -> pb.Archive:
        self.life.step()
        changed = await super()._set(archive)
        self.life.step()
        return changed


def finish_some(client: Client, number: int) -> Counter[str]:
    """Create and cancel tasks, some of them twice, and return how many times each one finished."""
    later = datetime.now(UTC) + timedelta(days=1 + number)
    created = client.create_many([NewTask(NAMESPACE, later, payload=b"x" * 5000) for _ in range(6)])
    ids = [one for one in created if isinstance(one, str)]
    for task_id in ids:
        client.cancel(NAMESPACE, task_id)
    for task_id in ids[::3]:
        client.redrive(NAMESPACE, task_id)
        client.cancel(NAMESPACE, task_id)
    return Counter([*ids, *ids[::3]])


def select(location: Path, columns: str) -> list[tuple[Any, ...]]:
    """Return the given columns of every row in an archive of either format."""
    if (location / "_delta_log").exists():
        rows = pa.table(DeltaTable(location).scan())
        return duckdb.from_arrow(rows).project(columns).fetchall()
    return duckdb.sql(f"SELECT {columns} FROM '{location}/**/*.parquet'").fetchall()


def archived(location: Path) -> Counter[str]:
    """Return the number of archived rows for each task ID."""
    found = select(location, "id, namespace, day, epoch_us(finished_at), payload")
    for _, namespace, day, finished_us, payload in found:
        finished_at = datetime.fromtimestamp(finished_us / 1e6, UTC)
        assert (namespace, day, payload) == (NAMESPACE, finished_at.date(), b"x" * 5000)
    return Counter(row[0] for row in found)


@pytest.mark.essential
@pytest.mark.parametrize("kind", FORMATS)
def test_each_task_completion_is_archived_once_when_the_archiver_is_killed(tmp_path: Path, kind: str) -> None:
    expected: Counter[str] = Counter()
    with TestCluster() as cluster:
        client = cluster.client
        client.namespaces.set(NAMESPACE, retention=timedelta(hours=1))

        async def archive(life: Life) -> None:
            connection = GrpcConnection([cluster.address], Access("", None))
            try:
                archiver = Dying(connection, FORMATS[kind](str(tmp_path)), life)
                await archiver.archive(NAMESPACE, lambda *_: None)
            finally:
                await connection.close()

        def left() -> int:
            return sum(1 for _ in client.list(NAMESPACE, states="all"))

        asyncio.run(archive(Life(1000)))

        # Writing one file takes 14 steps. The run that recovers from each kill is killed too.
        for steps in range(14):
            expected += finish_some(client, steps)
            cluster.clock.advance(hours=5)
            with pytest.raises(Killed):
                asyncio.run(archive(Life(steps)))
            for recovery_steps in (steps % 5, 1000):
                with suppress(Killed):
                    asyncio.run(archive(Life(recovery_steps)))
            FORMATS[kind](str(tmp_path)).compact()

        expected += finish_some(client, 99)
        cluster.clock.advance(hours=5)
        # These tasks are past their retention period, but must not be deleted until they are archived.
        unarchived = (expected - archived(tmp_path)).keys()
        assert len(unarchived) >= 6
        assert unarchived <= {task.id for task in client.list(NAMESPACE, states="all")}

        asyncio.run(archive(Life(1000)))
        assert archived(tmp_path) == expected
        assert not list(tmp_path.rglob("*.part"))
        wait_for(lambda: not left(), "the deletion of the archived tasks")


def finish(cluster: TestCluster, namespace: str, **options: Any) -> str:
    """Create and cancel a task, and return its ID."""
    task_id = cluster.client.create(namespace, delay=timedelta(days=99), **options)
    cluster.client.cancel(namespace, task_id)
    return task_id


def run_archiver(cluster: TestCluster, location: Path, *words: str) -> int:
    return z4.main(["archive", "-t", cluster.address, "--to", str(location), *words])


@pytest.mark.parametrize("kind", FORMATS)
def test_archiving_resumes_after_the_stored_rows_when_it_is_enabled_again(
    cluster: TestCluster, tmp_path: Path, kind: str
) -> None:
    name, location = f"007/{kind}" + "%" * 200, tmp_path / "a b+ü"
    ids = []
    for flags in (["--format", kind], [], []):
        ids.append(finish(cluster, name, batch="b"))
        assert run_archiver(cluster, location, "--once", *flags, name) == 0
        assert run_archiver(cluster, location, "--disable", name) == 0
    other, column = ("parquet", "namespace") if kind == "delta" else ("delta", "namespace_name")
    assert run_archiver(cluster, location, "--once", "--format", other, name) != 0
    found = select(location, f"id, {column}, batch, after_batch, progress")
    assert sorted(found) == sorted((task_id, name, "b", None, None) for task_id in ids)
    assert run_archiver(cluster, location, "--erase", "false") == (0 if kind == "delta" else 2)


def test_disable_does_not_stop_an_archive_in_another_location(cluster: TestCluster, tmp_path: Path) -> None:
    for name in ("old", "new"):
        finish(cluster, name)
        assert run_archiver(cluster, tmp_path / name, "--once", name) == 0
    assert run_archiver(cluster, tmp_path / "typo", "--disable") == 1
    assert run_archiver(cluster, tmp_path / "old", "--disable", "new") == 1
    assert run_archiver(cluster, tmp_path / "old", "--disable") == 0
    assert not cluster.client.namespaces.get("old").archive
    assert cluster.client.namespaces.get("new").archive == (tmp_path / "new").as_uri()


def test_erase_fails_when_a_listed_namespace_is_not_in_the_archive(
    cluster: TestCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    finish(cluster, "people.a")
    assert run_archiver(cluster, tmp_path, "--once", "--format", "delta", "people.a") == 0
    for words in (["people.*"], ["people.a", "people.typo"], ["--dry-run", "People.a"]):
        assert run_archiver(cluster, tmp_path, "--erase", "false", *words) == 1
        assert "NO ROWS MATCH" in capsys.readouterr().err
    assert run_archiver(cluster, tmp_path, "--erase", "true", "people.a") == 0
    assert "NO ROWS MATCH" not in capsys.readouterr().err


def test_erased_rows_do_not_return_when_archiving_is_enabled_again(
    cluster: TestCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    retained = finish(cluster, "erased", metadata={"user": "ann"})
    assert run_archiver(cluster, tmp_path, "--once", "--format", "delta", "erased") == 0
    finish(cluster, "erased", metadata={"user": "bob"})
    assert run_archiver(cluster, tmp_path, "--once", "erased") == 0
    erase = ("--erase", "metadata->>'user' = 'bob'")
    for words in ((*erase, "--dry-run"), erase, ("--disable", "erased"), ("--once", "erased")):
        assert run_archiver(cluster, tmp_path, *words) == 0
    assert "would erase 1 row\nerased 1 row\n" in capsys.readouterr().out
    assert select(tmp_path, "id") == [(retained,)]


@pytest.mark.parametrize("kind", FORMATS)
def test_stalled_archiver_does_not_delete_the_file_of_its_successor(
    cluster: TestCluster, tmp_path: Path, kind: str
) -> None:
    """An archiver that resumes after a stall must not delete the temporary file of its replacement.

    The first archiver stalls just after it registers with the cluster. A second archiver takes over, writes a
    temporary file and records it in the cluster, but is killed before it moves the file into the archive. The
    task in that file must still be archived exactly once.
    """
    name = f"rivals-{kind}"
    task_id = finish(cluster, name)

    class Stalled(Archiver):
        async def _set(self, archive: pb.Archive) -> pb.Archive:
            stored = await super()._set(archive)
            successor = Dying(self._connection, FORMATS[kind](str(tmp_path)), Life(1000))
            Life(0).guard(successor.destination, "publish")
            with pytest.raises(Killed):
                await successor.archive(name, lambda *_: None)
            return stored

    async def stall() -> None:
        connection = GrpcConnection([cluster.address], Access("", None))
        try:
            await Stalled(connection, FORMATS[kind](str(tmp_path))).archive(name, lambda *_: None)
        finally:
            await connection.close()

    with pytest.raises(Z4Error) as rejected:
        asyncio.run(stall())
    assert rejected.value.reason == "ARCHIVE_CHANGED"
    assert run_archiver(cluster, tmp_path, "--once", name) == 0
    assert select(tmp_path, "id") == [(task_id,)]
    assert not list(tmp_path.rglob("*.part"))


def test_archiver_does_not_list_days_that_are_completely_archived(
    cluster: TestCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for _ in range(2):
        cluster.clock.advance(days=3)
        finish(cluster, "days")
        assert run_archiver(cluster, tmp_path, "--once", "days") == 0
    old, new = sorted(map(str, tmp_path.glob("*/day=*")))
    listed, original = [], Destination._list

    def record(self: Destination, folder: Any, **options: Any) -> Any:
        listed.append(str(folder))
        return original(self, folder, **options)

    monkeypatch.setattr(Destination, "_list", record)
    assert run_archiver(cluster, tmp_path, "--once", "days") == 0
    assert new in listed and old not in listed


def test_archiver_starts_a_new_file_at_the_size_limit(
    cluster: TestCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The archiver needs two pages to read these tasks.
    ids = [finish(cluster, "large", payload=os.urandom(1 << 20)) for _ in range(4)]
    monkeypatch.setattr(archiver, "MAX_BYTES", 1 << 20)
    monkeypatch.setattr("z4sql.archive.parquet.ROW_GROUP_BYTES", 1)
    assert run_archiver(cluster, tmp_path, "--once", "large") == 0
    assert len(list(tmp_path.rglob("*.parquet"))) > 1
    assert sorted(select(tmp_path, "id")) == sorted((task_id,) for task_id in ids)


def test_tasks_are_exported_and_archived_from_the_command_line(tmp_path: Path) -> None:
    def run(module: str, *words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [sys.executable, "-m", f"z4sql.cli.{module}", *words, "-t", cluster.address],
            capture_output=True,
            text=True,
            timeout=HANG_TIMEOUT_S,
            check=False,
        )

    with TestCluster() as cluster:
        payloads = [b"text", b"\xff", b'a, "b"\n']
        cluster.client.create_many(
            [NewTask("mail", payload=payload, metadata={"k": "\u00fc"}) for payload in payloads]
        )
        for kind in ("parquet", "jsonl", "csv"):
            exported = run("z4t", "export", "mail", str(tmp_path / f"tasks.{kind}"))
            assert exported.returncode == 0, exported.stderr
        rows = duckdb.sql(f"SELECT payload, metadata, state FROM '{tmp_path}/tasks.parquet'").fetchall()
        assert rows == [(payload, '{"k": "\u00fc"}', "scheduled") for payload in payloads]
        lines = (tmp_path / "tasks.jsonl").read_text().splitlines()
        assert [json.loads(line).get("payload") for line in lines] == ["text", None, 'a, "b"\n']
        displayed = list(csv.DictReader((tmp_path / "tasks.csv").open(encoding="utf-8-sig", newline="")))
        assert [(row["payload"], row["payload_base64"]) for row in displayed] == [
            ("text", ""),
            ("", "/w=="),
            ('a, "b"\n', ""),
        ]
        assert run("z4t", "export", "mial").returncode == 3
        for task in cluster.client.list("mail"):
            cluster.client.cancel("mail", task.id)
        archive = ("archive", "--to", str(tmp_path / "archive"))
        assert "3 tasks in namespace=mail/day=" in run("z4", *archive, "--once").stdout
        # Archiving continues even if users merge, move or delete the files.
        (file,) = (tmp_path / "archive").rglob("*.parquet")
        file.rename(file.with_name("0.parquet"))
        again = run("z4", *archive, "--once")
        assert (again.returncode, again.stdout) == (0, ""), again.stderr
        # A failing namespace does not block the others. An unwritable location is not recorded, so retention
        # does not wait for it.
        (tmp_path / "file").touch()
        assert "stopped archiving '*'" in run("z4", *archive, "--disable").stdout
        assert run("z4", *archive, "--once", "mail").returncode == 0
        cluster.client.cancel("other", cluster.client.create("other", delay=timedelta(hours=1)))
        assert run("z4", "archive", "--to", str(tmp_path / "file" / "no"), "--once", "other").returncode == 1
        elsewhere = run("z4", "archive", "--to", str(tmp_path / "other"), "--once")
        assert elsewhere.returncode == 1 and "'mail' is already archived to 'file://" in elsewhere.stderr
        assert "1 task in namespace=other/day=" in elsewhere.stdout
        assert run("z4", "archive", "--to", str(tmp_path / "other"), "--disable").returncode == 0
        assert run("z4", *archive, "--once", "mail", "n*").returncode == 0
        mail, new = cluster.client.namespaces.get("mail"), cluster.client.namespaces.set("new")
        assert mail.archive == new.archive == f"file://{tmp_path}/archive" and new.archived_until is None
        assert mail.archived_until is not None and mail.archived_until > mail.created_at
        displayed = run("z4t", "namespace", "get", "mail").stdout
        assert f"{mail.archived_until:%Y-%m-%dT%H:%M:%S}" in displayed and f"in {mail.archive}" in displayed
        with (
            pymysql.connect(host="127.0.0.1", port=cluster.sql_port, user="root", database="z4") as database,
            database.cursor() as cursor,
        ):
            cursor.execute(
                "SELECT archive, archived_until FROM namespaces WHERE name IN ('mail', 'new') ORDER BY name"
            )
            until = mail.archived_until.replace(tzinfo=None)
            assert cursor.fetchall() == ((mail.archive, until), (mail.archive, None))
        # Archiving that is ended and restarted at the same location resumes after the existing rows.
        for _ in range(2):
            cluster.client.cancel("mail", cluster.client.create("mail", delay=timedelta(hours=1)))
            assert "1 task in namespace=mail/day=" in run("z4", *archive, "--once", "mail").stdout
            assert "stopped archiving" in run("z4", *archive, "--disable", "mail").stdout
        # This also holds if the files were merged: first all but the newest, then all of them.
        mails = tmp_path / "archive" / "namespace=mail"
        for retained in (1, 0):
            files = sorted(mails.rglob("*.parquet"))
            merged = files[: len(files) - retained]
            duckdb.sql(
                f"COPY (SELECT * EXCLUDE (namespace, day) FROM read_parquet({[*map(str, merged)]}))"
                f" TO '{merged[0].parent}/merged{retained}.parquet'"
            )
            for file in merged:
                file.unlink()
            cluster.client.cancel("mail", cluster.client.create("mail", delay=timedelta(hours=1)))
            assert "1 task in namespace=mail/day=" in run("z4", *archive, "--once", "mail").stdout
            assert "stopped archiving" in run("z4", *archive, "--disable", "mail").stdout
        rows = duckdb.sql(f"SELECT id FROM '{tmp_path}/archive/**/*.parquet'").fetchall()
        assert len(rows) == len(set(rows)) == 7
        # Every valid namespace name works. The first fits in a folder name, and the rest are truncated.
        names = ["\u043f" * 120 + "/", "\u043f" * 127, "\u043f" * 126 + "a", "%" * 255]
        for name in names:
            cluster.client.cancel(name, cluster.client.create(name, delay=timedelta(hours=1)))
        assert run("z4", "archive", "--to", str(tmp_path / "names"), "--once", *names).returncode == 0
        found = duckdb.sql(f"SELECT namespace FROM '{tmp_path}/names/**/*.parquet'").fetchall()
        assert len(set(found)) == len(names) and (names[0],) in found
        assert sorted(select(tmp_path / "names", "namespace_name")) == sorted((name,) for name in names)


@pytest.mark.parametrize("kind", FORMATS)
def test_restored_cluster_resumes_its_archive(tmp_path: Path, kind: str) -> None:
    """After a cluster is restored from a backup, archiving continues where the archive ends.

    Tasks that finished after the backup are not lost from the archive, and earlier ones are not archived
    twice.
    """

    def archive(peer: PeerProcess) -> None:
        flags = ("--to", tmp_path / "archive", "--format", kind, "--once")
        done = run_cli("z4", "archive", *flags, "-t", peer.service_address)
        assert done.returncode == 0, done.stderr

    backup, expected = tmp_path / "backup", Counter[str]()
    with LocalCluster(tmp_path / "original", free_ports(1), sql=False) as cluster:
        cluster.form()
        (peer,) = cluster.peers
        with Client(peer.service_address) as client:
            client.namespaces.set(NAMESPACE)
            archive(peer)
            for number in range(3):
                expected += finish_some(client, number)
                if number == 1:
                    assert run_cli("z4t", "-t", peer.service_address, "backup", backup).returncode == 0
                if number != 1:
                    archive(peer)
    with LocalCluster(tmp_path / "copy", free_ports(1), sql=False) as copy:
        (peer,) = copy.peers
        peer.bootstrap = False
        directory_flags = ("--db-data-dir", peer.directory / "db", "--peer-data-dir", peer.directory / "peer")
        assert run_cli("z4", "restore", backup, *directory_flags).returncode == 0
        copy.form()
        with Client(peer.service_address) as client:
            expected += finish_some(client, 3)
        archive(peer)
    assert archived(tmp_path / "archive") == expected
