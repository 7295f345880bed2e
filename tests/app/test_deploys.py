"""Tests of typed tasks whose producer and worker run different versions of the code."""

import json
import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Any, Literal, TypedDict
from urllib.request import urlopen

import pymysql
import pytest
from pydantic import AliasChoices, BaseModel, ConfigDict, Field, create_model, model_validator

from tests.app.workers import PATIENCE, working
from tests.waiting import HANG_TIMEOUT_S, until, wait_for
from z4sql.app import App
from z4sql.client import Retry, Snooze, TaskFailed, Z4Error, current_attempt
from z4sql.client.serialization.serializer import Serializer
from z4sql.client.workers import deploys
from z4sql.testing import TestCluster


class Model(BaseModel, frozen=True):
    x: int = 0


@dataclass
class Data:
    x: int = 0


class Typed(TypedDict):
    x: int


class WithInit(Model, frozen=True):
    def __init__(self, **values: Any) -> None:
        super().__init__(**values)


class Open(BaseModel):
    model_config = ConfigDict(extra="allow")
    inner: Data = Field(Data(), validation_alias=AliasChoices("inner", "former"))


class Migrated(BaseModel):
    at: datetime

    @model_validator(mode="before")
    @classmethod
    def migrate(cls, values: dict[str, Any]) -> dict[str, Any]:
        return {"at": values.pop("time", None), **values}


class Plan(Enum):
    FREE = "free"


def build_serializer(annotation: Any) -> Serializer:
    def function(value): ...

    function.__annotations__ = {"value": annotation, "return": annotation}
    return Serializer(function)


NEWER = {"x": 1, "new": 2}


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        *((kind, NEWER) for kind in (Model, Data, Typed, WithInit, Model | None, int | Data)),
        *((kind, [{"x": 2}, NEWER]) for kind in (list[Data], frozenset[Model], Iterable[Typed])),
        (dict[str, Model], {"key": NEWER}),
        (Model, {"new": None}),
        (Open, {"inner": NEWER}),
        (Open, {"former": NEWER}),
        (Migrated, {"time": "2026-01-01T00:00:00Z", "new": 1}),
        (Plan, "pro"),
        (Literal["free"], "pro"),
        (Iterable[int], [1, "two"]),
        (int, "007"),
        (int, 1.5),
        (bool, 1),
        (float, "0.10"),
        (datetime, 5),
        (date, "2026-01-01T10:00:00"),
        (list[Data], [{"x": "1"}]),
        (tuple[int, int], [1, 2, 3]),
    ],
    ids=str,
)
def test_value_that_would_lose_data_is_rejected_as_argument_and_result(annotation: Any, value: Any) -> None:
    serializer = build_serializer(annotation)
    with pytest.raises(ValueError, match="'value'"):
        serializer.decode_arguments(json.dumps({"value": value}).encode())
    with pytest.raises(ValueError, match="result"):
        serializer.decode_result(json.dumps(value).encode())


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (Data, {}, Data()),
        (float, 1, 1.0),
        (Decimal, 5, Decimal(5)),
        (int | str, "007", "007"),
        (frozenset[Model], [{"x": 2}, {"x": 1}, {"x": 2}], {Model(x=1), Model(x=2)}),
        (Open, {"former": {"x": 1}, "new": 2}, Open(inner=Data(1), new=2)),
        (Migrated, {"time": "2026-01-01T00:00:00+00:00"}, Migrated(at=datetime(2026, 1, 1, tzinfo=UTC))),
        (Any, NEWER, NEWER),
    ],
    ids=str,
)
def test_older_value_that_loses_nothing_is_accepted(annotation: Any, value: Any, expected: Any) -> None:
    assert build_serializer(annotation).decode_result(json.dumps(value).encode()) == expected


def define(name: str, /, **fields: Any) -> Any:
    return create_model(name, **fields)


USER = define("User", email=str, language=(str, "en"))
ADA = USER(email="ada")
GUEST = define("Guest", email=str, language=(str, "en"))
RENAMED_FIELD = (str, Field(validation_alias=AliasChoices("address", "email")))
STORED_FIELDS = {"email": "ada", "language": "en"}


