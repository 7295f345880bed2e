"""The rows of SQL. The size is the number of tasks within the bounds of the statement."""

import json
from collections import Counter
from collections.abc import Callable, Sequence
from functools import cache
from random import Random
from typing import NamedTuple

import pymysql

from benchmarks.features.trial import TIMEOUT_S, Trial
from z4sql.client import NewTask

_TASKS_PER_USER = 10
_NAMESPACES = 8

# The fields of these templates are the bounds, and the values of one `Order`.
_FROM = "FROM tasks t WHERE {bounds}"
TOTAL_LENGTH = f"SELECT SUM(LENGTH(payload)) {_FROM}"
SEARCH = "SELECT DISTINCT id FROM search WHERE value = '{user}'"
HAVING = f"SELECT id, metadata->>'$.user_id' AS who {_FROM} HAVING who = '{{user}}'"
EVENTS = """
    SELECT t.id FROM tasks t JOIN task_events e ON e.namespace = t.namespace AND e.task_id = t.id
    WHERE {bounds} AND {event_bounds} AND e.kind = 'created' AND t.metadata->>'$.user_id' = '{user}'
"""
ITEMS = """
    SELECT t.id FROM tasks t, JSON_TABLE(t.payload_json, '$.items[*]' COLUMNS (sku TEXT PATH '$.sku')) i
    WHERE {bounds} AND i.sku = '{sku}'
"""
TOP_TENANTS = f"SELECT COUNT(*) {_FROM} GROUP BY metadata->>'$.tenant' ORDER BY 1 DESC LIMIT 10"
CENTS = f"""
    SELECT ROUND(SUM(payload_json->>'$.amount') * 100) {_FROM}
    GROUP BY payload_json->>'$.currency' ORDER BY 1
"""
LARGEST = f"SELECT payload_json->>'$.amount' {_FROM} ORDER BY payload_json->'$.amount' DESC LIMIT 10"


class Order(NamedTuple):
    """The values of one task, from which the right result of each statement is computed."""

    number: int
    user: str
    tenant: str
    amount: float
    currency: str
    skus: tuple[str, ...]

    def encode(self) -> bytes:
        document = {
            "number": self.number,
            "email": self.user,
            "amount": self.amount,
            "currency": self.currency,
            "customer": {"email": self.user, "name": "José Núñez", "is_member": self.number % 7 == 0},
            "items": [{"sku": sku, "quantity": 1} for sku in self.skus],
        }
        return json.dumps(document, separators=(",", ":"), ensure_ascii=False).encode()


Matches = Callable[[Order, Order], bool]
"""A function that takes a stored order and the wanted one, and returns whether a condition selects it."""


def has_user(order: Order, wanted: Order) -> bool:
    return order.user == wanted.user


def has_number(order: Order, wanted: Order) -> bool:
    return order.number == wanted.number


def has_amount(order: Order, wanted: Order) -> bool:
    return order.amount == wanted.amount


def has_sku(order: Order, wanted: Order) -> bool:
    return wanted.skus[0] in order.skus


def has_four_items(order: Order, _wanted: Order) -> bool:
    return len(order.skus) == 4


def select_where(trial: Trial, condition: str, matches: Matches) -> None:
    select(trial, f"SELECT id, state {_FROM} AND {condition}", matches)


def select_again(trial: Trial, condition: str, matches: Matches) -> None:
    """Time a scan of metadata after another one has filled the cache of its column."""
    select_where(trial, condition, matches)
    select_where(trial, condition, matches)


def select(trial: Trial, statement: str, matches: Matches) -> None:
    """Time a statement that returns one row for each task that `matches` a random one."""
    orders = _store_orders(trial)
    wanted = trial.random.choice(orders)
    rows = _time_statement(trial, statement, wanted)
    assert len(rows) == sum(matches(order, wanted) for order in orders)


