"""Tests that every interface offers the options of `create` and of the Python worker.

If an option is added, these tests fail until each interface supports it or lists it below with a reason.
"""

import argparse
import dataclasses
import inspect
import re
from collections.abc import Callable, Iterable
from pathlib import Path

from z4sql.app.functions import EnqueueOptions
from z4sql.archive.parquet import SCHEMA
from z4sql.cli.tasks import export, task_lines
from z4sql.cli.z4t import make_parser
from z4sql.client import AsyncClient, Namespace, NewTask, Task, Worker
from z4sql.client.resources.namespaces import AsyncNamespaces
from z4sql.client.resources.schedules import AsyncSchedules
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import SCHEDULE_OPTIONS, SETTINGS, TASK_FIELDS, TASK_OPTIONS
from z4sql.task_json import task_json
from z4sql.tasks._pb import command_pb2
from z4sql.tasks.tables.namespaces import NamespaceSettings

ROOT = Path(__file__).resolve().parents[1]


def list_parameters(*functions: Callable[..., object]) -> set[str]:
    return {name for function in functions for name in inspect.signature(function).parameters} - {"self"}


def list_flags(*command: str) -> set[str]:
    """Return the destinations of the arguments of a ``z4t`` command."""
    parser = make_parser()
    for name in command:
        (commands,) = (item for item in parser._actions if isinstance(item, argparse._SubParsersAction))
        parser = commands.choices[name]
    return {action.dest for action in parser._actions}


def list_typescript_fields(module: str, *interfaces: str) -> set[str]:
    """Return the fields of TypeScript interfaces in snake case."""
    source = (ROOT / "clients/typescript/src" / module).read_text()
    bodies = "".join(source.partition(f"interface {name} {{")[2].partition("\n}")[0] for name in interfaces)
    return {re.sub("([A-Z])", r"_\1", name).lower() for name in re.findall(r"\n  (\w+)\??:", bodies)}


def list_outbox_columns() -> set[str]:
    """Return the columns of the outbox, and the further names under which the relay selects them."""
    table, relay = ((ROOT / "examples/outbox" / name).read_text() for name in ("outbox.sql", "relay.py"))
    return {*re.findall(r"^    (\w+) ", table, re.MULTILINE), *re.findall(r" AS (\w+)", relay)}


CREATE = list_parameters(AsyncClient.create) | {field.name for field in dataclasses.fields(NewTask)}
WORKER = list_parameters(Worker.__init__, Worker.handler)
NOT_STORED = dict.fromkeys(("delay", "unique_for", "on_existing"), "is not stored in the task")
STORED_NAMES = {row.attribute: row.name for row in TASK_OPTIONS}
SCHEDULE_NAMES = {"expire_at": "expire_after"}
NOT_FOR_SCHEDULES = {
    **dict.fromkeys(("deliver_at", "delay"), "the schedule determines the time"),
    **dict.fromkeys(("request_id", "unique_for", "on_existing"), "overlap replaces it"),
    **{row.attribute: "is_in_schedules is False" for row in TASK_OPTIONS if row not in SCHEDULE_OPTIONS},
}


def check(
    options: set[str], offered: Iterable[str], renamed: dict[str, str], omitted: dict[str, str]
) -> None:
    """Assert that an interface supports each of `options`, unless `omitted` lists the option with a reason.

    `offered` holds the names that the interface supports. `renamed` maps an option to its name there, if that
    differs.
    """
    assert {renamed.get(name, name) for name in options - omitted.keys()} - set(offered) == set()
    assert (renamed.keys() | omitted.keys()) - options == set(), "these options no longer exist"


def test_every_field_of_a_task_message_is_declared() -> None:
    """Fields below 200 are stored in the header or in a fixed part of the record."""
    task, request = (kind.DESCRIPTOR.fields_by_name for kind in (pb.Task, pb.CreateTaskRequest))
    not_stored = {"blocked_by", "blocker_kind", "after_batch_size"}
    optional = {name for name, field in task.items() if field.number >= 200} - not_stored
    assert optional == {row.name for row in TASK_FIELDS}
    assert optional & set(request) == {row.name for row in TASK_OPTIONS}
    assert {row.attribute for row in TASK_FIELDS} <= list_parameters(Task)
    for row in TASK_OPTIONS:
        # The response to a create reuses the bytes of the request.
        assert (request[row.name].number, request[row.name].type) == (
            task[row.name].number,
            task[row.name].type,
        )


