"""A run with a journal can be resumed, runs each test once, and remembers its failures."""

import pytest

from tests.git_history import ROOT

pytestmark = [pytest.mark.system, pytest.mark.expensive]

pytest_plugins = ["pytester"]
TESTS = """
import os, pytest

@pytest.mark.parametrize("name", "abcd")
def test_case(name):
    if name == os.environ["INTERRUPTED"]:
        raise KeyboardInterrupt
    with open("runs", "a") as runs:
        runs.write(name)
    assert name != os.environ["FAILING"]
"""


@pytest.mark.parametrize(
    ("failing", "status"), [("", pytest.ExitCode.OK), ("a", pytest.ExitCode.TESTS_FAILED)]
)
def test_resumed_run_finishes_the_rest_and_keeps_a_failure(pytester, monkeypatch, failing, status):
    pytester.makeini("[pytest]\nasyncio_default_fixture_loop_scope = function")
    pytester.makepyfile(test_sample=TESTS)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("FAILING", failing)
    arguments = ("-p", "tests.journal", "--journal=journal")

    monkeypatch.setenv("INTERRUPTED", "c")
    assert pytester.runpytest_subprocess(*arguments).ret == pytest.ExitCode.INTERRUPTED

    monkeypatch.setenv("INTERRUPTED", "")
    assert pytester.runpytest_subprocess(*arguments, "-n2").ret == status
    assert pytester.runpytest_subprocess(*arguments, "-n2").ret == status
    assert sorted((pytester.path / "runs").read_text()) == ["a", "b", "c", "d"]