def select_listed(trial: Trial) -> None:
    """Time a statement that lists the number of every tenth order, so that its text grows with the size."""
    orders = _store_orders(trial)
    numbers = ", ".join(f"'{order.number}'" for order in orders[::10])
    statement = f"SELECT id FROM tasks t WHERE {{bounds}} AND metadata->>'$.order_id' IN ({numbers})"
    assert len(_time_statement(trial, statement, orders[0])) == len(orders[::10])


def aggregate(trial: Trial, statement: str, compute: Callable[[Sequence[Order]], object]) -> None:
    """Time a statement whose first column has the values that `compute` returns."""
    orders = _store_orders(trial)
    rows = _time_statement(trial, statement, orders[0])
    assert [float(value) for value, *_ in rows] == compute(orders)


def aggregate_again(trial: Trial, statement: str, compute: Callable[[Sequence[Order]], object]) -> None:
    """Time a statement on metadata after its first run has filled the cache of its column."""
    aggregate(trial, statement, compute)
    aggregate(trial, statement, compute)


def sum_lengths(orders: Sequence[Order]) -> list[float]:
    return [sum(len(order.encode()) for order in orders)]


def count_by_tenant(orders: Sequence[Order]) -> list[float]:
    counts = Counter(order.tenant for order in orders)
    return [count for _, count in counts.most_common(10)]


def sum_cents_by_currency(orders: Sequence[Order]) -> list[float]:
    cents: Counter[str] = Counter()
    for order in orders:
        cents[order.currency] += round(order.amount * 100)
    return sorted(cents.values())


def find_largest(orders: Sequence[Order]) -> list[float]:
    return sorted((order.amount for order in orders), reverse=True)[:10]


def _time_statement(trial: Trial, template: str, wanted: Order) -> Sequence[tuple]:
    def bound(table: str) -> str:
        return f"{table}.namespace LIKE 'orders{trial.size}.%' AND {table}.deliver_at > '2000-01-01'"

    values = wanted._asdict() | {"sku": wanted.skus[0]}
    statement = template.format(bounds=bound("t"), event_bounds=bound("e"), **values)

    connection = pymysql.connect(
        host="127.0.0.1", port=trial.peer.sql_port, user="root", database="z4", read_timeout=TIMEOUT_S
    )
    with connection, connection.cursor() as cursor:
        # This statement starts the engine, and waits until the replica has all tasks.
        cursor.execute("SET z4_consistency = 'linearizable'")
        cursor.execute("SELECT MAX(LOWER(name)) FROM namespaces")

        with trial.time(1):
            cursor.execute(statement)
            return cursor.fetchall()


def _store_orders(trial: Trial) -> list[Order]:
    """Return the orders of the trial's size, and create their tasks unless an earlier row has done so."""
    orders = _build_orders(trial.seed, trial.size)
    namespaces = [f"orders{trial.size}.function{number}" for number in range(_NAMESPACES)]
    if not trial.count_tasks(namespaces):
        trial.client.create_many(
            NewTask(
                namespaces[order.number % _NAMESPACES],
                metadata={"user_id": order.user, "tenant": order.tenant, "order_id": str(order.number)},
                payload=order.encode(),
                delay=order.number % 86_400,
            )
            for order in orders
        )
    return orders


@cache
def _build_orders(seed: int, size: int) -> list[Order]:
    # An address contains the size, because a search finds the tasks of all sizes.
    random = Random(seed)
    first_number = random.randrange(10**6, 10**7)
    return [
        Order(
            number=first_number + index,
            user=f"user{random.randrange(1 + size // _TASKS_PER_USER)}@shop{size}.example",
            tenant=f"tenant-{int(random.expovariate(1 / 40))}",
            amount=random.randrange(100, 100_000) / 100,
            currency=random.choice(["EUR", "USD", "GBP"]),
            skus=tuple(f"SKU-{sku:05}" for sku in random.sample(range(20_000), _draw_length(random))),
        )
        for index in range(size)
    ]


def _draw_length(random: Random) -> int:
    """Return a number of items. Four is rare, so that the rows of a result cost little beside the scan."""
    (length,) = random.choices([1, 2, 3, 4], [50, 30, 20, 0.1])
    return length
