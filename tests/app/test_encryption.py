"""Tests that encrypted arguments and results reach only the processes that have the key."""

import asyncio
import json
import os
import secrets
import traceback
from base64 import b64encode
from pathlib import Path
from typing import Any

import httpx
import pyarrow.parquet
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, SecretStr, field_validator

from tests.waiting import wait_for
from z4sql.app import App
from z4sql.backup.format import zstd
from z4sql.cli import z4, z4t
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports, is_serving_sql
from z4sql.client import Conflict, Dead, Snooze, Task, current_attempt
from z4sql.proto import z4_pb2 as pb

pytestmark = pytest.mark.system

OLD, NEW = {"old": os.urandom(32)}, {"new": b64encode(os.urandom(64)).decode()}
MARK = secrets.token_hex(48)
PATIENCE_S = 90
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


def test_marked_value_is_stored_nowhere(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    public = secrets.token_hex(48)
    with LocalCluster(tmp_path / "peers", free_ports(1)) as cluster:
        cluster.start_joining()
        ports = cluster.peers[0].ports
        address = f"127.0.0.1:{ports.service}"

        def build(keys: dict[str, Any]) -> Any:
            app = App("shop", address, encryption_keys=keys)

            @app.task(encrypt=["card", "return"], min_backoff=0.01, max_backoff=0.01)
            def charge(order: str, card: Card) -> str:
                def authorize() -> Card:
                    assert current_attempt().task.attempts == 1
                    return card

                authorized = current_attempt().step(f"authorize {order}", authorize)
                if current_attempt().task.attempts == 1:
                    raise ConnectionError(f"cannot charge {order}")
                return authorized.number.get_secret_value()

            return app, charge.using(request_id="once")

        (app, charge), (_, rotated) = build(OLD | NEW), build(NEW | OLD)
        card = Card(number=SecretStr(MARK), holder=MARK)
        handle = charge.enqueue(public, card)
        assert charge.enqueue(public, card).id == rotated.enqueue(public, card).id == handle.id
        with pytest.raises(Conflict):
            rotated.enqueue(public, Card(number=SecretStr("other"), holder=MARK))

        async def run() -> None:
            worker = asyncio.create_task(app.run_worker())
            try:
                assert await handle.wait_async(PATIENCE_S) == MARK
            finally:
                worker.cancel()
                await asyncio.wait([worker])

        asyncio.run(run())
        assert handle.get().attempts == 2
        wait_for(lambda: is_serving_sql(ports.sql), PATIENCE_S, "the SQL port")

        def query(table: str, condition: str = "") -> str:
            bounds = "namespace = 'shop.charge' AND deliver_at > '2000-01-01'"
            statement = f"SELECT * FROM {table} WHERE {bounds} {condition}"
            return httpx.post(f"http://{address}/v1/sql", json={"query": statement}, timeout=PATIENCE_S).text

        searched = f"AND state = 'done' AND payload_json->>'$.order' = '{public}'"
        wait_for(lambda: handle.id in query("tasks", searched), PATIENCE_S, "the task in SQL")
        assert z4t.main(["--endpoint", address, "backup", str(tmp_path / "backup")]) == 0
        assert z4.main(["archive", "--endpoint", address, "--to", str(tmp_path / "archive"), "--once"]) == 0
        places = {
            "tasks": query("tasks"),
            "events": query("task_events"),
            "steps": query("task_steps"),
            "log": caplog.text,
            "backup": zstd.decompress((tmp_path / "backup").read_bytes()),
            "archive": [
                pyarrow.parquet.read_table(path).to_pylist()
                for path in (tmp_path / "archive").rglob("*.parquet")
            ],
        }
    places["files"] = [path.read_bytes() for path in (tmp_path / "peers").rglob("*") if path.is_file()]
    # The public argument shows that each search could find a plaintext.
    found = {name: (contains(content, public), contains(content, MARK)) for name, content in places.items()}
    assert found == dict.fromkeys(places, (True, False))
