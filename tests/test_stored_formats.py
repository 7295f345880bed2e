"""Tests that the Raft log, the key-value shards, snapshots and backups keep the format of release 0.8.0."""

from pathlib import Path

from tests.stored_formats import PROMISE, RECORDED, list_stored_formats


def test_stored_formats_match_their_recording(tmp_path: Path) -> None:
    assert list(list_stored_formats(tmp_path)) == RECORDED.read_text().splitlines(), PROMISE
