"""The child process of a `TestCluster`: a peer whose clock the test process can advance."""

import os
import signal
import sys
import threading
from pathlib import Path

from z4sql.runtime.tuning import ImportBlocker

with ImportBlocker("rich"):
    from z4sql.server.config import load_single_peer


def main(directory: Path, ports: list[int]) -> int:
    """Run a peer until standard input is closed.

    Args:
        directory: The directory for the peer's data and the shared clock file.
        ports: The service, peer, SQL and metrics ports, in that order.

    Returns:
        The exit status.
    """
    from raftcore import HostClocks
    from z4sql.server.main import run
    from z4sql.testing.clock import Clock

    settings = load_single_peer(directory, ports, os.environ)
    threading.Thread(target=stop_on_stdin_eof, daemon=True).start()
    now_us = Clock(directory / "clock").now_us
    return run(settings, clocks=HostClocks(now_us, now_us), formation_wait_s=0)


def stop_on_stdin_eof() -> None:
    """Block until standard input is closed, then send SIGTERM to this process.

    Run this in a thread, so that the process does not outlive the parent that is responsible for stopping it.
    """
    # Avoid `sys.stdin`, because a daemon thread that holds its lock breaks interpreter shutdown.
    while os.read(0, 4096):
        pass
    os.kill(os.getpid(), signal.SIGTERM)


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), [int(port) for port in sys.argv[2:]]))
