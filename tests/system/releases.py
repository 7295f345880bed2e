"""Extracts earlier releases of z4 from the Git history and runs peers with them."""

from __future__ import annotations

import subprocess
import tarfile
from functools import cache
from io import BytesIO
from pathlib import Path

import pytest

from z4sql.cli.dev.local_cluster import PeerProcess
from z4sql.server.config import PREFIX, RENAMED_SETTINGS

ROOT = Path(__file__).resolve().parents[2]
COMMITS = {"0.2.0": "5cdcf85", "0.3.0": "3fa15f0f"}
"""The commit of each release, as listed in CHANGELOG.md."""


def source_of(release: str, directory: Path) -> Path:
    """Extract `release` under `directory` and return its path. Skip the test if Git lacks the commit."""
    source_directory = directory / f"z4 {release}"
    if not source_directory.exists():
        with tarfile.open(fileobj=BytesIO(_archive(COMMITS[release]))) as archive:
            archive.extractall(source_directory, filter="data")
    return source_directory


@cache
def _archive(commit: str) -> bytes:
    words = ["git", "archive", commit, "proto", "raftcore", "z4sql", "tests"]
    try:
        return subprocess.run(words, cwd=ROOT, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError):
        pytest.skip(f"this clone has no commit {commit}")


def run_source(peer: PeerProcess, source: Path) -> None:
    """Make the peer run the code in `source` from its next start, with the installed dependencies."""
    peer.environment |= {"PYTHONPATH": str(source), "PYTHONSAFEPATH": "1"}
    # Each release understands only its own names of the settings.
    for old, new in RENAMED_SETTINGS.items():
        stale, current = (old, new) if source == ROOT else (new, old)
        if (value := peer.environment.pop(PREFIX + stale.upper(), None)) is not None:
            peer.environment[PREFIX + current.upper()] = value
