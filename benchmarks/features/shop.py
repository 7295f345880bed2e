"""The typed tasks that the rows enqueue and run. They find their cluster through ``Z4_ENDPOINT``."""

from dataclasses import dataclass
from datetime import datetime
from typing import Any
from uuid import UUID

from pydantic import BaseModel

from z4sql.app import App, current_attempt

app = App("shop", encryption_keys={"benchmark": bytes(range(32))})


class Item(BaseModel):
    sku: str
    quantity: int
    price: float
    added_at: datetime


@dataclass
class ItemRecord:
    sku: str
    quantity: int
    price: float
    added_at: datetime


@app.task
def take_models(value: list[Item]) -> int:
    return len(value)


@app.task
def take_records(value: list[ItemRecord]) -> int:
    return len(value)


@app.task
def take_dictionaries(value: list[dict[str, Any]]) -> int:
    return len(value)


@app.task
def take_uuids(value: list[UUID]) -> int:
    return len(value)


@app.task
def take_text(value: str) -> int:
    return len(value)


@app.task(encrypt=["value"])
def take_secret(value: str) -> int:
    return len(value)


@app.task
def run_in_thread(number: int) -> None:
    pass


@app.task
async def run_async(number: int) -> None:
    pass


@app.task(process=True)
def run_in_process(number: int) -> None:
    pass


@app.task(max_attempts=1)
def fail(number: int) -> None:
    _charge(number)


def _charge(number: int) -> None:
    raise ConnectionError(f"the payment service refused order {number}")


@app.task
def run_steps(count: int) -> int:
    attempt = current_attempt()
    return sum(attempt.step(f"step {number}", _perform_step) for number in range(count))


def _perform_step() -> int:
    return 1


def build_wide_app(functions: int) -> App:
    """Return an application with this many empty functions."""
    wide = App(f"wide{functions}")
    for number in range(functions):
        wide.task(name=f"function{number}")(_do_nothing)
    return wide


def _do_nothing() -> None:
    pass


def __getattr__(name: str) -> App:
    """Let ``z4-worker`` import the application ``wideN``, which has N functions."""
    if not name.startswith("wide"):
        raise AttributeError(name)
    return build_wide_app(int(name.removeprefix("wide")))
