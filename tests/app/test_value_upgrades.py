"""Exchanges arguments, results and steps with the real workers and producers of releases 0.5.0 and 0.4.0."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.app.upgraded_shop import PLAIN, TAGGED, VALUES, build_app, describe, enqueue_calls
from tests.proto.test_fields import cluster, query  # noqa: F401 - a fixture
from tests.system.releases import ROOT, source_of
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.proto.fields import INCOMPATIBLE_PREFIX
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system

SETTLED = "Declined(total=Decimal('1'))"


class Shop:
    """Runs the application's processes with any release."""

    def __init__(self, peer: TestCluster, directory: Path) -> None:
        self.app, self._directory = build_app(peer.address), directory
        self._variables = os.environ | {"Z4_ENDPOINT": peer.address}

    def _configure(self, release: str) -> dict[str, Any]:
        source = source_of(release, self._directory) if release else ROOT
        variables = self._variables | {"PYTHONPATH": f"{source}:{Path(__file__).parent}"}
        return {"env": variables, "cwd": self._directory}

    def run_producer(self, release: str, *arguments: str) -> Any:
        command = [sys.executable, "-m", "upgraded_shop", *arguments]
        return json.loads(subprocess.check_output(command, **self._configure(release)))

    @contextmanager
    def run_worker(self, release: str = "") -> Iterator[None]:
        command = [sys.executable, "-m", "z4sql.app", "upgraded_shop:app"]
        with subprocess.Popen(command, **self._configure(release)) as worker:
            try:
                yield
            finally:
                worker.terminate()

    def start_sleeps(self) -> list[Any]:
        handles = [self.app.functions["shop.resume"].enqueue(index) for index in range(len(VALUES))]
        wait_for(lambda: all(handle.get().last_step == "pause" for handle in handles), "the tasks sleep")
        return handles

    def wake(self, handles: list[Any]) -> None:
        for handle in handles:
            self.app.client.run_now(handle.namespace, handle.id)


@pytest.fixture
def shop(cluster: TestCluster, tmp_path: Path) -> Iterator[Shop]:  # noqa: F811
    created = Shop(cluster, tmp_path)
    with created.app.client:
        yield created


def wait_until_postponed(handles: list[Any], reason: str = "") -> None:
    def is_postponed(handle: Any) -> bool:
        details = (event.detail for event in handle.get().events)
        return any(detail.startswith(INCOMPATIBLE_PREFIX) and reason in detail for detail in details)

    wait_for(lambda: all(map(is_postponed, handles)), "the worker postpones the tasks")


def read(handles: list[Any]) -> list[str]:
    results = (handle.wait(HANG_TIMEOUT_S) for handle in handles)
    return [result if isinstance(result, str) else describe(result) for result in results]


def test_old_values_run_unchanged_or_are_listed_and_left_for_an_old_worker(
    cluster: TestCluster,  # noqa: F811
    shop: Shop,
) -> None:
    functions = shop.app.functions
    with shop.run_worker("0.5.0"):
        failure, steps = functions["shop.recover"].enqueue(), shop.start_sleeps()
        wait_for(lambda: failure.get().last_step == "pause", "the task sleeps")
    calls = {
        kind: [functions[namespace].get_handle(task_id) for namespace, task_id in tasks]
        for kind, tasks in shop.run_producer("0.5.0", "enqueue").items()
    }
    oldest = list(map(functions["shop.echo"].get_handle, shop.run_producer("0.4.0", "enqueue plain")))
    unreadable = [*calls["tagged"], *steps[len(PLAIN) :], failure]

    statement = re.findall(r"```sql\n([^`]*?z4failed.*?)```", (ROOT / "CHANGELOG.md").read_text(), re.DOTALL)
    listed = {row["id"]: row["needs_0_5_0"] for row in query(cluster, statement[0].replace("%", "%%"))}
    encrypted = calls["hidden plain"] + calls["hidden tagged"]
    assert listed == {one.id: "yes" for one in unreadable} | {one.id: "possibly" for one in encrypted}

    with shop.run_worker():
        shop.wake([*steps, failure])
        assert read(calls["plain"] + oldest + steps[: len(PLAIN)]) == list(map(describe, PLAIN)) * 3
        assert read(calls["hidden plain"] + calls["enum"]) == [describe(PLAIN[0]), "<HTTPStatus.OK: 200>"]
        wait_until_postponed(unreadable + calls["hidden tagged"], "0.5.0")
    with shop.run_worker("0.5.0"):
        expected = [SETTLED, *map(describe, TAGGED), "recovered"]
        assert read(unreadable[len(TAGGED) :]) == expected
        for handle in calls["tagged"][: len(TAGGED)] + calls["hidden tagged"]:
            with pytest.raises(ValueError, match="only 0.5.0 can read"):
                handle.wait(HANG_TIMEOUT_S)
    ids = [handle.id for handle in calls["plain"] + calls["tagged"][: len(TAGGED)]]
    assert shop.run_producer("0.5.0", "wait", *ids) == list(map(describe, VALUES))


def test_old_release_runs_new_values_unchanged_or_not_at_all(
    cluster: TestCluster,  # noqa: F811
    shop: Shop,
) -> None:
    with shop.run_worker():
        steps = shop.start_sleeps()
    calls = enqueue_calls(shop.app)
    tagged = calls["tagged"] + calls["hidden tagged"] + steps[len(PLAIN) :]
    with shop.run_worker("0.5.0"):
        shop.wake(steps)
        assert read(calls["plain"] + steps[: len(PLAIN)]) == list(map(describe, PLAIN)) * 2
        assert read(calls["hidden plain"] + calls["enum"]) == [describe(PLAIN[0]), "<HTTPStatus.OK: 200>"]
        wait_until_postponed(tagged)
    with shop.run_worker():
        expected = list(map(describe, TAGGED))
        assert read(tagged) == [*expected, SETTLED, expected[0], *expected]
    ids = [handle.id for handle in calls["plain"] + calls["tagged"][: len(TAGGED)]]
    assert shop.run_producer("0.5.0", "wait", *ids) == [*map(describe, PLAIN), *["rejected"] * len(TAGGED)]

    tasks = "namespace LIKE 'shop.%%' AND deliver_at > '2000-01-01'"
    for table, column, key, handles in (
        ("tasks", "result_json", "id", calls["plain"] + tagged[:2] + calls["hidden plain"]),
        ("task_steps", "value_json", "task_id", steps),
    ):
        total = f"SELECT SUM({column}->>'$.order.number') AS total FROM {table} WHERE {tasks} AND {key} IN %s"
        assert query(cluster, total, [handle.id for handle in handles]) == [{"total": len(VALUES)}]
