"""One client for both the blocking and the async functions of a framework."""

from functools import cached_property
from typing import Any, Final

from z4sql.client.async_client import AsyncClient
from z4sql.client.client import Client
from z4sql.client.runtime.loops import read_in_thread

_OPEN_TIMEOUT_S: Final = 10.0


class LazyClient:
    """Creates a `Client` on first use, and provides its methods as coroutines."""

    def __init__(self, **settings: Any) -> None:
        """Store the arguments of `Client`."""
        self._settings = settings
        self._for_loops: AsyncClient | None = None

    @cached_property
    def blocking(self) -> Client:
        """The blocking client. Closing it also ends the async calls."""
        return Client(**self._settings)

    async def get_inline(self) -> AsyncClient:
        """Return a client whose coroutines block instead of suspending, for `run_blocking`."""
        return self.blocking._inline

    async def get_async(self) -> AsyncClient:
        """Return a client for unary calls, which any number of event loops can await."""
        if self._for_loops is not None:
            return self._for_loops
        return await read_in_thread(_OPEN_TIMEOUT_S, self._open)

    def _open(self) -> AsyncClient:
        self._for_loops = self._for_loops or self.blocking._inline.create_for_loops()
        return self._for_loops
