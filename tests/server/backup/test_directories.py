"""Tests that ``z4 restore --replace`` and ``z4 reset`` delete no data, and can be repeated after a kill."""

import json
import os
import shutil
import signal
import subprocess
import sys
from collections import Counter
from contextlib import closing
from itertools import count

import pytest

from raftcore.storage.log_store import RocksLogStore
from tests.cli.runner import run_cli
from tests.documents.pages import ROOT
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.client import Client
from z4sql.server.backup.directories import DataDirectories
from z4sql.server.config import load
from z4sql.server.peer import UnusableSettingError, _check_directories
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.reading.reader import TaskReader

pytestmark = [pytest.mark.system, pytest.mark.expensive]

NOT_DATA = {"LOCK", "ballast", "sql", "backups", "unfinished", "unfinished.part", "unpacked-backup"}


@pytest.fixture(scope="module")
def stopped(tmp_path_factory):
    """The directory of a stopped peer with two tasks. The file `backup` in its parent has one of them."""
    parent = tmp_path_factory.mktemp("stopped")
    with LocalCluster(parent, free_ports(1), sql=False) as cluster:
        cluster.form()
        (peer,) = cluster.peers
        with Client(peer.service_address) as client:
            client.create("mail")
            run_cli("z4t", "-t", peer.service_address, "backup", parent / "backup").check_returncode()
            client.create("mail")
    shutil.rmtree(peer.directory / "db/sql")
    for ballast in peer.directory.glob("*/ballast"):
        ballast.unlink()
    return peer.directory


@pytest.fixture
def data(stopped, tmp_path):
    return shutil.copytree(stopped, tmp_path / "data")


