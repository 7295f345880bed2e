"""Tests the arithmetic behind the figures and ratios that the benchmarks print."""

import json
from pathlib import Path

import pytest

from benchmarks.support.report import Report, describe_latencies, rotate


def test_ratio_is_above_one_for_the_better_system_despite_drift(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    report = Report()
    for speed in (1, 10, 2):
        report.record("Load", "fast", {"Tasks per second": 300 * speed, "Latency, ms": 10 / speed})
        report.record("Load", "slow", {"Tasks per second": 100 * speed, "Latency, ms": 20 / speed})
    report.print_summary("slow", "not installed")
    assert "| Ratio: fast / slow | 3.00 (3.00 to 3.00) | 2.00 (2.00 to 2.00) |" in capsys.readouterr().out
    report.save(tmp_path / "samples.json")
    assert json.loads((tmp_path / "samples.json").read_text())["Load"]["slow"]["Latency, ms"] == [20, 2, 10]


def test_loading_a_saved_report_appends_its_passes(tmp_path: Path) -> None:
    saved = Report()
    saved.record("Load", "z4", {"Latency, ms": 2})
    saved.record("Load", "z4", {"Latency, ms": 3})
    saved.save(tmp_path / "samples.json")

    report = Report()
    report.record("Load", "z4", {"Latency, ms": 1})
    report.load(tmp_path / "samples.json")

    assert report.get_samples("Load", "Latency, ms", "z4") == [1, 2, 3]
    with pytest.raises(KeyError, match="no sample of 'Rate'"):
        report.get_samples("Load", "Rate", "z4")


def test_each_pass_starts_with_another_system() -> None:
    assert "".join(rotate("abc", 3)) == "abcbcacab"
    assert "".join(rotate("abcdef", 2)) == "abcdefdefabc"


def test_percentiles_are_in_milliseconds() -> None:
    latencies_s = [number / 1000 for number in reversed(range(100))]
    assert describe_latencies("X", latencies_s, 50, 99) == pytest.approx({"X p50, ms": 50, "X p99, ms": 99})
