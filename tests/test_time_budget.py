"""A long run stops after its duration, reports what it covered, and can be continued."""

import re
from pathlib import Path

import pytest

pytestmark = [pytest.mark.system, pytest.mark.expensive]

pytest_plugins = ["pytester"]
TESTS = """
import pytest
from tests.samples import more_seeds

@pytest.mark.parametrize("seed", more_seeds(3))
def test_many(seed):
    pass

@pytest.mark.long
def test_failing():
    raise AssertionError
"""
PROPERTY = """
from hypothesis import Phase, given, settings, strategies

@settings(phases=[Phase.generate], derandomize=False, deadline=None)
@given(strategies.binary(min_size=16))
def test_property(value):
    print("example", value.hex())
    assert len(set(value)) < 8
"""
NUMBERS = """
import limits
import tests.conftest
from hypothesis import given, strategies

@given(strategies.lists(strategies.integers(), min_size=10))
def test_property(numbers):
    print("example", numbers)
"""


@pytest.fixture(autouse=True)
def project(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> None:
    pytester.makeini("[pytest]\nmarkers = long\nasyncio_default_fixture_loop_scope = function")
    pytester.makepyfile(test_sample=TESTS)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1]))
    monkeypatch.setenv("Z4_SEED", "70")


def run(pytester: pytest.Pytester, *arguments: str) -> str:
    return pytester.runpytest_subprocess("-v", "-p", "tests.time_budget", *arguments).stdout.str()


def test_continued_runs_start_each_test_once_and_then_offer_new_seeds(pytester: pytest.Pytester) -> None:
    started, position = [], ["0"]
    while position:
        output = run(pytester, "--time-limit=0", f"--start={position[0]}")
        started.append(re.findall(r"::(\S+) (?:PASSED|FAILED)", output))
        position = re.findall(r"continue with: make test-long SEED=70 START=(\d+)", output)
    assert started == [["test_many[1070]"], ["test_failing"], ["test_many[1071]"], ["test_many[1072]"]]
    assert "continue with new seeds: make test-long SEED=1000070" in output


def test_parallel_run_reports_its_coverage_and_how_to_replay_a_failure(pytester: pytest.Pytester) -> None:
    output = run(pytester, "--time-limit=1h", "-n2")
    assert "seed 70: ran 4 of 4 tests" in output
    assert re.search(r"replay: Z4_SEED=70 \S+ pytest test_sample.py::test_failing", output)


def test_parallel_run_stops_at_the_deadline(pytester: pytest.Pytester) -> None:
    output = run(pytester, "--time-limit=0", "-n2")
    assert "seed 70: ran 2 of 4 tests" in output
    assert "continue with: make test-long SEED=70 START=1" in output


def test_replay_generates_the_same_hypothesis_examples(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(test_sample=PROPERTY)
    search = run(pytester, "--time-limit=1h")
    (arguments,) = re.findall(r"replay: .* pytest (.*)", search)
    replay = pytester.runpytest_subprocess(*arguments.split()).stdout.str()
    examples = [re.findall(r"^example (.+)", output, re.MULTILINE) for output in (search, replay)]
    assert examples[0] and examples[0] == examples[1]


def test_examples_do_not_depend_on_the_imported_modules(pytester: pytest.Pytester) -> None:
    """A replay imports fewer modules than the search, and a fix changes their constants."""
    examples = []
    for start in (1_000, 2_000):
        pytester.makepyfile(limits=f"LIMITS = {[*range(start, start + 100)]}", test_sample=NUMBERS)
        output = run(pytester, "--time-limit=1h", "-s")
        examples.append(re.findall(r"^example (.+)", output, re.MULTILINE))
    assert examples[0] and examples[0] == examples[1]
