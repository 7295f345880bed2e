"""Kills a peer at a chosen disk sync, such as an fsync call.

Syncs are counted across all threads, files and kinds of sync call. This does not require root privileges.
"""

import atexit
import functools
import shutil
import subprocess
import tempfile
from pathlib import Path

from tests.system.support.peers import FaultyPeer
from tests.waiting import HANG_TIMEOUT_S


@functools.cache
def build_library(name: str) -> Path:
    """Compile the C file `name` of this directory once per test session, and return the shared library."""
    directory = Path(tempfile.mkdtemp(prefix="z4syncs-"))
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    built = directory / f"{name}.so"
    source = Path(__file__).with_name(f"{name}.c")
    words = ["gcc", "-O1", "-Wall", "-Werror", "-shared", "-fPIC", "-o", str(built), str(source), "-ldl"]
    subprocess.run([*words, "-lpthread"], check=True, timeout=HANG_TIMEOUT_S)
    return built


class CountedSyncs:
    """A context manager that logs the disk syncs of `peer` and can kill the peer at a chosen sync.

    Logging begins when the peer is next started. The peer is killed before the chosen sync starts or, if
    `after` is True, once the sync has completed.
    """

    def __init__(self, peer: FaultyPeer, *, after: bool = False) -> None:
        self._peer = peer
        self._log = peer.directory / "syncs"
        self._kill = peer.directory / "syncs-kill"
        self._settings = {
            "LD_PRELOAD": str(build_library("sync_killer")),
            "SYNCS_LOG": str(self._log),
            "SYNCS_KILL": str(self._kill),
            "SYNCS_AFTER": str(int(after)),
        }

    def __enter__(self) -> CountedSyncs:
        self._peer.directory.mkdir(parents=True, exist_ok=True)
        self._log.unlink(missing_ok=True)
        self._kill.unlink(missing_ok=True)
        self._peer.environment.update(self._settings)
        return self

    def __exit__(self, *_: object) -> None:
        for name in self._settings:
            del self._peer.environment[name]

    @property
    def lines(self) -> list[str]:
        """Return one ``call path`` line for each sync that has started so far, in order."""
        return self._log.read_text().splitlines() if self._log.exists() else []

    def kill_at(self, number: int) -> None:
        """Arrange for the peer to be killed at the `number`-th sync from now, counting from 1."""
        written = self._kill.with_suffix(".new")
        written.write_text(str(len(self.lines) + number))
        written.replace(self._kill)
