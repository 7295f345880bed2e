"""Tests for the summary of skipped tests that pytest prints.

The summary counts skips by reason. When run as root, it also lists the skipped tests that require root.
"""

import os
from pathlib import Path

import pytest

pytest_plugins = ["pytester"]
CONFTEST = Path(__file__).with_name("conftest.py")
SKIPPING = """
import pytest

@pytest.mark.root
@pytest.mark.parametrize("number", range(3))
def test_for_root(number):
    pytest.skip("strace is not installed")

def test_for_all():
    pytest.skip("no shell")
"""


@pytest.mark.parametrize("user", [0, 1000])
def test_summary_counts_skips_by_reason_and_lists_skipped_root_tests(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch, user: int
) -> None:
    pytester.makeini("[pytest]\nmarkers = root\nasyncio_default_fixture_loop_scope = function")
    pytester.makeconftest(CONFTEST.read_text())
    pytester.makepyfile(SKIPPING, test_whole_module="import pytest\npytest.importorskip('no_such_module')")
    monkeypatch.setattr(os, "geteuid", lambda: user)
    result = pytester.runpytest_inprocess()
    result.stdout.re_match_lines(
        [
            r"=+ 5 skipped, by reason =+",
            r" +3 strace is not installed",
            r" +1 could not import",
            r" +1 no shell",
        ]
    )
    named = [line for line in result.outlines if "test_for_root[" in line and "strace" in line]
    assert len(named) == (3 if user == 0 else 0)