@pytest.mark.parametrize(
    ("before", "after", "name", "fields"),
    [
        (USER, define("Customer", email=str, language=(str, "en")), "Customer", STORED_FIELDS),
        (USER, define("User", email=str, language=(str, "de")), "User", STORED_FIELDS),
        (USER, define("User", language=str, email=str | None), "User", STORED_FIELDS),
        (USER, define("User", email=str, language=str, age=(int, 0)), "User", STORED_FIELDS | {"age": 0}),
        (
            USER,
            define("User", address=RENAMED_FIELD, language=str),
            "User",
            {"address": "ada", "language": "en"},
        ),
        (USER, make_dataclass("User", [("email", str), ("language", str)]), "User", STORED_FIELDS),
        (USER, USER | GUEST | None, "User", STORED_FIELDS),
        (USER | GUEST, GUEST | USER, "User", STORED_FIELDS),
        (USER | GUEST, USER, "User", STORED_FIELDS),
        (
            USER | GUEST,
            GUEST | define("User", __module__="moved", email=str, language=str),
            "User",
            STORED_FIELDS,
        ),
    ],
    ids=[
        *("rename a class", "change a default", "reorder and widen fields", "add a field", "rename a field"),
        *("use a dataclass", "extend a union", "reorder a union", "narrow a union", "move a class"),
    ],
)
def test_waiting_value_survives_a_harmless_change(before: Any, after: Any, name: str, fields: Any) -> None:
    payload = build_serializer(before).encode_arguments((ADA,), {})
    (received,) = build_serializer(after).decode_arguments(payload).args
    assert (type(received).__name__, vars(received)) == (name, fields)
    assert "language" not in getattr(received, "model_fields_set", ())


@pytest.mark.parametrize(
    "after",
    [
        GUEST | define("Customer", email=str, language=str),
        GUEST | define("User", email=str),
        GUEST | define("User", email=str, language=str, age=int),
        GUEST | define("User", email=int, language=str),
    ],
    ids=["rename a tagged class", "remove a field", "add a required field", "change a type"],
)
def test_waiting_value_is_rejected_after_an_unsafe_change(after: Any) -> None:
    with pytest.raises(ValueError, match="'value'"):
        build_serializer(after).decode_arguments(build_serializer(USER | GUEST).encode_arguments((ADA,), {}))


def test_waiting_time_keeps_its_instant_when_the_rules_of_its_zone_change() -> None:
    received = build_serializer(datetime).decode_result(b'"2027-07-01T09:00:00+01:00[Europe/Berlin]"')
    assert (received.isoformat(), received.tzinfo.key) == ("2027-07-01T10:00:00+02:00", "Europe/Berlin")


def greet_old(user: Data) -> str:
    return "old"


old_in_child = App("shopTrue")
old_in_child.task(name="greet", process=True)(greet_old)


@pytest.mark.system
@pytest.mark.parametrize("process", [False, True])
async def test_old_worker_leaves_tasks_for_a_new_one_until_the_limit(
    cluster: TestCluster, caplog: pytest.LogCaptureFixture, process: bool
) -> None:
    old = App(f"shop{process}", cluster.address)
    new = App(f"shop{process}", cluster.address)

    old.task(name="greet", max_attempts=1, process=process)(greet_old)

    @new.task(max_attempts=1)
    def greet(user: dict[str, int] | None = None, language: str = "en") -> str:
        return "new"

    handles = [greet.enqueue({"x": 1}, language="de"), greet.enqueue(NEWER), greet.enqueue()]
    import_path = f"{__name__}:old_in_child" if process else ""
    async with working(old, import_path):
        for handle, cause in zip(handles, ("'language'", "'new'", "'user'"), strict=True):
            events = await until(lambda: [item for item in handle.get().events if item.kind == "snoozed"])  # noqa: B023
            assert cause in events[0].detail
        if not process:
            await until(lambda: "task_incompatible" in caplog.text)

    async with working(new):
        for handle in handles:
            assert await handle.wait_async(PATIENCE) == "new"
            assert handle.get().attempts == 1

        # A task that no worker understands fails when it reaches the limit.
        cluster.client.namespaces.set(greet.namespace, max_snoozes=1)
        unknown_format = greet.get_handle(cluster.client.create(greet.namespace, payload=b"\x80\x05"))
        with pytest.raises(TaskFailed, match="max_snoozes.*compatible worker"):
            await unknown_format.wait_async(PATIENCE)


