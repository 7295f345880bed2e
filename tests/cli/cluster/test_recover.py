"""Tests that ``z4 recover`` reports why it cannot proceed, and changes nothing in that case."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftcore.core.types import Index, NodeId
from raftcore.host.replicas import FIRST_NODE, form_cluster
from raftcore.host.states import state_directory
from raftcore.storage.log_store import RocksLogStore
from tests.cli.runner import run_cli
from z4sql.server.cluster.shards import TASKS
from z4sql.tasks.machine import TaskMachine


@contextmanager
def log_of(directory: Path) -> Iterator[RocksLogStore]:
    store = RocksLogStore(directory / "peer")
    yield store
    store.close()


def with_state(directory: Path, node: NodeId = FIRST_NODE) -> None:
    machine = TaskMachine(state_directory(directory / "db", TASKS, node))
    machine.open()
    machine.close()


def nothing(directory: Path) -> None:
    (directory / "peer").mkdir()


def no_cluster(directory: Path) -> None:
    with log_of(directory):
        pass


def state_of_another(directory: Path) -> None:
    with log_of(directory) as log:
        form_cluster(log, "peer1", "127.0.0.1:1")
    with_state(directory, NodeId(7))


def no_state(directory: Path) -> None:
    with log_of(directory) as log:
        form_cluster(log, "peer1", "127.0.0.1:1")
        log.compact(TASKS, FIRST_NODE, Index(2))


def damaged(directory: Path) -> None:
    with log_of(directory) as log:
        form_cluster(log, "peer1", "127.0.0.1:1")
    with_state(directory)
    next((directory / "peer").glob("MANIFEST-*")).write_bytes(b"damaged")


@pytest.mark.parametrize(
    ("prepare", "reason"),
    [
        (lambda _: None, "no Raft log found in"),
        (nothing, "no Raft log found in"),
        (no_cluster, "never joined a cluster"),
        (state_of_another, "log and state do not match"),
        (no_state, "the state of replica 1 of peer1 is missing"),
        (damaged, "this peer's data is damaged"),
    ],
)
def test_recover_reports_the_cause_of_a_failure_and_changes_nothing(
    tmp_path: Path, prepare, reason: str
) -> None:
    prepare(tmp_path)
    before = sorted(tmp_path.glob("*/state-*"))
    rejected = recover(tmp_path)
    assert rejected.returncode == 1
    assert reason in rejected.stderr
    assert "stop" not in rejected.stderr
    assert sorted(tmp_path.glob("*/state-*")) == before


@pytest.mark.system
def test_recover_asks_to_stop_a_running_peer(tmp_path: Path) -> None:
    no_cluster(tmp_path)
    holding = (
        "import sys; from pathlib import Path; from raftcore.storage.log_store import RocksLogStore\n"
        "store = RocksLogStore(Path(sys.argv[1])); print(flush=True); sys.stdin.read()"
    )
    with subprocess.Popen(
        [sys.executable, "-c", holding, tmp_path / "peer"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as running:
        assert running.stdout
        assert running.stdout.readline()
        rejected = recover(tmp_path)
        running.communicate()
    assert "stop the peer that is using this directory" in rejected.stderr


def recover(directory: Path) -> subprocess.CompletedProcess[str]:
    settings = [
        "--peer-id=peer1",
        f"--db-data-dir={directory / 'db'}",
        f"--peer-data-dir={directory / 'peer'}",
    ]
    return run_cli("z4", "recover", "--yes", *settings)
