"""Prevents one user from exhausting a limit that applies to a whole peer, such as its connection limit."""

from __future__ import annotations

from collections import Counter
from typing import Final

from z4sql.access.users import PEER, User

_HELD_PER_FREE: Final = 3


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
    return is_exempt(user) or held < _HELD_PER_FREE * free


class Shares:
    """Counts slots or bytes by tenant. A tenant gets at most three quarters of what the others leave."""

    def __init__(self) -> None:
        self._held: Counter[str] = Counter()
        self._total = 0

    def acquire(self, tenant: str, limit: int, amount: int = 1, *, is_exempt: bool = False) -> bool:
        """Take `amount` of the `limit` units for `tenant`. Return False if that would exceed its share."""
        before_last = amount - 1
        free = limit - self._total - before_last
        if not is_exempt and self._held[tenant] + before_last >= _HELD_PER_FREE * free:
            return False
        self._held[tenant] += amount
        self._total += amount
        return True

    def release(self, tenant: str, amount: int = 1) -> None:
        """Free units that `acquire` granted to `tenant`."""
        self._total -= amount
        self._held[tenant] -= amount
        if not self._held[tenant]:
            del self._held[tenant]
