"""Sends one set of tasks through every interface that returns or copies tasks.

The fields come from ``z4.proto`` and the SQL catalog. A new field therefore fails these tests until the set
has a value for it, and until each interface carries it or lists it as omitted.
"""

import base64
import csv
import json
import re
from datetime import UTC, datetime
from pathlib import Path
from urllib.request import Request, urlopen

import pyarrow.parquet
import pymysql
import pytest
from deltalake import DeltaTable

from tests.cli.runner import run_cli
from tests.sql_queries import connect
from tests.system.support.backups import restored
from tests.system.support.task_set import FUTURE, NAMESPACE, TOKEN, USER, TaskSet, call, get_task
from tests.waiting import HANG_TIMEOUT_S
from z4sql.access.users import format_password_hashes, password_hashes, token_hash
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import TASK_FIELDS
from z4sql.proto.rpcs import Rpc
from z4sql.server.backup.restore import open_backup
from z4sql.server.rpc.messages import task_message
from z4sql.sql.catalog.z4_tables import TASKS
from z4sql.sql.scan.cache.column_cache import SegmentSettings
from z4sql.tasks.formats.record import STATE_NAMES
from z4sql.tasks.reading.reader import TaskReader

pytestmark = pytest.mark.system

FIELDS = set(pb.Task.DESCRIPTOR.fields_by_name)
RENAMED = {"last_attempt_at": "last_retry", "namespace_name": "namespace"}
RENAMED |= {row.column: row.name for row in TASK_FIELDS}
ASSIGNED = {"created_at", "last_retry", "lease_until", "finished_at", "etag", "error_fingerprint"}
"""The stored values that the peer chooses."""
LISTS = {"events", "failures", "steps"}

# These are the fields that interfaces omit on purpose.
BLOCKER = {"blocked_by", "blocker_kind"}
"""Only a read of a single task examines the limits."""
NOT_IN_EXPORTS = {*BLOCKER, "events"}
NOT_IN_SQL = {*NOT_IN_EXPORTS, "etag", "after_batch_size"}
"""The tables task_events and batches have two of these."""
NOT_IN_PARQUET = {*NOT_IN_SQL, "lease_owner", "lease_until"}
NOT_IN_DELIVERIES = {
    *(*NOT_IN_EXPORTS, "failures", "error_fingerprint", "schedule", "created_by"),
    *("producer_host", "producer_process", "producer_release", "worker_name", "worker_release"),
}
ONLY_IN_SQL = {"lateness_ms", "first_lateness_ms", "is_failing", "lease_token"}
NOT_IN_COPIES = {"request_id"}
"""The fields of a create that a copy does not take from its original."""
BOUNDS = f"namespace = '{NAMESPACE}' AND deliver_at > '2000-01-01'"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("interfaces")
    (folder / "token").write_text(TOKEN)
    (folder / "archive").mkdir()
    (folder / "access.toml").write_text(
        f'peer_token = "between"\n[users.{USER}]\nroles = ["admin"]\nnamespaces = ["*"]\n'
        f'tokens = ["{token_hash(TOKEN).hex()}"]\n'
        f'passwords = ["{format_password_hashes(password_hashes(TOKEN))}"]\n'
    )
    with pytest.MonkeyPatch.context() as patched:
        patched.chdir(folder)
        patched.setenv("Z4_TOKEN_FILE", "token")
        yield folder


@pytest.fixture(scope="module")
def peer(folder):
    with LocalCluster(folder / "original", free_ports(1)) as cluster:
        (peer,) = cluster.peers
        peer.environment["Z4_ACCESS_FILE"] = str(folder / "access.toml")
        peer.environment["Z4_ARCHIVE_LOCATION"] = str(folder / "archive")
        cluster.form()
        yield peer


