"""The load, which runs in pods. It enqueues tasks, or with the argument ``report`` prints their states."""

import itertools
import json
import sys
import time
from pathlib import Path

from z4sql.app import App
from z4sql.client import Z4Error

app = App("shop")
LEDGER = Path("/tmp/ledger")  # noqa: S108
"""The ID and the expected final state of each accepted task, in order."""


@app.task
def ship() -> None:
    pass


def produce() -> None:
    with LEDGER.open("a", buffering=1) as ledger:
        for task, state in itertools.cycle([(ship, "done"), (ship.using(delay=86400), "scheduled")]):
            try:
                print(task.enqueue().id, state, file=ledger)
            except Z4Error as error:
                print(repr(error))
            time.sleep(0.25)


def report() -> None:
    accepted = [line.split() for line in LEDGER.read_text().splitlines()]
    stored = {task.id: task.state for task in app.client.list(ship.namespace, linearizable=True)}
    print(json.dumps([(expected, stored.get(task_id)) for task_id, expected in accepted]))


if __name__ == "__main__":
    (report if sys.argv[1:] else produce)()
