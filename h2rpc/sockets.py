"""Helpers for dual-stack listening sockets, open file limits and Unix sockets with long paths."""

import errno
import os
import resource
import socket
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

BACKLOG: Final = 1_024
"""Maximum number of connections waiting to be accepted."""
_WILDCARD_HOSTS: Final = ("0.0.0.0", "::")  # noqa: S104 - only if configured
_BOTH_FAMILIES: Final = dict.fromkeys(_WILDCARD_HOSTS, _WILDCARD_HOSTS) | {"localhost": ("127.0.0.1", "::1")}
_MAX_SOCKET_NAME_BYTES: Final = 100
_MAX_OPEN_FILES: Final = 1 << 20


class CannotListen(OSError):
    """The listen address is in use or does not belong to this machine. Nothing was started."""


def listening_sockets(host: str, port: int) -> list[socket.socket]:
    """Create a listening socket for each address of `host`, all on the same port.

    Args:
        host: The name or address to bind. Both 0.0.0.0 and :: mean all IPv4 and IPv6 addresses, and
            "localhost" means both loopback addresses.
        port: The port to bind, or 0 to let the system choose.

    Raises:
        CannotListen: If an address cannot be resolved or bound.
    """
    hosts = _BOTH_FAMILIES.get(host, (host,))
    if not socket.has_dualstack_ipv6():
        hosts = hosts[:1]  # The IPv4 address comes first.

    sockets: list[socket.socket] = []
    try:
        for name in hosts:
            for family, _, _, _, address in socket.getaddrinfo(name, port, type=socket.SOCK_STREAM):
                opened = socket.socket(family)
                sockets.append(opened)
                opened.setblocking(False)
                opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                if family == socket.AF_INET6:
                    # Leave the IPv4 port free for a separate socket.
                    opened.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)

                ip_address, _, *flow_and_scope = address
                try:
                    opened.bind((ip_address, port, *flow_and_scope))
                except OSError as error:
                    if error.errno == errno.EADDRNOTAVAIL and name != hosts[0]:
                        sockets.remove(opened)
                        opened.close()
                        continue  # IPv6 is supported but disabled.
                    raise
                opened.listen(BACKLOG)

                # If the system chose the port, the remaining sockets must use the same one.
                port = opened.getsockname()[1]
    except OSError as error:
        for opened in sockets:
            opened.close()

        is_taken = error.errno == errno.EADDRINUSE
        remedy = "; stop the program that uses this port, or choose another port" if is_taken else ""
        raise CannotListen(f"cannot listen on {host}:{port}: {error.strerror}{remedy}") from None
    return sockets


def raise_open_file_limit() -> None:
    """Raise this process's limit on open files as far as the operating system allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _MAX_OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, _MAX_OPEN_FILES)
    while True:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            return
        except OSError, ValueError:
            # macOS reports no hard limit, but rejects values above kern.maxfilesperproc.
            wanted //= 2
            if wanted <= soft:
                return


def connection_file_limit() -> int:
    """Return the number of open files above which new connections should be rejected.

    A quarter of the process's limit is reserved, because storage fails if it cannot open a file.
    """
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    max_files = _MAX_OPEN_FILES if soft == resource.RLIM_INFINITY else soft
    return max_files * 3 // 4


def address_text(address: tuple[str, int] | None) -> str:
    """Format an address as HOST:PORT, with an IPv6 host in brackets. Return "" for None."""
    if address is None:
        return ""
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def parse_host(address: str) -> str:
    """Return the host of an address that `address_text` formatted."""
    return address.rpartition(":")[0].strip("[]")


@contextmanager
def socket_name(path: Path) -> Iterator[str]:
    """Yield the name with which to bind or connect to the Unix socket at ``path``.

    A socket address holds about 100 bytes (unix(7)), so a longer path is reached through a short alias of
    its directory. The name is valid only inside the ``with`` block.
    """
    if len(os.fsencode(path)) <= _MAX_SOCKET_NAME_BYTES:
        yield str(path)
    elif sys.platform.startswith("linux"):
        directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
        try:
            yield f"/proc/self/fd/{directory}/{path.name}"
        finally:
            os.close(directory)
    else:
        # TMPDIR is itself a long path on macOS.
        with tempfile.TemporaryDirectory(dir="/tmp") as parent:
            alias = Path(parent, "d")
            alias.symlink_to(path.parent.absolute())
            yield str(alias / path.name)
