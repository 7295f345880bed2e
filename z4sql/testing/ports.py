"""Reserves ports on 127.0.0.1 for test servers, so that they stay free before startup and during restarts.

The kernel can assign a port in its ephemeral range to any outgoing connection at any time, so such a port may
be taken between the check and the server's startup. This module therefore chooses ports outside that range.
To prevent two test processes from choosing the same port, a process locks the corresponding byte of a shared
file until it exits.
"""

import fcntl
import os
import secrets
import socket
import tempfile
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

_EPHEMERAL_FILE: Final = Path("/proc/sys/net/ipv4/ip_local_port_range")
_EPHEMERAL: Final = range(32_768, 61_000)
"""Linux's default ephemeral port range, which is assumed if the actual range cannot be read."""
_MIN_PORT: Final = 10_000
"""The lowest port to choose. Lower ports are often used by well-known services."""
_MIN_CANDIDATES: Final = 2_000
_MAX_ATTEMPTS: Final = 10_000

_reserved: set[int] = set()


class NoFreePort(Exception):
    """All ports that were tried are in use or reserved."""


def free_ports(count: int) -> list[int]:
    """Reserve unused ports, outside the ephemeral range if possible, until this process exits.

    Args:
        count: The number of ports.

    Returns:
        Ports that this function has not returned to any running process of the same user.

    Raises:
        NoFreePort: Not enough free ports were found.
    """
    candidates = _choose_candidates(_read_ephemeral_range())
    found: list[int] = []
    for _ in range(_MAX_ATTEMPTS):
        if len(found) == count:
            return found

        port = secrets.choice(candidates)
        if port not in _reserved and lock_port(port) and _is_free(port):
            _reserved.add(port)
            found.append(port)

    raise NoFreePort(f"cannot find {count} free ports between {candidates.start} and {candidates.stop - 1}")


def _read_ephemeral_range() -> range:
    with suppress(OSError, ValueError):
        first, last = map(int, _EPHEMERAL_FILE.read_text().split())
        return range(first, last + 1)
    return _EPHEMERAL


def _choose_candidates(ephemeral: range) -> range:
    """Return the range of ports from which to choose, avoiding the kernel's ephemeral range if possible.

    The ports below the ephemeral range are preferred to those above it. If neither range is large enough, the
    result includes the ephemeral ports.
    """
    below = range(_MIN_PORT, ephemeral.start)
    if len(below) >= _MIN_CANDIDATES:
        return below

    above = range(max(_MIN_PORT, ephemeral.stop), 1 << 16)
    if len(above) >= _MIN_CANDIDATES:
        return above

    return range(_MIN_PORT, 1 << 16)


@cache
def _open_lock_file(_process: int) -> int:
    """Return the descriptor of the file whose byte locks reserve ports.

    The file must stay open, because closing it would release all of this process's reservations.
    """
    path = Path(tempfile.gettempdir(), f"z4-test-ports-{os.getuid()}")
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)


def lock_port(port: int) -> bool:
    """Reserve `port` for this process. Return False if another process has already reserved it."""
    file = _open_lock_file(os.getpid())
    try:
        fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
    except OSError:
        return False
    return True


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
