"""Tests that encrypted arguments and results reach only the processes that have the key."""

import json
import logging
import os
import secrets
import subprocess
import sys
import traceback
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import httpx
import pyarrow.parquet
import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from pydantic import BaseModel, SecretStr, TypeAdapter, field_validator

from tests.app import payments
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.app import App
from z4sql.app.functions import PreparedTask
from z4sql.cli import z4, z4t
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports, is_serving_sql
from z4sql.client import Attempt, Conflict, Retry, Snooze, Task, TaskFailed, current_attempt
from z4sql.client.runtime.worker_log import log as worker_log
from z4sql.client.serialization.equality import ValueChanged, check_equal
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.failures import OMITTED_TEXT
from z4sql.server.backup.format import zstd

pytestmark = pytest.mark.system

OLD, NEW = {"old": os.urandom(32)}, {"new": b64encode(os.urandom(64)).decode()}
MARK = secrets.token_hex(48)
JSON = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.text()
    | st.sampled_from(["z4enc:1:old:a:b", "z4enc:2:old:a:b", ':encrypted"']),
    lambda items: st.lists(items) | st.dictionaries(st.text() | st.just("a:encrypted"), items),
    max_leaves=5,
)


class Card(BaseModel):
    number: SecretStr
    holder: str

    @field_validator("holder")
    @classmethod
    def check(cls, holder: str) -> str:
        if holder.startswith("bad"):
            raise ValueError(f"unknown holder {holder}")
        return holder


def build_echo(keys: dict[str, Any], encrypt: list[str], **options: Any) -> Any:
    @App("shop", encryption_keys=keys).task(encrypt=encrypt, **{"name": "echo"} | options)
    def echo(secret: Any, public: Any = None) -> Any:
        return [secret, public]

    return echo


def deliver(task: Any) -> Task:
    return Task._from_message(pb.Task(namespace=task.namespace, payload=task.payload))


@example(secret={":types": None, "value": 1}, public=None, before=False, after=True)
@given(secret=JSON, public=JSON, before=st.booleans(), after=st.booleans())
def test_values_survive_a_deploy_that_rotates_keys_renames_or_changes_encrypt(
    secret: Any, public: Any, before: bool, after: bool
) -> None:
    producer = build_echo(OLD | NEW, ["secret", "return"] * before)
    worker = build_echo(NEW | OLD, ["secret", "return"] * after, name="renamed", aliases=["echo"])
    task = producer.prepare(secret, public).task
    assert json.loads(task.payload)["public"] == public
    assert ("secret" in json.loads(task.payload)) != before
    result = worker._invoker.handle(deliver(task))
    assert result.startswith(b"z4enc:2:new:") == (before or after)
    assert producer._invoker.decode_result(task.namespace, "", result) == [secret, public]


@dataclass
class Paid:
    at: datetime | SecretStr


@dataclass
class Declined:
    at: datetime | SecretStr


@pytest.mark.parametrize(
    "value",
    [
        Paid(SecretStr(MARK)),
        Declined(datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))),
    ],
)
def test_tags_are_encrypted_with_their_values(value: Paid | Declined) -> None:
    @(app := App("shop", encryption_keys=OLD)).task(encrypt=["secret", "return"])
    def echo(secret: Paid | Declined) -> Paid | Declined:
        def load() -> Paid | Declined:
            return secret

        return current_attempt().step("load", load)

    with app.capture():
        handle = echo.enqueue(value)
        check_equal(value, handle.wait())
        task = handle.get()
    stored = repr((task.payload, task.result, [step.value for step in task.steps]))
    assert not any(part in stored for part in (MARK, "z4_class", "Declined", "Europe/Berlin"))


def test_error_omits_the_attribute_names_of_an_object_without_fields() -> None:
    class Bag:
        def __init__(self, value: object) -> None:
            setattr(self, MARK, value)

    with pytest.raises(ValueChanged) as raised:
        check_equal(Bag(()), Bag([]))
    assert raised.value.describe("value", True) == "value[*] would arrive as list"


def test_steps_and_failures_of_middleware_are_protected() -> None:
    @contextmanager
    def review(attempt: Attempt) -> Iterator[None]:
        secret = attempt.step("review", str, MARK)
        attempt.sleep("cool down", 0)
        raise PermissionError(secret)
        yield

    @(app := App("shop", encryption_keys=OLD, middleware=[review])).task(encrypt=["card"])
    def charge(card: str) -> None: ...

    with app.capture() as tasks, pytest.raises(PermissionError, match=MARK):
        charge.enqueue(MARK)
        tasks.run_all()
    assert tasks[0].last_error == f"PermissionError: {OMITTED_TEXT}"
    step, sleep = tasks[0].steps
    assert step.value.startswith("z4enc:2:") and sleep.name.startswith("cool down #")


