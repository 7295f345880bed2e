"""Runs the code of the guides on reminders, from Python, a shell and Node, and schedules over weeks."""

from __future__ import annotations

import asyncio
import json
import shlex
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, suppress
from datetime import UTC, date, datetime, timedelta
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any
from zoneinfo import ZoneInfo

import pymysql
import pytest

from tests.api_errors import raises_api_error
from tests.cli.runner import run_cli
from tests.client.typescript_package import TYPESCRIPT
from tests.documents.pages import DOCS, ROOT, Block, Page
from tests.documents.sql_examples import try_execute
from tests.node import NODE
from tests.waiting import HANG_TIMEOUT_S, until, wait_for
from z4sql.app import App
from z4sql.client import InvalidArgument, NotFound, PreconditionFailed, Schedule, current_attempt
from z4sql.sql.catalog.help_topics import FIND_TASKS
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]

GUIDE = Page(DOCS / "how-to" / "delay-move-and-cancel-tasks.md")
RECIPES = Page(DOCS / "how-to" / "reminder-recipes.md")
SCHEDULES_GUIDE = Page(DOCS / "how-to" / "schedule-recurring-tasks.md")
DAY = timedelta(days=1)


@pytest.fixture(scope="module")
def cluster() -> Iterator[TestCluster]:
    with TestCluster(rpc_timeout=HANG_TIMEOUT_S) as started, pytest.MonkeyPatch.context() as patch:
        patch.setenv("Z4_ENDPOINT", started.address)
        yield started


