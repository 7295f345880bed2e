"""The features that ``make bench-features`` times. A new feature gets a row here."""

from collections.abc import Callable
from typing import Any
from uuid import UUID

from benchmarks.features import calls, commands, django_tasks, inputs, json_api, queries, repairs, shop
from benchmarks.features.commands import run_python
from benchmarks.features.queries import aggregate, aggregate_again, select, select_again, select_where
from benchmarks.features.typed_tasks import (
    dump_and_load,
    enqueue_and_wait,
    prepare,
    prepare_and_create,
    run_backlog,
    run_many_functions,
    run_steps,
    run_whole_tasks,
    run_with_values,
    start_worker,
)


class Row:
    """One feature at two sizes."""

    def __init__(self, name: str, size: int, baseline: str, function: Callable[..., Any], *args: Any) -> None:
        """Declare a row.

        Args:
            name: The name under which the results are reported.
            size: The usual size, or 0 if the feature has none. The row also runs at ten times that.
            baseline: The name of the row whose cost per item this one should approach, or an empty string.
            function: A function, which may be async, that takes a `Trial` and `args`.
        """
        self.name = name
        self.size = size
        self.baseline = baseline
        self.function = function
        self.args = args


MODELS = "pydantic, models"
UUIDS = "pydantic, UUIDs"
ASCII = "prepare, ASCII text"
CREATE = "create"
CREATE_LARGE = "create, large payload"
GET = "get"
GET_LARGE = "get, large payload"
BULK = "create_many, strings"
LIST = "list"
CHANGE = "change_tasks, IDs"
STREAM = "async consume"
WORKER = "worker, threads"
TEXT_WORKER = "worker, text"
EXPORT = "z4t export, JSON Lines"
CELERY = "import Celery"
FIXTURE = "start TestCluster"
SCAN = "SQL sum of payload lengths"
UPDATE = "list, then concurrent updates"
DECODE = "z4t export, then decode"

SQL_SECTION = "SQL"
CONDITION_SECTION = "Conditions"
_WHERE_COMMANDS = ("cancel", "delete", "run-now", "redrive")
_TASKS = 5_000
_CONDITIONS = {
    # The search index has the answer.
    "metadata->>'$.user_id' = '{user}'": queries.has_user,
    "LOWER(metadata->>'$.user_id') = '{user}'": queries.has_user,
    "JSON_SEARCH(metadata, 'one', '{user}') IS NOT NULL": queries.has_user,
    "JSON_EXTRACT(payload_json, '$.number') = {number}": queries.has_number,
    "JSON_VALUE(payload_json, '$.email') = '{user}'": queries.has_user,
    "JSON_CONTAINS(payload_json, '\"{user}\"', '$.customer.email')": queries.has_user,
    # These scan the payloads.
    "payload_json->>'$.number' = {number}": queries.has_number,
    "payload_json->'$.amount' BETWEEN {amount} AND {amount} + 0.001": queries.has_amount,
    "payload_json->>'$.email' LIKE '{user}%'": queries.has_user,
    "JSON_LENGTH(payload_json, '$.items') = 4": queries.has_four_items,
    "payload LIKE '%{sku}%'": queries.has_sku,
}
_METADATA_SCANS = {
    "metadata->>'$.order_id' = {number}": queries.has_number,
    "metadata->>'$.user_id' REGEXP '^{user}'": queries.has_user,
}

