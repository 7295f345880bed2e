"""Tests the files into which ``z4t`` writes backups and exports."""

import os
import stat

import pytest

from z4sql.cli.base.output import open_output


@pytest.fixture(autouse=True)
def permissive_umask():
    previous = os.umask(0)
    yield
    os.umask(previous)


@pytest.mark.parametrize("existing", [None, "tasks.backup", "tasks.backup.part"])
def test_file_is_private_from_its_first_byte(tmp_path, existing):
    if existing:
        (tmp_path / existing).write_text("readable by every account")

    target = tmp_path / "tasks.backup"
    with open_output(str(target)) as file:
        assert stat.S_IMODE(os.fstat(file.fileno()).st_mode) == 0o600
        file.write(b"new")

    assert stat.S_IMODE(target.stat().st_mode) == 0o600
    assert target.read_bytes() == b"new"
    assert list(tmp_path.iterdir()) == [target]