@pytest.fixture
def guide(cluster: TestCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    tutorial = GUIDE.find_file_blocks("clinic.py")
    repeated, *recipes = RECIPES.find_file_blocks("clinic.py")
    assert repeated.code == tutorial[0].code
    yield from load(tutorial + recipes, cluster, monkeypatch)


@pytest.fixture
def schedules(cluster: TestCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    yield from load(SCHEDULES_GUIDE.find_file_blocks("shop.py"), cluster, monkeypatch)


@pytest.fixture
def deploys(cluster: TestCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    page = Page(DOCS / "how-to" / "deploy-task-code.md")
    _old_version, *blocks = page.find_file_blocks("shop.py")
    yield from load(blocks, cluster, monkeypatch)


def load(blocks: list[Block], cluster: TestCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Yield the module that a guide's blocks form, whose attribute ``lines`` collects what it prints."""
    module: Any = ModuleType("guide")
    monkeypatch.setitem(sys.modules, "guide", module)
    module.lines = []
    module.print = module.lines.append
    for block in blocks:
        exec(compile(block.source, block.title, "exec", dont_inherit=True), vars(module))  # noqa: S102
    yield module
    module.app.client.close()
    for namespace in list(cluster.client.namespaces.list()):
        cluster.client.namespaces.delete(namespace.name, force=True)


@asynccontextmanager
async def run_async_worker(module: Any, **options: Any) -> AsyncIterator[None]:
    worker = asyncio.create_task(module.app.run_worker_async(**options))
    try:
        yield
    finally:
        worker.cancel()
        with suppress(asyncio.CancelledError):
            await worker


def execute_statements(cluster: TestCluster, *statements: str) -> list[tuple[Any, ...]]:
    """Execute statements linearizably, and return the rows of the last one."""

    def connect() -> pymysql.Connection | None:
        with suppress(pymysql.OperationalError):
            return pymysql.connect(host="127.0.0.1", port=cluster.sql_port, user="root", database="z4")
        return None

    with wait_for(connect, "the SQL port") as connection, connection.cursor() as cursor:
        for statement in filter(str.strip, statements):
            wait_for(partial(try_execute, cursor, statement), "the SQL replica")
        return list(cursor.fetchall())


def list_waiting(cluster: TestCluster, namespace: str = "clinic.send_reminder") -> dict[str, datetime]:
    tasks = list(cluster.client.list(namespace, states=["scheduled"]))
    assert len({task.unique_key for task in tasks}) == len(tasks)
    return {task.unique_key: task.deliver_at for task in tasks}


def undo_mistake(directory: Path) -> int:
    """Run the guide's command on ``mistake.tsv`` in `directory`, and return its exit code."""
    script = RECIPES.find_block("z4t task redrive").code
    command = ["sh", "-c", script.replace("z4t", shlex.join([sys.executable, "-m", "z4sql.cli.z4t"]))]
    return subprocess.call(command, cwd=directory, timeout=HANG_TIMEOUT_S)


def test_reminder_is_found_and_canceled_with_everything_of_its_customer(
    cluster: TestCluster, guide: Any
) -> None:
    search = GUIDE.find_examples("sql")[0].code.split(";")
    assert search[0] == FIND_TASKS.format(value="nora@example.com")
    starts_at = cluster.clock.now() + 300 * DAY
    guide.prepare_reminder(guide.Visit(2, "bob@example.com", starts_at)).enqueue()

    def cancel_in_shell(email: str) -> int:
        command = RECIPES.find_block(f"-m customer={email}").code
        return int(run_cli(*shlex.split(command)).stdout.split()[0])

    for cancel in (guide.close_account, cancel_in_shell):
        guide.prepare_reminder(guide.Visit(1, "nora@example.com", starts_at)).enqueue()
        assert ("clinic.send_reminder", "scheduled") in [
            row[2:5:2] for row in execute_statements(cluster, *search)
        ]
        guide.invite_to_checkup("nora@example.com", starts_at.year)
        assert [cancel("nora@example.com") for _ in range(2)] == [2, 0]
        assert list(list_waiting(cluster)) == ["visit-2"]
        assert not list_waiting(cluster, "clinic.invite_to_checkup")


def test_closing_an_account_deletes_its_schedules_without_listing_others(
    cluster: TestCluster, guide: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    schedules, namespace = cluster.client.schedules, guide.send_reminder.namespace
    for email in ("ada", "bob"):
        schedules.set(namespace, name=f"customer-{email}", every=DAY, metadata={"customer": email})
        schedules.run_now(namespace, f"customer-{email}")
    with monkeypatch.context() as patch:
        patch.delattr(type(schedules), "list")
        assert [guide.close_account("ada") for _ in range(2)] == [1, 0]
    assert [one.name for one in schedules.list(namespace)] == ["customer-bob"]


def test_combined_recipes_can_be_repeated_and_affect_only_their_customer(
    cluster: TestCluster, guide: Any, tmp_path: Path
) -> None:
    """Acme's account is closed by mistake, and Acme saves one visit again before the repair."""
    client, starts_at = cluster.client, cluster.clock.now() + 30 * DAY
    exec(SCHEDULES_GUIDE.find_block("schedules.set").code, vars(guide))  # noqa: S102
    visits = [guide.Visit(number, email, starts_at) for number, email in enumerate(["acme"] * 3 + ["bob"])]
    for customer in ["acme", "bob"] * 2:
        guide.subscribe(customer, 7)
    for _ in range(2):
        guide.backfill(visits)
        guide.invite_to_checkup("bob", starts_at.year)
    client.namespaces.pause("clinic.invite_to_checkup")

    def describe_others() -> object:
        names = ("clinic.send_reminder", "clinic.invite_to_checkup")
        etags = [task.etag for name in names for task in client.list(name, metadata={"customer": "bob"})]
        assert len(etags) == 2
        return etags, [one.name for one in client.namespaces.list() if one.paused]

    before = describe_others()
    assert [guide.close_account("acme") > 0 for _ in range(2)] == [True, False]
    assert [one.name for one in client.schedules.list("clinic.send_digest")] == ["customer-bob"]
    canceled = client.list("clinic.send_reminder", metadata={"customer": "acme"}, states=["canceled"])
    (tmp_path / "mistake.tsv").write_text("".join(f"{one.namespace}/{one.id}\tkey\n" for one in canceled))
    guide.prepare_reminder(guide.Visit(0, "acme", starts_at + DAY)).enqueue()
    expected = {f"visit-{visit.id}": starts_at - DAY for visit in visits} | {"visit-0": starts_at}
    for _ in range(2):
        assert undo_mistake(tmp_path) != 0
        assert list_waiting(cluster) == expected
        assert describe_others() == before
    (tmp_path / "mistake.tsv").write_text("")
    undo_mistake(tmp_path)
    assert list_waiting(cluster) == expected


async def test_canceling_and_undoing_keep_the_order_while_a_worker_runs(
    cluster: TestCluster, guide: Any, tmp_path: Path
) -> None:
    client, started, customers = cluster.client, list[str](), ("python", "shell")

    @guide.app.task
    def charge() -> None: ...

    @guide.app.task
    def ship(what: str) -> None:
        started.append(what)

    async def wait_until_idle() -> None:
        await ship.enqueue("marker").wait_async(HANG_TIMEOUT_S)

    tasks = {}
    for customer in customers:
        options = {"metadata": {"customer": customer}, "deliver_at": cluster.clock.now()}
        tasks[customer] = [
            f"{charge.namespace}/{charge.using(group=customer, batch=customer, **options).enqueue().id}",
            f"{ship.namespace}/{ship.using(group=customer, **options).enqueue('successor').id}",
            f"{ship.namespace}/{ship.using(after_batch=customer, **options).enqueue('callback').id}",
        ]
    (tmp_path / "mistake.tsv").write_text("\n".join(reversed(tasks["python"] + tasks["shell"])))
    async with run_async_worker(guide, only=["ship"]):
        await wait_until_idle()
        assert await asyncio.to_thread(guide.close_account, "python") == 3
        assert (await asyncio.to_thread(run_cli, "z4t", "task", "cancel", *tasks["shell"])).returncode == 0
        assert await asyncio.to_thread(undo_mistake, tmp_path) == 0
        await wait_until_idle()
    assert started == ["marker"] * 2
    assert [task.attempts for task in client.list(ship.namespace, states=["scheduled"])] == [0] * 4


def test_undoing_a_mistake_restores_only_its_reminders_at_their_due_times(
    cluster: TestCluster, guide: Any, tmp_path: Path
) -> None:
    now, client, namespace = cluster.clock.now(), cluster.client, guide.send_reminder.namespace
    for number in (1, 2):
        guide.prepare_reminder(visit := guide.Visit(number, "ada", now + 10 * DAY)).enqueue()
        guide.cancel_reminder(visit)
    for number, days in ((1, 30), (3, 90), (4, 0.2)):
        guide.prepare_reminder(guide.Visit(number, "ada", now + days * DAY)).enqueue()
    guide.prepare_reminder(guide.Visit(5, "bob", now + 10 * DAY)).enqueue()
    sql = RECIPES.find_block("finished_at BETWEEN").code.replace("nora@example.com", "ada")
    sql = sql.replace("2027-03-01 14:05:00", f"{cluster.clock.advance(0.1 * DAY):%F %T}")
    assert client.change_tasks(namespace, "cancel") == 4
    sql = sql.replace("2027-03-01 14:06:00", f"{cluster.clock.advance(0.2 * DAY):%F %T}")
    sql = sql.replace("NOW()", f"'{cluster.clock.now():%F %T}'")  # SQL uses the machine's clock.
    assert client.change_tasks(namespace, "redrive") == 0
    assert client.change_tasks(namespace, "redrive", states="all", dry_run=True) == 6
    rows = execute_statements(cluster, *sql.split(";"))
    assert sorted(row[1] for row in rows) == ["visit-1", "visit-3"]
    (tmp_path / "mistake.tsv").write_text("".join("\t".join(map(str, row)) + "\n" for row in rows))
    explain = sql.replace("CONCAT(namespace, '/', id)", "explanation")
    assert ["when it is due" in text for text, *_ in execute_statements(cluster, *explain.split(";"))] == [
        True,
        True,
    ]
    assert undo_mistake(tmp_path) == 0
    waiting = {task.unique_key: task.next_attempt_at for task in client.list(namespace, states=["scheduled"])}
    assert waiting == {"visit-1": now + 29 * DAY, "visit-3": now + 89 * DAY}


def test_bulk_redrive_explains_its_default_and_warns_about_cancellations(
    cluster: TestCluster, guide: Any
) -> None:
    for days in (10, 60):
        guide.prepare_reminder(guide.Visit(1, "ada", cluster.clock.now() + days * DAY)).enqueue()
        guide.close_account("ada")
    redrive = partial(run_cli, "z4t", "task", "redrive", "clinic.*", "-m", "customer=ada")
    hint = redrive("--yes").stderr
    assert "only dead tasks by default" in hint and "deliberately" not in hint
    for flags, output in (
        ([], ""),
        (["--dry-run"], "2 tasks would be redriven\n"),
        (["--yes"], "1 task was redriven\n"),
    ):
        result = redrive("-s", "canceled", *flags)
        assert result.stdout == output and "#undo-a-cancellation" in result.stderr


def test_renamed_function_warns_once_and_the_recipe_reaches_both_names(
    cluster: TestCluster, deploys: Any, caplog: pytest.LogCaptureFixture
) -> None:
    due = cluster.clock.now() + 30 * DAY
    for member in ("left", "moved", "moved and left", "stayed"):
        cluster.client.create("shop.charge", unique_key=member, deliver_at=due)
    deploys.renew.prepare("no key")
    deploys.greet.using(unique_key="no alias").prepare("ada")
    assert "unique_key_with_aliases" not in caplog.text
    for member in ("moved", "moved", "moved and left"):
        deploys.move_renewal(member, due + DAY)
    for member in ("left", "moved and left", "unknown"):
        deploys.cancel_renewal(member)
    assert list_waiting(cluster, "shop.charge") == {"stayed": due}
    assert list_waiting(cluster, "shop.renew") == {"moved": due + DAY}
    assert caplog.text.count("unique_key_with_aliases") == 1


async def test_worker_names_its_namespaces_and_gives_a_hook_the_retention_of_its_function(
    cluster: TestCluster, guide: Any, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "z4.worker")

    @guide.app.task(on_dead=lambda _: None, retention=2 * DAY, dead_retention=3 * DAY, max_attempts=1)
    def call() -> None: ...

    async with run_async_worker(guide, only=["call"]):
        await until(lambda: "waiting for tasks in clinic.call, clinic.call.on_dead" in caplog.text)
    hook = cluster.client.namespaces.get("clinic.call.on_dead")
    assert (hook.retention, hook.dead_retention, hook.max_attempts) == (2 * DAY, 3 * DAY, 20)


def test_interrupted_backfill_resumes_without_duplicates_or_undoing_a_move(
    cluster: TestCluster, guide: Any
) -> None:
    starts_at = cluster.clock.now() + 30 * DAY
    visits = [guide.Visit(number, "bob@example.com", starts_at) for number in range(100, 1_300)]

    def read_until_crash() -> Iterator[Any]:
        yield from visits[:1_100]
        cluster.restart(crash=True)
        raise ConnectionError

    with pytest.raises(ConnectionError):
        guide.backfill(read_until_crash())
    assert guide.lines == ["Finished up to visit 1099"]
    guide.prepare_reminder(guide.Visit(1_099, "bob@example.com", starts_at + DAY)).enqueue()
    guide.backfill(visits[900:])
    expected = {f"visit-{visit.id}": starts_at - DAY for visit in visits} | {"visit-1099": starts_at}
    assert list_waiting(cluster) == expected


async def test_only_the_moved_reminder_is_sent_and_each_period_has_a_task(
    cluster: TestCluster, guide: Any
) -> None:
    now, client, namespace = cluster.clock.now(), cluster.client, guide.send_reminder.namespace
    for number, days in ((1, 30), (2, 30), (1, 37), (2, 37)):
        guide.prepare_reminder(guide.Visit(number, "nora@example.com", now + days * DAY)).enqueue()
    for number in (2, 2, 3):
        guide.cancel_reminder(guide.Visit(number, "nora@example.com", now))
    for key, error in (("visit-2", PreconditionFailed), ("visit-3", NotFound)):
        with pytest.raises(error):
            client.cancel(namespace, unique_key=key)
    with raises_api_error(InvalidArgument, "INVALID_FIELD", "expire_at"):
        client.reschedule(namespace, deliver_at=now + 40 * DAY, unique_key="visit-1")
    assert list_waiting(cluster) == {"visit-1": now + 36 * DAY}
    cluster.clock.advance(36 * DAY)
    async with run_async_worker(guide):
        await until(lambda: client.namespaces.get(namespace).retention == 90 * DAY, "the worker's policy")
        assert client.namespaces.get(namespace).dead_retention == 90 * DAY
        await until(lambda: client.get(namespace, unique_key="visit-1").state == "done", "the reminder")
        assert guide.lines == ["Reminding nora@example.com of visit 1"]
        year = cluster.clock.now().year
        await guide.invite_to_checkup.enqueue("ada", year).wait_async(HANG_TIMEOUT_S)
        cluster.clock.advance_to(datetime(year + 1, 3, 2, tzinfo=UTC))
        await until(
            lambda: list(list_waiting(cluster, "clinic.invite_to_checkup")) == [f"checkup-ada-{year + 2}"],
            "the next invitation",
        )


NODE_PROGRAM = """
const inDays = (days) => new Date(NOW_MS + days * 86_400_000);
const outcome = (promise) =>
  promise.then(() => "OK", (error) => `${grpc.status[error.code]} ${error.details}`);
for (const [id, days] of [[1, 30], [2, 30], [1, 37]])
  await saveReminder({ id, email: "nora@example.com", startsAt: inDays(days) });
await cancelReminder({ id: 2 });
console.log(JSON.stringify([
  await outcome(call("CreateTask", { namespace, deliver_at: inDays(30) })),
  await outcome(call("CreateTask", { namespace, tts_seconds: 60, expire_at: inDays(30) })),
  await outcome(call("ChangeTask", { namespace, unique_key: "visit-1", reschedule: inDays(31) })),
  await outcome(call("ChangeTasks", { namespace, change: "cancel", from: inDays(90) })),
  await outcome(call("ChangeTasks", { namespace, change: "cancel", task_ids: [] })),
  await outcome(call("ChangeTasks", { namespace, change: "purge", task_ids: [], states: ["scheduled"] })),
]));
client.close();
"""


async def test_node_client_manages_reminders_and_its_mistakes_are_rejected(
    cluster: TestCluster, guide: Any, tmp_path: Path
) -> None:
    if NODE is None or not (TYPESCRIPT / "node_modules" / "@grpc" / "proto-loader").exists():
        pytest.skip("Node.js 26, or gRPC in clients/typescript/node_modules, is not installed")
    now = cluster.clock.now().replace(microsecond=0)
    (block,) = RECIPES.find_examples("js")
    program = block.code.replace("127.0.0.1:6355", cluster.address) + NODE_PROGRAM
    (tmp_path / "main.mjs").write_text(f"const NOW_MS = {now.timestamp() * 1000};\n{program}")
    (tmp_path / "node_modules").symlink_to(TYPESCRIPT / "node_modules")
    shutil.copy(ROOT / "proto" / "z4.proto", tmp_path)
    output = await asyncio.to_thread(
        subprocess.check_output, ["node", "main.mjs"], cwd=tmp_path, timeout=HANG_TIMEOUT_S
    )
    fields = ("deliver_at", "expire_at", "deliver_at", "from", "task_ids", "task_ids")
    assert [text.partition(":")[0] for text in json.loads(output)] == [
        f"INVALID_ARGUMENT {name}" for name in fields
    ]
    assert list_waiting(cluster) == {"visit-1": now + 36 * DAY}
    settings = cluster.client.namespaces.get("clinic.send_reminder")
    assert settings.retention == settings.dead_retention == 90 * DAY
    cluster.clock.advance(36 * DAY)
    async with run_async_worker(guide):
        await until(lambda: guide.lines, "the reminder")
    assert guide.lines == ["Reminding nora@example.com of visit 1"]


async def test_recipe_runs_every_second_monday_across_a_clock_change_and_a_53rd_week(
    cluster: TestCluster, schedules: Any
) -> None:
    client, namespace, zone = cluster.client, schedules.run_payroll.namespace, ZoneInfo("America/New_York")
    assert date(2060, 12, 27).isocalendar().week == 53
    mondays = [datetime(2060, 10, 25, 9, tzinfo=zone) + week * 7 * DAY for week in range(13)]
    cluster.clock.advance_to(mondays[0] - DAY)
    async with run_async_worker(schedules, only=["run_payroll"]):
        await until(lambda: list(client.schedules.list(namespace)), "the schedule")
        for monday in mondays:
            cluster.clock.advance_to(monday + timedelta(hours=1))
            await until(
                lambda monday=monday: (
                    monday in [task.deliver_at for task in client.list(namespace, states=["done"])]
                ),
                f"the run of {monday}",
            )
    assert (mondays[0].date() - date(2026, 1, 5)).days % 14 == 0
    assert schedules.lines == [f"Running the payroll of {monday.date()}" for monday in mondays[::2]]


async def test_scheduled_task_finishes_its_steps_after_a_sleep_that_outlasts_the_interval(
    cluster: TestCluster,
) -> None:
    module: Any = ModuleType("billing")
    module.app, steps = App("billing"), []

    @module.app.task(every=DAY)
    def collect() -> None:
        attempt = current_attempt()
        attempt.step("invoice", steps.append, ("invoice", attempt.task.id))
        attempt.sleep("grace period", 2.5 * DAY)
        attempt.step("charge", steps.append, ("charge", attempt.task.id))

    def list_schedules() -> list[Schedule]:
        return list(cluster.client.schedules.list(collect.namespace))

    async def advance_a_day() -> None:
        now = cluster.clock.advance(DAY)
        # The list is a local read, which is empty until a crashed peer has replayed its log.
        await until(lambda: any(one.next_times[0] > now for one in list_schedules()), "the next run")

    with closing(module.app.client):
        async with run_async_worker(module):
            await until(list_schedules, "the schedule")
            await advance_a_day()
            await until(lambda: steps, "the first step")
            task_id = steps[0][1]
            get_task = partial(cluster.client.get, collect.namespace, task_id)
            await until(lambda: get_task().last_step == "grace period", "the sleep")
            await advance_a_day()
            await asyncio.to_thread(cluster.restart, crash=True)
            await advance_a_day()
            assert get_task().state == "scheduled"
            await advance_a_day()
            await until(lambda: get_task().state == "done", "the end of the task")
    assert [name for name, owner in steps if owner == task_id] == ["invoice", "charge"]
    cluster.client.namespaces.delete(collect.namespace, force=True)
