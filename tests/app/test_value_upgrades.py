"""Tests with the arguments, results and steps that earlier releases have stored."""

from uuid import uuid4

import pytest

from tests.app.test_deploys import working
from tests.waiting import HANG_TIMEOUT_S, until
from z4sql.app import App
from z4sql.client import NewTask, current_attempt
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system

NOTED, ENCRYPTED = b'[1]\ntypes:["tuple"]', b"z4enc:1:old:bm9uY2U=:Y2lwaGVy"
"""A value with a note of release 0.5.0, and one that release 0.4.0 has encrypted."""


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
