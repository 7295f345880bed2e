"""Identifies the client that pays for a call, also if a follower has forwarded the call.

A client is one connection of one user, and is named ``USER@ADDRESS``. The user is empty unless the cluster
has several users.
"""

from __future__ import annotations

from collections import Counter
from typing import Final
from urllib.parse import quote, unquote

from z4sql.access.shares import HELD_PER_FREE
from z4sql.access.users import PEER, User
from z4sql.rpc.auth import FORWARDED, Metadata
from z4sql.rpc.errors import buffer_full

CLIENT_HEADER: Final = "z4-forwarded-client"
"""The header in which a follower names the client of a call. `Guard` lets only peers forward calls."""


def name_client(user: User | None, address: str, metadata: Metadata) -> str:
    """Return the name of a call's client. `user` is None if authentication is disabled."""
    if user is not None and user is not PEER:
        return f"{'' if user.is_only_user else user.name}@{address}"
    if FORWARDED in (headers := dict(metadata)):
        return f"{unquote(headers.get(CLIENT_HEADER, '@'))} {address}"
    return f"@{address}"


def encode_client(client: str) -> Metadata:
    """Return the header with which a follower forwards a call of `client`."""
    return ((CLIENT_HEADER, quote(client, safe="@:")),)


class SharedBuffer:
    """A limit on buffered bytes, of which a tenant gets at most three quarters of what the others leave.

    A tenant is a user with all its connections, or one connection if its client has no user.
    """

    def __init__(self, max_bytes: int) -> None:
        self._free_bytes = max_bytes
        self._held_bytes: Counter[str] = Counter()

    def acquire(self, client: str, size_bytes: int) -> None:
        """Reserve memory for a request of `client`.

        Raises:
            CallError: RESOURCE_EXHAUSTED if the client's tenant would exceed its share.
        """
        tenant = get_tenant(client)
        if self._held_bytes[tenant] + size_bytes > HELD_PER_FREE * (self._free_bytes - size_bytes):
            raise buffer_full()
        self._held_bytes[tenant] += size_bytes
        self._free_bytes -= size_bytes

    def release(self, client: str, size_bytes: int) -> None:
        tenant = get_tenant(client)
        self._free_bytes += size_bytes
        self._held_bytes[tenant] -= size_bytes
        if not self._held_bytes[tenant]:
            del self._held_bytes[tenant]


def get_tenant(client: str) -> str:
    """Return the user of `client`, or the client itself if it has no user."""
    user = client.rpartition("@")[0]
    return f"{user}@" if user else client
