"""Tests with the arguments, results and steps that earlier releases have stored."""

import os
import pickle
import subprocess
import sys
from collections.abc import Iterator
from typing import Any
from uuid import uuid4

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.app.round_trips import KEYS, annotate, draw_types
from tests.app.values import snapshot
from tests.app.workers import working
from tests.system.support.releases import LAST, ROOT, source_of
from tests.waiting import HANG_TIMEOUT_S, until
from z4sql.app import App
from z4sql.client import NewTask, current_attempt
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system

NOTED, ENCRYPTED = b'[1]\ntypes:["tuple"]', b"z4enc:1:old:bm9uY2U=:Y2lwaGVy"
"""A value with a note of release 0.5.0, and one that release 0.4.0 has encrypted."""
OLD_SENDER = """
import pickle, sys
from z4sql.app import App
from z4sql.versions import RELEASE

assert RELEASE == sys.argv[1]
while sys.stdin.buffer.peek():
    annotation, value, keys, encrypt = pickle.load(sys.stdin.buffer)
    def echo(value): ...
    echo.__annotations__ = {"value": annotation, "return": annotation}
    function = App("shop", encryption_keys=keys).task(encrypt=encrypt)(echo)
    serializer = function._invoker.serializer
    try:
        payload, result = function.prepare(value).task.payload, serializer.encode_result(value)
        stored = payload, result, serializer.load_result(result)
    except (TypeError, ValueError):
        stored = None
    pickle.dump(stored, sys.stdout.buffer)
    sys.stdout.flush()
"""


@pytest.fixture(scope="module")
def old_sender(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    variables = os.environ | {"PYTHONPATH": f"{source_of(LAST, tmp_path_factory.mktemp('old'))}:{ROOT}"}
    command = [sys.executable, "-P", "-c", OLD_SENDER, LAST]
    with subprocess.Popen(command, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        yield process


@given(data=st.data(), encrypt=st.sampled_from([[], ["value"]]))
def test_value_is_read_and_stored_as_by_the_previous_release(
    old_sender: Any, data: st.DataObject, encrypt: list[str]
) -> None:
    annotation, values = data.draw(draw_types(is_doubtful=True))
    pickle.dump((annotation, value := data.draw(values), KEYS, encrypt), old_sender.stdin)
    old_sender.stdin.flush()
    if stored := pickle.load(old_sender.stdout):
        payload, result, loaded = stored
        echo = annotate(lambda value: None, value=annotation, **{"return": annotation})
        function = App("shop", encryption_keys=KEYS).task(name="echo", encrypt=encrypt)(echo)
        arguments = function._invoker.decode_arguments(NewTask(function.namespace, payload=payload)).args
        assert snapshot([*arguments, function._invoker.serializer.load_result(result)]) == snapshot(
            [loaded] * 2
        )
        assert function._invoker.serializer.encode_result(value) == result


async def test_worker_leaves_a_task_with_an_obsolete_value_intact(cluster: TestCluster) -> None:
    app, client = App(uuid4().hex, cluster.address, encryption_keys={"old": b"o" * 32}), cluster.client

    @app.task(name="run")
    def run(value=None):
        return current_attempt().step("load", lambda: pytest.fail("the step ran again"))

    needed = {}
    with app.client:
        for stored, release in ((NOTED, "0.5.0"), (ENCRYPTED, "0.6.0")):
            finished = run.enqueue()
            with client.consume(run.namespace, limit=1) as deliveries:
                next(iter(deliveries)).ack(stored)
            with pytest.raises(ValueError, match=release):
                await finished.wait_async(HANG_TIMEOUT_S)
            needed[run.enqueue().id] = release
            with client.consume(run.namespace, limit=1) as deliveries:
                (delivery := next(iter(deliveries))).store_step("load", stored.decode())
                delivery.snooze(delay=86_400)
        for task_id in needed:
            client.run_now(run.namespace, task_id)
        inner = b'{"value":{":types":["tuple"],"value":[1]}}'
        for payload, release in (
            (b'{"value":[1],"value:types":["tuple"]}', "0.5.0"),
            (app.keyring.seal(NewTask(run.namespace), inner, ["value"]), "0.5.0"),
            (b'{"value:encrypted":"%s"}' % ENCRYPTED, "0.6.0"),
        ):
            needed[client.create(run.namespace, payload=payload)] = release

        def is_postponed(task_id: str) -> bool:
            events = client.get(run.namespace, task_id).events
            return any(one.cause == "incompatible" and needed[task_id] in one.detail for one in events)

        async with working(app):
            await until(lambda: all(map(is_postponed, needed)))
        assert not any(client.get(run.namespace, task_id).failures for task_id in needed)
