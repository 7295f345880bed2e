"""Per-user shares of a limit that all users of a peer have in common, such as its number of connections."""

from __future__ import annotations

from collections import Counter
from typing import Final

from z4sql.access.users import PEER, User

_HELD_PER_FREE: Final = 3


def is_within_share(user: User | None, held: int, free: int) -> bool:
    """Return True if a user's share allows one more slot.

    A user can hold three quarters of what the other users leave, so even several greedy users leave slots for
    the next one. Shares do not apply to peers, or if there is no other user to protect.

    Args:
        user: The user, or None if authentication is disabled.
        held: The number of slots that the user holds.
        free: The number of slots that no user holds.
    """
    return user is None or user is PEER or user.is_only_user or held < _HELD_PER_FREE * free


class Shares:
    """The slots of one limit, counted by user."""

    def __init__(self) -> None:
        self._held: Counter[str] = Counter()
        self._total = 0

    def acquire(self, user: User, limit: int) -> bool:
        """Take one of `limit` slots for `user`. Return False if the user's share is exhausted."""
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
