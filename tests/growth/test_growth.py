"""Checks how the work of each operation grows, by counting the rows that it reads and its calls.

Each operation runs on two real peers, one of which has eight times as much unrelated data. The counts include
the SQL process, the leader's background jobs and the calls of workers, but no probes of the search index.
Run pytest with ``-rP`` to see them.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

import pytest
from playwright.sync_api import Browser, sync_playwright

from tests.documents.pages import DOCS
from tests.growth import bulk_calls, calls, console, guides
from tests.growth.counted_cluster import CountedCluster
from tests.server.web.console.browser import launch, needs_chromium
from z4sql.proto.rpcs import Rpc

pytestmark = [pytest.mark.system, pytest.mark.expensive]

CONSTANT, LINEAR = 1.25, 10
SPARE_ROWS, SPARE_CALLS = 150, 10
"""The allowance for the rows that idle jobs poll, and for reconnections. Any scan adds at least 770 rows."""


@dataclass(frozen=True)
class Row:
    """An operation and the limit on its growth.

    Attributes:
        run: Performs the operation, and measures one or more parts of it.
        rpcs: The RPCs that the row covers. The test checks that they are called.
        growth: The factor by which the work of each part may grow.
        scans: The kinds of rows that the operation must read although they are unrelated.
        listed_as: The entry of ``limits.md`` that gives the reason for `scans`.
        max_rows: The limit on the rows that are read in the large cluster. A page that aggregates few tasks
            unasked reads all of the small cluster, so its growth alone would prove nothing.
    """

    run: Callable[..., None]
    rpcs: Sequence[Rpc] = ()
    growth: float = CONSTANT
    scans: Sequence[str] = ()
    listed_as: str = ""
    max_rows: float = math.inf


def page(route: str, scans: Sequence[str] = (), listed_as: str = "") -> Row:
    return Row(partial(console.load_page, route=route), scans=scans, listed_as=listed_as)


CREATES = (
    *(Rpc.CREATE_TASK, Rpc.CREATE_TASK_ASYNC, Rpc.CREATE_TASK_STREAM, Rpc.CREATE_TASK_STREAM_ASYNC),
    *(Rpc.CREATE_TASKS, Rpc.CREATE_TASKS_STREAM, Rpc.PUSH, Rpc.PUSH_STREAM),
)
FAILURE_PAGES = "The console's overview, errors and namespace page"
STATISTICS = "The console's statistics by name, and by worker for one error"
TABLE = {
    # RPCs on a few tasks
    **{rpc.name.lower(): Row(partial(calls.create, rpc=rpc), [rpc]) for rpc in CREATES},
    **{rpc.name.lower(): Row(partial(calls.pull, rpc=rpc), [rpc]) for rpc in (Rpc.PULL, Rpc.GET_TASK_STREAM)},
    "get_task": Row(calls.get_task, [Rpc.GET_TASK, Rpc.GET, Rpc.WAIT_TASK]),
    "change_task": Row(calls.change_task, [Rpc.CHANGE_TASK, Rpc.DELETE]),
    "first_page": Row(calls.list_first_page, [Rpc.LIST_TASKS]),
    "select_by_ids": Row(partial(calls.select_and_change, selector="ids"), [Rpc.CHANGE_TASKS]),
    "select_by_metadata": Row(partial(calls.select_and_change, selector="metadata")),
    "select_by_time": Row(partial(calls.select_and_change, selector="time")),
    "select_by_name": Row(
        calls.list_by_name_or_state, scans=["tasks"], listed_as="Selecting by name or state"
    ),
    "redrive_dead": Row(calls.redrive_dead),
    "redrive_by_error": Row(calls.redrive_by_error, scans=["failures"], listed_as="Selecting dead tasks"),
    "cancel_batch": Row(calls.cancel_batch, [Rpc.CANCEL_BATCH]),
    "lease": Row(calls.lease_and_settle, [Rpc.LEASE, Rpc.SETTLE]),
    "consume": Row(calls.consume, [Rpc.CONSUME]),
    "expire": Row(calls.expire),
    "explain": Row(calls.explain),
    "schedule": Row(calls.manage_schedule, [Rpc.SET_SCHEDULE, Rpc.GET_SCHEDULE, Rpc.CHANGE_SCHEDULE]),
    "fire_schedule": Row(calls.fire_schedule),
    "namespace": Row(
        calls.manage_namespace,
        [
            Rpc.GET_NAMESPACE,
            Rpc.UPDATE_NAMESPACE,
            Rpc.SET_LIMIT,
            Rpc.LIST_LIMITS,
            Rpc.LIST_QUOTAS,
            Rpc.GET_ROWS,
        ],
    ),
    "archive": Row(
        calls.archive, [Rpc.READ_FINISHED, Rpc.CONFIRM_FINISHED, Rpc.SET_ARCHIVE, Rpc.GET_ARCHIVE]
    ),
    # Recipes and workers
    "reminders": Row(guides.manage_reminders),
    "celery_dead": Row(guides.find_and_redrive_dead_celery_task),
    "celery_worker": Row(guides.run_celery),
    "typed_worker": Row(guides.idle_typed_worker, [Rpc.CONSUME]),
    "django_worker": Row(guides.idle_django_worker, [Rpc.CONSUME]),
    "low_level_worker": Row(guides.idle_low_level_worker, [Rpc.CONSUME]),
    # RPCs on eight times as many tasks
    "many_by_ids": Row(partial(bulk_calls.cancel_and_redrive, selector="ids"), growth=LINEAR),
    # A change by metadata repeats its lookup at most four times, but the small one has only two steps.
    "many_by_metadata": Row(partial(bulk_calls.cancel_and_redrive, selector="metadata"), growth=LINEAR + 1),
    "many_by_namespace": Row(partial(bulk_calls.cancel_and_redrive, selector="all"), growth=LINEAR),
    "many_purged": Row(bulk_calls.purge_by_ids, growth=LINEAR),
    "many_in_batch": Row(bulk_calls.cancel_batch, growth=LINEAR),
    "many_dead": Row(bulk_calls.list_and_redrive_dead, growth=LINEAR),
    "many_delivered": Row(bulk_calls.deliver_read_and_retire, growth=LINEAR),
    "many_deleted": Row(bulk_calls.create_and_delete_namespace, [Rpc.DELETE_NAMESPACE], LINEAR),
    "many_schedules": Row(bulk_calls.list_schedules, [Rpc.LIST_SCHEDULES], LINEAR),
    # The console. The rows whose names start with "page" need a browser.
    "overview": Row(console.load_overview, scans=["failures"], listed_as=FAILURE_PAGES),
    "page_tasks": Row(console.load_all_tasks, max_rows=500),
    "page_recent_tasks": page("tasks?from=-4h&to=%2B1h"),
    "page_later_tasks": replace(page("tasks?before=9999-01-01~z"), max_rows=500),
    "page_search": page("tasks?q={customer}", ["tasks", "failures"], "The console's search for plain text"),
    "page_search_by_key": page("tasks?q=customer:{customer}"),
    "page_task": page("tasks/{namespace}/{id}"),
    "page_errors": page("errors", ["failures"], FAILURE_PAGES),
    "page_error": page("errors/{error}", ["tasks", "failures"], STATISTICS),
    "page_names": page("namespaces?sort=failure_rate", ["tasks", "failures"], STATISTICS),
    "page_namespaces": replace(page("namespaces"), max_rows=SPARE_ROWS),
    "page_workers": page("workers"),
    "page_namespace": page("namespaces/{namespace}", ["failures", "groups", "history"], FAILURE_PAGES),
    "page_schedules": page("schedules"),
    "page_cluster": page("cluster"),
    "page_keys": page("keys"),
    "page_sql": page("sql"),
}


@pytest.fixture(scope="module")
def clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sequence[CountedCluster]]:
    with (
        CountedCluster(tmp_path_factory.mktemp("small"), 1) as small,
        CountedCluster(tmp_path_factory.mktemp("large"), 8) as large,
    ):
        small.add_unrelated_data()
        large.add_unrelated_data()
        yield small, large


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with sync_playwright() as playwright, launch(playwright) as started:
        yield started


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[needs_chromium] if name.startswith("page") else []) for name in TABLE]
)
def test_work_grows_only_with_the_tasks_that_an_operation_touches(
    name: str, clusters: Sequence[CountedCluster], request: pytest.FixtureRequest
) -> None:
    row, scanned = TABLE[name], set[str]()
    fixtures = {"browser": request.getfixturevalue("browser")} if name.startswith("page") else {}
    for cluster in clusters:
        cluster.measured.clear()
        row.run(cluster, **fixtures)
    parts = list(zip(*(cluster.measured for cluster in clusters), strict=True))
    for small, large in parts:
        growing = {
            kind: (small.rows[kind], rows)
            for kind, rows in large.rows.items()
            if rows > small.rows[kind] + 10
        }
        print(f"{name}: {small.rows.total()} -> {large.rows.total()} rows {growing},", end=" ")
        print(f"{small.calls.total()} -> {large.calls.total()} calls")
    assert parts and set(row.rpcs) <= {path for _, large in parts for path in large.calls}
    for small, large in parts:
        assert small.rows, "the peer's reads are not counted"
        if row.growth >= LINEAR:
            # The cleanup pass reads each new entry of this index once, but not always in the measured time.
            del small.rows["due"], large.rows["due"]
        for kind in row.scans:
            if large.rows.pop(kind, 0) > small.rows.pop(kind, 0) + SPARE_ROWS:
                scanned.add(kind)
        assert large.rows.total() <= row.growth * small.rows.total() + SPARE_ROWS
        assert large.rows.total() <= row.max_rows
        assert (
            large.calls.total() <= (LINEAR if row.scans else row.growth) * small.calls.total() + SPARE_CALLS
        )
    assert scanned == set(row.scans), "the exception is obsolete; remove it here and from limits.md"


def test_every_rpc_on_tasks_or_schedules_has_a_row() -> None:
    others = ("/z4.Admin/", "/z4.KeyValue/")
    wanted = {rpc for rpc in Rpc if rpc.declaration.namespaces or not rpc.startswith(others)}
    assert wanted == {rpc for row in TABLE.values() for rpc in row.rpcs}


def test_every_exception_is_documented_with_its_reason() -> None:
    limits = (DOCS / "reference" / "limits.md").read_text()
    assert not [name for name, row in TABLE.items() if row.scans and f"\n| {row.listed_as} |" not in limits]
