"""Keeps a peer's addresses in the replicated state, where the other peers find it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

import structlog

from z4sql.tasks.model import MemberAddresses

REGISTER_PAUSE_S: Final = 0.1
REGISTERED_POLL_S: Final = 1.0
"""How often a peer that is registered looks whether it still is."""


_log = structlog.get_logger()


class Registration:
    """Writes a peer's addresses to the replicated state whenever they do not stand there."""

    def __init__(
        self,
        own: Callable[[], MemberAddresses],
        known: Callable[[], MemberAddresses | None],
        register: Callable[[MemberAddresses], Awaitable[object]],
    ) -> None:
        """``known`` reads what stands in this peer's state, ``register`` asks the leader to write it."""
        self._own = own
        self._known = known
        self._register = register

    async def run(self) -> None:
        """Go on until cancelled.

        Both may fail at any time, in whatever way: there may be no leader, and a snapshot may just now take
        the place of the state. Others find this peer by its registration, so that nothing ends the attempts.
        """
        while True:
            pause_s = REGISTER_PAUSE_S
            try:
                own = self._own()
                if self._known() == own:
                    pause_s = REGISTERED_POLL_S
                else:
                    await self._register(own)
            except Exception as error:
                _log.debug("registration_failed", reason=f"{type(error).__name__}: {error}")
            await asyncio.sleep(pause_s)