@pytest.fixture(scope="module")
def interrupt():
    """A function that runs ``z4``, signals it before its Nth change, and returns its exit code and output."""
    command = [sys.executable, "-m", "tests.server.backup.interrupting"]
    with subprocess.Popen(
        command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as server:

        def run(signal_number, change, arguments):
            print(
                json.dumps([signal_number, change, list(map(str, arguments))]), file=server.stdin, flush=True
            )
            return json.loads(server.stdout.readline())

        yield run


def build_flags(data):
    return ["--db-data-dir", data / "db", "--peer-data-dir", data / "peer"]


def run_z4(data, *arguments):
    return run_cli("z4", *arguments, *build_flags(data), "--yes")


def read_files(data, copy=""):
    """Return the contents of the files in a copy, or by default at the top, by their relative paths."""
    files = {}
    for part in ("db", "peer"):
        top = data / part / copy
        for path in top.rglob("*"):
            first, *_ = path.relative_to(top).parts
            if path.is_file() and first not in NOT_DATA and not first.startswith("before-"):
                files[f"{part}/{path.relative_to(top)}"] = path.read_bytes()
    return files


def list_copies(data):
    return DataDirectories(data / "db", data / "peer").list_copies()


def count_all_files(data):
    """Count the files at the top and in all copies, by their paths and contents."""
    return Counter(item for copy in ("", *list_copies(data)) for item in read_files(data, copy).items())


def can_start(data):
    try:
        _check_directories(
            load({"peer_id": "p", "db_data_dir": data / "db", "peer_data_dir": data / "peer"}, {})
        )
    except UnusableSettingError:
        return False
    return True


def is_restored(data):
    """Return True if the top has the backup's only task, and a log that forms a cluster from it."""
    if not (data / "peer/CURRENT").exists():
        return False
    with closing(RocksLogStore(data / "peer")) as log, closing(TaskMachine(data / "db/state-1-1")) as machine:
        machine.open()
        return log.seed() is not None and sum(TaskReader(machine.store).counts("mail").values()) == 1


@pytest.mark.parametrize(
    ("command", "signal_number"),
    [
        ("restore", signal.SIGKILL),
        ("reset", signal.SIGKILL),
        ("undo", signal.SIGKILL),
        ("undo", signal.SIGINT),
        pytest.param("restore", signal.SIGINT, marks=pytest.mark.scenario),
    ],
)
def test_command_can_be_repeated_or_undone_after_any_interruption(
    stopped, data, interrupt, command, signal_number
):
    original = read_files(data)
    restore = ["restore", stopped.parent / "backup", "--replace"]
    undo = ["reset", "--undo", "before-test", "--if-exists"]
    if command == "undo":
        run_z4(data, *restore, "--keep-as", "before-test").check_returncode()
    arguments = {
        "restore": [*restore, "--keep-as", "before-test"],
        "reset": ["reset", "--keep-as", "before-test"],
        "undo": undo,
    }[command]

    def has_result():
        if command == "restore":
            return is_restored(data)
        return read_files(data) == (original if command == "undo" else {})

    start = shutil.copytree(data, data.with_name("start"))
    abandoned = data.with_name("abandoned")
    blocked_count = 0
    for change in count(1):
        shutil.rmtree(data)
        shutil.copytree(start, data)
        code, output = interrupt(signal_number, change, [*arguments, *build_flags(data), "--yes"])
        if code == 0:
            break
        assert code == (130 if signal_number == signal.SIGINT else -signal.SIGKILL), output

        # No file is lost, and no peer starts on a mix of old and new files.
        assert count_all_files(data) >= count_all_files(start)
        is_unchanged = read_files(data) == read_files(start) and list_copies(data) == list_copies(start)
        if "nothing was changed" in output:
            assert is_unchanged and can_start(data)
        if can_start(data):
            assert is_unchanged or has_result()
        else:
            blocked_count += 1
            files = count_all_files(data)
            assert "has not finished" in run_z4(data, "recover", "--peer-id", "peer1").stderr
            assert count_all_files(data) == files

        shutil.rmtree(abandoned, ignore_errors=True)
        shutil.copytree(data, abandoned)
        run_z4(abandoned, *undo).check_returncode()
        assert can_start(abandoned) and read_files(abandoned) == original

        run_z4(data, *arguments).check_returncode()
        assert can_start(data) and has_result()
        assert count_all_files(data) >= count_all_files(start)
        assert command == "undo" or read_files(data, "before-test") == original

    assert has_result() and blocked_count > 10


@pytest.mark.parametrize("has_started", [False, True])
def test_recovery_of_a_peer_that_was_reset_names_the_command_that_undoes_it(data, has_started):
    run_z4(data, "reset", "--keep-as", "before-test").check_returncode()
    if has_started:
        RocksLogStore(data / "peer").close()

    refused = run_z4(data, "recover", "--peer-id", "peer1")

    assert refused.returncode == 1
    assert "`z4 reset --undo before-test`" in refused.stderr


def test_each_command_keeps_the_data_that_it_replaces(stopped, data):
    original = read_files(data)
    (data / "peer/notes.txt").write_text("not a file of z4")

    restored = run_z4(data, "restore", stopped.parent / "backup", "--replace")
    (first,) = list_copies(data)
    assert f"`z4 reset --undo {first}`" in restored.stdout
    assert read_files(data, first) == original and is_restored(data)
    (data / "peer/notes.txt").unlink()

    after_restore = read_files(data)
    for _ in range(2):
        run_z4(data, "reset").check_returncode()
    _, second = list_copies(data)
    assert read_files(data) == {} and read_files(data, second) == after_restore

    run_z4(data, "reset", "--undo", first).check_returncode()
    assert read_files(data) == original and list_copies(data) == [second]


def test_mistakes_change_nothing(stopped, data, tmp_path):
    run_z4(data, "reset", "--keep-as", "before-half").check_returncode()
    run_z4(data, "restore", stopped.parent / "backup", "--replace").check_returncode()
    (data / "peer/before-half").rename(tmp_path / "half")
    (tmp_path / "bad").write_bytes((stopped.parent / "backup").read_bytes()[:-100])
    before = {path: path.stat().st_size for path in data.rglob("*") if path.is_file()}

    flags = build_flags(data)
    for arguments, code, cause in (
        (["restore", tmp_path / "bad", "--replace", "--yes", *flags], 1, "nothing was changed"),
        (["restore", tmp_path / "none", "--replace", "--yes", *flags], 1, "nothing was changed"),
        (["restore", stopped.parent / "backup", "--yes", *flags], 1, "pass --replace"),
        (["restore", stopped.parent / "backup", "--replace", *flags], 2, "--yes"),
        (["reset", *flags], 2, "--yes"),
        (["reset", "--undo", "before-x", "--yes", *flags], 1, "(found: before-half)"),
        (["reset", "--undo", "before-half", "--yes", *flags], 1, "Check that its disk is mounted"),
        (["reset", "--undo", "unpacked-backup", "--yes", *flags], 2, "invalid name"),
        (["reset", "--undo", "before-x/../..", "--yes", *flags], 2, "invalid name"),
        (["reset", "--yes", *build_flags(tmp_path)], 1, "found no peer's data"),
        (["reset", "--yes", "--db-data-dir", data / "peer", "--peer-data-dir", data / "db"], 1, "swapped"),
        (
            ["reset", "--yes", "--db-data-dir", data / "db", "--peer-data-dir", data / "x"],
            1,
            "does not exist",
        ),
    ):
        result = run_cli("z4", *arguments)
        assert result.returncode == code and cause in result.stderr, (arguments, result.stderr)
        assert {path: path.stat().st_size for path in data.rglob("*") if path.is_file()} == before


def test_commands_exclude_each_other(data):
    with DataDirectories(data / "db", data / "peer").lock():
        assert "another `z4 restore` or `z4 reset`" in run_z4(data, "reset").stderr
    assert list_copies(data) == []


def test_interrupted_restore_into_empty_directories_is_repeated_with_replace(stopped, tmp_path, interrupt):
    backup = stopped.parent / "backup"
    code, _ = interrupt(signal.SIGKILL, 10, ["restore", backup, *build_flags(tmp_path)])
    assert code == -signal.SIGKILL and not can_start(tmp_path)

    run_z4(tmp_path, "restore", backup, "--replace").check_returncode()
    assert can_start(tmp_path) and is_restored(tmp_path)


def test_linked_directory_stays_a_link_and_keeps_its_owner(stopped, data, tmp_path):
    (data / "peer").rename(tmp_path / "fast")
    (data / "peer").symlink_to(tmp_path / "fast")
    owner = 1234 if os.geteuid() == 0 else os.geteuid()
    for path in tmp_path.rglob("*"):
        os.chown(path, owner, -1)

    run_z4(data, "restore", stopped.parent / "backup", "--replace").check_returncode()

    assert {path.stat().st_uid for path in tmp_path.rglob("*")} == {owner}
    assert (data / "peer").is_symlink() and is_restored(data)
    assert len(list(tmp_path.glob("fast/before-*/CURRENT"))) == 1
