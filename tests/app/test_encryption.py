"""Tests that encrypted arguments and results reach only the processes that have the key."""

import json
import logging
import os
import re
import secrets
import subprocess
import sys
import traceback
from base64 import b64encode
from datetime import date
from enum import Enum
from pathlib import Path
from typing import Any

import httpx
import pyarrow.parquet
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, SecretStr, TypeAdapter, field_validator

from tests.app import payments
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.app import App
from z4sql.backup.format import zstd
from z4sql.cli import z4, z4t
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports, is_serving_sql
from z4sql.client import Conflict, Dead, Snooze, Task, TaskFailed, current_attempt
from z4sql.client.worker_log import log as worker_log
from z4sql.client.workers.redaction import Redactor
from z4sql.proto import z4_pb2 as pb

pytestmark = pytest.mark.system

OLD, NEW = {"old": os.urandom(32)}, {"new": b64encode(os.urandom(64)).decode()}
MARK = secrets.token_hex(48)
JSON = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.text()
    | st.sampled_from(["z4enc:1:old:a:b", ':encrypted"']),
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
    return Task.from_message(pb.Task(namespace=task.namespace, payload=task.payload))


@given(secret=JSON, public=JSON, before=st.booleans(), after=st.booleans())
def test_values_survive_a_deploy_that_rotates_keys_renames_or_changes_encrypt(
    secret: Any, public: Any, before: bool, after: bool
) -> None:
    producer = build_echo(OLD | NEW, ["secret", "return"] * before)
    worker = build_echo(NEW | OLD, ["secret", "return"] * after, name="renamed", aliases=["echo"])
    task = producer.prepare(secret, public).task
    assert json.loads(task.payload)["public"] == public
    assert ("secret" in json.loads(task.payload)) != before
    result = worker.handle(deliver(task))
    assert result.startswith(b"z4enc:1:new:") == after
    assert producer.decode_result(task.namespace, result) == [secret, public]


def test_task_is_postponed_unless_the_worker_can_decrypt_and_encrypt() -> None:
    task = build_echo(OLD, ["secret"]).prepare(MARK).task
    ciphertext = json.loads(task.payload)["secret:encrypted"]
    moved = pb.Task(namespace=task.namespace, payload=json.dumps({"public:encrypted": ciphertext}).encode())
    for keys, delivered, problem in (
        (NEW, task, "add the key 'old'"),
        ({}, task, "add the key 'old'"),
        ({"old": os.urandom(32)}, task, "differs from the one"),
        (OLD, moved, "copied from another argument"),
        (OLD, pb.Task(namespace="shop.other", payload=task.payload), "or namespace"),
        ({}, pb.Task(payload=b'{"secret": 1}'), "without a key"),
    ):
        with pytest.raises(Snooze, match=problem):
            build_echo(keys, ["secret", "return"]).handle(deliver(delivered))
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
        charge.handle(deliver(build_echo(OLD, ["secret"]).prepare(value).task))

    for call, value, kind in (
        (charge.prepare, MARK, TypeError),
        (charge.prepare, {"number": MARK, "holder": f"bad {MARK}"}, TypeError),
        (run, {"number": "1", "holder": f"bad {MARK}"}, Snooze),
        (run, {"number": "1", "holder": "a", MARK: 1}, Snooze),
        (run, {"number": "1", "holder": MARK}, Dead),
    ):
        with pytest.raises(kind, match="because the value is encrypted") as raised:
            call(value)
        assert MARK not in "".join(traceback.format_exception(raised.value))


def contains(content: object, value: str) -> bool:
    """Return True if `content` has a part of `value`, because RocksDB's compression may split the whole."""
    text = str(content)
    return any(value[start : start + 12] in text for start in range(0, len(value), 12))


@given(value=st.text(min_size=4, max_size=60) | st.integers(min_value=1000) | st.floats(1000, 1e9))
def test_quoted_value_is_redacted_in_every_form(value: str | float) -> None:
    redactor = Redactor()
    redactor.add({"field": [value, True, None, "abc"], "ada@example.com": 7})
    for quote in (str, repr, ascii, json.dumps, lambda _: repr(str(value).encode())):
        assert re.fullmatch(r"""b?['"]?\*\*\*['"]?""", redactor.redact(quote(value)))
    assert redactor.redact("\0 ada@example.com") == "\0 ***" or isinstance(value, str)


