"""A round-robin queue, in which the backlog of one tenant does not delay the items of another."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterator
from typing import Generic, TypeVar

T = TypeVar("T")


def get_application(namespace: str) -> str:
    return namespace.partition(".")[0]


class FairQueue(Generic[T]):
    """A queue in which applications take turns, as do the namespaces of each application.

    An application consists of the namespaces whose names are equal up to the first dot. It therefore gains no
    turns by using many namespaces. The items of one namespace stay in order.
    """

    def __init__(self) -> None:
        self._applications: OrderedDict[str, OrderedDict[str, deque[T]]] = OrderedDict()
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[T]:
        for namespaces in self._applications.values():
            for items in namespaces.values():
                yield from items

    def push(self, namespace: str, item: T) -> None:
        application = get_application(namespace)
        if (namespaces := self._applications.get(application)) is None:
            namespaces = self._applications[application] = OrderedDict()
        if (items := namespaces.get(namespace)) is None:
            items = namespaces[namespace] = deque()
        items.append(item)
        self._count += 1

    def pop(self) -> T:
        """Remove and return the item whose turn it is. The queue must not be empty."""
        application, namespaces = self._applications.popitem(last=False)
        namespace, items = namespaces.popitem(last=False)
        item = items.popleft()
        if items:
            namespaces[namespace] = items
        if namespaces:
            self._applications[application] = namespaces
        self._count -= 1
        return item
