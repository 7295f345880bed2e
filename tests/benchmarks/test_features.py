"""Runs each row of the table of features at its smallest size, and checks that no failure is timed."""

import json
import re
from contextlib import closing

import pytest

from benchmarks.features import calls, section
from benchmarks.features.__main__ import Results, _select_rows, main
from benchmarks.features.table import ROWS, SECTIONS
from benchmarks.features.trial import Peer, Sample, Trial
from benchmarks.support.releases import CURRENT
from z4sql.client import Client

pytestmark = [pytest.mark.system, pytest.mark.expensive]


def test_every_row_passes_its_check_and_is_printed(tmp_path, capfd, monkeypatch):
    # That function requires the library which the make targets preload.
    monkeypatch.setattr("benchmarks.features.__main__.print_environment", lambda: None)

    exit_code = main(["--scale=0", "--seed=1", f"--json={tmp_path / 'samples.json'}"])

    output, errors = capfd.readouterr()
    assert exit_code == 0, errors
    assert len(ROWS) == sum(map(len, SECTIONS.values()))
    assert set(re.findall(r"^\| (.+?) \|", output, re.MULTILINE)) == {"Feature", *ROWS}
    for systems in json.loads((tmp_path / "samples.json").read_text()).values():
        assert min(systems[CURRENT.name][figure][0] for figure in ("client_us", "client_mib", "peer_mib")) > 0


def test_worst_gap_is_printed_first_and_a_failed_row_is_omitted(capsys):
    client_us = {"get": 10, "async get": 30, "key get": 70}
    results = Results(scale=1)
    for name, used_us in client_us.items():
        sizes = section.list_sizes(ROWS[name], 1)
        results.add(name, CURRENT, dict.fromkeys(sizes, Sample(used_us, 10, 0, 0, 0)))
    results.add("JSON GetTask", CURRENT, "a traceback")

    results.print_gaps([ROWS[name] for name in (*client_us, "JSON GetTask")])

    rows = re.findall(r"^\| (.+?) \|.* (\S*) \|$", capsys.readouterr().out, re.MULTILINE)
    assert rows == [("Feature", "Gap"), ("key get", "4.00"), ("async get", "2.00"), ("get", "")]


def test_row_fails_if_its_feature_does_nothing(cluster, tmp_path, monkeypatch):
    peer = Peer(cluster._process.pid, cluster.address, sql_port=0)
    monkeypatch.setattr(Client, "change_tasks", lambda *_, **__: 2)

    with closing(Trial(peer, tmp_path, seed=1, scale=0)) as trial:
        trial.size = 2
        trial.namespace = "unchanged"
        with pytest.raises(AssertionError, match="canceled"):
            calls.cancel_ids(trial)


def test_selection_of_any_row_includes_the_baseline_of_each_selected_row():
    for name in ROWS:
        selected = _select_rows([f"^{re.escape(name)}$"])

        assert {row.baseline for row in selected} - {""} <= {row.name for row in selected}, name
