"""The interface that gRPC and HTTP implement: one attempt of a call to one address."""

from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Final, Protocol

from z4sql.client.access import Metadata
from z4sql.client.errors import Code, Z4Error, error_from_status

_RETRYABLE_CODES: Final = frozenset({Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.CANCELLED})


class Transport(Protocol):
    """Sends requests to addresses. It knows nothing about clusters, leaders or retries.

    The coroutines of a blocking transport block instead of suspending.
    """

    async def send(
        self, address: str, path: str, request: bytes, metadata: Metadata | None, timeout_s: float
    ) -> bytes:
        """Send one request, and return the response within `timeout_s` or raise `AttemptFailed`.

        After a retryable failure, the connection is not reused, so that a load balancer can choose again.
        The exception is a timeout on a connection that has completed another request in the meantime.
        """

    def disconnect(self, address: str) -> None:
        """Use a new connection for the next request to `address`. Calls in flight continue."""

    def is_connected(self, address: str) -> bool:
        """Return False if the connection to `address` was lost. Another server may now use the port."""

    async def sleep(self, delay_s: float) -> None:
        """Wait between two attempts."""

    async def read_files[T](self, timeout_s: float, function: Callable[..., T], *args: Hashable) -> T:
        """Return `function(*args)`, which reads files. An event loop waits for at most `timeout_s`."""


@dataclass(eq=False)
class AttemptFailed(Exception):
    """The failure of one attempt of a call."""

    code: Code
    message: str
    reason: str = ""
    """The reason that a peer reported. It is empty if the transport generated the error."""
    field: str = ""
    was_sent: bool = True
    cause: Exception | None = None
    """The error of the socket or of TLS, if the transport knows it."""

    @property
    def is_retryable(self) -> bool:
        """Return True if the peer was unreachable or unavailable, so that another attempt may succeed."""
        return self.code in _RETRYABLE_CODES

    @property
    def is_timeout(self) -> bool:
        """Return True if the peer received the attempt, but did not finish it in time."""
        return self.was_sent and (self.code is Code.DEADLINE_EXCEEDED or isinstance(self.cause, TimeoutError))

    @property
    def may_have_executed(self) -> bool:
        """Return True if a peer may have executed the attempt in spite of the failure."""
        if self.reason:
            return self.code is Code.DEADLINE_EXCEEDED or self.reason == "OUTCOME_UNKNOWN"
        return self.is_retryable and self.was_sent

    def to_error(self) -> Z4Error:
        """Return the public exception for this failure."""
        if self.code is Code.UNIMPLEMENTED and not self.reason:
            return Z4Error("the peer does not support this call; upgrade all peers of the cluster")
        return error_from_status(self.code, self.message, self.reason, self.field)
