"""Tests that the cluster version is the highest version in the log, on all replicas and after restarts."""

from pathlib import Path

import pytest

from raftcore.core.errors import UnsupportedFormat
from raftcore.core.types import EntryKind
from raftcore.storage.kv import Batch
from raftcore.transport import frames
from tests.git_history import COMMITS
from tests.tasks.task_log import TaskLog, opened
from z4sql.tasks.errors import UnsupportedCommand
from z4sql.tasks.formats.keys import FORMAT_KEY
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.reading.reader import TaskReader
from z4sql.versions import NEWEST, OLDEST, RELEASES

NEXT = NEWEST + 1


@pytest.fixture
def next_release(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the state machine support the next cluster version too."""
    monkeypatch.setattr("z4sql.tasks.machine.NEWEST", NEXT)


@pytest.mark.usefixtures("next_release")
def test_cluster_version_is_taken_from_first_command_and_survives_restart(tmp_path: Path) -> None:
    for version in (NEWEST, NEXT):
        machine, log = opened(tmp_path / str(version)), TaskLog(version)
        machine.apply([log.add(kind=EntryKind.CONFIG)])
        assert machine.cluster_version == NEXT
        machine.close()
        machine.open()
        log.create(machine, [NewTask("n")])
        assert machine.cluster_version == version
        machine.close()
        machine.open()
        assert machine.cluster_version == version


@pytest.mark.usefixtures("next_release")
def test_cluster_version_is_raised_by_command_and_never_decreases(tmp_path: Path) -> None:
    log, machines = TaskLog(NEWEST), [opened(tmp_path / "a"), opened(tmp_path / "b")]
    created = [log.builder.create_tasks([NewTask("n")]).data or b"" for _ in range(3)]
    entries = [
        log.add(created[0]),
        log.add(created[1], log.builder.raise_cluster_version(NEXT)),
        log.add(created[2]),
    ]
    machines[0].apply(entries)
    for entry, version in zip(entries, (NEWEST, NEXT, NEXT), strict=True):
        machines[1].apply([entry])
        assert machines[1].cluster_version == version
    hashes = {TaskReader(machine.store).state_hash() for machine in machines}
    assert len(hashes) == 1 and machines[0].cluster_version == NEXT


def test_unsupported_version_stops_machine_with_explanatory_error(tmp_path: Path) -> None:
    machine, log = opened(tmp_path / "state"), TaskLog()
    log.create(machine, [NewTask("n")])
    before = TaskReader(machine.store).state_hash()
    with pytest.raises(UnsupportedCommand, match="a release newer than"):
        machine.apply([log.add(log.builder.raise_cluster_version(NEXT))])
    assert TaskReader(machine.store).state_hash() == before
    for version, wrote in (
        (b"%d" % NEXT, "a release newer than"),
        (b"%d" % (OLDEST - 1), "upgrade to z4 0.8.0 first"),
        (b"1", "a release older than 0.8.0"),
        (b"", "a release older than 0.8.0"),
    ):
        batch = Batch()
        batch.put(FORMAT_KEY, version)
        machine.store.write(batch)
        machine.close()
        with pytest.raises(UnsupportedFormat, match=wrote):
            machine.open()


def test_every_release_opens_the_data_of_the_first_one() -> None:
    """docs/reference/stability.md promises this, so neither the list nor its first version may shrink."""
    assert (RELEASES[0].name, RELEASES[0].cluster_version, OLDEST) == ("0.8.0", 9, 9)
    assert [release.name for release in RELEASES[:-1]] == list(COMMITS)


def test_consecutive_releases_use_the_same_peer_protocol() -> None:
    assert {release.peer_protocol for release in RELEASES[-2:]} == {frames.VERSION}


def test_older_log_entry_stops_machine_before_it_changes_the_state(tmp_path: Path) -> None:
    machine, log = opened(tmp_path / "state", offset_us=0), TaskLog(OLDEST - 1, offset_us=0)
    with pytest.raises(UnsupportedCommand, match=f"cluster version {OLDEST - 1}"):
        log.create(machine, [NewTask("n")])
    assert not list(machine.store.scan(b"", b"\xff"))
