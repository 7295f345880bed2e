"""The sample data for the cookbook's recipes, and the formatting of their results."""

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from raftcore.core.codec import encode_group
from raftcore.core.types import Entry, EntryKind, Index, Term
from tests.mysql.front_driver import FixedConnections
from tests.sql.service import create_service
from z4sql.mysql.context import FixedPosition
from z4sql.mysql.result import ResultSet
from z4sql.mysql.statements.frontend import Front
from z4sql.mysql.values.text_encoding import render_text
from z4sql.sql.catalog.catalog import Z4Catalog
from z4sql.tasks.commands.builder import CommandBuilder
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.ordering.due import DueReader
from z4sql.tasks.tables.namespaces import SettingsChange
from z4sql.tasks.transitions.leasing import lease_outcome
from z4sql.tasks.transitions.settlement import SettleKind, Settlement
from z4sql.versions import NEWEST

PAGE = Path(__file__).parents[2] / "docs/reference/sql-recipes.md"
NOON_US = 1_649_937_600_000_000
"""The timestamp 2022-04-14 12:00:00 UTC, in microseconds since the epoch."""
NOW_US = NOON_US + 3600 * 1_000_000
_SECOND_US = 1_000_000
_RECIPE = re.compile(r"^```sql\n(?P<sql>[^`]*)```\n\n```text\n(?P<answer>[^`]*)```$", re.MULTILINE)


@dataclass(slots=True, frozen=True)
class Recipe:
    sql: str
    answer: str


def recipes(page: Path) -> list[Recipe]:
    """Return every recipe on `page`, with its documented result."""
    return [Recipe(found["sql"], found["answer"]) for found in _RECIPE.finditer(page.read_text())]


