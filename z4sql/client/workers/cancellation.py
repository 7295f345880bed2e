"""The cancellation of an attempt, and its effect on the attempt's outcome."""

import asyncio
import threading

from z4sql.client.consumer.leases import TimedOut


class Cancellation(threading.Event):
    """An event that is set when the worker requests the handler of an attempt to stop.

    It records three facts, none of which is ever undone::

        requested  request       The worker wants the handler to stop, and `reason` says why.
        forced     mark_forced   After a request, the worker has canceled a coroutine or killed a process.
        noticed    mark_noticed  The handler knows that it must stop.

    They are not stages of one sequence. The handler's thread can notice a lost lease before the worker's
    thread makes its request, and a handler that was forced to stop may never notice.
    """

    reason = ""
    """Why the handler must stop, or an empty string if the worker has not requested that."""
    is_noticed = False
    """True if the handler may return early, so that a normal return does not mean that the task succeeded."""
    _is_forced = False

    def request(self, reason: str) -> None:
        """Request the handler to stop. The first `reason` is retained."""
        self.reason = self.reason or reason
        self.set()

    def explain_timeout(self, cause: str) -> None:
        """Append `cause` to the reason, which must be a timeout."""
        self.reason = TimedOut(f"{self.reason}; {cause}")

    def mark_forced(self) -> None:
        """Record that the worker has canceled the handler's coroutine or killed its process."""
        self._is_forced = True

    def mark_noticed(self) -> None:
        """Record that the handler, or one of its steps, has found that it must stop."""
        self.is_noticed = True

    def overrides_outcome(self, error: BaseException | None) -> bool:
        """Return True if the attempt counts as interrupted, regardless of the handler's value or `error`.

        A handler in a thread that never checked for a cancellation ran to completion, so its outcome stands
        unless it has timed out.
        """
        if self.is_noticed or isinstance(self.reason, TimedOut):
            return True
        if error is None or not self.reason:
            return False

        # The exception counts as an interruption only if the cancellation may have caused it.
        return self._is_forced or isinstance(error, asyncio.CancelledError)
