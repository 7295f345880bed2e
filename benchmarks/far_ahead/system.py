"""The operations that the phases need from z4 and from PostgreSQL."""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

from benchmarks.far_ahead.ledger import Summary, Task


class Server(NamedTuple):
    """The main process of a server, and the directory that contains its data."""

    pid: int
    directory: Path


class SearchFailed(Exception):
    """The server has rejected a statement, for example because of its time limit."""


class System(Protocol):
    """A running cluster and its client. A write returns after two servers have synced it."""

    searched: str
    """The name of the server on which the searches run."""

    def list_servers(self) -> Mapping[str, Server]:
        """Return the running servers by name."""

    async def find_leader(self) -> str:
        """Return the name of the server that executes the writes."""

    async def create(self, tasks: Sequence[Task]) -> None:
        """Create each task, unless an unfinished task holds its key."""

    async def backfill(self, tasks: Sequence[Task]) -> None:
        """Create the tasks in the way that an application's script would."""

    async def move(self, task: Task) -> None:
        """Give the waiting task with this key the due time of `task`. Raise an error if there is none."""

    async def cancel(self, task: Task) -> None:
        """Cancel the waiting task with this key. Raise an error if there is none."""

    async def work(self, namespace: str, on_delivery: Callable[[str], None]) -> None:
        """Lease due tasks, pass their keys to `on_delivery`, and finish them, until this is canceled."""

    async def retain(self, namespaces: Sequence[str], retention_s: int) -> None:
        """Have finished tasks deleted after `retention_s`. This may run until it is canceled."""

    async def connect(self) -> None:
        """Open the connection for the searches, as soon as the server `searched` accepts it."""

    async def find_customer(self, customer: str) -> int:
        """Find a customer's tasks in all namespaces, and return their number."""

    async def find_next_day(self, namespace: str, customer: str) -> int:
        """Find a customer's tasks that are due within a day in one namespace, and return their number."""

    async def count_finished(self) -> int:
        """Return the number of done and canceled tasks that retention has not deleted."""

    async def summarize(self, server: str, due_s: range) -> Summary:
        """Return a summary of the waiting tasks that one server stores for a range of due times."""

    async def restart(self) -> None:
        """Kill the leader, start it again, and make it `searched`. Return when it serves requests."""

    async def join(self) -> None:
        """Add an empty server. Return when it has caught up."""
