"""Tests that a tenant cannot attack the operator's archiver through the tenant's own `Archive` record."""

import json
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import grpc
import pymysql
import pytest

from tests.system.support.releases import ROOT, run_source
from z4sql.archive import archiver as archive
from z4sql.archive.paths import format_folder_name
from z4sql.cli import z4
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.client import Client, NewTask
from z4sql.proto import z4_pb2 as pb

pytestmark = [pytest.mark.system, pytest.mark.expensive]

DAY = "day=2026-01-01"
SECRET_URL = "s3://KEY:SE/CRET@bucket/x?region=eu&X-Amz-Signature=CRET"
WITHOUT_VALIDATION = """
from z4sql.server.services import archives

archives.is_partial_file = lambda namespace, name: True
archives.strip_credentials = lambda location: location
"""
"""A ``sitecustomize`` module with which a peer stores any `Archive` record."""


@pytest.fixture(scope="module")
def peer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PeerProcess]:
    with LocalCluster(tmp_path_factory.mktemp("archives"), free_ports(1), sql=False) as cluster:
        cluster.form()
        yield cluster.peers[0]


def finish(peer: PeerProcess, *namespaces: str, count: int = 1) -> None:
    with Client([peer.service_address]) as client:
        for namespace in namespaces:
            for task_id in client.create_many([NewTask(namespace, delay=timedelta(days=1))] * count):
                client.cancel(namespace, task_id)


def set_archive(peer: PeerProcess, namespace: str, location: str, file: str = "") -> pb.Archive:
    request = pb.SetArchiveRequest(archive=pb.Archive(namespace=namespace, location=location, file=file))
    with grpc.insecure_channel(peer.service_address) as channel:
        return pb.Archive.FromString(
            channel.unary_unary("/z4.Archives/SetArchive")(request.SerializeToString())
        )


def run_archiver(peer: PeerProcess, root: Path, *arguments: str) -> int:
    return z4.main(["archive", "-t", peer.service_address, "--to", str(root), *arguments])


def foreign_names(namespace: str, outside: Path) -> list[str]:
    own = format_folder_name(namespace)
    return [
        "namespace=victim",
        f"namespace=victim/{DAY}/_a.part",
        f"{own}/../namespace=victim/{DAY}/_a.part",
        f"{own}/{DAY}/../../../outside/{DAY}/_a.part",
        str(outside / DAY / "_a.part"),
        f"{own}/{DAY}/a.parquet",
        own,
    ]


def plant(*folders: Path) -> list[Path]:
    for folder in folders:
        (folder / DAY).mkdir(parents=True)
        (folder / DAY / "_a.part").touch()
    return [folder / DAY / "_a.part" for folder in folders]


@pytest.mark.parametrize("namespace", ["..", "a/../../b"])
def test_peer_rejects_foreign_files_and_archiver_stays_in_the_folder(
    peer: PeerProcess, tmp_path: Path, namespace: str
) -> None:
    finish(peer, namespace)
    for name in foreign_names(namespace, tmp_path):
        with pytest.raises(grpc.RpcError) as rejected:
            set_archive(peer, namespace, "/a", name)
        assert rejected.value.code() is grpc.StatusCode.INVALID_ARGUMENT, name
    assert run_archiver(peer, tmp_path / "root", "--once", namespace) == 0
    (file,) = (path for path in tmp_path.rglob("*") if path.is_file())
    assert file.parents[2] == tmp_path / "root"


def test_delta_archiver_commits_no_file_behind_a_link(peer: PeerProcess, tmp_path: Path) -> None:
    root, outside = tmp_path / "root", tmp_path / "outside"
    planted = plant(outside)
    (root / "_staging").mkdir(parents=True)
    (root / "_staging" / "namespace=linked").symlink_to(outside)
    finish(peer, "linked", "unlinked")
    set_archive(peer, "linked", f"file://{root}", f"namespace=linked/{DAY}/_a.part")
    assert run_archiver(peer, root, "--once", "--format", "delta", "linked", "unlinked") == 1
    assert len(list(root.glob("day=*/*.parquet"))) == 1
    assert [path for path in outside.rglob("*") if path.is_file()] == planted


