"""Identifies the client that pays for a call, also if a follower has forwarded the call.

A client is one connection of one user, and is named ``USER@ADDRESS``. The user is empty unless the cluster
has several users.
"""

from typing import Final
from urllib.parse import quote, unquote

from z4sql.access.users import PEER, User
from z4sql.server.rpc.auth import FORWARDED, Metadata

CLIENT_HEADER: Final = "z4-forwarded-client"
"""The header in which a follower names the client of a call. `Guard` lets only peers forward calls."""


def name_client(user: User | None, address: str, metadata: Metadata) -> str:
    """Return the name of a call's client. `user` is None if authentication is disabled."""
    if user is not None and user is not PEER:
        user_name = "" if user.is_only_user else user.name
        return f"{user_name}@{address}"

    headers = dict(metadata)
    if FORWARDED in headers:
        # The follower has named the client, and `address` is the follower's own.
        forwarded_client = unquote(headers.get(CLIENT_HEADER, "@"))
        return f"{forwarded_client} {address}"
    return f"@{address}"


def encode_client(client: str) -> Metadata:
    """Return the header with which a follower forwards a call of `client`."""
    return ((CLIENT_HEADER, quote(client, safe="@:")),)


def get_tenant(client: str) -> str:
    """Return the name under which `client` shares a limit: its user, or itself if it has no user."""
    user, _, _address = client.rpartition("@")
    return f"{user}@" if user else client
