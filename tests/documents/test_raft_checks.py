"""Checks that docs/raft-checks.md has every numbered check and cites only existing tests.

No row may rely solely on long-running tests or on the general randomized simulation.
"""

from __future__ import annotations

import re

import pytest

from tests.documents.named_tests import TESTS, is_run_every_time, require_shown

pytestmark = pytest.mark.fast

TABLE = TESTS.parent / "docs" / "raft-checks.md"
ROW = re.compile(r"^\| (\d+) \| (.+?) \| (.+) \|$", re.MULTILINE)
ROWS = [(int(number), text, shown) for number, text, shown in ROW.findall(TABLE.read_text())]
COUNT = 120
KILLS = "system/test_kills.py"


def test_every_check_has_one_row() -> None:
    assert [number for number, _, _ in ROWS] == list(range(1, COUNT + 1))


@pytest.mark.parametrize("row", ROWS, ids=lambda row: str(row[0]))
def test_every_named_test_exists(row: tuple[int, str, str]) -> None:
    _, _, shown = row
    if shown.startswith("Left out: "):
        assert len(shown) > 40, "a reason is given"
    else:
        require_shown(shown)


def test_long_tests_are_distinguished_from_regular_tests() -> None:
    assert not is_run_every_time(f"{KILLS}::test_leader_becomes_a_follower_after_a_ten_second_suspension")
    assert is_run_every_time(f"{KILLS}::test_acknowledged_writes_survive_3_rounds_of_random_kills")
    assert is_run_every_time("raftcore/golden/read_index.txt")
    with pytest.raises(AssertionError, match="make test"):
        require_shown("`raftcore/sim/test_seeds.py::test_every_seed_is_safe_and_converges`")
