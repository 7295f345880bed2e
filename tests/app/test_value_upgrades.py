"""Exchanges arguments, results, steps and progress with the real workers and producers of release 0.4.0."""

import json
import math
import os
import pickle
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPMethod, HTTPStatus
from pathlib import Path
from typing import Any

import pytest

from tests.app import upgraded_shop
from tests.app.upgraded_shop import NOTED, OLD, PLAIN
from tests.app.values import snapshot
from tests.system.releases import ROOT, source_of
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client.serialization.serializer import Serializer
from z4sql.proto.fields import INCOMPATIBLE_PREFIX
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system


def test_releases_exchange_values_exactly_or_not_at_all(cluster: TestCluster, tmp_path: Path) -> None:
    old, (app, echo, resume) = source_of("0.4.0", tmp_path), upgraded_shop.build(cluster.address)

    def configure(source: Path) -> dict[str, Any]:
        variables = {"PYTHONPATH": f"{source}:{Path(__file__).parent}", "Z4_ENDPOINT": cluster.address}
        return {"env": os.environ | variables, "cwd": tmp_path}

    def run_old_producer(*arguments: str) -> Any:
        command = [sys.executable, "-m", "upgraded_shop", *arguments]
        return json.loads(subprocess.check_output(command, **configure(old)))

    @contextmanager
    def run_worker(source: Path) -> Iterator[None]:
        with subprocess.Popen(
            [sys.executable, "-m", "z4sql.app", "upgraded_shop:app"], **configure(source)
        ) as worker:
            try:
                yield
            finally:
                worker.terminate()

    def start_sleeps(indexes: range) -> list[Any]:
        handles = [resume.enqueue(index) for index in indexes]
        wait_for(lambda: all(handle.get().last_step == "pause" for handle in handles), "the tasks sleep")
        return handles

    def wake(handles: list[Any]) -> None:
        for handle in handles:
            app.client.run_now(handle.namespace, handle.id)

    def is_postponed(handle: Any) -> bool:
        return any(INCOMPATIBLE_PREFIX in event.detail for event in handle.get().events)

    with run_worker(ROOT):
        new_steps = start_sleeps(range(len(OLD), len(OLD + NOTED)))
        (plain_step,) = start_sleeps(range(1))
    with run_worker(old):
        wake([*new_steps, plain_step])
        plain, noted = echo.enqueue(*PLAIN), [echo.enqueue(value) for value in NOTED]
        wait_for(lambda: all(map(is_postponed, new_steps + noted)), "the old worker postpones the tasks")
        assert plain.wait(HANG_TIMEOUT_S) == PLAIN[0]
        assert plain_step.wait(HANG_TIMEOUT_S) == repr(PLAIN[0]) + '{"index": 0}'
        old_steps = start_sleeps(range(len(OLD)))
        old_results = [echo.get_handle(one).wait(HANG_TIMEOUT_S) for one in run_old_producer("enqueue")]
        assert all(handle.get().state != "done" for handle in new_steps + noted)
    old_arguments = list(map(echo.get_handle, run_old_producer("enqueue")))
    with run_worker(ROOT):
        wake(old_steps)
        results = [handle.wait(HANG_TIMEOUT_S) for handle in old_arguments + noted]
        assert snapshot(old_results + results) == snapshot(OLD + OLD + NOTED)
        for index, (handle, value) in enumerate(zip(old_steps + new_steps, OLD + NOTED, strict=True)):
            expected = repr(value) + json.dumps({"index": index})
            assert handle.wait(HANG_TIMEOUT_S).replace("TzInfo(0)", "datetime.timezone.utc") == expected
    outcomes = run_old_producer("wait", *(handle.id for handle in (old_arguments[0], *noted)))
    assert outcomes == [repr(PLAIN[0])] + ["rejected"] * len(NOTED)


OLD_READER = """
import pickle, sys
sys.modules["pydantic"] = None
from z4sql.client.serialization import Serializer

def echo(value): ...

for annotation, payload, step in pickle.load(sys.stdin.buffer):
    echo.__annotations__ = {"value": annotation, "return": annotation}
    for read, data in (Serializer(echo).decode_arguments, payload), (Serializer(echo).load_result, step):
        try:
            print(annotation, read(data))
        except (TypeError, ValueError):
            print("rejected")
"""


def test_old_worker_without_pydantic_rejects_what_it_would_pass_as_json(tmp_path: Path) -> None:
    def echo(value: Any) -> None: ...

    stored = []
    for annotation, value in [
        (tuple[int, str], (1, "a")),
        (dict[str, list[tuple[int, ...]]], {"a": [(1,)]}),
        (HTTPMethod, HTTPMethod.GET),
        (HTTPStatus | None, HTTPStatus.OK),
        (dict[HTTPMethod, int], {HTTPMethod.GET: 1}),
        (Counter[str], Counter("a")),
        (float, math.inf),
    ]:
        echo.__annotations__ = {"value": annotation, "return": annotation}
        new = Serializer(echo)
        stored.append(
            (annotation, new.encode_arguments((value,), {}), new.encode_result(value, is_step=True))
        )
    output = subprocess.check_output(
        [sys.executable, "-c", OLD_READER], input=pickle.dumps(stored), cwd=source_of("0.4.0", tmp_path)
    )
    assert output.decode().splitlines() == ["rejected"] * 2 * len(stored)
