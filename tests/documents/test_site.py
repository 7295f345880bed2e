"""Checks the structure of the documentation and its generated reference, without building the site."""

import re

import pytest

from tests.documents.pages import DOCS, ROOT
from tests.documents.reference_pages import GENERATED_PAGES, render_page
from z4sql.proto.rpcs import Rpc

pytestmark = pytest.mark.system

EXPECTED = {
    "reference/python.md": [
        "#### `AsyncSchedules.set`",
        "- `cron`: ",
        "### `NewTask`",
        "### `TestCluster`",
    ],
    "reference/settings.md": ["## `Z4_SQL_PORT`"],
    "reference/cli.md": [
        "### `z4 server`",
        "#### `z4t task create`",
        "`--peer-id VALUE`",
        "`--token-file FILE`: New file",
    ],
    "reference/rpcs.md": [f"### {rpc.removeprefix('/z4.')}\n" for rpc in Rpc],
    "reference/sql-tables.md": ["## `tasks`", "| `deliver_at` |", "| `due_next` |"],
    "reference/metrics.md": ["| `z4_tasks` | gauge | task_namespace, state |"],
}


@pytest.mark.parametrize("uri", GENERATED_PAGES)
def test_generated_page_is_current(uri: str) -> None:
    page = render_page(uri)
    assert [text for text in EXPECTED[uri] if text not in page] == []
    if (DOCS / uri).read_text(encoding="utf-8") != page:
        pytest.fail(f"docs/{uri} is out of date: run `make reference`", pytrace=False)


def test_python_reference_omits_conversions_of_protobuf_messages() -> None:
    assert re.findall(r"\bpb\.(\w+)", render_page("reference/python.md")) == []


def test_every_page_is_in_the_navigation() -> None:
    navigation = (ROOT / "mkdocs.yml").read_text()
    pages = [page.relative_to(DOCS).as_posix() for page in DOCS.rglob("*.md")]
    assert [page for page in pages if f"- {page}\n" not in navigation] == []


@pytest.mark.parametrize("folder", ["how-to", "reference"])
def test_index_lists_every_page_of_its_folder(folder: str) -> None:
    index = (DOCS / folder / "index.md").read_text()
    pages = {page.name for page in (DOCS / folder).glob("*.md")} - {"index.md"}
    assert set(re.findall(r"\]\(([\w-]+\.md)\)", index)) == pages


def test_every_documentation_path_in_the_repository_exists() -> None:
    folders = ("z4sql", "raftcore", "proto", "deploy", "examples", "clients/typescript/src")
    files = [*ROOT.glob("*.md"), *(file for folder in folders for file in (ROOT / folder).rglob("*"))]
    missing = [
        f"{file.relative_to(ROOT)}: {path}"
        for file in files
        if file.is_file() and file.suffix != ".pyc"
        for path in re.findall(r"\bdocs/[\w/-]+\.md", file.read_text(errors="replace"))
        if not (ROOT / path).is_file()
    ]
    assert missing == []
