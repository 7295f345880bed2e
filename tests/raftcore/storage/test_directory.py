"""Tests that a crash during a directory replacement leaves either the old or the new contents."""

import os
import shutil
from pathlib import Path

import pytest

from raftcore.storage import directory
from raftcore.storage.directory import directory_bytes, recover_directory, replace_directory, sync_tree


class Cut(BaseException):
    """The exception that simulates a process crash."""


def filled(path: Path, content: str) -> Path:
    path.mkdir()
    (path / "file").write_text(content)
    sync_tree(path)
    return path


@pytest.mark.parametrize("step", range(1, 9))
def test_interrupted_replacement_leaves_the_old_or_the_new_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: int
) -> None:
    target, source = filled(tmp_path / "state", "old"), filled(tmp_path / "snapshot", "new")
    left = step

    def cutting(call):
        def cut(*arguments, **named):
            nonlocal left
            left -= 1
            if not left:
                raise Cut
            return call(*arguments, **named)

        return cut

    with monkeypatch.context() as patched:
        patched.setattr(directory, "sync_directory", cutting(directory.sync_directory))
        patched.setattr(os, "rename", cutting(os.rename))
        patched.setattr(shutil, "rmtree", cutting(shutil.rmtree))
        try:
            replace_directory(source, target)
            ended = True
        except Cut:
            ended = False
    recover_directory(target)
    content = (target / "file").read_text()
    assert content == "new" if ended or not source.exists() else content == "old"
    assert source.exists() == (content == "old"), "the source remains until it is installed"
    if source.exists():
        replace_directory(source, target)
    assert (target / "file").read_text() == "new"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["state"]


def test_replace_directory_works_when_the_target_does_not_exist(tmp_path: Path) -> None:
    replace_directory(filled(tmp_path / "snapshot", "new"), tmp_path / "state")
    recover_directory(tmp_path / "state")
    assert (tmp_path / "state" / "file").read_text() == "new"


def test_directory_bytes_counts_files_recursively(tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(b"x" * 10)
    (tmp_path / "b").mkdir()
    (tmp_path / "b" / "c").write_bytes(b"x" * 5)
    assert directory_bytes(tmp_path) == 15
    assert directory_bytes(tmp_path / "none") == 0
