"""Starts clusters whose disks and state machines a test can stall."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.system.support.peers import FaultyCluster, FaultyPeer
from tests.system.support.syncs import build_library


@contextmanager
def start_cluster(directory: Path, count: int, **settings: str) -> Iterator[FaultyCluster]:
    with FaultyCluster(directory, count, sql=True) as cluster:
        for peer in cluster.members:
            (peer.directory / "stalls").mkdir(parents=True)
            peer.program = [sys.executable, "-P", str(Path(__file__).with_name("stalling_server.py"))]
            peer.environment |= {
                "LD_PRELOAD": str(build_library("disk_stall")),
                "STALLS_DIRECTORY": str(peer.directory / "stalls"),
                **settings,
            }
        cluster.form()
        yield cluster


@contextmanager
def stalled(peer: FaultyPeer, fault: str, delay_ms: int = 0) -> Iterator[None]:
    """Inject a fault of ``disk_stall.c`` or `stalling_server` during a ``with`` block."""
    control_file = peer.directory / "stalls" / fault
    control_file.write_bytes(bytes(delay_ms))
    try:
        yield
    finally:
        control_file.unlink()
