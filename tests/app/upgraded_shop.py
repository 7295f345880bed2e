"""An application that runs with this release and with 0.4.0. As a program, it plays one role and exits."""

import json
import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any
from zoneinfo import ZoneInfo

from z4sql.app import App
from z4sql.client import current_attempt


@dataclass
class Paid:
    total: Decimal


@dataclass
class Declined:
    total: Decimal


Value = Paid | Declined | dict[Any, Any] | list[datetime]
PLAIN = [{"b": [1.0, True], "a": None}]
OLD = [*PLAIN, Paid(Decimal("1.10")), [datetime(2027, 3, 27, tzinfo=UTC)]]
NOTED = [Declined(Decimal(1)), {17: (30,)}, [datetime(2027, 3, 27, 9, tzinfo=ZoneInfo("Europe/Berlin"))]]


def build(address: str | None = None) -> tuple[App, Any, Any]:
    """Return the application, a task that returns its argument, and one that returns a step after a sleep."""
    app = App("values", address)

    @app.task
    def echo(value: Value) -> Value:
        return value

    @app.task
    def resume(index: int) -> str:
        def load() -> Value:
            return [*OLD, *NOTED][index]

        value = current_attempt().step("load", load)
        current_attempt().report_progress({"index": index})
        current_attempt().sleep("pause", 86_400)
        return repr(value) + current_attempt().task.progress

    return app, echo, resume


app, echo, resume = build()

if __name__ == "__main__":
    outcomes = [echo.enqueue(value).id for value in OLD] if sys.argv[1] == "enqueue" else []
    for task_id in sys.argv[2:]:
        try:
            outcomes.append(repr(echo.get_handle(task_id).wait()))
        except ValueError:
            outcomes.append("rejected")
    print(json.dumps(outcomes))
