"""Disconnects the sockets that a forked process has inherited, without affecting them in its parent."""

from __future__ import annotations

import _socket
import os
import stat
from collections.abc import Collection
from contextlib import closing, suppress


def disconnect_sockets(kept: Collection[int]) -> None:
    """Replace the sockets of this process, except for the descriptors in `kept` and the standard streams.

    Closing a descriptor would not be safe, because its number would be reused while a library still has it.
    """
    kept_files = {_identify_socket(descriptor) for descriptor in (0, 1, 2, *kept)} | {None}
    descriptors = [
        item for item in map(int, os.listdir("/dev/fd")) if _identify_socket(item) not in kept_files
    ]
    for descriptor in descriptors:
        with closing(_renew_datagram_socket(descriptor) or _create_reset_socket()) as replacement:
            os.set_blocking(replacement.fileno(), os.get_blocking(descriptor))
            os.dup2(replacement.fileno(), descriptor, inheritable=False)


def _identify_socket(descriptor: int) -> tuple[int, int] | None:
    with suppress(OSError):  # The descriptor is closed.
        if stat.S_ISSOCK((status := os.fstat(descriptor)).st_mode):
            return status.st_dev, status.st_ino
    return None


def _renew_datagram_socket(descriptor: int) -> _socket.socket | None:
    """Return a new socket with the same peer, because clients of syslog and StatsD never reconnect."""
    # The flags of `descriptor` are shared with the parent, so neither a default timeout nor gevent's
    # wrapper of `socket` may change them.
    timeout_s, renewed = _socket.getdefaulttimeout(), None
    _socket.setdefaulttimeout(None)
    with suppress(OSError), closing(_socket.socket(fileno=os.dup(descriptor))) as inherited:
        if inherited.type == _socket.SOCK_DGRAM:
            renewed = _socket.socket(inherited.family, inherited.type, inherited.proto)
            with suppress(OSError):  # The socket has no peer.
                renewed.connect(inherited.getpeername())
    _socket.setdefaulttimeout(timeout_s)
    return renewed


def _create_reset_socket() -> _socket.socket:
    """Return a socket whose peer has reset the connection, which makes a pool open a new one."""
    reset, peer = _socket.socketpair()
    with closing(peer):
        # Without unread data, a read would return nothing instead of failing.
        reset.send(b"\0")
    return reset