def test_archiver_follows_neither_links_nor_the_stored_location(peer: PeerProcess, tmp_path: Path) -> None:
    root, outside = tmp_path / "root", tmp_path / "outside"
    planted = plant(outside, outside / "namespace=moved")
    (root / "namespace=day").mkdir(parents=True)
    (root / "namespace=day" / DAY).symlink_to(outside / DAY)
    (root / "namespace=folder").symlink_to(outside)
    finish(peer, "day", "folder", "moved", "honest")
    for namespace, location in (("day", root), ("folder", root), ("moved", outside)):
        set_archive(peer, namespace, f"file://{location}", f"namespace={namespace}/{DAY}/_a.part")
    assert run_archiver(peer, root, "--once", "day", "folder", "moved", "honest") == 1
    assert list(root.glob("namespace=honest/*/*.parquet"))
    assert run_archiver(peer, root, "--disable", "day", "folder", "moved") == 1
    assert run_archiver(peer, root, "--once", "day", "folder") == 1
    assert sorted(path for path in outside.rglob("*") if path.is_file()) == sorted(planted)


def test_backlog_of_one_namespace_does_not_delay_another(
    peer: PeerProcess, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with Client([peer.service_address]) as client:
        for _ in range(4):  # More than one page.
            client.cancel("large", client.create("large", payload=bytes(1 << 20), delay=timedelta(days=1)))
    finish(peer, "small")
    monkeypatch.setattr(archive, "TIME_SLICE_S", 0)
    assert run_archiver(peer, tmp_path, "--once", "large", "small") == 0
    order = [line.partition("namespace=")[2][:5] for line in capsys.readouterr().out.splitlines()]
    assert order[:3] == ["large", "small", "large"]


def test_location_is_stored_and_audited_without_credentials(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, free_ports(1), sql=False) as cluster:
        cluster.form()
        finish(cluster.peers[0], "n")
        assert set_archive(cluster.peers[0], "n", SECRET_URL).location == "s3://bucket/x?region=eu"
    assert not [path for path in tmp_path.rglob("*") if path.is_file() and b"SE/CRET" in path.read_bytes()]
    (event,) = (line for line in cluster.peers[0].log.read_text().splitlines() if "set_archive" in line)
    assert json.loads(event)["location"] == "s3://bucket/x?region=eu"


def test_archiver_ignores_forged_records_that_a_peer_has_stored(tmp_path: Path) -> None:
    root, outside = tmp_path / "root", tmp_path / "outside"
    planted = plant(outside, root / "namespace=victim")
    with LocalCluster(tmp_path / "cluster", free_ports(1)) as cluster:
        (peer,) = cluster.peers
        (tmp_path / "sitecustomize.py").write_text(WITHOUT_VALIDATION)
        run_source(peer, tmp_path)
        cluster.form()
        tenants = [f"tenant{number}" for number in range(len(foreign_names("n", outside)))]
        finish(peer, "secret", *tenants)
        for number, namespace in enumerate(tenants):
            set_archive(peer, namespace, f"file://{root}", foreign_names(namespace, outside)[number])
        set_archive(peer, "secret", SECRET_URL)
        peer.stop()
        assert any(b"SE/CRET" in path.read_bytes() for path in peer.directory.rglob("*") if path.is_file())
        run_source(peer, ROOT)
        cluster.form()
        assert run_archiver(peer, root, "--once", *tenants) == 0
        assert all(path.exists() for path in planted)
        assert len(list(tmp_path.rglob("*.parquet"))) == len(tenants)
        with Client([peer.service_address]) as client:
            assert client.namespaces.get("secret").archive == "s3://bucket/x?region=eu"
        with (
            pymysql.connect(host="127.0.0.1", port=peer.ports.sql, database="z4") as sql,
            sql.cursor() as cursor,
        ):
            cursor.execute("SELECT archive FROM namespaces WHERE name = 'secret'")
            assert cursor.fetchall() == (("s3://bucket/x?region=eu",),)
