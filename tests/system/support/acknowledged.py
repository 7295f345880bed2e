"""Records acknowledged writes, and checks that every replica has each of them exactly once."""

import itertools
import threading
import time
from collections import Counter
from collections.abc import Sequence
from datetime import UTC, datetime

import grpc

from tests.waiting import HANG_TIMEOUT_S
from z4sql.cli.cluster.check import EQUAL, check
from z4sql.cli.dev.local_cluster import PeerProcess
from z4sql.client import Client, NewTask, Z4Error
from z4sql.proto import z4_pb2 as pb

NAMESPACE = "faults"
_PAGE_SIZE = 1000


class Ledger:
    """A thread-safe record of all attempted writes, with the task ID of each acknowledged one."""

    def __init__(self) -> None:
        self.tried: set[str] = set()
        self.acknowledged: dict[str, str] = {}
        self.acknowledged_at: list[float] = []
        """The `time.monotonic` timestamp of each acknowledgment, in ascending order."""
        self._lock = threading.Lock()
        self._numbers = itertools.count()

    def new_request(self) -> str:
        """Return a new request ID, and record that its write is attempted."""
        with self._lock:
            request_id = f"request-{next(self._numbers)}"
            self.tried.add(request_id)
        return request_id

    def acknowledge(self, request_id: str, task_id: str) -> None:
        """Record an acknowledged write, and assert that a retry returned the same task ID."""
        with self._lock:
            known = self.acknowledged.setdefault(request_id, task_id)
            self.acknowledged_at.append(time.monotonic())
        assert known == task_id, f"{request_id} was answered with {known}, then with {task_id}"

    def first_after(self, moment: float) -> float | None:
        """Return the time of the first acknowledgment after `moment`, or None if there is none."""
        with self._lock:
            return min((at for at in self.acknowledged_at if at > moment), default=None)

    def write(self, client: Client, count: int) -> None:
        """Create `count` tasks sequentially and record them.

        Raises:
            Z4Error: If a create fails. The outcome of that create may be unknown.
        """
        for _ in range(count):
            request_id = self.new_request()
            self.acknowledge(request_id, create(client, request_id))

    def verify(self, peers: Sequence[PeerProcess]) -> None:
        """Assert that each peer has every acknowledged task, no duplicates and no unrequested tasks."""
        for peer in peers:
            found: dict[str, str] = {}
            requests: Counter[str] = Counter()
            for task in tasks_of(peer):
                request_id = task.metadata["request"]
                found[request_id] = task.id
                requests[request_id] += 1
            lost = {one for one, task_id in self.acknowledged.items() if found.get(one) != task_id}
            double = {one for one, times in requests.items() if times > 1}
            assert not lost, f"{peer.name} lost {len(lost)} acknowledged tasks: {sorted(lost)[:5]}"
            assert not double, f"{peer.name} holds twice: {sorted(double)[:5]}"
            assert requests.keys() <= self.tried, f"{peer.name} has a task that was never created"

    def verify_cluster(self, peers: Sequence[PeerProcess], timeout_s: float = HANG_TIMEOUT_S) -> None:
        """Wait until all peers have the same state, then check their tasks with `verify`."""
        assert check(peers[0].service_address, timeout_s) == EQUAL
        self.verify(peers)


class Writer:
    """A context manager that creates tasks in a thread and records them in a `Ledger`.

    A failed create is retried with the same request ID.
    """

    def __init__(
        self, ledger: Ledger, peers: Sequence[PeerProcess], *, attempt_s: float = 2.0, pause_s: float = 0.005
    ) -> None:
        self._ledger = ledger
        self._addresses = [peer.service_address for peer in peers]
        self._attempt_s = attempt_s
        self._pause_s = pause_s
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="writer", daemon=True)
        self._failure: BaseException | None = None
        self._problem = "succeeded"

    def __enter__(self) -> Writer:
        self._thread.start()
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        self._stopping.set()
        self._thread.join(HANG_TIMEOUT_S)
        assert not self._thread.is_alive(), "the writer hangs"
        if self._failure is not None and kind is None:
            raise self._failure

    def wait_acknowledged(self, count: int) -> float:
        """Wait for `count` more acknowledged writes, and return the elapsed time in seconds."""
        started = time.monotonic()
        wanted = len(self._ledger.acknowledged) + count
        while len(self._ledger.acknowledged) < wanted:
            assert self._failure is None, self._failure
            assert time.monotonic() < started + HANG_TIMEOUT_S, (
                f"no {count} writes in {HANG_TIMEOUT_S} s; the last try: {self._problem}"
            )
            time.sleep(0.01)
        return time.monotonic() - started

    def _run(self) -> None:
        try:
            with Client(self._addresses, rpc_timeout=self._attempt_s) as client:
                while not self._stopping.is_set():
                    self._write(client)
                    self._stopping.wait(self._pause_s)
        except BaseException as error:
            self._failure = error

    def _write(self, client: Client) -> None:
        request_id = self._ledger.new_request()
        while not self._stopping.is_set():
            try:
                self._ledger.acknowledge(request_id, create(client, request_id))
                return
            except Z4Error as error:
                self._problem = f"{type(error).__name__}: {error}"
                self._stopping.wait(0.05)


def task_of(request_id: str) -> NewTask:
    """Build a task tagged with `request_id` and due in 2100, so that its state never changes."""
    return NewTask(
        NAMESPACE,
        deliver_at=datetime(2100, 1, 1, tzinfo=UTC),
        metadata={"request": request_id},
        payload=b"x" * 100,
        request_id=request_id,
    )


def create(client: Client, request_id: str) -> str:
    """Create the task that `task_of` builds for `request_id`, and return its task ID."""
    (outcome,) = client.create_many([task_of(request_id)], return_exceptions=True)
    if isinstance(outcome, Z4Error):
        raise outcome
    return outcome


def tasks_of(peer: PeerProcess) -> list[pb.Task]:
    """Return all tasks of `NAMESPACE` from the peer's local replica."""
    found: list[pb.Task] = []
    token = ""
    with grpc.insecure_channel(peer.service_address) as channel:
        listing = channel.unary_unary("/z4.Collection/ListTasks")
        while True:
            request = pb.ListTasksRequest(namespace=NAMESPACE, page_size=_PAGE_SIZE, page_token=token)
            page = pb.ListTasksResponse.FromString(
                listing(request.SerializeToString(), timeout=HANG_TIMEOUT_S)
            )
            found += page.tasks
            token = page.next_page_token
            if not token:
                return found
