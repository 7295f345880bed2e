"""Prevents one user from exhausting a limit that applies to a whole peer, such as its connection limit."""

from __future__ import annotations

from collections import Counter
from typing import Final

from z4sql.access.users import PEER, User

HELD_PER_FREE: Final = 3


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
    return user is None or user is PEER or user.is_only_user or held < HELD_PER_FREE * free


class Shares:
    """Counts how many slots of a limited resource each user holds, so that no user can take all of them."""

    def __init__(self) -> None:
        self._held: Counter[str] = Counter()
        self._total = 0

    def acquire(self, user: User, limit: int) -> bool:
        """Take one of `limit` slots for `user`. Return False if the user already holds its fair share."""
        if not is_within_share(user, self._held[user.name], limit - self._total):
            return False
        self._held[user.name] += 1
        self._total += 1
        return True

    def release(self, user: User) -> None:
        """Free a slot that `acquire` granted to `user`."""
        self._total -= 1
        self._held[user.name] -= 1
        if not self._held[user.name]:
            del self._held[user.name]
