"""Tests the permissions of an archive's local directory."""

import pytest

from z4sql.archive.delta import DeltaDestination
from z4sql.archive.destination import Destination


@pytest.mark.parametrize("kind", [Destination, DeltaDestination])
def test_new_directory_is_private_and_an_existing_one_keeps_its_mode(tmp_path, kind):
    new, shared = tmp_path / "archives" / "new", tmp_path / "shared"
    shared.mkdir()
    shared.chmod(0o750)

    for directory in (new, shared):
        kind(str(directory)).check()

    assert [directory.stat().st_mode & 0o777 for directory in (new, shared)] == [0o700, 0o750]
