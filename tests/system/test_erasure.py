"""Follows the guide on erasure for a different value in each place, and searches the files of the peer."""

import json
import os
import random
import re
import shlex
import sys
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from string import ascii_lowercase

import grpc
import pytest
from celery import Celery

from tests.cli.runner import run_cli
from tests.documents.pages import DOCS, Page
from tests.server.rpc.plain_calls import call, create
from tests.sql_queries import query
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client import change_reason
from z4sql.proto import z4_pb2 as pb
from z4sql.server.config import without_settings
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]

GUIDE = Page(DOCS / "how-to" / "erase-deleted-data.md")
EXCEPTIONS = {"request_id", "batch", "reason", "limit", "schedule name"}
"""The places that the guide lists under "What you cannot delete"."""
CONTROL = "task of another customer"
WINDOW_BYTES = 8


class Markers(dict):
    """A random value for each place, which is created on first use."""

    def __missing__(self, place):
        self[place] = "".join(random.Random(place).choices(ascii_lowercase, k=4 * WINDOW_BYTES))
        return self[place]


def plant_in_tasks(cluster, channel, markers):
    def run(namespace, *settlements):
        """Create a task, and run an attempt for each mapping from a kind of settlement to its fields."""
        task_id = create(channel, namespace).id
        for settlement in settlements:
            lease = pb.LeaseRequest(namespaces=[namespace], wait_ms=30_000)
            (delivery,) = pb.LeaseResponse.FromString(call(channel, "Queue/Lease", lease)).deliveries
            for kind, fields in settlement.items():
                items = {kind: [{"lease_token": delivery.lease_token, **fields}]}
                call(channel, "Queue/Settle", pb.SettleRequest(namespaces=[namespace], **items))
        return task_id

    def encode(text):
        return json.dumps({"to": text}).encode()

    create(channel, "shop.mail", payload=encode(markers[CONTROL]))
    create(channel, "shop.mail", payload=encode(f"Ana <{markers['part of an argument']}>"))
    create(channel, "shop.mail", payload=encode(markers["large payload"] + " " * 100_000))
    create(channel, "shop.mail", payload=b"\xff" + markers["binary payload"].encode())
    create(channel, "shop.mail", metadata={"user": markers["metadata"]})
    create(channel, "shop.mail", metadata={markers["metadata key"]: ""})
    create(channel, "shop.mail", unique_key=markers["unique_key"], unique_for_ms=10**10)
    for field in ("request_id", "group", "limit_key", "batch", "after_batch"):
        create(channel, "shop.mail", tts_seconds=10**8, **{field: markers[field]})

    dead = {"dead": True, "error": "failed"}
    run("result", {"acks": {"result": encode(markers["result"])}})
    run("large", {"acks": {"result": b"\xff" * 5_000 + markers["large result"].encode()}})
    run("progress", {"extensions": {"progress": markers["progress"]}, "nacks": dead})
    run("step", {"extensions": {"step": markers["step name"]}, "acks": {}})
    run("value", {"extensions": {"step": "a", "step_value": json.dumps(markers["step value"])}, "acks": {}})
    for field in ("error", "traceback", "log"):
        run(field, {"nacks": dead | {field: markers[field]}})

    # Errors with one fingerprint share a failure, so only the task's events have the second one.
    errors = ("first", markers["earlier error"], "last")
    retries = [{"nacks": {"error": error, "fingerprint": "same", "delay_ms": 0}} for error in errors]
    run("retried", *retries, {"acks": {}})

    with change_reason(markers["reason"]):
        cluster.client.cancel("canceled", run("canceled"))


def plant_elsewhere(client, markers):
    daily = timedelta(days=1)
    client.schedules.set("digest", name="a", every=daily, payload=markers["schedule payload"].encode())
    client.schedules.set("digest", name="b", every=daily, metadata={"to": markers["schedule metadata"]})
    client.schedules.set("digest", name=markers["schedule name"], every=daily)
    client.namespaces.set_limit("shop.mail", markers["limit"], max_concurrency=1)
    client.keys.set("user/7", markers["value of a key"])
    client.keys.set(markers["name of a key"], "")


