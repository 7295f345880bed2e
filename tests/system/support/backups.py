"""Restores a backup into the data directory of a peer."""

import subprocess
from pathlib import Path

from tests.cli.runner import run_cli
from z4sql.cli.dev.local_cluster import PeerProcess


def restored(file: Path, peer: PeerProcess, *flags: str) -> subprocess.CompletedProcess[str]:
    """Run ``z4 restore`` to restore the backup `file` into the directories of `peer`."""
    directories = ("--db-data-dir", peer.directory / "db", "--peer-data-dir", peer.directory / "peer")
    return run_cli("z4", "restore", file, *directories, *flags)