@pytest.mark.expensive
@pytest.mark.system
async def test_worker_serves_former_names_and_reports_removed_functions(
    cluster: TestCluster, caplog: pytest.LogCaptureFixture
) -> None:
    app, client = App("renamed", cluster.address), cluster.client

    @app.task(aliases=["before"])
    def after(number: int) -> int:
        return number

    old_id = client.create("renamed.before", payload=b'{"number": 1}')
    client.create("renamed.removed", delay=timedelta(days=30))
    client.schedules.set("renamed.scheduled", cron="0 3 1 1 *")
    client.create("renamed_too.job")
    async with working(app):
        assert await after.get_handle(old_id).wait_async(PATIENCE) == 1
        assert await after.get_handle(after.enqueue(2).id).wait_async(PATIENCE) == 2
        await until(lambda: "namespace=renamed.scheduled waiting_tasks=0 schedules=1" in caplog.text)
    reported = {line.split()[1] for line in caplog.messages if line.startswith("namespace_not_served")}
    assert reported == {"namespace=renamed.removed", "namespace=renamed.scheduled"}
    with pytest.raises(ValueError, match="renamed.before"):
        app.task(name="before")(print)


@pytest.mark.expensive
@pytest.mark.system
def test_worker_reads_one_page_of_the_schedules_that_it_does_not_serve(
    cluster: TestCluster, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deploys, "_MAX_COUNTED_SCHEDULES", 2)
    for name in "abc":
        cluster.client.schedules.set("customers.digest", name=name, cron="0 3 1 1 *")
    deploys.report_unserved(cluster.client, "customers.", ())
    wait_for(lambda: "namespace=customers.digest" in caplog.text)
    assert "waiting_tasks=0 schedules=2+:" in caplog.text


NOW = datetime.now(UTC)
OPTIONS: list[dict[str, Any]] = [
    *({"priority": priority} for priority in (-1, 9, 10)),
    *(
        {name: text}
        for name in ("group", "unique_key", "request_id")
        for text in ("ä" * 127, "ä" * 128, "\n")
    ),
    {"group": "a", "limit_key": "b"},
    {"batch": "a", "after_batch": "a"},
    {"unique_for": timedelta(1)},
    {"on_existing": "replace"},
    {"unique_key": "long", "unique_for": timedelta(days=4_000)},
    *({"unique_key": "a", "on_existing": action} for action in ("skip", "replace", "refuse", "ignore")),
    {"unique_key": "a", "request_id": "same"},
    {"request_id": "same", "priority": 1},
    {"metadata": {str(number): "" for number in range(65)}},
    *({"metadata": {"k": "ä" * size}} for size in (8_187, 8_188)),
    {"deliver_at": datetime(1969, 1, 1, tzinfo=UTC)},
    {"deliver_at": NOW, "expire_at": NOW},
    {"delay": timedelta(1), "expire_at": NOW + timedelta(hours=1)},
]


@pytest.mark.expensive
@pytest.mark.system
def test_capture_accepts_rejects_and_deduplicates_like_a_cluster(cluster: TestCluster) -> None:
    app = App("differential", cluster.address)

    @app.task
    def job(text: str) -> None: ...

    def run() -> list[object]:
        outcomes: list[object] = []
        ids: dict[str, int] = {}
        for options, text in [*((item, text) for item in OPTIONS for text in "aab"), ({}, "x" * (1 << 20))]:
            try:
                handle = job.using(**options).enqueue(text)
                outcomes.append((options, ids.setdefault(handle.id, len(ids)), handle.get().payload))
            except Z4Error as error:
                outcomes.append((options, type(error), error.field.removesuffix("_ms")))
        return outcomes

    with app.capture():
        captured = run()
    assert captured == run()


