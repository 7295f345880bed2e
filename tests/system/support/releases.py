"""Extracts earlier releases of z4 from the Git history and runs peers with them."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.git_history import COMMITS, extract_commit
from tests.system.support.peers import FaultyCluster, info_of
from tests.waiting import HANG_TIMEOUT_S
from z4sql.cli.dev.local_cluster import PeerProcess
from z4sql.versions import RELEASE, RELEASES

ROOT = Path(__file__).resolve().parents[3]
LAST = RELEASES[-2].name
"""The release from which this one can be upgraded."""


def source_of(release: str, directory: Path) -> Path:
    """Extract `release` under `directory` and return its path. Skip the test if Git lacks the commit."""
    if release == RELEASE:
        return ROOT
    source_directory = directory / f"z4 {release}"
    if not source_directory.exists():
        try:
            extract_commit(COMMITS[release], source_directory)
        except OSError, subprocess.CalledProcessError:
            pytest.skip(f"this clone has no commit {COMMITS[release]}")
    return source_directory


def run_source(peer: PeerProcess, source: Path) -> None:
    """Make the peer run the code in `source` from its next start, with the installed dependencies."""
    peer.environment |= {"PYTHONPATH": str(source), "PYTHONSAFEPATH": "1"}


def run_command(source: Path, program: str, *arguments: str | Path) -> None:
    """Run ``z4`` or ``z4t`` with the code in `source`, and check that it succeeds."""
    environment = os.environ | {"PYTHONPATH": str(source), "PYTHONSAFEPATH": "1"}
    command = [sys.executable, "-m", f"z4sql.cli.{program}", *arguments]
    subprocess.run(command, env=environment, timeout=HANG_TIMEOUT_S, check=True)


def restart_with(cluster: FaultyCluster, name: str, source: Path) -> None:
    """Restart the named peer with the code in `source`."""
    (peer,) = (peer for peer in cluster.members if peer.name == name)
    peer.stop()
    run_source(peer, source)
    cluster.revive()


def write_patch(directory: Path, code: str) -> Path:
    """Return a source for `run_source` that consists of this release, and `code` that runs before it."""
    directory.mkdir()
    (directory / "sitecustomize.py").write_text(f"import sys\nsys.path.insert(0, {str(ROOT)!r})\n{code}")
    return directory


def imitate_release(directory: Path, *, oldest: int, newest: int) -> Path:
    """Return a source for `run_source` that behaves like this release, but has other cluster versions."""
    code = f"from z4sql import versions\nversions.OLDEST, versions.NEWEST = {oldest}, {newest}\n"
    return write_patch(directory / f"versions {oldest} to {newest}", code)


def versions_of(cluster: FaultyCluster) -> set[int]:
    """Return the cluster versions that the peers report. An unreachable peer counts as 0."""
    infos = [info_of(peer) for peer in cluster.members]
    return {info.cluster_version if info else 0 for info in infos}
