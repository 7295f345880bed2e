"""Tests a rolling deploy of encrypted tasks in both directions, with the code of release 0.4.0."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.app.test_deploys import working
from tests.system.releases import source_of
from tests.waiting import HANG_TIMEOUT_S, until
from z4sql.client import Task
from z4sql.proto.fields import INCOMPATIBLE_PREFIX
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system

APPLICATION = """
from z4sql.app import App
from z4sql.client import current_attempt

def charge(order: str, card: str) -> str:
    token = current_attempt().step("token", str.upper, card)
    if order == "slow":
        current_attempt().sleep("pause", 86_400)
    return f"{order} {token}"

app = App("upgrade", ADDRESS, encryption_keys={"old": b"o" * 32})
functions = [
    app.task(name=name, encrypt=names)(charge)
    for name, names in {"both": ["card", "return"], "card": ["card"], "result": ["return"]}.items()
]
"""
OLD_RELEASE = """
import asyncio
for function in functions:
    for order in ("fast", "slow"):
        print(function.using(unique_key=order, unique_for=86_400).enqueue(order, "visa").id, flush=True)
    print(function.using(delay=86_400).enqueue("later", "visa").id, flush=True)
asyncio.run(app.run_worker())
"""


@contextmanager
def run_old_release(code: str, directory: Path) -> Iterator[Iterator[str]]:
    """Run `code` with release 0.4.0, and yield the lines that it prints."""
    environment = os.environ | {"PYTHONPATH": str(source_of("0.4.0", directory))}
    with subprocess.Popen(
        [sys.executable, "-P", "-c", code], env=environment, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            yield map(str.strip, process.stdout)
        finally:
            process.kill()


def is_postponed(task: Task) -> bool:
    return any(event.detail.startswith(INCOMPATIBLE_PREFIX) for event in task.events)


async def test_each_release_runs_or_postpones_the_tasks_of_the_other(
    cluster: TestCluster, tmp_path: Path
) -> None:
    code, module = APPLICATION.replace("ADDRESS", repr(cluster.address)), dict[str, Any]()
    exec(code, module)  # noqa: S102 - both releases run the same code
    app, functions, client = module["app"], module["functions"], cluster.client
    with app.client:
        with run_old_release(code + OLD_RELEASE, tmp_path) as ids:
            old = [function.get_handle(next(ids)) for function in functions for _ in range(3)]
            fast, slow, later = old[::3], old[1::3], old[2::3]
            new = [function.enqueue("new", "visa") for function in functions]
            await until(lambda: all(is_postponed(handle.get()) for handle in new))
            assert not any(handle.get().steps or handle.get().failures for handle in new)
            assert [handle.wait(HANG_TIMEOUT_S) for handle in fast] == ["fast VISA"] * 3
            await until(lambda: all(handle.get().last_step == "pause" for handle in slow))
        assert all(handle.get().steps[0].value.startswith("z4enc:1:") for handle in slow)
        repeated = [function.using(unique_key="fast").enqueue("fast", "visa") for function in functions]
        assert [await handle.wait_async() for handle in repeated] == ["fast VISA"] * 3

        # A user without the key cannot use the old values in a sealed task.
        donor = fast[0].get()
        victim = functions[0].using(priority=9).enqueue("slow", "amex")
        with client.consume(victim.namespace, limit=1) as deliveries:
            next(iter(deliveries)).ack(donor.result)
        for handle in (victim, functions[0].get_handle(victim.id)):
            with pytest.raises(ValueError, match="not encrypted for this task"):
                handle.wait()
        victim = functions[0].using(priority=9).enqueue("slow", "amex")
        with client.consume(victim.namespace, limit=1) as deliveries:
            (delivery := next(iter(deliveries))).store_step("token", donor.steps[0].value)
            delivery.release()

        for handle in (*slow, *later):
            client.run_now(handle.namespace, handle.id)
        async with working(app):
            results = [await handle.wait_async(HANG_TIMEOUT_S) for handle in (*slow, *later, *new)]
            await until(lambda: is_postponed(victim.get()))
        assert results == [f"{order} VISA" for order in ("slow", "later", "new") for _ in functions]
        assert not any("z4enc:1:" in repr((handle.get().result, handle.get().steps)) for handle in later)
