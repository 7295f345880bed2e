"""Records what a system has confirmed, in nine bytes per task, and checks its deliveries and its contents."""

import random
import time
from array import array
from collections.abc import Iterator
from enum import IntEnum
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np

NAMESPACES: Final = ("renewals", "reminders", "expirations")
KEY_PREFIX: Final = "reminder:"
TASKS_PER_CUSTOMER: Final = 5
SEARCHED_CUSTOMERS: Final = 20
"""The number of customers whose tasks are never changed, so that a search has a known result."""
MODULUS: Final = 1_000_003
_FIRST_DUE_S: Final = 12 * 3_600
_YEAR_S: Final = 365 * 86_400
_TASKS_PER_RANGE: Final = 250_000
"""The approximate number of tasks that one statement checks, which keeps it within the statement timeout."""


class CheckFailed(Exception):
    """A system has lost or changed a task, or has delivered one that was not due."""


class State(IntEnum):
    WAITING = 0
    CHANGING = 1
    CANCELED = 2
    DELIVERED = 3


class Task(NamedTuple):
    """A task whose contents follow from its number."""

    number: int
    namespace: str
    due_ms: int

    @property
    def key(self) -> str:
        return f"{KEY_PREFIX}{self.number}"

    @property
    def metadata(self) -> dict[str, str]:
        return {"user_id": format_customer(self.number // TASKS_PER_CUSTOMER), "plan": "annual"}

    @property
    def payload(self) -> str:
        return f'{{"subscription": {self.number}, "template": "renewal"}}'


class Summary(NamedTuple):
    """The number of waiting tasks in a range of due times, and the sum of their checksums.

    The checksum of a task is ``(number + 1) * due_s % MODULUS``, so it ties each key to its due time.
    """

    tasks: int
    checksum: int


def format_customer(number: int) -> str:
    return f"customer{number}@example.com"


def read_clock_ms() -> int:
    return time.time_ns() // 1_000_000


class Ledger:
    """The due time and the state of every task, by number.

    Attributes:
        first_due_s: The earliest due time of a task that is due far ahead. No run lasts that long.
        undelivered: The numbers of the tasks that fall due during the run and have not been delivered.
        lateness_s: The lateness of each first delivery, by namespace.
        redeliveries: The number of repeated deliveries, which are allowed.
    """

    def __init__(self, seed: int) -> None:
        self.first_due_s = read_clock_ms() // 1_000 + _FIRST_DUE_S
        self.undelivered: set[int] = set()
        self.lateness_s: dict[str, list[float]] = {}
        self.redeliveries = 0
        self._random = random.Random(seed)
        self._due_ms = array("q")
        self._states = bytearray()

    def __len__(self) -> int:
        return len(self._states)

    def count(self, state: State) -> int:
        return self._states.count(state)

    def choose_far_due_ms(self) -> int:
        return (self.first_due_s + int(self._random.random() * _YEAR_S)) * 1_000

    def add(self, due_ms: int, namespace: str = "") -> Task:
        """Record a task that is about to be created. By default, its number selects one of `NAMESPACES`."""
        number = len(self._states)
        self._due_ms.append(due_ms)
        self._states.append(State.WAITING)
        if due_ms < self.first_due_s * 1_000:
            self.undelivered.add(number)
        return Task(number, namespace or NAMESPACES[number % len(NAMESPACES)], due_ms)

    def start_change(self, loaded: int) -> Task:
        """Reserve a random waiting task among the first `loaded`, until `finish_change` is called."""
        while True:
            number = self._random.randrange(SEARCHED_CUSTOMERS * TASKS_PER_CUSTOMER, loaded)
            if self._states[number] == State.WAITING:
                self._states[number] = State.CHANGING
                return Task(number, NAMESPACES[number % len(NAMESPACES)], self._due_ms[number])

    def finish_change(self, task: Task, state: State) -> None:
        self._due_ms[task.number], self._states[task.number] = task.due_ms, state

    def record_delivery(self, namespace: str, key: str) -> None:
        """Record that a worker has received a task.

        Raises:
            CheckFailed: The task is canceled or not due.
        """
        number = int(key.removeprefix(KEY_PREFIX))
        late_ms, state = read_clock_ms() - self._due_ms[number], self._states[number]
        if state == State.CANCELED:
            raise CheckFailed(f"{key} was delivered although it is canceled")
        if late_ms < 0:
            raise CheckFailed(f"{key} was delivered {-late_ms:,} ms early")
        if state == State.DELIVERED:
            self.redeliveries += 1
        else:
            self._states[number] = State.DELIVERED
            self.undelivered.remove(number)
            self.lateness_s.setdefault(namespace, []).append(late_ms / 1_000)

    def list_waiting(self, customer: int) -> list[Task]:
        """Return the waiting tasks of a customer, assuming that they are in their default namespaces."""
        numbers = range(len(self))[customer * TASKS_PER_CUSTOMER : (customer + 1) * TASKS_PER_CUSTOMER]
        return [
            Task(number, NAMESPACES[number % len(NAMESPACES)], self._due_ms[number])
            for number in numbers
            if self._states[number] == State.WAITING
        ]

    def summarize(self) -> Iterator[tuple[range, Summary]]:
        """Yield ranges of due times in seconds that cover all far due times, with their expected contents."""
        due_s = np.array(self._due_ms) // 1_000
        is_waiting = np.frombuffer(bytes(self._states), np.uint8) == State.WAITING
        count = len(due_s) // _TASKS_PER_RANGE + 1
        starts = [self.first_due_s + _YEAR_S * part // count for part in range(count)]
        for start, stop in pairwise([*starts, self.first_due_s + 10 * _YEAR_S]):
            (numbers,) = np.nonzero(is_waiting & (due_s >= start) & (due_s < stop))
            checksum = int(((numbers + 1) * due_s[numbers] % MODULUS).sum())
            yield range(start, stop), Summary(len(numbers), checksum)
