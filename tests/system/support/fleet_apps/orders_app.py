"""Typed tasks that run unchanged with the previous release, and record their steps in the working directory.

As a program, the module enqueues tasks until its stdin is closed, or prints the results of all tasks.
"""

import asyncio
import itertools
import json
import select
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

from z4sql.app import App
from z4sql.client import OutcomeUnknown, Unavailable, current_attempt
from z4sql.versions import RELEASE

CARD = "4111 1111 1111 1111"
DAY_S, DELAY_S, PAUSE_S = 86_400, 0.3, 0.2
SLEEPS_S = (0.2, 3, DAY_S)
ENCRYPTED = ("orders.thread", "orders.process", "orders.coroutine")
NAMESPACES = ("orders.plain", *ENCRYPTED)


@dataclass
class Order:
    number: int
    total: Decimal
    placed_at: datetime
    extras: dict[str, Any]


@dataclass
class Stamp:
    """The value of a step, which differs each time that the step runs."""

    order: Order
    card: str
    release: str
    at_s: float


def build_order(number: int) -> Order:
    placed_at = datetime(2027, 3, 28, tzinfo=UTC) + timedelta(microseconds=number)
    return Order(number, Decimal(f"{number}.10"), placed_at, {"z": [2**70, 1.0, True, None], "a": 'é"\n🙂'})


def append(name: str, *values: object) -> None:
    with Path(name).open("a") as file:
        file.write(f"{json.dumps(values)}\n")


def read(path: Path) -> list[Any]:
    """Return the complete lines that `append` has written."""
    return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []


def describe(value: object) -> str:
    """Return the types and the content of `value`. pydantic has its own class for UTC."""
    return repr(value).replace("TzInfo(0)", repr(UTC))


def stamp(order: Order, card: str) -> Stamp:
    return Stamp(order, card, RELEASE, time.time())


def fulfill(order: Order, card: str, sleep_s: float) -> list[Stamp]:
    attempt, stamps = current_attempt(), []
    for index, duration_s in enumerate((sleep_s, PAUSE_S, 0)):
        stamps.append(attempt.step(f"step {index}", stamp, order, card))
        append("steps", attempt.task.id, index, stamps[-1].release, RELEASE, describe(stamps[-1]))
        if duration_s:
            attempt.sleep(f"sleep {index}", duration_s)
    return stamps


async def fulfill_async(order: Order, card: str, sleep_s: float) -> list[Stamp]:
    await current_attempt().step_async("without a value", asyncio.sleep, 0)
    return await asyncio.to_thread(fulfill, order, card, sleep_s)


def report() -> str:
    return RELEASE


def build_app(addresses: list[str] | None = None) -> App:
    built = App("orders", addresses, encryption_keys={"first": b"k" * 32})
    built.task(name="plain", max_attempts=7)(fulfill)
    built.task(name="thread", encrypt=["card", "return"])(fulfill)
    built.task(name="process", encrypt=["order", "card", "return"], process=True)(fulfill)
    built.task(name="coroutine", encrypt=["card", "return"])(fulfill_async)
    built.task(every=1, encrypt=["return"])(report)
    return built


def produce() -> None:
    for number, (sleep_s, namespace) in enumerate(itertools.cycle(itertools.product(SLEEPS_S, NAMESPACES))):
        if select.select([sys.stdin], [], [], 0.1)[0]:
            return
        function = app.functions[namespace].using(delay=DELAY_S, request_id=f"{RELEASE} {number}")
        started_s, handle = time.time(), None
        while handle is None:
            with suppress(Unavailable, OutcomeUnknown):
                handle = function.enqueue(build_order(number), CARD, sleep_s)
        append("calls", namespace, handle.id, RELEASE, number, sleep_s, started_s)


def print_results() -> None:
    for namespace, task_id, *_ in read(Path("calls")):
        print(describe(app.functions[namespace].get_handle(task_id).wait()))


app = build_app()

if __name__ == "__main__":
    {"produce": produce, "results": print_results}[sys.argv[1]]()