@pytest.mark.parametrize(
    ("value", "quoted"),
    [
        (SecretStr("s3cret"), "s3cret"),
        (b"s3cret", "s3cret"),
        (b"\xff\xfe\0\1", r"\xff\xfe\x00\x01"),
        ({"s3cret"}, "s3cret"),
        (Enum("Illness", {"A": "asthma"}).A, "asthma"),
        ([Card(number="4111", holder="Marie")], "4111Marie"),
        (date(1984, 3, 7), "1984, 3, 7"),
        (date(1984, 3, 7), "1984-03-07"),
    ],
)
def test_secret_of_any_type_is_redacted(value: object, quoted: str) -> None:
    redactor, cycle = Redactor(), [value]
    cycle.append(cycle)
    redactor.add(cycle)
    assert redactor.redact(f"holder {quoted}") == "holder ***"


@pytest.mark.parametrize("arguments", [(), ("from an old producer",)], ids=["default", "plaintext"])
def test_argument_is_redacted_although_it_did_not_arrive_encrypted(arguments: tuple[str, ...]) -> None:
    def charge(card: str = MARK) -> None:
        raise ValueError(card)

    function = (app := App("shop", encryption_keys=OLD)).task(encrypt=["card"])(charge)
    task = App("shop").task(charge).prepare(*arguments).task
    with app.capture() as tasks, pytest.raises(ValueError):
        app.store.create(function, task)
        tasks[0].run()
    assert tasks[0].last_error == "ValueError: ***"


def test_failure_reveals_no_encrypted_value_to_log_handlers(caplog: pytest.LogCaptureFixture) -> None:
    log = logging.getLogger("shop")

    @(app := App("shop", encryption_keys=OLD)).task(name="echo")
    def echo(secret: Any, public: Any = None) -> None:
        log.warning("%s has %d", secret["holder"], secret["pin"], extra={"card": secret, "order": public})
        log.warning({"event": "charging", "holder": secret["holder"]})
        log.warning("%d", secret["holder"])
        log.warning("field holder of %s", public)
        current_attempt().step("token", str, secret["holder"])
        TypeAdapter(int).validate_python(secret["holder"])

    # The worker's code does not have `encrypt` yet, and pydantic quotes only the ends of a long value.
    task = build_echo(OLD, ["secret"]).prepare({"holder": MARK, "pin": 98765}, "order 7").task
    with app.capture() as tasks, pytest.raises(ValueError, match=MARK[:12]):
        app.store.create(echo, task)
        tasks.run_all()
    worker_log.flush()
    first, second, _, public, failure = caplog.records
    assert (first.message, first.card, first.order) == (
        "*** has ***",
        {"holder": "***", "pin": "***"},
        "order 7",
    )
    assert (second.msg, public.args) == ({"event": "charging", "holder": "***"}, ("order 7",))
    assert "input_value='***...***'" in tasks[0].last_error and "in echo\n" in failure.exc_text
    assert not contains([caplog.text, str(failure.exc_info[1]), tasks[0].steps, tasks[0].last_error], MARK)


def test_marked_value_is_stored_nowhere(tmp_path: Path) -> None:
    public, log = secrets.token_hex(12), tmp_path / "worker.log"
    card = payments.Card(number=SecretStr(MARK[:48]), holder=f"{MARK[48:]}\n'é\"")
    with LocalCluster(tmp_path / "peers", free_ports(1)) as cluster:
        cluster.start_joining()
        ports = cluster.peers[0].ports
        address = f"127.0.0.1:{ports.service}"
        app = payments.build_app(payments.KEYS, address)
        rotated = payments.build_app(dict(reversed(payments.KEYS.items())), address)
        handles = [one.using(request_id="once").enqueue(public, card) for one in app.functions.values()]
        repeat = rotated.functions[handles[0].namespace].using(request_id="once")
        assert repeat.enqueue(public, card).id == handles[0].id
        with pytest.raises(Conflict):
            repeat.enqueue(public, payments.Card(number=SecretStr("other"), holder=card.holder))

        command = [sys.executable, "-m", "z4sql.app", "tests.app.payments:app", "--log-level=debug"]
        environment = os.environ | {"Z4_ENDPOINT": address, "PYTHONPATH": str(Path(__file__).parents[2])}
        errors = []
        with (
            log.open("w") as output,
            subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=output, stderr=output) as worker,
        ):
            try:
                for handle in handles:
                    with pytest.raises(TaskFailed) as raised:
                        handle.wait(HANG_TIMEOUT_S)
                    errors.append(str(raised.value))
                    assert handle.get().attempts == 3
                    assert handle.get().failures[0].error == (
                        f"ValueError: declined {public} *** '***' \"***\" (in step 'charge')"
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
        places = {
            **{table: query(table) for table in ("tasks", "task_events", "task_failures", "task_steps")},
            "errors": errors,
            "tracebacks": [failure.traceback for failure in failures],
            "stored logs": [failure.log for failure in failures],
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