class CookbookRunner:
    """A sample store of the typed tasks of a shop, which are waiting, done, late or dead."""

    def __init__(self, directory: Path) -> None:
        self.machine = TaskMachine(directory)
        self.machine.open()
        self.now_us = NOON_US - 86_400 * _SECOND_US
        self._builder = CommandBuilder(lambda: self.now_us, lambda: 0, lambda: NEWEST)
        self._life = LifecycleCommands(self._builder)
        self._fill()
        service, self._copy = create_service(self.machine)
        self._service = service
        self._copy.live_rows |= {
            "members": [
                {
                    "id": name,
                    "role": role,
                    "term": 4,
                    "match_index": 31,
                    "lag_entries": lag,
                    "sql_address": address,
                }
                for name, role, lag, address in (
                    ("peer1", "leader", 0, "10.0.0.1:3306"),
                    ("peer2", "follower", 0, "10.0.0.2:3306"),
                    ("peer3", "follower", 1200, "10.0.0.3:3306"),
                )
            ],
            "alerts": [
                {
                    "kind": "peer",
                    "subject": "peer3",
                    "message": "peer3 has been unreachable for 40 s: one more failure would lose quorum",
                }
            ],
            "consumers": [
                {
                    "name": "mailer-1",
                    "namespace": "shop.send_welcome",
                    "credit": 9,
                    "leases": 1,
                    "draining": False,
                }
            ],
            "metrics": [
                {"peer": "peer1", "name": "z4_is_leader", "labels": "{}", "value": 1.0, "help": ""},
                {"peer": "peer1", "name": "z4_consumers", "labels": "{}", "value": 1.0, "help": ""},
            ],
        }
        self._front = Front(
            service, Z4Catalog(), FixedConnections(), lambda: NOW_US, position=FixedPosition(31, 0)
        )

    def close(self) -> None:
        self._service.close()
        self.machine.close()

    async def run_query(self, sql: str) -> str:
        """Run one statement and format the result as `mysql --table` does in batch mode."""
        session = self._front.open_session(1, "root", "localhost", "z4", {})
        result = await self._front.execute(session, sql.strip().rstrip(";"))
        assert isinstance(result, ResultSet)
        rows: list[tuple[str, ...]] = []
        async for batch in result.batches:
            columns = [
                [
                    ("NULL" if cell is None else cell.decode())
                    for cell in render_text(column, one.type).to_pylist()
                ]
                for column, one in zip(batch.columns, result.columns, strict=True)
            ]
            rows += list(zip(*columns, strict=True))
        return _table([column.name for column in result.columns], rows)

    def _apply(self, command: bytes) -> bytes:
        index = Index(self.machine.applied_index + 1)
        entry = Entry(Term(1), index, EntryKind.COMMANDS, encode_group([command]))
        ((result,),) = self.machine.apply([entry])
        return result

    def _create(self, *tasks: NewTask) -> None:
        command = self._builder.create_tasks(tasks)
        assert command.data is not None
        self._apply(command.data)

    def _lease(self, namespace: str, owner: str, at_us: int, count: int) -> list[tuple[bytes, int]]:
        self.now_us = at_us
        part = namespace.encode()
        due = DueReader(self.machine.store).due(part, after=None, until_us=at_us, limit=count)
        tokens = lease_outcome(self._apply(self._life.lease(owner, at_us + 300 * _SECOND_US, due)))
        assert all(tokens)
        return [(one.task_key, token) for one, token in zip(due, tokens, strict=True)]

    def _settle(
        self, stamp_us: int, kind: SettleKind, taken: list[tuple[bytes, int]], **output: int | str
    ) -> None:
        self.now_us = stamp_us
        items = [Settlement(task_key, token, kind, **output) for task_key, token in taken]  # type: ignore[arg-type]
        self._apply(self._life.settle(items))

    def _fill(self) -> None:
        self._create(
            *(
                NewTask(
                    "shop.send_welcome",
                    {},
                    _encode_arguments(email=f"user{n}@example.com", template="welcome" if n % 2 else "hello"),
                    NOON_US + 60 * n * _SECOND_US,
                )
                for n in range(6)
            ),
            *(
                NewTask(
                    "shop.charge",
                    {"tenant": f"tenant{n}"},
                    _encode_arguments(customer_id=n),
                    NOON_US + n * 1800 * _SECOND_US,
                )
                for n in range(4)
            ),
            NewTask(
                "shop.build_report",
                {},
                _encode_arguments(kind="daily"),
                NOON_US + 9 * 3600 * _SECOND_US,
                request_id="daily-2022-04-14",
            ),
            *(
                NewTask(
                    "shop.send_reminder",
                    {"tenant": tenant},
                    _encode_arguments(email=email, order_id=order_id),
                    NOON_US + days * 86_400 * _SECOND_US,
                )
                for tenant, email, order_id, days in (
                    ("acme", "ana@example.com", 42, 21),
                    ("globex", "bob@example.com", 43, 21),
                    ("globex", "eve@example.com", 44, 9),
                    ("globex", "joe@example.com", 45, 60),
                )
            ),
        )
        taken = self._lease("shop.send_welcome", "mailer-1", NOON_US + 65 * _SECOND_US, 2)
        self._settle(NOON_US + 66 * _SECOND_US, SettleKind.ACK, taken)
        taken = self._lease("shop.send_welcome", "mailer-1", NOON_US + 130 * _SECOND_US, 1)
        error = "TimeoutError: timed out"
        self._settle(
            NOON_US + 131 * _SECOND_US, SettleKind.NACK, taken, at_us=NOW_US + 60 * _SECOND_US, error=error
        )
        taken = self._lease("shop.send_welcome", "mailer-2", NOON_US + 200 * _SECOND_US, 1)
        self._settle(NOON_US + 260 * _SECOND_US, SettleKind.DEAD, taken, error="ValueError: no such mailbox")
        self._lease("shop.send_welcome", "mailer-1", NOW_US - 60 * _SECOND_US, 1)
        self._apply(self._builder.set_namespace("shop.charge", SettingsChange(paused=True)))


def _encode_arguments(**arguments: object) -> bytes:
    return json.dumps(arguments, separators=(",", ":")).encode()


def _table(names: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    widths = [max(len(cell) for cell in column) for column in zip(names, *rows, strict=True)]
    rule = "+" + "+".join("-" * (width + 2) for width in widths) + "+\n"
    lines = [
        "|" + "|".join(f" {cell:<{w}} " for cell, w in zip(row, widths, strict=True)) + "|\n"
        for row in (names, *rows)
    ]
    return rule + lines[0] + rule + "".join(lines[1:]) + (rule if rows else "")