# Each section gets a new peer, and only that of `SQL_SECTION` has SQL enabled.
SECTIONS = {
    # The size is the length of the argument, and an item is a call.
    "Arguments": [
        Row(MODELS, 10, "", dump_and_load, list[shop.Item], inputs.build_models),
        Row(UUIDS, 10, "", dump_and_load, list[UUID], inputs.build_uuids),
        Row("prepare, models", 10, MODELS, prepare, shop.take_models, inputs.build_models),
        Row("prepare, dataclasses", 10, MODELS, prepare, shop.take_records, inputs.build_records),
        Row("prepare, dicts with times", 10, MODELS, prepare, shop.take_dictionaries, inputs.build_dated),
        Row("prepare, plain dicts", 10, MODELS, prepare, shop.take_dictionaries, inputs.build_plain),
        Row("prepare, UUIDs", 10, UUIDS, prepare, shop.take_uuids, inputs.build_uuids),
        Row(ASCII, 10_000, "", prepare, shop.take_text, inputs.build_ascii),
        Row("prepare, non-ASCII text", 10_000, ASCII, prepare, shop.take_text, inputs.build_non_ascii),
        Row("prepare, encrypted text", 10_000, ASCII, prepare, shop.take_secret, inputs.build_ascii),
        Row("whole task, models", 10, "", run_whole_tasks),
        Row("worker, models", 10, TEXT_WORKER, run_with_values, shop.take_models, inputs.build_models),
        Row(TEXT_WORKER, 1_000, "", run_with_values, shop.take_text, inputs.build_ascii),
        Row("worker, encrypted", 1_000, TEXT_WORKER, run_with_values, shop.take_secret, inputs.build_ascii),
        Row("Django enqueue", 100, CREATE_LARGE, django_tasks.enqueue),
        Row("Django get_result", 100, GET_LARGE, django_tasks.get_result),
        Row("Django worker", 100, TEXT_WORKER, django_tasks.run_backlog),
    ],
    # The size is the number of bytes in the payload or the value, and an item is a call.
    "Single calls": [
        Row(CREATE, 100, "", calls.create),
        Row(CREATE_LARGE, 10_000, CREATE, calls.create),
        Row("async create", 100, CREATE, calls.create_async),
        Row("JSON CreateTask", 100, CREATE, json_api.create),
        Row("JSON CreateTask, large payload", 10_000, CREATE_LARGE, json_api.create),
        Row(GET, 100, "", calls.get),
        Row(GET_LARGE, 10_000, GET, calls.get),
        Row("async get", 100, GET, calls.get_async),
        Row("JSON GetTask", 100, GET, json_api.get),
        Row("JSON GetTask, large payload", 10_000, GET_LARGE, json_api.get),
        Row("key set", 100, CREATE, calls.set_keys),
        Row("key get", 100, GET, calls.get_keys),
    ],
    # In the next five sections, the size is the number of items, which are tasks or keys.
    "Batches": [
        Row(BULK, 1_000, "", calls.create_many, inputs.draw_strings),
        Row("create_many, floats", 1_000, BULK, calls.create_many, inputs.draw_floats),
        Row("create_many, Booleans", 1_000, BULK, calls.create_many, inputs.draw_booleans),
        Row("create_many, nested values", 1_000, BULK, calls.create_many, inputs.draw_nested),
        Row("create_many, unique keys", 500, BULK, calls.create_with_options, inputs.with_unique_key),
        Row("create_many, groups", 500, BULK, calls.create_with_options, inputs.with_group),
        Row("create_many, batches", 500, BULK, calls.create_with_options, inputs.with_batch),
        Row("create_many, outbox rows", 500, BULK, calls.create_with_options, inputs.with_outbox_keys),
        Row("prepare and create_many", 1_000, BULK, prepare_and_create),
        Row("JSON CreateTasks", 500, BULK, json_api.create_many),
        Row(LIST, 500, BULK, calls.list_tasks),
        Row("JSON ListTasks", 500, LIST, json_api.list_tasks),
        Row(CHANGE, 150, BULK, calls.cancel_ids),
        Row("key write", 500, BULK, calls.write_keys),
        Row("key list", 500, LIST, calls.list_keys),
    ],
    "Delivery": [
        Row(STREAM, 200, "", calls.consume_async),
        Row("consume, ack", 100, STREAM, calls.consume, "ack"),
        Row("consume, start_ack", 200, STREAM, calls.consume, "start_ack"),
        Row("JSON Lease", 200, STREAM, json_api.lease),
        Row(WORKER, 200, STREAM, run_backlog, shop.run_in_thread),
        Row("worker, async", 200, STREAM, run_backlog, shop.run_async),
        Row("worker, processes", 100, WORKER, run_backlog, shop.run_in_process),
        Row("worker, unique keys", 100, WORKER, run_backlog, shop.run_in_thread, inputs.with_unique_key),
        Row("worker, groups", 100, WORKER, run_backlog, shop.run_in_thread, inputs.with_group),
        Row("worker, batches", 100, WORKER, run_backlog, shop.run_in_thread, inputs.with_batch),
        Row("worker, failing tasks", 100, WORKER, run_backlog, shop.fail, inputs.without_options, "dead"),
        Row("z4 push", 100, WORKER, json_api.push),
        Row("enqueue and wait", 10, CREATE, enqueue_and_wait),
    ],
    "Commands": [
        Row("z4t produce", 1_000, BULK, commands.produce),
        Row("z4t task list", 1_000, LIST, commands.list_tasks),
        Row(EXPORT, 1_000, LIST, commands.export, "jsonl"),
        Row("z4t export, Parquet", 1_000, LIST, commands.export, "parquet"),
        Row("z4t consume --ack", 500, STREAM, commands.consume, "--ack"),
        Row("z4t consume --exec", 20, "consume, ack", commands.consume, "--exec=true"),
        Row("z4t task cancel, IDs", 150, CHANGE, commands.cancel_ids),
        Row("z4t dead redrive, IDs", 150, CHANGE, commands.redrive_ids),
        Row("z4t dead redrive --all", 500, CHANGE, commands.redrive_all),
        Row("z4t namespace purge", 500, CHANGE, commands.purge),
        Row("z4 archive", 500, EXPORT, commands.archive),
    ],
    CONDITION_SECTION: [
        *(Row(f"query, then {name}", 500, "", repairs.query_and_change, name) for name in _WHERE_COMMANDS),
        *(
            Row(f"z4t task {name} --where", 500, f"query, then {name}", repairs.change_where, name)
            for name in _WHERE_COMMANDS
        ),
        Row("z4t task list --where", 1_000, LIST, repairs.read_where, "task", "list", "--all"),
        Row("z4t export --where", 1_000, EXPORT, repairs.read_where, "export"),
    ],
    "Repairs": [
        Row(UPDATE, 500, "", repairs.update, True),
        Row("z4t task update", 500, UPDATE, repairs.update, False),
        Row(DECODE, 1_000, "", repairs.check, True),
        Row("z4-worker --check", 1_000, DECODE, repairs.check, False),
    ],
    "Backup": [Row("z4t backup", 5_000, BULK, commands.back_up)],
    "Restore": [Row("z4 restore", 5_000, "z4t backup", commands.restore)],
    # The size is the number of steps in a task, or of functions in an application.
    "Applications": [
        Row("step", 5, CREATE, run_steps),
        Row("worker, many functions", 20, WORKER, run_many_functions),
        Row("start z4-worker", 20, CELERY, start_worker),
        Row(CELERY, 0, "", run_python, "from celery import Celery"),
        Row("import Client", 0, CELERY, run_python, "from z4sql.client import Client"),
        Row("import App", 0, CELERY, run_python, "from z4sql.app import App"),
        Row("start z4t", 0, CELERY, commands.start_z4t),
        Row(FIXTURE, 0, "", run_python, "from z4sql.testing import TestCluster\nwith TestCluster(): pass"),
        Row("start z4 dev", 0, FIXTURE, commands.start_dev),
    ],
    # The size is the number of tasks within the bounds, and an item is a statement.
    SQL_SECTION: [
        Row(SCAN, _TASKS, "", aggregate, queries.TOTAL_LENGTH, queries.sum_lengths),
        *(Row(f"SQL {sql}", _TASKS, SCAN, select_where, sql, test) for sql, test in _CONDITIONS.items()),
        *(Row(f"SQL {sql}", _TASKS, SCAN, select_again, sql, test) for sql, test in _METADATA_SCANS.items()),
        Row("SQL search", _TASKS, SCAN, select, queries.SEARCH, queries.has_user),
        Row("SQL long IN list", _TASKS, SCAN, queries.select_listed),
        Row("SQL alias in HAVING", _TASKS, SCAN, select, queries.HAVING, queries.has_user),
        Row("SQL join to events", _TASKS, SCAN, select, queries.EVENTS, queries.has_user),
        Row("SQL JSON_TABLE", _TASKS, SCAN, select, queries.ITEMS, queries.has_sku),
        Row("SQL top tenants", _TASKS, SCAN, aggregate_again, queries.TOP_TENANTS, queries.count_by_tenant),
        Row("SQL sums by currency", _TASKS, SCAN, aggregate, queries.CENTS, queries.sum_cents_by_currency),
        Row("SQL largest amounts", _TASKS, SCAN, aggregate, queries.LARGEST, queries.find_largest),
    ],
}
ROWS = {row.name: row for rows in SECTIONS.values() for row in rows}
