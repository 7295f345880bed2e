"""Checks that docs/verification.md and tests/checklists.md are complete, and cite existing tests."""

import re
from pathlib import Path

import pytest

from tests.documents.named_tests import (
    TESTS,
    VERIFICATION_PAGE,
    find_marked,
    find_target,
    is_run_every_time,
    label_tests,
    names_of,
    remove_labels,
    validate_test_names,
)

pytestmark = pytest.mark.system

DOCS = TESTS.parent / "docs"
TEXT = remove_labels(VERIFICATION_PAGE.read_text())
CHECKLIST_TEXT = (TESTS / "checklists.md").read_text()
MAX_GUARANTEES = 10
KILLS = "system/test_kills.py"
THESIS = "The Raft thesis, rule by rule"
THESIS_SECTIONS = {"3.3", "3.4", "3.5", "3.6", "3.7", "3.8", "3.10", "4.1", "4.2", "4.3", "5.1", "6.4"}
CHECKLISTS = {
    "Checks of the MySQL endpoint": [*range(1, 31)],
    "Checks of the Raft implementation": [*range(1, 121)],
}


def read_section(text: str, heading: str) -> str:
    return text.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]


def read_rows(heading: str) -> list[tuple[str, str, str]]:
    """Return the number, the text and the tests of each numbered row in a section of the checklists."""
    section = read_section(CHECKLIST_TEXT, heading)
    return re.findall(r"^\| (\d[\d.]*) \| (.+?) \| (.+) \|$", section, re.MULTILINE)


def test_guarantees_have_tests_in_the_same_order() -> None:
    text = (DOCS / "concepts/guarantees.md").read_text()
    guarantees = re.findall(r"^### (\d+)\. (.+)$", text, re.MULTILINE)
    assert 0 < len(guarantees) <= MAX_GUARANTEES
    rows = re.findall(r"^\| (\d+)\. (.+?) \| (.+) \|$", read_section(TEXT, "Guarantees"), re.MULTILINE)
    assert [(number, text) for number, text, _ in rows] == guarantees
    for _, _, tests in rows:
        validate_test_names(tests)


@pytest.mark.parametrize(
    ("text", "min_count"), [(TEXT, 50), (CHECKLIST_TEXT, 300)], ids=["verification", "checklists"]
)
def test_every_cited_test_exists(text: str, min_count: int) -> None:
    cited = re.findall(r"`([\w/]+\.(?:py|txt))(?:::(\w+))?`", text)
    assert len(cited) >= min_count
    missing = []
    for file, function in cited:
        path = TESTS / file.removeprefix("tests/")
        if not path.is_file() or (function and function not in names_of(path)):
            missing.append(f"{file}::{function}")
    assert missing == []


def test_every_cited_test_is_labeled_with_its_target() -> None:
    assert VERIFICATION_PAGE.read_text() == label_tests(TEXT), "run `make reference`"
    assert find_target(f"{KILLS}::test_acknowledged_writes_survive_100_rounds_of_random_kills") == "scenarios"


def test_make_test_runs_tests_of_every_package() -> None:
    root = TESTS.parent
    packages = [path.parent for top in ("raftcore", "z4sql") for path in root.glob(f"{top}/*/__init__.py")]
    packages.remove(root / "z4sql/contrib")  # It needs a peer, so `test_end_to_end.py` covers it.
    folders = [TESTS / package.relative_to(root).as_posix().removeprefix("z4sql/") for package in packages]
    assert [
        folder
        for folder in (TESTS / "h2rpc", *filter(Path.is_dir, folders))
        if not any(
            names_of(path) - find_marked(path, "system") - find_marked(path, "slow")
            for path in folder.rglob("test_*.py")
        )
    ] == []


def test_every_guarantee_has_a_test_that_ci_runs() -> None:
    rows = [re.findall(r"`([\w/]+\.(?:py|txt)(?:::\w+)?)`", row) for row in re.findall(r"\n\|.*", TEXT)]
    assert [tests for tests in rows if tests and not any(map(is_run_every_time, tests))] == []


def test_no_other_page_cites_tests() -> None:
    # The Celery reference names tests from Celery's own suite, to explain where z4 differs.
    pages = [page for page in DOCS.rglob("*.md") if page != VERIFICATION_PAGE and page.name != "celery.md"]
    assert len(pages) > 30
    citing = [str(page) for page in pages if re.search(r"::test_|`test_\w+`", page.read_text())]
    assert citing == [], "move the test IDs to docs/verification.md"


@pytest.mark.parametrize("heading", CHECKLISTS)
def test_every_check_has_one_row_with_tests(heading: str) -> None:
    rows = read_rows(heading)
    assert [int(number) for number, _, _ in rows] == CHECKLISTS[heading]
    for number, _, tests in rows:
        assert re.fullmatch(r"`[^`]+`(<br>`[^`]+`)*|Left out: .{30,}", tests), number


@pytest.mark.parametrize("heading", [*CHECKLISTS, THESIS])
def test_no_check_relies_only_on_long_tests_or_the_general_simulation(heading: str) -> None:
    for _, _, tests in read_rows(heading):
        if not tests.startswith("Left out: "):
            validate_test_names(tests)


def test_rules_cover_all_required_sections_of_the_thesis() -> None:
    rows = read_rows(THESIS)
    found = [section for section, _, _ in rows]
    assert {".".join(section.split(".")[:2]) for section in found} >= THESIS_SECTIONS
    assert len({text for _, text, _ in rows}) == len(rows)


def test_long_tests_are_distinguished_from_regular_tests() -> None:
    assert not is_run_every_time(f"{KILLS}::test_leader_becomes_a_follower_after_a_ten_second_suspension")
    assert is_run_every_time(f"{KILLS}::test_acknowledged_writes_survive_3_rounds_of_random_kills")
    assert is_run_every_time("raftcore/golden/read_index.txt")
    with pytest.raises(AssertionError, match="make test"):
        validate_test_names("`raftcore/sim/test_seeds.py::test_every_seed_is_safe_and_converges`")
