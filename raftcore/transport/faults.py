"""Injects network faults between hosts by dropping or delaying their messages.

This lets applications be tested against a faulty cluster. Faults are not persisted, so a restart clears them.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass


@dataclass(slots=True, frozen=True)
class LinkFault:
    """An injected fault on the network link between two hosts. It applies in both directions.

    Attributes:
        delay_s: The delay added to each Raft message, in seconds. It is ignored if `is_cut` is True.
    """

    is_cut: bool = False
    """Whether all traffic on the link is dropped."""
    delay_s: float = 0.0


class LinkFaults:
    """The injected faults of one host, by remote address. Use it only on the host's event loop."""

    def __init__(self) -> None:
        self._links: dict[str, LinkFault] = {}
        self._rest: LinkFault | None = None

    def set(self, fault: LinkFault, address: str | None = None) -> None:
        """Apply ``fault`` to the link to ``address``, or to all links if ``address`` is None."""
        if address is None:
            self._links.clear()
            self._rest = fault
        else:
            self._links[address] = fault

    def clear(self) -> None:
        """Remove all injected faults."""
        self._links.clear()
        self._rest = None

    def is_cut(self, address: str) -> bool:
        """Return True if all traffic to and from ``address`` is dropped."""
        fault = self._links.get(address, self._rest)
        return fault is not None and fault.is_cut

    def deliver(self, address: str, act: Callable[[bytes], None], frame: bytes) -> None:
        """Pass a frame that travels to or from ``address`` to ``act``, subject to any injected fault.

        Without a fault, ``act`` is called immediately. A delay postpones the call, and a fault that drops
        traffic skips it.
        """
        fault = self._links.get(address, self._rest)
        if fault is None:
            act(frame)
        elif not fault.is_cut:
            asyncio.get_running_loop().call_later(fault.delay_s, act, frame)
