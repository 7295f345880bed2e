"""The recorded results in `tests/corpus/tools`. ``python -m tests.sql.tool_results [TOOL ...]`` updates them.

Review the diff before committing it, because tools rely on every line. Only the row count is recorded for
long results and for results that depend on the time or on earlier statements.

`dbeaver_trace.jsonl` has the distinct statements that DBeaver 24.2.3 and its two drivers sent while it was
operated through its user interface. Only the connection IDs of KILL were changed.
"""

import asyncio
import json
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from tests.mysql.front_driver import NOW_US, FixedConnections, rows_of
from tests.sql.dbeaver_tasks import add_traced_tasks
from tests.sql.planner_tables import us
from tests.sql.service import create_service
from tests.tasks.stores import add_tasks, open_machine
from z4sql.mysql.errors import SqlError
from z4sql.mysql.result import Ok, Result
from z4sql.mysql.statements.frontend import Front
from z4sql.mysql.statements.session import Session
from z4sql.mysql.values.types import ResultColumn
from z4sql.sql.catalog.catalog import Z4Catalog
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.machine import TaskMachine

FOLDER = Path(__file__).resolve().parents[1] / "corpus" / "tools"
TOOLS = sorted(path.stem for path in FOLDER.glob("*.jsonl"))
DBEAVER_TRACE = "dbeaver_trace"
_DAY, _HOUR = us("2022-04-16"), 3_600_000_000
_LATER_US = 50 * _HOUR
_MAX_ROWS_CHARACTERS = 1_500

Rows = list[list[str | int | None]]


@dataclass
class Statement:
    """A statement and its result.

    Attributes:
        outcome: ``rows``, ``ok`` or an error code.
        before: Statements to run first in the same session.
        columns: The column names, as a client displays them.
        rows: The rows, as a client displays them.
        count: The number of rows, if the rows themselves are not recorded.
        is_unordered: Whether SQL leaves the order of some rows open. The recorded rows are then sorted.
        action: The user's action that made the tool send the statement, if it is known.
    """

    sql: str
    outcome: str | int
    before: list[str] = field(default_factory=list)
    columns: list[str] | None = None
    rows: Rows | None = None
    count: int | None = None
    is_unordered: bool | None = None
    action: str | None = None

    def written(self) -> str:
        known = {name: value for name, value in asdict(self).items() if value is not None and value != []}
        if self.rows is not None:
            known["rows"] = self.rows
        return json.dumps(known, ensure_ascii=False)


def statements(tool: str) -> list[Statement]:
    return [Statement(**json.loads(line)) for line in (FOLDER / f"{tool}.jsonl").read_text().splitlines()]


@contextmanager
def filled_machine(directory: Path, tool: str = "") -> Iterator[TaskMachine]:
    """Yield a state machine with the tasks for the statements of ``tool``, which most tools share."""
    machine = open_machine(directory / "state", offset_us=0)
    if tool == DBEAVER_TRACE:
        add_traced_tasks(machine)
    else:
        _add_shared_tasks(machine)
    yield machine
    machine.close()


def _add_shared_tasks(machine: TaskMachine) -> None:
    """Add two namespaces, each with one task per hour for three days, and some tasks that are due now."""
    for namespace in ("welcome_emails", "other"):
        add_tasks(
            machine,
            [
                NewTask(namespace, {"user_id": f"u{at % 5}@example.com"}, b"p", _DAY + at * _HOUR)
                for at in range(-24, 48)
            ],
        )
    add_tasks(machine, [NewTask("other", {}, b"[%d]" % at, NOW_US + at) for at in range(30)])


@asynccontextmanager
async def create_front(machine: TaskMachine, now_us: int = NOW_US) -> AsyncIterator[Front]:
    service, copy = create_service(machine)
    yield Front(service, Z4Catalog(), FixedConnections(), lambda: now_us)
    assert copy.readers == 0
    service.close()


async def session_for(front: Front, statement: Statement) -> Session:
    session = front.open_session(1, "root", "localhost", "z4", {})
    for sql in statement.before:
        await drain(await front.execute(session, sql))
    return session


async def drain(result: Result) -> tuple[tuple[ResultColumn, ...], Rows] | None:
    """Read all of ``result`` and return its columns and rows, or None if it is not a result set."""
    if isinstance(result, Ok):
        return None
    rows = [
        [cell if cell is None or isinstance(cell, (int, str)) else str(cell) for cell in row]
        for row in await rows_of(result)
    ]
    assert all(len(row) == len(result.columns) for row in rows)
    return result.columns, rows


async def record_result(front: Front, statement: Statement) -> Statement:
    """Run ``statement`` in a new session and return a copy with the actual result."""
    recorded = replace(statement, outcome="ok", columns=None, rows=None, count=None)
    try:
        found = await drain(await front.execute(await session_for(front, statement), statement.sql))
    except SqlError as error:
        recorded.outcome = error.code
        return recorded
    if found is not None:
        recorded.outcome, recorded.columns, recorded.rows = (
            "rows",
            [column.name for column in found[0]],
            sorted(found[1], key=str) if statement.is_unordered else found[1],
        )
    return recorded


def shorten_result(now: Statement, later: Statement) -> Statement:
    """Return the form of a statement's result that is saved in the corpus.

    ``now`` and ``later`` are the results at two different times. If their rows differ or are long, only the
    row count is saved.
    """
    if now.rows is None:
        return now
    is_timed = "EXPLAIN ANALYZE" in now.sql
    if is_timed or now.rows != later.rows or len(json.dumps(now.rows)) > _MAX_ROWS_CHARACTERS:
        now.count, now.rows = len(now.rows), None
    return now


async def _record_tool(tool: str) -> None:
    with tempfile.TemporaryDirectory() as directory, filled_machine(Path(directory), tool) as machine:
        async with create_front(machine) as front, create_front(machine, NOW_US + _LATER_US) as later:
            # Run one extra statement, so that results with statement counters differ and are not recorded.
            await record_result(later, Statement("SELECT 1", "rows"))
            records = [
                shorten_result(await record_result(front, one), await record_result(later, one))
                for one in statements(tool)
            ]
    (FOLDER / f"{tool}.jsonl").write_text("".join(one.written() + "\n" for one in records))


if __name__ == "__main__":
    for name in sys.argv[1:] or TOOLS:
        asyncio.run(_record_tool(name))