def test_every_interface_offers_every_namespace_setting() -> None:
    names, attributes = {row.name for row in SETTINGS}, {row.attribute for row in SETTINGS}
    texts = {row.name: f"{row.name}_text" for row in SETTINGS if row.is_rate}
    others = {"request_id", "namespace", "paused", "paused_until", *texts.values()}
    assert set(pb.UpdateNamespaceRequest.DESCRIPTOR.fields_by_name) - others == names
    check(names, pb.Namespace.DESCRIPTOR.fields_by_name, {}, {})
    check(names, command_pb2.SetNamespace.DESCRIPTOR.fields_by_name, {}, {})
    check(names, list_parameters(NamespaceSettings), {}, {})
    check(attributes, list_parameters(Namespace), {}, {})
    assert list_parameters(AsyncNamespaces.set) - {"name"} == attributes
    dialog = (ROOT / "z4sql/server/web/console/settings.js").read_text().partition("const SETTINGS = [")[2]
    inputs = re.findall(r'\["(\w+)"', dialog.partition("\n];")[0])
    check(names, (re.sub("([A-Z])", r"_\1", name).lower() for name in inputs), texts, {})


def test_ways_to_create_tasks_offer_every_option() -> None:
    check(CREATE, list_parameters(AsyncClient.create), {}, {})
    check(CREATE, list_parameters(NewTask), {}, {})
    check(CREATE, list_outbox_columns(), {}, {})
    check(CREATE, task_lines.FIELDS, STORED_NAMES, {})
    check(CREATE, {*EnqueueOptions.__annotations__, "namespace", "payload"}, {}, {})
    check(CREATE, list_flags("task", "create"), {"deliver_at": "at", "expire_at": "expire"}, {})


def test_schedules_offer_every_option() -> None:
    check(CREATE, list_parameters(AsyncSchedules.set), SCHEDULE_NAMES, NOT_FOR_SCHEDULES)
    check(list_parameters(AsyncSchedules.set), list_flags("schedule", "create"), {"name": "references"}, {})


def test_exported_and_delivered_tasks_show_every_option() -> None:
    check(CREATE, export._CSV_COLUMNS, STORED_NAMES, NOT_STORED)
    check(CREATE, SCHEMA.names, {row.attribute: row.column for row in TASK_OPTIONS}, NOT_STORED)
    omitted = NOT_STORED | {"request_id": "matters only to the producer"}
    check(CREATE, list_typescript_fields("task.ts", "Task"), STORED_NAMES, omitted)


def test_other_workers_offer_every_option() -> None:
    child_options = (
        "lifespan",
        "startup_timeout",
        "max_tasks_per_process",
        "max_memory_per_process",
        "import_path",
    )
    check(
        WORKER,
        list_flags("consume"),
        {
            "name": "consumer",
            "token": "token_file",
            "tls": "ca_file",
            "ack_deadline": "lease",
            "rpc_timeout": "timeout_s",
            "namespace": "names",
            "limit": "count",
        },
        {
            "process": "programs are always processes",
            "release": "Z4_APP_RELEASE sets it",
            "extra_prefetch": "starting a program takes longer than leasing a task",
            "capture_log": "the error includes the end of the program's output",
            "middleware": "a shell command can wrap the program",
            "cleanup": "a canceled program is killed after a fixed time",
            **dict.fromkeys(("health_port", "max_abandoned", "stall"), "a hung program is killed"),
            **dict.fromkeys(child_options, "each task starts a new program"),
            "burst": "--count limits the number of tasks",
        },
    )
    check(
        WORKER,
        list_typescript_fields("worker.ts", "WorkerOptions", "HandlerOptions"),
        {"grace": "grace_ms", "ack_deadline": "lease_ms", "attempt_timeout": "timeout_ms"},
        {
            **dict.fromkeys(("endpoints", "namespace"), "is a positional argument"),
            "tls": "https:// endpoints and NODE_EXTRA_CA_CERTS configure it",
            **dict.fromkeys(("limit", "cleanup"), "exists for z4t consume --exec"),
            "release": "the application includes it in the name",
            **dict.fromkeys(("extra_prefetch", "burst"), "only Python workers offer it"),
            "capture_log": "JavaScript has no standard logging module",
            "process": "JavaScript cannot fork a running program",
            "rpc_timeout": "the worker makes no calls for the application",
            **dict.fromkeys(("health_port", "max_abandoned", "stall"), "only Python workers offer it"),
            **dict.fromkeys(child_options, "handlers run in the program that starts the worker"),
        },
    )


def test_every_printed_field_can_be_exported_and_produced_again() -> None:
    fields = pb.Task.DESCRIPTOR.fields
    texts = {field.name: "x" for field in fields if field.type == field.TYPE_STRING}
    printed = task_json(Task._from_message(pb.Task(**texts, batch_result=pb.BatchResult(done=1)))).keys()
    assert printed - set(export._CSV_COLUMNS) == set()
    assert printed - {*task_lines.FIELDS, *task_lines._OUTPUT_ONLY_FIELDS} == set()
