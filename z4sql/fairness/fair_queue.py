"""A round-robin queue, in which the backlog of one tenant does not delay the items of another."""

from collections import OrderedDict, deque
from collections.abc import Callable, Iterator


def get_application(namespace: str) -> str:
    return namespace.partition(".")[0]


class FairQueue[T]:
    """A queue in which tenants take turns, as do the keys of each tenant. The items of a key stay in order.

    A tenant gains no turns by using many keys. By default, a key is a namespace and its tenant is an
    application, which consists of the namespaces whose names are equal up to the first dot.
    """

    def __init__(self, get_tenant: Callable[[str], str] = get_application) -> None:
        self._get_tenant = get_tenant
        self._tenants: OrderedDict[str, OrderedDict[str, deque[T]]] = OrderedDict()
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[T]:
        for keys in self._tenants.values():
            for items in keys.values():
                yield from items

    def has_items(self, key: str) -> bool:
        return self._count > 0 and key in self._tenants.get(self._get_tenant(key), ())

    def push(self, key: str, item: T) -> None:
        tenant = self._get_tenant(key)
        if (keys := self._tenants.get(tenant)) is None:
            keys = self._tenants[tenant] = OrderedDict()
        if (items := keys.get(key)) is None:
            items = keys[key] = deque()

        items.append(item)
        self._count += 1

    def pop(self) -> T:
        """Remove and return the item whose turn it is. The queue must not be empty."""
        tenant, keys = self._tenants.popitem(last=False)
        key, items = keys.popitem(last=False)
        item = items.popleft()

        # Reinserting the key and the tenant moves them to the end of their rotations.
        if items:
            keys[key] = items
        if keys:
            self._tenants[tenant] = keys

        self._count -= 1
        return item
