"""Slows down password guessing for each combination of user name and client address.

The delay comes before a password is checked, not before the failure is reported. A client therefore learns
nothing from disconnecting early, and concurrent attempts are checked no faster than sequential ones.
"""

import asyncio
from collections import Counter, OrderedDict
from ipaddress import IPv6Network
from time import monotonic
from typing import Final, NamedTuple

FIRST_DELAY_S: Final = 0.25
MAX_WAIT_S: Final = 8.0
"""Maximum time that a login attempt is delayed, in seconds. It is shorter than the SQL login timeout."""
MAX_WAITING: Final = 512
"""Maximum number of delayed login attempts for one user name and client address.

The number is limited because all of these attempts resume in the same event loop iteration.
"""
_MAX_DOUBLINGS: Final = 4
_EXPIRY_S: Final = 300.0
"""Time without a failed login after which the login delay is reset to `FIRST_DELAY_S`, in seconds."""
_MAX_ENTRIES: Final = 10_000
_MAX_NAME_CHARS: Final = 128


class Throttled(Exception):
    """A login attempt was rejected without checking its password.

    Either the attempt would have had to wait longer than `MAX_WAIT_S`, or `MAX_WAITING` attempts were already
    waiting.
    """


class _Failures(NamedTuple):
    total: int
    last_s: float


class LoginThrottle:
    """Delays login attempts for a user name and client address that recently failed to authenticate.

    A successful login does not reset the delay. Otherwise, an attacker who shares a proxy with a legitimate
    client would have the delay reset by each of that client's logins.
    """

    def __init__(self, first_delay_s: float = FIRST_DELAY_S) -> None:
        """Create a throttle that delays logins by `first_delay_s` seconds after the first failure.

        The delay doubles with each further failure, up to 16 times `first_delay_s`.
        """
        self._first_delay_s = first_delay_s
        # Separate tables keep a flood of invented names from evicting the failures of a real user.
        self._known: OrderedDict[tuple[str, str], _Failures] = OrderedDict()
        self._unknown: OrderedDict[tuple[str, str], _Failures] = OrderedDict()
        self._waiting: Counter[tuple[str, str]] = Counter()

    async def wait(self, name: str, host: str) -> None:
        """Wait until a password for `name` from `host` may be checked.

        The caller must check the password and call `record_failure` without yielding to the event loop.

        Raises:
            Throttled: If other attempts keep failing for longer than `MAX_WAIT_S`, or too many are waiting.
        """
        key = _key(name, host)
        deadline_s = monotonic() + MAX_WAIT_S

        # Another attempt can fail during the sleep and extend the delay, so check again after each sleep.
        while (failures := self._get(key)) is not None:
            doublings = min(failures.total - 1, _MAX_DOUBLINGS)
            allowed_s = failures.last_s + self._first_delay_s * 2**doublings
            if allowed_s <= monotonic():
                return
            if allowed_s > deadline_s or self._waiting[key] >= MAX_WAITING:
                raise Throttled

            self._waiting[key] += 1
            try:
                await asyncio.sleep(allowed_s - monotonic())
            finally:
                self._waiting[key] -= 1
                if not self._waiting[key]:
                    del self._waiting[key]

    def record_failure(self, name: str, host: str, *, is_known: bool) -> None:
        """Record a failed login, which delays further attempts for the user `name` from `host`.

        `is_known` is True if a user with that name exists.
        """
        key = _key(name, host)
        if is_known:
            table, other_table = self._known, self._unknown
        else:
            table, other_table = self._unknown, self._known

        table[key] = _Failures(self.count_failures(name, host) + 1, monotonic())
        table.move_to_end(key)
        # The user may have been added or removed since the previous failure.
        other_table.pop(key, None)

        if len(table) > _MAX_ENTRIES:
            table.popitem(last=False)

    def count_failures(self, name: str, host: str) -> int:
        """Return the number of recent failures for `name` from `host`."""
        failures = self._get(_key(name, host))
        return 0 if failures is None else failures.total

    def _get(self, key: tuple[str, str]) -> _Failures | None:
        failures = self._known.get(key) or self._unknown.get(key)
        if failures is None or monotonic() - failures.last_s >= _EXPIRY_S:
            return None
        return failures


def _key(name: str, host: str) -> tuple[str, str]:
    if ":" in host:
        # One machine usually controls a whole /64 network.
        address, _, _zone = host.partition("%")
        host = str(IPv6Network((address, 64), strict=False))
    return name[:_MAX_NAME_CHARS], host
