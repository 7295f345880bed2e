"""Tests that a client receives, byte for byte, the results that were recorded from MySQL."""

from pathlib import Path

import pytest

from tests.sql.corpus import Corpus

pytestmark = pytest.mark.slow

CORPUS = Path(__file__).resolve().parents[1] / "corpus"
REJECTED = frozenset({"q211", "i109", "i199", "q045", "q047"})
"""Queries that z4 may reject. q211 would read all tasks, because the planner cannot yet prove that no ID
has its prefix. The others compare a JSON value from the metadata with a number.
"""


@pytest.mark.parametrize("name", ["mysql_queries.jsonl", "mysql_idioms.jsonl"])
def test_queries_match_recorded_mysql_results(name: str) -> None:
    verdicts = Corpus(CORPUS / name).run()
    assert verdicts
    wrong = {one.id: f"{one.outcome}: {one.sql}: {one.got}" for one in verdicts if one.outcome != "right"}
    assert wrong.keys() <= REJECTED, wrong
