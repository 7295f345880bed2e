"""An event loop on which sleeping takes no real time."""

import asyncio
import selectors


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock jumps to the next timer when no callback is ready.

    Attributes:
        now_s: The time of the clock. A test increases it to simulate a slow step or a suspended process.
    """

    def __init__(self, now_s: float = 0.0) -> None:
        self.now_s = now_s
        super().__init__(_Selector(self))

    def time(self) -> float:
        return self.now_s


class _Selector(selectors.DefaultSelector):
    """A selector that advances the clock of its loop instead of blocking."""

    def __init__(self, loop: VirtualLoop) -> None:
        super().__init__()
        self._loop = loop

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = super().select(0)
        if ready:
            return ready

        assert timeout is not None, "deadlock: all coroutines are waiting and no timer is set"
        if timeout > 0:
            # Advance by at least a microsecond, so that rounding cannot stop time.
            self._loop.now_s += max(timeout, 1e-6)
        else:
            self._loop.now_s += 1e-7
        return []
