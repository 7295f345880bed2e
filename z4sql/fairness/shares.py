"""Limits the part of a shared resource that one tenant can hold."""

from collections import Counter
from typing import Final

HELD_PER_FREE: Final = 3
"""The number of units that a tenant may hold for each unit that is still free."""


class Shares:
    """Counts slots or bytes by tenant. A tenant gets at most three quarters of what the others leave."""

    def __init__(self) -> None:
        self._held: Counter[str] = Counter()
        self._total = 0

    def acquire(self, tenant: str, limit: int, amount: int = 1, *, is_exempt: bool = False) -> bool:
        """Take `amount` of the `limit` units for `tenant`. Return False if that would exceed its share."""
        # A tenant may take a unit while it holds fewer than `HELD_PER_FREE` for each free one. If that holds
        # for the last unit of `amount`, it holds for all the units before it.
        before_last = amount - 1
        free = limit - self._total - before_last
        if not is_exempt and self._held[tenant] + before_last >= HELD_PER_FREE * free:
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
