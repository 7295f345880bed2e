"""Delays a burst of TLS connections that would otherwise displace itself from the memory budget."""

from collections import Counter, deque
from typing import Final

from h2rpc.client_memory import CONNECTION_BYTES, TLS_BYTES, MemoryBudget

_WINDOW_S: Final = 1.0
"""The time that the connections of a burst get to authenticate before further ones can displace them."""
_MAX_WAIT_S: Final = 2.0
"""The longest delay. A flood never ends, and an honest client can share its address behind a proxy."""


class BurstGate:
    """Decides when a new TLS connection may start its handshake.

    A pool can open more connections at once than the budget of unauthenticated memory holds. The excess must
    wait, or each connection would displace an earlier one that is about to authenticate. Only an address that
    fills the budget by itself is delayed, so a flood cannot delay the clients at other addresses.
    """

    def __init__(self, budget: MemoryBudget) -> None:
        self._budget = budget
        self._crowded_bytes = budget.max_bytes * 3 // 4
        """The memory above which the rest of the budget is reserved for the connections' first requests."""
        self._burst_size = max(self._crowded_bytes // (CONNECTION_BYTES + TLS_BYTES), 1)
        self._starts: deque[tuple[float, str]] = deque()
        """The time and the client address of each handshake that has started in the window, oldest first."""
        self._starts_by_host: Counter[str] = Counter()

    def admit(self, host: str, accepted_s: float, monotonic_s: float) -> bool:
        """Return True if a connection from the client address `host` may start, and count it if so."""
        self._expire_starts(monotonic_s - _WINDOW_S)

        is_crowded = self._budget.held_bytes > self._crowded_bytes
        is_burst = self._starts_by_host[host] >= self._burst_size
        may_wait = monotonic_s - accepted_s < _MAX_WAIT_S
        if is_crowded and is_burst and may_wait:
            return False

        self._starts.append((monotonic_s, host))
        self._starts_by_host[host] += 1
        return True

    def _expire_starts(self, before_s: float) -> None:
        while self._starts:
            started_s, host = self._starts[0]
            if started_s >= before_s:
                return

            self._starts.popleft()
            self._starts_by_host[host] -= 1
            if not self._starts_by_host[host]:
                del self._starts_by_host[host]
