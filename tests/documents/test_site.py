"""Checks the structure of the documentation and its generated reference, without building the site."""

from __future__ import annotations

import re

import pytest

from tests.documents.reference_pages import GENERATED_PAGES, ROOT, STUB_NOTE, render_page
from z4sql.proto.rpcs import Rpc

DOCS = ROOT / "docs"
EXPECTED = {
    "reference/python.md": ["::: z4sql.client.Worker", "::: z4sql.testing.TestCluster"],
    "reference/cli.md": ["### `z4 server`", "#### `z4t task create`", "`--peer-id VALUE`"],
    "reference/rpcs.md": [f"### {rpc.removeprefix('/z4.')}\n" for rpc in Rpc],
    "reference/sql-tables.md": ["## `tasks`", "| `deliver_at` |", "| `due_next` |"],
    "reference/metrics.md": ["| `z4_tasks` | gauge | task_namespace, state |"],
}


@pytest.mark.parametrize("uri", GENERATED_PAGES)
def test_reference_page_is_generated_from_its_stub(uri: str) -> None:
    assert STUB_NOTE in (DOCS / uri).read_text()
    page = render_page(uri)
    assert STUB_NOTE not in page
    assert [text for text in EXPECTED[uri] if text not in page] == []


def test_every_page_is_in_the_navigation_and_every_guide_is_in_the_index() -> None:
    navigation = (ROOT / "mkdocs.yml").read_text()
    pages = [page.relative_to(DOCS).as_posix() for page in DOCS.rglob("*.md")]
    assert [page for page in pages if f"- {page}\n" not in navigation] == []
    index = (DOCS / "how-to" / "index.md").read_text()
    guides = {page.name for page in (DOCS / "how-to").glob("*.md")} - {"index.md"}
    assert set(re.findall(r"\]\(([\w-]+\.md)\)", index)) == guides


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
