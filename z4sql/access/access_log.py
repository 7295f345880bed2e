"""Audit events for logins, failed logins and permission denials."""

import asyncio
import re
from collections import Counter
from typing import Final, NamedTuple

import structlog

from z4sql.access.users import TOKEN_PATTERN

_FLUSH_S: Final = 1.0
_MAX_EVENTS: Final = 1_000
"""Maximum number of distinct audit events logged per second. Further events are only counted by action."""
_MAX_ANONYMOUS_EVENTS: Final = 100
"""Maximum number of audit events per second that have no known user.

The limit is lower than `_MAX_EVENTS`, so that a flood of anonymous requests cannot displace other events.
"""
_MAX_TEXT_CHARS: Final = 64

_log = structlog.get_logger()


class _Event(NamedTuple):
    action: str
    user: str | None = None
    address: str | None = None
    namespace: str | None = None
    reason: str | None = None
    method: str | None = None


class AccessLog:
    """Collects logins and permission denials, and writes them to the audit log once per second.

    Identical events are merged into one entry with a count. An event records the client's host but not its
    TCP port, so the events of a client that reconnects are still identical.
    """

    def __init__(self, port: str) -> None:
        """Create the audit log for one of the peer's listeners.

        Args:
            port: The name of the listener, ``service`` or ``sql``. It is included in every logged event.
        """
        self._port = port
        self._counts: Counter[_Event] = Counter()

    def record_login(self, user: str, host: str) -> None:
        """Record that `user` authenticated from `host`."""
        self._add(_Event("login", user, host), _MAX_EVENTS)

    def record_failure(self, name: str | None, host: str, reason: str, *, is_known: bool = False) -> None:
        """Record a failed authentication.

        Args:
            name: The user name that the client sent, or None for a token, which has no name.
            host: The client's address.
            reason: The cause, such as ``WRONG_PASSWORD``.
            is_known: Whether `name` is in the access file.
        """
        event = _Event("login_failed", _sanitize(name), host, reason=reason)
        self._add(event, _MAX_EVENTS if is_known else _MAX_ANONYMOUS_EVENTS)

    def record_denial(self, user: str, host: str, method: str, namespace: str | None = None) -> None:
        """Record that `user` was not permitted to call `method`.

        `namespace` is the namespace to which access was denied, or None if the denial applies to the whole
        method.
        """
        event = _Event("permission_denied", user, host, _sanitize(namespace), method=_sanitize(method))
        # A user chooses the namespaces, so only the first events of a second distinguish them.
        if event not in self._counts and len(self._counts) >= _MAX_ANONYMOUS_EVENTS:
            event = event._replace(namespace=None)
        self._add(event, _MAX_EVENTS)

    def flush(self) -> None:
        """Write the events that were collected since the last flush to the audit log."""
        counts, self._counts = self._counts, Counter()
        for event, count in counts.items():
            outcome = "done" if event.action == "login" else "denied"
            _log.info("audit", **event._asdict(), port=self._port, count=count, outcome=outcome)

    def _add(self, event: _Event, max_events: int) -> None:
        is_first = not self._counts
        if event not in self._counts and len(self._counts) >= max_events:
            event = _Event(event.action)
        self._counts[event] += 1

        # The first event since the last flush schedules the next one.
        if is_first:
            try:
                asyncio.get_running_loop().call_later(_FLUSH_S, self.flush)
            except RuntimeError:  # There is no event loop that could write the event later.
                self.flush()


def _sanitize(text: str | None) -> str | None:
    """Make a client-supplied string safe to log.

    The string is truncated, control characters are escaped, and access tokens are replaced with a
    placeholder.
    """
    if text is None:
        return None

    # Tokens are replaced before the truncation, because a truncated token would not match.
    text = re.sub(TOKEN_PATTERN, "<token>", text)
    text = text[:_MAX_TEXT_CHARS]

    # `ascii` returns an escape sequence in quotes.
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)
