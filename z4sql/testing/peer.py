"""The process behind a `TestCluster`: a peer whose clock is moved by another process."""

from __future__ import annotations

import os
import signal
import sys
import threading
from pathlib import Path

from z4sql.runtime.tuning import ImportBlocker

with ImportBlocker("rich"):
    from z4sql.server.config import load


def main(directory: Path, ports: list[int]) -> int:
    """Run a peer in ``directory`` until the standard input ends; ``ports``: service, peer, SQL, metrics."""
    from raftcore import HostClocks
    from z4sql.server.main import run
    from z4sql.testing.clock import Clock

    service_port, peer_port, sql_port, metrics_port = ports
    settings = load(
        {
            "peer_id": "peer1",
            "peer_advertise_addr": f"127.0.0.1:{peer_port}",
            "bootstrap_cluster": True,
            "db_data_dir": directory / "db",
            "peer_data_dir": directory / "peer",
            "service_port": service_port,
            "peer_port": peer_port,
            "sql_port": sql_port,
            "metrics_port": metrics_port,
        },
        os.environ,
    )
    threading.Thread(target=stop_with_input, daemon=True).start()
    now_us = Clock(directory / "clock").now_us
    return run(settings, clocks=HostClocks(now_us, now_us), formation_wait_s=0)


def stop_with_input() -> None:
    """For a thread: end this process when its standard input does, since nobody is left to stop it then."""
    # Not by sys.stdin: a daemon thread in its lock would break the interpreter's end.
    while os.read(0, 4096):
        pass
    os.kill(os.getpid(), signal.SIGTERM)


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), [int(port) for port in sys.argv[2:]]))