def test_task_is_postponed_unless_the_worker_can_decrypt_and_encrypt() -> None:
    task = build_echo(OLD, ["secret"]).prepare(MARK).task
    ciphertext = json.loads(task.payload)["secret:encrypted"]
    moved = pb.Task(namespace=task.namespace, payload=json.dumps({"public:encrypted": ciphertext}).encode())
    for keys, delivered, problem in (
        (NEW, task, "add the key 'old'"),
        ({}, task, "add the key 'old'"),
        ({"old": os.urandom(32)}, task, "differs from the one"),
        (OLD, moved, "task was modified"),
        (OLD, pb.Task(namespace="shop.other", payload=task.payload), "copied from another task"),
        ({}, pb.Task(payload=b'{"secret": 1}'), "without a key"),
    ):
        with pytest.raises(Snooze, match=problem):
            build_echo(keys, ["secret", "return"])._invoker.handle(deliver(delivered))
    with pytest.raises(ValueError, match="without a key"):
        build_echo({}, ["secret"]).prepare(MARK)


def test_invalid_options_are_rejected() -> None:
    for keys in ({"a:b": OLD["old"]}, {"short": b"1234"}, {"text": "not base64!"}):
        with pytest.raises(ValueError, match="encryption_keys"):
            App("shop", encryption_keys=keys)
    with pytest.raises(TypeError, match="must map IDs to keys"):
        App("shop", encryption_keys=NEW["new"])
    with pytest.raises(TypeError, match="unknown name 'secrets'"):
        build_echo(OLD, ["secrets"])


def test_conversion_errors_do_not_quote_encrypted_values() -> None:
    @App("shop", encryption_keys=OLD).task(name="echo", encrypt=["secret", "return"])
    def charge(secret: Card) -> int:
        return secret.holder

    def run(value: Any) -> None:
        task = build_echo(OLD, ["secret"]).prepare(value).task
        charge._invoker.decode_result(task.namespace, "", charge._invoker.handle(deliver(task)))

    for call, value, kind in (
        (charge.prepare, MARK, TypeError),
        (charge.prepare, {"number": MARK, "holder": f"bad {MARK}"}, TypeError),
        (run, {"number": "1", "holder": f"bad {MARK}"}, Snooze),
        (run, {"number": "1", "holder": "a", MARK: 1}, Snooze),
        (run, {"number": "1", "holder": MARK}, ValueError),
    ):
        with pytest.raises(kind, match=r"because the value is encrypted") as raised:
            call(value)
        assert MARK not in "".join(traceback.format_exception(raised.value))


def contains(content: object, value: str) -> bool:
    """Return True if `content` has a part of `value`, because RocksDB's compression may split the whole."""
    text = str(content)
    return any(value[start : start + 12] in text for start in range(0, len(value), 12))


@pytest.mark.parametrize("arguments", [(), ("from an old producer",)], ids=["default", "plaintext"])
def test_message_is_omitted_although_the_argument_arrived_plain(
    arguments: tuple[str, ...],
) -> None:
    def charge(card: str = MARK) -> None:
        raise ValueError(card)

    function = (app := App("shop", encryption_keys=OLD)).task(encrypt=["card"])(charge)
    task = App("shop").task(charge).prepare(*arguments).task
    with app.capture() as tasks, pytest.raises(ValueError):
        PreparedTask(function, task, app._store).enqueue()
        tasks[0].run()
    assert tasks[0].last_error == f"ValueError: {OMITTED_TEXT}"


class LoudRetry(Retry):
    def __str__(self) -> str:
        return str(self.args)


def raise_chain(secret: str) -> None:
    try:
        try:
            raise SyntaxError(secret, (secret, 1, 1, secret))
        except SyntaxError:
            getattr(secret, secret)
    except AttributeError as error:
        error.add_note(f"in step {secret}")
        raise OSError(2, secret, secret) from error


def raise_group(secret: str) -> None:
    try:
        raise_chain(secret)
    except OSError as error:
        raise ExceptionGroup(secret, [error, ExceptionGroup(secret, [LoudRetry(secret)])]) from None


def raise_cycle(secret: str) -> None:
    first, second = KeyError(secret), KeyError(secret)
    second.__cause__ = first
    raise first from second


