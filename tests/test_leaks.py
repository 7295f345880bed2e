"""Tests for the plugin that fails a module if it leaves threads or child processes behind."""

import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.system

pytest_plugins = ["pytester"]

CONFTEST = """
import subprocess, threading
import pytest
import tests.leaks

pytest_plugins = ["tests.leaks"]
tests.leaks.EXIT_TIMEOUT_S = 0

def start_process(name):
    command = ["sh", "-c", "echo; read line", name]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    # Popen can return before the kernel shows the command line, without which the process is not listed.
    process.stdout.readline()
    return process

def start_thread(name, event):
    threading.Thread(target=event.wait, name=name, daemon=True).start()

@pytest.fixture(scope="session")
def shared():
    start_thread("shared", threading.Event())
    return [start_process("shared")]
"""
MODULES = {
    "test_1_thread": """
        def test_leaking(): start_thread("forgotten", threading.Event())
        def test_last(): pass
    """,
    "test_2_process": """
        def test_leaking(): kept.append(start_process("forgotten"))
        def test_last(): pass
    """,
    "test_3_session": """
        def test_first(): pass
        def test_starting(shared): pass
    """,
    "test_4_restart": """
        def test_restarting(shared):
            shared.pop().communicate()
            shared.append(start_process("shared"))
    """,
    "test_5_module": """
        @pytest.fixture(scope="module", autouse=True)
        def server():
            with start_process("server"):
                yield
        def test_serving(): pass
    """,
    "test_6_exiting": """
        def test_exiting():
            tests.leaks.EXIT_TIMEOUT_S = tests.waiting.HANG_TIMEOUT_S
            threading.Timer(0.3, print).start()
    """,
}


@pytest.mark.skipif(sys.platform != "linux", reason="child processes are listed through /proc")
def test_only_modules_that_leak_fail(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1]))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeconftest(CONFTEST)
    prelude = "\n        from conftest import *\n        kept = []"
    pytester.makepyfile(**{name: prelude + source for name, source in MODULES.items()})
    result = pytester.runpytest_subprocess()
    result.assert_outcomes(passed=9, errors=2)
    result.stdout.fnmatch_lines(
        [
            "test_1_thread.py left threads or processes behind*",
            "thread 'forgotten', started by test_1_thread.py::test_leaking (call), is at:",
            "*in wait",
            "test_2_process.py left threads or processes behind*",
            "process *, started by test_2_process.py::test_leaking (call): sh -c echo; read line forgotten",
        ]
    )