def plant_in_celery(cluster, markers):
    """Return a part of the stored bytes of each place in which Celery compresses or encodes the marker."""
    url = f"z4://{cluster.address}/celery?timeout={HANG_TIMEOUT_S}"
    noise = random.Random(1).randbytes(1_200_000).hex()

    def read_chunk(prefix):
        chunks = [key for key in cluster.client.keys.list() if prefix in key.key]
        return chunks[0].value[1_000 : 1_000 + 4 * WINDOW_BYTES]

    def send(place, padding="", **options):
        app.send_task("welcome", [padding, markers[place]], queue=place, **options)
        (task,) = cluster.client.list(f"celery.{place}", with_payload=True, linearizable=True)
        return json.loads(task.payload).get("body_base64", "").encode()

    with closing(Celery(broker=url, backend=url, set_as_current=False)) as app:
        app.backend.store_result("small", f"sent to {markers['Celery result']}", "SUCCESS")
        app.backend.store_result("large", noise + markers["large Celery result"], "SUCCESS")
        send("chunked", noise[::-1], argsrepr="()")
        return {
            "large Celery result": read_chunk("chunks/celery-task-meta-large"),
            "chunked": read_chunk("chunks/messages"),
            "pickled": send("pickled", serializer="pickle", argsrepr="()")[20:52],
            "compressed": send("compressed", noise[:5_000], compression="zlib")[100:132],
        }


def follow_guide(cluster, value, capsys, monkeypatch):
    def run_z4t(words):
        done = run_cli(*words[:1], "-t", cluster.address, "-o", "json", *words[1:])
        assert done.returncode == 0, done.stderr

    # The command repeats the condition of the query.
    statement = GUIDE.find_block("SELECT namespace, id").code
    condition = statement.partition("WHERE\n")[2].removesuffix(";\n")
    assert condition in GUIDE.find_block("z4t task delete").code
    condition = condition.replace("ana@example.com", value)
    run_z4t(["z4t", "task", "delete", "*", "--yes", "--force", "--where", condition])

    monkeypatch.setattr(sys, "argv", ["find_copies.py", value])
    capsys.readouterr()
    exec(GUIDE.find_block("def matches").code, {})
    for line in capsys.readouterr().out.splitlines():
        run_z4t(shlex.split(line))


def find_places(needles, directory):
    """Return the places of which a file has a part. Compression can divide a value, but not all its parts."""
    contents = []
    # Unlike `Path.rglob`, `os.walk` tolerates directories that the peer deletes in the meantime.
    for parent, _, names in os.walk(directory):
        for name in set(names) - {"log"}:
            with suppress(OSError):
                contents.append(Path(parent, name).read_bytes())

    data = b"\n".join(contents)
    starts = range(0, 4 * WINDOW_BYTES, WINDOW_BYTES)
    return {
        place
        for place, needle in needles.items()
        if any(needle[start : start + WINDOW_BYTES] in data for start in starts)
    }


def wait_for_rewrite(cluster):
    """Wait until the peer reports that it has erased everything that is deleted now."""
    now = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S.%fZ}"

    def is_logged():
        times = re.findall(r'deleted_before\W+([^"\s]+)', (cluster._directory / "log").read_text())
        return max(times, default="") > now

    wait_for(is_logged, "files_rewritten")


def test_guide_erases_a_value_from_every_place(capsys, monkeypatch):
    markers = Markers()
    with TestCluster(rpc_timeout=HANG_TIMEOUT_S) as cluster:
        with grpc.insecure_channel(cluster.address) as channel:
            plant_in_tasks(cluster, channel, markers)
        plant_elsewhere(cluster.client, markers)
        encoded = plant_in_celery(cluster, markers)
        needles = {place: marker.encode() for place, marker in markers.items()} | encoded

        # A restart flushes the stores. Unlike the replication log, their files are compressed.
        cluster.restart()
        assert find_places(needles, cluster._directory / "db") == set(needles)

        monkeypatch.setenv("Z4_ENDPOINT", cluster.address)
        for place in markers.keys() - {CONTROL}:
            follow_guide(cluster, markers[place], capsys, monkeypatch)
        exec(GUIDE.find_block("filler").code, {})
        assert query(cluster.sql_port, "SELECT COUNT(*) FROM all_tasks") == [(1,)]

        environment = without_settings(os.environ) | {"Z4_REWRITE_INTERVAL": "1s"}
        monkeypatch.setattr("z4sql.testing.cluster.without_settings", lambda _: environment)
        cluster.restart()
        # The SQL process now has its own copy of the old files.
        query(cluster.sql_port, "SELECT COUNT(*) FROM all_tasks")
        wait_for_rewrite(cluster)
        assert find_places(needles, cluster._directory) == {CONTROL, *EXCEPTIONS}

        cluster.clock.advance(days=91)
        wait_for(lambda: find_places(needles, cluster._directory) == {CONTROL}, "the exceptions to expire")
