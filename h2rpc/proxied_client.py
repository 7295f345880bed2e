"""Schedules a client of a trusted proxy separately from the other clients on the proxy's connection."""

from collections import deque

from h2rpc.grpc_direct import SmallCall, UnaryCall
from h2rpc.read_scheduler import ReadScheduler, Share


class ProxiedClient:
    """The share of one client behind a proxy, and its small calls that wait for the scheduler."""

    runs_application = False

    def __init__(self, scheduler: ReadScheduler) -> None:
        self.share = Share(is_authenticated=True)
        self._scheduler = scheduler
        self._calls: deque[tuple[SmallCall, bytes, UnaryCall]] = deque()

    def submit(self, begin: SmallCall, request: bytes, call: UnaryCall) -> None:
        """Call `begin` after the client's earlier calls, as soon as the client may use the event loop."""
        self._calls.append((begin, request, call))
        if len(self._calls) == 1:
            self._scheduler.read(self)

    def read_part(self) -> bool:
        """Start the next call, and return True if more are waiting."""
        begin, request, call = self._calls.popleft()
        if call.can_respond:
            begin(request, call)
        return bool(self._calls)

    def on_input_drained(self) -> None:
        """Do nothing, because the proxy's connection never waits for one client."""
