"""Prevents one user from exhausting a limit that applies to a whole peer, such as its connection limit."""

from z4sql.access.users import PEER, User
from z4sql.fairness.shares import HELD_PER_FREE


def is_exempt(user: User | None) -> bool:
    """Return True for a peer of the cluster, for its only user, and if authentication is disabled."""
    return user is None or user is PEER or user.is_only_user


def is_within_share(user: User | None, held: int, free: int) -> bool:
    """Return True if `user` may take one more slot of a limited resource, such as a connection.

    A user's limit is three quarters of ``held + free``. This leaves slots free for a new user even if several
    users take as many as they can. Requests from the cluster's own peers are exempt. There is also no limit
    if the cluster has only one user.

    Args:
        user: The user, or None if authentication is disabled.
        held: The number of slots that the user holds.
        free: The number of slots that no user holds.
    """
    return is_exempt(user) or held < HELD_PER_FREE * free
