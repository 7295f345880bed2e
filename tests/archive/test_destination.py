"""Tests the permissions of an archive's local directory, and stores that cannot rename."""

from unittest.mock import Mock

import pyarrow as pa
import pytest

from z4sql.archive.delta import DeltaDestination
from z4sql.archive.destination import Destination
from z4sql.proto import z4_pb2 as pb


@pytest.mark.parametrize("kind", [Destination, DeltaDestination])
def test_new_directory_is_private_and_an_existing_one_keeps_its_mode(tmp_path, kind):
    new, shared = tmp_path / "archives" / "new", tmp_path / "shared"
    shared.mkdir()
    shared.chmod(0o750)

    for directory in (new, shared):
        kind(str(directory)).check()

    assert [directory.stat().st_mode & 0o777 for directory in (new, shared)] == [0o700, 0o750]


def open_without_rename(path):
    """Return a destination that fails to rename, as Arrow does on Azure without a hierarchical namespace."""
    destination = Destination(str(path))
    destination.files = Mock(wraps=destination.files)
    destination.files.move.side_effect = pa.ArrowNotImplementedError("FileSystem::Move() is not implemented")
    return destination


def test_interrupted_publication_can_be_repeated_on_a_store_that_cannot_rename(tmp_path):
    destination = open_without_rename(tmp_path)
    destination.check()
    archive = pb.Archive(file="namespace=n/day=2020-01-01/_a.part")
    with destination.write(archive.file) as file:
        file.write(b"rows")

    destination.files.delete_file.side_effect = ConnectionError
    with pytest.raises(ConnectionError):
        destination.publish(archive)

    destination.files.delete_file.side_effect = None
    for _ in range(2):
        destination.publish(archive)
        files = {path.name: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
        assert files == {"a.parquet": b"rows"}


def test_check_fails_and_leaves_no_file_when_the_store_can_neither_rename_nor_copy(tmp_path):
    destination = open_without_rename(tmp_path)
    destination.files.copy_file.side_effect = PermissionError

    with pytest.raises(PermissionError):
        destination.check()
    assert not list(tmp_path.iterdir())