@pytest.mark.parametrize(
    ("fail", "classes"),
    [
        (raise_chain, ["SyntaxError", "AttributeError", "FileNotFoundError"]),
        (raise_group, ["AttributeError", "ExceptionGroup", "LoudRetry"]),
        (raise_cycle, ["KeyError"]),
        (lambda secret: TypeAdapter(int).validate_python(secret), ["ValidationError"]),
        (sys.exit, ["SystemExit"]),
    ],
)
def test_logged_failure_has_classes_and_frames_and_is_the_same_for_every_secret(
    caplog: pytest.LogCaptureFixture, fail: Any, classes: list[str]
) -> None:
    @(app := App("shop", encryption_keys=OLD)).task(name="echo")
    def echo(secret: Any, public: Any = None) -> None:
        logging.getLogger("shop").warning("charging %s", secret)
        current_attempt().step("charge", fail, secret)

    seen = set()
    for secret in (MARK, "x"):
        caplog.clear()
        # The worker's code does not have `encrypt` yet. The test itself receives the original exception.
        with app.capture() as tasks, pytest.raises(BaseException, match=secret[:12]):
            PreparedTask(echo, build_echo(OLD, ["secret"]).prepare(secret).task, app._store).enqueue()
            tasks.run_all()
        worker_log.flush()
        own, failure = caplog.records
        assert own.message == f"charging {secret}", "the application's log must not be changed"
        # Sentry and structlog export the local variables.
        exported = traceback.TracebackException(*failure.exc_info, capture_locals=True)
        seen.add((tasks[0].last_error, "".join(exported.format())))
    ((last_error, text),) = seen
    assert last_error.endswith("(in step 'charge')") and OMITTED_TEXT in last_error
    assert all(part in text for part in (*classes, "in echo\n", 'step("charge", fail, secret)'))


def test_marked_value_is_stored_nowhere(tmp_path: Path) -> None:
    public = secrets.token_hex(12)
    log = tmp_path / "worker.log"
    card = payments.Card(number=SecretStr(MARK[:48]), holder=f"{MARK[48:]}\n'é\"")
    with LocalCluster(tmp_path / "peers", free_ports(1)) as cluster:
        cluster.start_joining()
        ports = cluster.peers[0].ports
        address = f"127.0.0.1:{ports.service}"

        # A repeated request is recognized even after a rotation of the keys.
        app = payments.build_app(payments.KEYS, address)
        rotated = payments.build_app(dict(reversed(payments.KEYS.items())), address)
        handles = [one.using(request_id="once").enqueue(public, card) for one in app.functions.values()]
        repeat = rotated.functions[handles[0].namespace].using(request_id="once")
        assert repeat.enqueue(public, card).id == handles[0].id
        with pytest.raises(Conflict):
            repeat.enqueue(public, payments.Card(number=SecretStr("other"), holder=card.holder))

        command = [sys.executable, "-m", "z4sql.app", "tests.app.payments:app", "--log-level=debug"]
        environment = os.environ | {"Z4_ENDPOINT": address, "PYTHONPATH": str(Path(__file__).parents[2])}
        with (
            log.open("w") as output,
            subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=output, stderr=output) as worker,
        ):
            try:
                for handle in handles:
                    with pytest.raises(TaskFailed, match=OMITTED_TEXT):
                        handle.wait(HANG_TIMEOUT_S)
                    assert handle.get().attempts == 3
                    assert handle.get().failures[0].error == (
                        f"ValueError: {OMITTED_TEXT} (in step 'charge {public}')"
                    )

                (tmp_path / "accept").touch()
                for handle in handles:
                    app.client.redrive(handle.namespace, handle.id)
                    assert handle.wait(HANG_TIMEOUT_S) == card.holder[::-1]
            finally:
                worker.terminate()
        wait_for(lambda: is_serving_sql(ports.sql), "the SQL port")

        def query(table: str, condition: str = "") -> str:
            bounds = "namespace LIKE 'shop.%' AND deliver_at > '2000-01-01'"
            statement = f"SELECT * FROM {table} WHERE {bounds} {condition}"
            return httpx.post(
                f"http://{address}/v1/sql", json={"query": statement}, timeout=HANG_TIMEOUT_S
            ).text

        searched = f"AND state = 'done' AND payload_json->>'$.order' = '{public}'"
        wait_for(lambda: handles[-1].id in query("tasks", searched), "the tasks in SQL")
        assert z4t.main(["--endpoint", address, "backup", str(tmp_path / "backup")]) == 0
        assert z4.main(["archive", "--endpoint", address, "--to", str(tmp_path / "archive"), "--once"]) == 0

        failures = [failure for handle in handles for failure in handle.get().failures]
        assert not any(failure.log for failure in failures)
        places = {
            **{table: query(table) for table in ("all_tasks", "task_events", "task_failures", "task_steps")},
            "tracebacks": [failure.traceback for failure in failures],
            "progress": [handle.get().progress for handle in handles],
            "worker log": log.read_text(),
            "backup": zstd.decompress((tmp_path / "backup").read_bytes()),
            "archive": [
                pyarrow.parquet.read_table(path).to_pylist()
                for path in (tmp_path / "archive").rglob("*.parquet")
            ],
        }
    places["files and peer log"] = [
        path.read_bytes() for path in (tmp_path / "peers").rglob("*") if path.is_file()
    ]

    # The public argument shows that each search could find a plaintext. The step and result are reversed.
    found = {
        name: (contains(content, public), contains(content, MARK + MARK[::-1]))
        for name, content in places.items()
    }
    assert found == dict.fromkeys(places, (True, False))
