"""The tasks on which the statements of `tests/corpus/tools/dbeaver_trace.jsonl` run.

DBeaver 24.2.3 sent those statements to a peer with the demo's 32,581 tasks. These few tasks have the same
namespaces and values, so that each filter selects some of them and rejects others.
"""

import json

from tests.mysql.front_driver import NOW_US
from tests.sql.planner_tables import us
from tests.tasks.task_log import TaskLog
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.ordering.due import DueReader
from z4sql.tasks.transitions.leasing import lease_outcome
from z4sql.tasks.transitions.settlement import SettleKind, Settlement

_HOUR_US = 3_600_000_000
_FLIGHTS = 250
"""More than the 200 rows of one page in DBeaver."""


def add_traced_tasks(machine: TaskMachine) -> None:
    """Add 250 flights, five other scheduled tasks, two dead tasks and two completed tasks."""
    log = TaskLog(offset_us=0)
    log.wall_us = NOW_US - _HOUR_US

    log.create(machine, [_build_flight(number) for number in range(_FLIGHTS)])
    note = {"note": "02:30 UTC, a gap in New York"}
    scheduled = [
        NewTask("welcome_emails", {"user_id": "ada@example.com"}, b"", NOW_US + _HOUR_US),
        NewTask("welcome_emails", {"user_id": "alan@example.com"}, b"", NOW_US + _HOUR_US),
        NewTask("odd", note, b"\xff\x00", us("2027-03-14 02:30:00.123")),
        NewTask("odd", {}, "Zoë".encode(), us("2027-01-03 18:36:55.621500")),
        NewTask("modern", {}, b"[1]", NOW_US + _HOUR_US),
    ]
    log.create(machine, scheduled)

    _run_task(log, machine, "demo.greet", {"name": "Marie", "language": "fr"}, error="KeyError: 'fr'")
    _run_task(log, machine, "airline.notify", {"email": "ada@example.com"}, error="ValueError: no phone")
    _run_task(log, machine, "airline.notify", {"email": "ada@example.com"})
    _run_task(log, machine, "shop.charge", {"amount": 5})


def _build_flight(number: int) -> NewTask:
    """Return one of the flights that leave every six hours from June 25 to August 26, 2013."""
    metadata = {
        "carrier": ("UA", "9E", "AA")[number % 3],
        "dest": ("BWI", "LAX")[number % 2],
        "dep_delay": str(number),
        "flight": str(number),
        "tailnum": f"N{number + 1}",
    }
    return NewTask("JFK", metadata, b"", us("2013-06-25") + number * 6 * _HOUR_US)


def _run_task(
    log: TaskLog, machine: TaskMachine, namespace: str, arguments: dict[str, object], error: str = ""
) -> None:
    """Create and lease a task, and then mark it as dead if there is an ``error``, or else as done."""
    log.create(machine, [NewTask(namespace, {}, json.dumps(arguments).encode())])

    commands = LifecycleCommands(log.builder)
    (due,) = DueReader(machine.store).due(namespace.encode(), after=None, until_us=log.wall_us, limit=1)
    (token,) = lease_outcome(log.execute_command(machine, commands.lease("worker", NOW_US, [due])))

    log.wall_us += 1_000_000
    if error:
        settlement = Settlement(due.task_key, token, SettleKind.DEAD, error=error)
    else:
        settlement = Settlement(due.task_key, token, SettleKind.ACK, result=b'{"a": 1, "b": 2}')
    log.execute_command(machine, commands.settle([settlement]))
