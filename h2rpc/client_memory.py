"""Limits the total memory that the clients of a listener can make it hold.

Limits on each request and connection multiply, so they cannot bound the total. Each connection therefore
reports an estimate of its memory to two budgets, one for requests with valid credentials and one for
everything else. A budget that is exceeded evicts only its own users.

The estimates are upper bounds, which were measured with CPython, uvloop, OpenSSL and nghttp2.
"""

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Final

CONNECTION_BYTES: Final = 192 << 10
"""The memory of an unauthenticated connection, which can hold an unfinished block of HTTP/2 headers."""
TLS_BYTES: Final = 576 << 10
"""The additional memory of an unauthenticated TLS connection.

The event loop reads up to 256 KiB at a time into two buffers that never shrink. A client can fill them with
data that never reaches the listener, so every connection counts as if it had done so.
"""
_MAX_BUFFERED_BYTES: Final = 1 << 20
"""The most data that waits in a connection's buffers, in each direction."""
_BUFFER_COPIES: Final = 2
STALLED_TRANSPORT_BYTES: Final = _BUFFER_COPIES * _MAX_BUFFERED_BYTES
"""The memory of an authenticated connection's send buffers while its client is not reading."""

_REQUEST_BYTES: Final = 8 << 10
"""The memory of a request without headers, including its task and its handler's frames."""
REJECTED_REQUEST_BYTES: Final = 2 << 10
"""The memory of a rejected request whose stream has not closed yet."""
_FIELD_BYTES: Final = 400
_FIELD_COPIES: Final = 3
"""A header field is kept as it was received, as gRPC metadata, and for the authorization of its call."""

_MAX_BODY_BYTES: Final = 256 << 10
"""The most body data that waits for the handler of an unauthenticated request."""
_INPUT_EXPANSION: Final = 32
"""The memory that one byte can take if it arrives in tiny frames or compressed messages."""


def estimate_request_bytes(headers: Sequence[tuple[bytes, bytes]]) -> int:
    """Return the memory of an open request. On the wire, HPACK needs only one byte to repeat a field."""
    text_bytes = sum(map(len, chain.from_iterable(headers)))
    return _REQUEST_BYTES + _FIELD_BYTES * len(headers) + _FIELD_COPIES * text_bytes


class MemoryBudget:
    """A limit on the sum of several accounts."""

    def __init__(self, max_bytes: int, spared_bytes: int = 0) -> None:
        assert spared_bytes <= max_bytes, "an exceeded budget must have an account to evict"
        self.max_bytes = max_bytes
        self._spared_bytes = spared_bytes
        """The memory of the newest accounts, which are neither evicted nor counted against their addresses.

        A flood from many addresses holds little at each. Without this exemption, it would displace the new
        connections of any address that opens several at once.
        """
        self.held_bytes = 0
        self.accounts: dict[Account, None] = {}
        """The accounts that hold memory, starting with the one that has done so for the longest time."""

    def enforce(self) -> None:
        """Evict accounts until their sum is within the limit."""
        while self.held_bytes > self.max_bytes:
            self._select_victim().evict()

    def _select_victim(self) -> Account:
        """Return the oldest large account of the client addresses that hold the most memory.

        Similar sizes count as equal. Otherwise, a flood of slightly smaller connections would displace each
        new connection before its client could authenticate.
        """
        candidates = self._list_candidates()
        bytes_by_host: Counter[str] = Counter()
        accounts_by_host: Counter[str] = Counter()
        for account in candidates:
            bytes_by_host[account.host] += account.held_bytes
            accounts_by_host[account.host] += 1
        most_bytes = max(bytes_by_host.values())

        def is_large(account: Account) -> bool:
            host_bytes = bytes_by_host[account.host]
            average_bytes = host_bytes / accounts_by_host[account.host]
            return host_bytes > most_bytes / 2 and account.held_bytes > average_bytes / 2

        return next(filter(is_large, candidates))

    def _list_candidates(self) -> list[Account]:
        """Return the accounts that are not spared, oldest first."""
        candidates = list(self.accounts)
        newest_bytes = candidates[-1].held_bytes
        while newest_bytes <= self._spared_bytes:
            candidates.pop()
            newest_bytes += candidates[-1].held_bytes
        return candidates


class Account:
    """The part of a budget that one connection from the client address `host` holds."""

    __slots__ = ("_budget", "_on_evict", "held_bytes", "host")

    def __init__(self, budget: MemoryBudget, host: str, on_evict: Callable[[], None]) -> None:
        self.host = host
        self.held_bytes = 0
        self._budget = budget
        self._on_evict: Callable[[], None] | None = on_evict
        """Frees the account's memory. It is None once the account is closed."""

    def add(self, more_bytes: int) -> None:
        """Count more memory, or less if `more_bytes` is negative. This may evict any account."""
        if self._on_evict is None:
            return

        budget = self._budget
        self.held_bytes += more_bytes
        budget.held_bytes += more_bytes
        if self.held_bytes:
            budget.accounts[self] = None
        else:
            budget.accounts.pop(self, None)

        if more_bytes > 0 and budget.held_bytes > budget.max_bytes:
            budget.enforce()

    def evict(self) -> None:
        """Make the owner free its memory. The owner must empty or close the account."""
        assert self._on_evict is not None, "a closed account holds no memory"
        self._on_evict()

    def close(self) -> None:
        """Release the account's memory, and ignore further changes."""
        self.add(-self.held_bytes)
        self._on_evict = None


