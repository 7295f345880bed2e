"""Tests with the arguments and results that the previous release has stored."""

import os
import pickle
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.app.round_trips import KEYS, annotate, draw_types
from tests.app.values import snapshot
from tests.system.support.releases import LAST, ROOT, source_of
from z4sql.app import App
from z4sql.client import NewTask

pytestmark = pytest.mark.system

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
