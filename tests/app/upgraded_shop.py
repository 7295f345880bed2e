"""An application that runs with this release and with earlier ones. As a program, it plays one role."""

import json
import sys
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from http import HTTPStatus
from typing import Any
from zoneinfo import ZoneInfo

from pydantic import BaseModel

from z4sql.app import App
from z4sql.client import current_attempt


@dataclass
class Paid:
    total: Decimal


@dataclass
class Declined:
    total: Decimal


class Order(BaseModel):
    number: int
    currency: str = "EUR"


@dataclass
class Value:
    at: datetime
    order: Order
    data: Any = None


AT, ORDER = datetime(2027, 3, 27, tzinfo=UTC), Order(number=1, currency="USD")
PLAIN = [
    Value(AT, ORDER, {"b": [1.0, True], "a": None}),
    Value(AT, ORDER, ["2027-01-01T00:00:00+01:00[Europe/Berlin]", {"z4_unset": []}]),
]
"""The values that every release stores in the same way."""
TAGGED = [Value(AT.astimezone(ZoneInfo("Europe/Berlin")), ORDER), Value(AT, Order(number=1))]
"""The values that have a tag in this release, and a note in 0.5.0."""
VALUES = [*PLAIN, *TAGGED]


def describe(value: Value) -> str:
    return f"{value!r} {sorted(value.order.model_fields_set)}".replace("TzInfo(0)", repr(UTC))


def build_app(address: str | None = None) -> App:
    built = App("shop", address, encryption_keys={"first": b"k" * 32})

    def echo(value: Value) -> Value:
        return value

    built.task(echo)
    built.task(name="hide", encrypt=["value", "return"])(echo)

    @built.task
    def settle(outcome: Paid | Declined) -> str:
        return repr(outcome)

    @built.task
    def report(status: HTTPStatus) -> str:
        return repr(status)

    @built.task
    def resume(index: int) -> str:
        def load() -> Value:
            return VALUES[index]

        value = current_attempt().step("load", load)
        current_attempt().sleep("pause", 86_400)
        return describe(value)

    @built.task
    def recover() -> str:
        with suppress(ZeroDivisionError):
            current_attempt().step("divide", lambda: 1 // 0)
        current_attempt().sleep("pause", 86_400)
        return "recovered"

    return built


def enqueue_calls(application: App) -> dict[str, list[Any]]:
    """Enqueue calls with every kind of value, and return their handles by the kind."""
    echo, hide, settle, report = (
        application.functions[f"shop.{name}"] for name in ("echo", "hide", "settle", "report")
    )
    return {
        "plain": [echo.enqueue(value) for value in PLAIN],
        "tagged": [*(echo.enqueue(value) for value in TAGGED), settle.enqueue(Declined(Decimal(1)))],
        "enum": [report.enqueue(HTTPStatus.OK)],
        "hidden plain": [hide.enqueue(PLAIN[0])],
        "hidden tagged": [hide.enqueue(TAGGED[0])],
    }


app = build_app()

if __name__ == "__main__":
    if sys.argv[1] == "enqueue":
        calls = enqueue_calls(app).items()
        print(json.dumps({kind: [(one.namespace, one.id) for one in handles] for kind, handles in calls}))
    elif sys.argv[1] == "enqueue plain":
        print(json.dumps([app.functions["shop.echo"].enqueue(value).id for value in PLAIN]))
    else:
        outcomes = []
        for task_id in sys.argv[2:]:
            try:
                outcomes.append(describe(app.functions["shop.echo"].get_handle(task_id).wait()))
            except ValueError:
                outcomes.append("rejected")
        print(json.dumps(outcomes))
