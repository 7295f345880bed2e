"""Decides from the events of a SQL process whether it is stuck and must be killed."""

import asyncio
from collections.abc import Mapping
from typing import Any, Final

_TICK_S: Final = 1.0
_RESPONSE_TIMEOUT_S: Final = 60.0
_LOADING_TIMEOUT_S: Final = 1800.0
"""The timeout while the process starts or opens a checkpoint. A restart would only repeat that work."""
_CANCELLATION_TIMEOUT_S: Final = 60.0


class Watchdog:
    """Watches one SQL process, whose event loop sends an event every second.

    It runs in the peer, because a function that holds the GIL stops every thread of the SQL process.
    """

    def __init__(self) -> None:
        self._timeout_s = _LOADING_TIMEOUT_S
        self._since_event_s = 0.0
        self._cancellation_delay_s = 0.0

    def on_event(self, message: Mapping[str, Any]) -> None:
        is_loading = message["event"] == "sql_checkpoint_opening"
        self._timeout_s = _LOADING_TIMEOUT_S if is_loading else _RESPONSE_TIMEOUT_S
        self._since_event_s = 0.0
        self._cancellation_delay_s = message.get("cancellation_delay_s", self._cancellation_delay_s)

    async def wait_until_stuck(self) -> str:
        """Wait until the process must be killed, and return the reason."""
        while True:
            await asyncio.sleep(_TICK_S)
            # Counting ticks excludes the time in which a suspended or busy machine did not run the peer.
            self._since_event_s += _TICK_S

            if self._since_event_s > self._timeout_s:
                return f"the process has not responded for {self._timeout_s:g} s"
            if self._cancellation_delay_s > _CANCELLATION_TIMEOUT_S:
                return f"a query has ignored its cancellation or timeout for {_CANCELLATION_TIMEOUT_S:g} s"
