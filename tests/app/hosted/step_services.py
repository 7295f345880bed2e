"""The services that the examples of the guide on steps call. No service gives the same response twice.

Each call is appended to a file in the working directory. In the worker that the test kills, the last call of
each example hangs after its effect.
"""

import asyncio
import os
import threading
from pathlib import Path
from types import SimpleNamespace

from z4sql.client import current_attempt

IS_DOOMED = bool(os.environ.get("IS_DOOMED"))
_LAST_CALLS = ("ship 1", "book", "mail Reminder for 2", "activate")


class CardDeclined(Exception):
    pass


def record(call):
    """Record a call, and return how often this task has made it before."""
    path = Path(current_attempt().task.namespace)
    with path.open("a") as file:
        file.write(f"{call}\n")
    if IS_DOOMED and call.startswith(_LAST_CALLS):
        Path(f"{path}.hangs").touch()
        threading.Event().wait()
    return path.read_text().splitlines().count(call) - 1


def charge(order_id):
    if not record(f"charge {order_id}") and order_id == 1:
        raise CardDeclined


async def quote(carrier, order_id):
    return len(carrier) + record(f"quote {carrier}")


async def book(order_id, price):
    await asyncio.to_thread(record, f"book {order_id} for {price}")


def build_call(name):
    def call(argument):
        record(f"{name} {argument}")

    return call


cards = SimpleNamespace(charge=charge)
warehouse = SimpleNamespace(ship=build_call("ship"))
carriers = SimpleNamespace(quote=quote, book=book)
mail = SimpleNamespace(send=build_call("mail"))
users = SimpleNamespace(
    list_overdue_ids=lambda: [3] if record("query") else [1, 2], activate=build_call("activate")
)