@dataclass(slots=True)
class _UnauthenticatedRequest:
    head_bytes: int
    body_bytes: int = 0
    response_bytes: int = 0

    @property
    def held_bytes(self) -> int:
        return self.head_bytes + _INPUT_EXPANSION * self.body_bytes + self.response_bytes


class ConnectionMemory:
    """The estimated memory of one connection and its requests.

    A proxy sends the requests of many clients over one connection. A request without valid credentials
    therefore counts as unauthenticated even if its connection is authenticated.
    """

    def __init__(
        self, host: str, abort: Callable[[], None], unauthenticated: MemoryBudget, authenticated: MemoryBudget
    ) -> None:
        """Start counting for a connection from the client address `host`, which `abort` closes."""
        self._abort: Callable[[], None] | None = abort
        self.reset_requests: Callable[[Collection[int]], bool] | None = None
        """Ends some requests without closing the connection, or returns False if that is impossible."""
        self._unauthenticated = Account(unauthenticated, host, self._evict_unauthenticated)
        self._authenticated = Account(authenticated, host, self._evict_connection)

        self.is_authenticated = False
        self._transport_bytes = 0
        """The memory of the connection itself, which counts only until the connection is authenticated."""
        self._received_bytes = 0
        self._sent_bytes = 0

        self.unauthenticated_requests: dict[int, _UnauthenticatedRequest] = {}
        self._authenticated_requests: dict[int, int] = {}
        self._unauthenticated_response_bytes = 0
        self._buffered_bytes = 0

    # The connection.

    def add_transport(self, more_bytes: int) -> None:
        """Count memory of the connection itself, unless the connection is authenticated."""
        if more_bytes and not self.is_authenticated:
            self._transport_bytes += more_bytes
            self._unauthenticated.add(more_bytes)

    def record_received(self, size_bytes: int) -> None:
        """Count received data. It stays counted, because the buffers of TLS never shrink."""
        more_bytes = min(size_bytes, _MAX_BUFFERED_BYTES - self._received_bytes)
        self._received_bytes += more_bytes
        self.add_transport(_BUFFER_COPIES * more_bytes)

    def record_sent(self, size_bytes: int) -> None:
        """Count data that was written to the transport. See `record_received`."""
        more_bytes = min(size_bytes, _MAX_BUFFERED_BYTES - self._sent_bytes)
        self._sent_bytes += more_bytes
        self.add_transport(_BUFFER_COPIES * more_bytes)

    def record_unanswered(self, size_bytes: int) -> None:
        """Count data that was parsed while the client was not reading. Each frame may have queued a reply."""
        self.add_transport(_INPUT_EXPANSION * size_bytes)

    def mark_authenticated(self) -> None:
        self.is_authenticated = True
        self._unauthenticated.add(-self._transport_bytes)
        self._transport_bytes = 0

    def close(self) -> None:
        self._unauthenticated.close()
        self._authenticated.close()
        self._abort = self.reset_requests = None  # The cycle would retain the connection's buffers.

    # Its requests.

    def open_request(self, request_id: int, head_bytes: int, *, is_authenticated: bool) -> None:
        """Count a request, whose headers take `head_bytes`, until `close_request` is called."""
        if is_authenticated:
            self._authenticated_requests[request_id] = head_bytes
            self._authenticated.add(head_bytes)
        else:
            self.unauthenticated_requests[request_id] = _UnauthenticatedRequest(head_bytes)
            self._unauthenticated.add(head_bytes)

    def record_body(self, request_id: int, size_bytes: int) -> None:
        """Count received body data if the request is unauthenticated. Other bodies have their own limits."""
        request = self.unauthenticated_requests.get(request_id)
        if request is None:
            return

        more_bytes = min(size_bytes, _MAX_BODY_BYTES - request.body_bytes)
        request.body_bytes += more_bytes
        self._unauthenticated.add(_INPUT_EXPANSION * more_bytes)

    def record_response(self, request_id: int, unsent_bytes: int) -> bool:
        """Count the unsent part of a response and return True, if the request is unauthenticated."""
        request = self.unauthenticated_requests.get(request_id)
        if request is None:
            return False

        more_bytes = unsent_bytes - request.response_bytes
        request.response_bytes = unsent_bytes
        self._unauthenticated_response_bytes += more_bytes
        self._unauthenticated.add(more_bytes)
        return True

    def set_buffered(self, total_bytes: int) -> None:
        """Set how much data waits to be sent, including the part that `record_response` has counted."""
        buffered_bytes = max(total_bytes - self._unauthenticated_response_bytes, 0)
        more_bytes = buffered_bytes - self._buffered_bytes
        if more_bytes:
            self._buffered_bytes = buffered_bytes
            self._authenticated.add(more_bytes)

    def close_request(self, request_id: int) -> None:
        """Stop counting a request. Do nothing if it is not counted."""
        if head_bytes := self._authenticated_requests.pop(request_id, 0):
            self._authenticated.add(-head_bytes)
        elif request := self.unauthenticated_requests.pop(request_id, None):
            self._unauthenticated_response_bytes -= request.response_bytes
            self._unauthenticated.add(-request.held_bytes)

    def _evict_unauthenticated(self) -> None:
        """Free the unauthenticated memory, and spare any authenticated requests on the same connection."""
        request_ids = list(self.unauthenticated_requests)
        if self.is_authenticated and self.reset_requests is not None and self.reset_requests(request_ids):
            for request_id in request_ids:
                self.close_request(request_id)
        else:
            self._evict_connection()

    def _evict_connection(self) -> None:
        abort = self._abort
        assert abort is not None, "a closed connection holds no memory"
        self.close()
        abort()