def test_captured_tasks_run_in_the_order_and_end_in_the_states_of_production() -> None:
    app, ran = App("shop"), []

    @app.task(max_attempts=2)
    def step(name: str) -> str:
        ran.append(name)
        if error := {"retry": Retry("again"), "snooze": Snooze()}.get(name):
            raise error
        return "x" * (70_000 if name == "large" else 1)

    @app.task
    def summarize() -> int:
        return current_attempt().task.batch_result.done

    with app.capture() as tasks:
        step.using(delay=timedelta(1), batch="b").enqueue("late")
        step.using(group="g").enqueue("first")
        step.using(group="g", priority=9).enqueue("second")
        step.using(priority=5).enqueue("urgent")
        expired = step.using(expire_at=NOW).enqueue("expired")
        summary = summarize.using(after_batch="b").enqueue()
        tasks.run_all()
        assert [name for name in ran if name != "late"] == ["urgent", "first", "second"]
        assert (summary.wait(), expired.get().state) == (1, "expired")
        step.using(batch="c").enqueue("member")
        assert summarize.using(after_batch="c").enqueue().wait() == 1
        for name, error, states in (
            ("retry", Retry, [("scheduled", 1), ("dead", 2)]),
            ("snooze", Snooze, [("scheduled", 0)]),
            ("large", ValueError, [("done", 1)]),
        ):
            handle = step.enqueue(name)
            for state in states:
                with pytest.raises(error):
                    handle.wait()
                assert (handle.get().state, handle.get().attempts) == state


def test_prepared_task_is_validated_at_once_and_unaffected_by_later_changes() -> None:
    app, items, metadata = App("shop"), [1], {"a": "1"}

    @app.task
    def ship(items: list[int]) -> None: ...

    with app.capture() as tasks:
        with pytest.raises(Z4Error):
            ship.using(priority=10).prepare(items)
        prepared = ship.using(metadata=metadata).prepare(items)
        items.clear()
        metadata.clear()
        assert not tasks
        assert prepared.enqueue().get().metadata == {"a": "1"} and tasks[0].arguments == {"items": [1]}


@pytest.mark.expensive
@pytest.mark.system
async def test_incompatible_and_unserved_tasks_are_visible_in_sql_and_alerts() -> None:
    guide = (Path(__file__).parents[2] / "docs/how-to/deploy-task-code.md").read_text()
    incompatible, unserved = re.findall(r"```sql\n(.*?)```", guide, re.DOTALL)
    with TestCluster(rpc_timeout=HANG_TIMEOUT_S) as cluster:
        app, client = App("shop", cluster.address), cluster.client

        @app.task
        def greet() -> None: ...

        def query(text: str) -> object:
            with (
                suppress(pymysql.OperationalError),  # The SQL process may still be starting.
                pymysql.connect(host="127.0.0.1", port=cluster.sql_port, user="root", database="z4") as sql,
            ):
                cursor = sql.cursor()
                cursor.execute(text)
                return cursor.fetchall()
            return None

        def list_alerts() -> dict[str, str]:
            with urlopen(f"http://{cluster.address}/v1/overview", timeout=HANG_TIMEOUT_S) as response:  # noqa: S310
                return {item["about"]: item["text"] + item["error"] for item in json.load(response)["alerts"]}

        client.create("shop.greet", payload=b'{"language": "de"}')
        client.create("shop.greet", payload=b"{}", delay=timedelta(days=30))
        client.create("shop.removed", delay=timedelta(days=30))
        client.create("polled.job", delay=timedelta(days=30))
        client.schedules.set("shop.scheduled", cron="0 3 1 1 *")
        client.namespaces.set("shop.drained", max_attempts=1)
        async with working(app):
            await until(lambda: "unknown argument 'language'" in list_alerts().get("shop.greet", ""))
            expected = {"shop.greet", "shop.removed", "shop.scheduled"}
            alerts = await until(lambda: (found := list_alerts()).keys() == expected and found, "the alerts")
            assert "1 waiting task" in alerts["shop.removed"] and "a schedule" in alerts["shop.scheduled"]
            await until(lambda: "'language'" in str(query(incompatible)))
            assert "'language'" in str(query("SELECT incompatibility FROM consumers"))
            await until(lambda: query("SELECT tasks FROM alerts WHERE error LIKE '%language%'") == ((None,),))
            assert re.findall(r"shop\.\w+", str(query(unserved))) == [
                "shop.removed",
                "shop.scheduled",
            ]
