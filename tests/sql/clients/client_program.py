"""Helpers for running a command-line MySQL client once and capturing its output."""

import subprocess
from collections.abc import Sequence

from tests.sql.clients.matrix_peer import MatrixPeer
from tests.waiting import HANG_TIMEOUT_S


def address(peer: MatrixPeer) -> list[str]:
    """Return the connection and login options for the MySQL and MariaDB command-line clients."""
    where = ["--no-defaults", "--protocol=tcp", "-h127.0.0.1", f"-P{peer.sql_port}"]
    return [*where, f"-u{peer.user}", f"-p{peer.password}"]


def parse_output(command: Sequence[str], *, text: str = "", code: int = 0) -> str:
    """Run ``command`` with ``text`` as input and return its combined stdout and stderr.

    Asserts that the exit code is ``code``.
    """
    done = subprocess.run(
        command,
        input=text,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        encoding="utf-8",
        errors="replace",
        timeout=HANG_TIMEOUT_S,
        check=False,
    )
    assert done.returncode == code, done.stdout
    return done.stdout