@pytest.fixture(scope="module")
def task_set(peer):
    task_set = TaskSet(peer)
    # The column cache ignores a smaller namespace.
    padding = [{"namespace": NAMESPACE, "deliver_at": FUTURE}] * (SegmentSettings().min_cached_rows // 2)
    for _ in range(2):
        call(peer, Rpc.CREATE_TASKS, pb.CreateTasksResponse, tasks=padding)
    return task_set


@pytest.fixture(scope="module")
def tasks(peer, task_set):
    """The tasks by ID, as GetTask returns them. The first test compares them with what was written."""
    return {task_id: get_task(peer, task_id) for task_id in task_set.written}


@pytest.fixture(scope="module")
def backup(peer, tasks):
    run_z4t(peer, "backup", "z4.backup")
    return Path("z4.backup")


def run_z4t(peer, *arguments, exit_code=0):
    result = run_cli("z4t", "-t", peer.service_address, *arguments)
    assert result.returncode == exit_code, result.stderr
    return result


def list_tasks(peer, *, over_json=False):
    request = {"namespace": NAMESPACE, "with_payload": True, "linearizable": True, "over_json": over_json}
    page = call(peer, Rpc.LIST_TASKS, pb.ListTasksResponse, **request)
    yield from page.tasks
    while page.next_page_token:
        page = call(peer, Rpc.LIST_TASKS, pb.ListTasksResponse, **request, page_token=page.next_page_token)
        yield from page.tasks


def query(peer, sql):
    with (
        connect(peer.ports.sql, USER, TOKEN) as connection,
        connection.cursor(pymysql.cursors.DictCursor) as cursor,
    ):
        cursor.execute(sql)
        return list(cursor.fetchall())


def convert_row(row, descriptor=pb.Task.DESCRIPTOR):
    """Convert a row of a table or a file to the fields of a message. An unknown column is an error."""
    fields = {}
    for column, value in row.items():
        if value is None or value == "" or column in ONLY_IN_SQL:
            continue
        if column.endswith("_base64"):
            fields[column.removesuffix("_base64")] = base64.b64decode(value)
        else:
            name = RENAMED.get(column, column)
            fields[name] = convert_value(value, descriptor.fields_by_name[name])
    return fields


def convert_value(value, field):
    if field.type == field.TYPE_BYTES and isinstance(value, str):
        return value.encode()
    if field.type in (field.TYPE_UINT32, field.TYPE_UINT64):
        return int(value)
    if field.message_type is None:
        return value
    if field.message_type.name == "Timestamp":
        at = datetime.fromisoformat(str(value))
        return at.replace(tzinfo=at.tzinfo or UTC)

    parsed = json.loads(value) if isinstance(value, str) else value
    if isinstance(parsed, list):
        return [convert_row(item, field.message_type) for item in parsed]
    return parsed


def to_messages(rows):
    return [pb.Task(**convert_row(row)) for row in rows]


def read_parquet(paths):
    return to_messages(row for path in paths for row in pyarrow.parquet.ParquetFile(path).read().to_pylist())


def select(task, names):
    return {field.name: value for field, value in task.ListFields() if field.name in names}


def check(found, tasks, omitted=frozenset(), compared=FIELDS):
    """Assert that `found` has each of `tasks` once, with all `compared` fields but the `omitted` ones."""
    found = [task for task in found if task.id in tasks]
    assert tasks and sorted(task.id for task in found) == sorted(tasks)
    for task in found:
        assert select(task, compared) == select(tasks[task.id], compared - omitted), task.id


def in_states(tasks, *states):
    return {task_id: task for task_id, task in tasks.items() if task.state in states}


def finished(tasks):
    return in_states(tasks, "done", "dead", "canceled", "expired")


def list_unset_fields(messages, descriptor):
    """Yield the fields, including nested ones, that have no value in any of `messages`."""
    for field in descriptor.fields:
        values = [getattr(one, field.name) for one in messages if select(one, {field.name})]
        if not values:
            yield field.full_name
        elif field.message_type and field.message_type.file is pb.DESCRIPTOR and field.name != "metadata":
            items = [item for value in values for item in value] if field.is_repeated else values
            yield from list_unset_fields(items, field.message_type)


def test_tasks_have_every_field_and_state_as_they_were_written(task_set, tasks):
    assert not list(list_unset_fields(list(tasks.values()), pb.Task.DESCRIPTOR))
    assert {task.state for task in tasks.values()} == set(STATE_NAMES)
    assert FIELDS - set().union(*task_set.written.values()) == ASSIGNED | LISTS | BLOCKER

    for task_id, fields in task_set.written.items():
        assert select(tasks[task_id], fields) == select(pb.Task(**fields), fields)

    (task,) = (task for task in tasks.values() if task.steps)
    assert [(step.name, step.value) for step in task.steps] == [("charge", '"ü"'), ("nap", "")]
    (failure,) = task.failures
    assert (failure.error, failure.traceback, failure.log) == (
        task.last_error,
        task.traceback,
        task.last_error,
    )


@pytest.mark.parametrize("over_json", [False, True], ids=["gRPC", "JSON"])
def test_rpcs(peer, tasks, over_json):
    def read_each(rpc, describe):
        return [call(peer, rpc, pb.Task, over_json=over_json, **describe(task_id)) for task_id in tasks]

    def refer(task_id):
        return {"namespace": NAMESPACE, "task_id": task_id}

    check(read_each(Rpc.GET_TASK, refer), tasks)
    check(read_each(Rpc.WAIT_TASK, lambda task_id: refer(task_id) | {"wait_ms": 1}), tasks)
    check(read_each(Rpc.GET, lambda task_id: {"reference": {"queue": NAMESPACE, "task_id": task_id}}), tasks)
    check(list_tasks(peer, over_json=over_json), tasks, BLOCKER)

    page = call(peer, Rpc.READ_FINISHED, pb.ReadFinishedResponse, over_json=over_json, namespace=NAMESPACE)
    check(page.tasks, finished(tasks), NOT_IN_EXPORTS)


def test_deliveries(task_set, tasks):
    check(task_set.deliveries.values(), in_states(tasks, "leased"), NOT_IN_DELIVERIES)


def test_sql_without_the_column_cache(peer, tasks):
    columns = ", ".join(column.name for column in TASKS.columns)
    ids = ", ".join(f"'{task_id}'" for task_id in tasks)
    for condition in (BOUNDS, f"namespace = '{NAMESPACE}' AND id IN ({ids})"):
        sql = f"SELECT {columns} FROM tasks WHERE {condition}"
        assert "column cache" not in read_paths(peer, sql)
        check(to_messages(query(peer, sql)), tasks, NOT_IN_SQL)


def read_paths(peer, sql):
    (plan,) = query(peer, f"EXPLAIN ANALYZE {sql}")
    (used,) = re.findall("-> used: (.*)", plan["EXPLAIN"])
    return used


def test_sql_with_the_column_cache(peer, tasks):
    rows = {}
    uncached = set()
    for column in TASKS.columns:
        sql = f"SELECT id, {column.name} AS value FROM tasks WHERE {BOUNDS} AND attempts + 1 > 0"
        query(peer, sql)
        if read_paths(peer, sql) != "column cache":
            uncached.add(column.name)
        for row in query(peer, sql):
            rows.setdefault(row["id"], {})[column.name] = row["value"]

    check(to_messages(rows.values()), tasks, NOT_IN_SQL)
    assert uncached == {"payload", "failures", "steps"}


@pytest.mark.parametrize("table", ["events", "failures", "steps"])
def test_sql_tables_of_lists(peer, tasks, table):
    item_fields = set(pb.Task.DESCRIPTOR.fields_by_name[table].message_type.fields_by_name)
    omitted = {"cause"}  # No table has the cause of an event.
    columns = ", ".join(f"`{name}`" for name in item_fields - omitted)

    items = {task_id: [] for task_id in tasks}
    for row in query(peer, f"SELECT task_id, {columns} FROM task_{table} WHERE {BOUNDS}"):
        items.get(row.pop("task_id"), []).append(row)

    for task_id, task in tasks.items():
        (found,) = to_messages([{table: items[task_id]}])
        expected = [select(item, item_fields - omitted) for item in getattr(task, table)]
        assert [select(item, item_fields) for item in getattr(found, table)] == expected


def test_exports(peer, tasks):
    for kind in ("jsonl", "csv", "parquet"):
        run_z4t(peer, "export", NAMESPACE, f"tasks.{kind}")

    lines = Path("tasks.jsonl").read_bytes().splitlines()
    check(to_messages(map(json.loads, lines)), tasks, NOT_IN_EXPORTS)
    check(read_parquet(["tasks.parquet"]), tasks, NOT_IN_PARQUET)

    former_limit = csv.field_size_limit(2 << 20)
    with Path("tasks.csv").open(encoding="utf-8-sig", newline="") as file:
        rows = list(csv.DictReader(file))
    csv.field_size_limit(former_limit)
    check(to_messages(rows), tasks, NOT_IN_EXPORTS)

    # The console gets the same file, whatever the order of its IDs.
    selection = {NAMESPACE: ",".join(json.loads(line)["id"] for line in reversed(lines))}
    headers = {"authorization": f"Bearer {TOKEN}", "content-type": "application/json"}
    request = Request(f"http://{peer.service_address}/v1/export", json.dumps(selection).encode(), headers)
    with urlopen(request, timeout=HANG_TIMEOUT_S) as response:  # noqa: S310
        assert response.read() == Path("tasks.jsonl").read_bytes()


def test_archives(peer, tasks):
    def archive(location, *flags):
        run_cli("z4", "archive", "-t", peer.service_address, "--to", location, *flags).check_returncode()

    archive("archive", "--once", NAMESPACE)
    check(read_parquet(Path("archive").rglob("*.parquet")), finished(tasks), NOT_IN_PARQUET)
    rows = query(peer, f"SELECT * FROM archived_tasks WHERE {BOUNDS}")
    check(to_messages(rows), finished(tasks), NOT_IN_PARQUET)

    archive("archive", "--disable", NAMESPACE)
    archive("delta", "--once", "--format", "delta", NAMESPACE)
    check(read_parquet(DeltaTable("delta").file_uris()), finished(tasks), NOT_IN_PARQUET)


def test_backup(tasks, backup):
    with backup.open("rb") as file, open_backup(file) as (_, store):
        found = [task_message(TaskReader(store).get(NAMESPACE, task_id)) for task_id in tasks]
    check(found, tasks, BLOCKER)


def test_restores(folder, task_set, tasks, backup):
    """The second peer gets all tasks from ``z4 restore``, and then copies from ``z4t namespace restore``."""
    with LocalCluster(folder / "restored", free_ports(1), sql=False) as cluster:
        (peer,) = cluster.peers
        peer.bootstrap = False
        restored(backup, peer, "--paused").check_returncode()
        cluster.form()

        # A restore releases the leases.
        found = list(list_tasks(peer))
        running = in_states(tasks, "leased")
        released = {"state", "lease_owner", "lease_until", "etag", "events", "next_attempt_at", "attempts"}
        check(found, {key: tasks[key] for key in tasks.keys() - running.keys()}, BLOCKER)
        check(found, running, compared=FIELDS - released)

        run_z4t(peer, "namespace", "delete", NAMESPACE, "--yes")
        result = run_z4t(peer, "namespace", "restore", NAMESPACE, backup, "--yes", exit_code=1)
        copies = list(list_tasks(peer))

    assert {task_id for task_id in tasks if task_id in result.stderr} == task_set.uncopyable
    for copy in copies:
        _, copy.id, _ = copy.request_id.split(":")
    assert not {copy.id for copy in copies} & {*finished(tasks), *task_set.uncopyable}

    copyable = in_states(tasks, "scheduled", "leased").keys() - task_set.uncopyable
    options = FIELDS & set(pb.CreateTaskRequest.DESCRIPTOR.fields_by_name)
    check(copies, {key: tasks[key] for key in copyable}, compared=options - NOT_IN_COPIES)
