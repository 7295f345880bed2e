"""Checks docs/reference/errors.md against the messages, reasons and exception classes in the code."""

import re
from functools import cache

import pytest

import z4sql.app
import z4sql.client
import z4sql.testing
from tests.documents.error_reasons import find_reasons
from tests.documents.identifiers import read_code
from tests.documents.pages import DOCS, ROOT, Page

pytestmark = pytest.mark.system

PAGE = Page(DOCS / "reference" / "errors.md")
ROWS = [
    line.strip("| ").split(" | ")
    for table in re.findall(r"^\| Message .*\n.*\n((?:\|.*\n)+)", PAGE.text, re.MULTILINE)
    for line in table.splitlines()
]


@cache
def read_messages() -> str:
    """Return the product's code without comments, and with each string literal on one line."""
    sources = [code for name in ("z4sql", "raftcore", "h2rpc") for code in read_code(ROOT / name).values()]
    return re.sub(r'"\n *f?"', "", "\n".join(sources))


def is_in_code(message: str) -> bool:
    parts = [re.escape(part.strip()) for part in message.split("...") if part]
    return re.search(".*".join(parts), read_messages()) is not None


def test_every_quoted_message_is_in_the_code() -> None:
    assert len(ROWS) > 100
    assert [row[0] for row in ROWS if not is_in_code(row[0].strip("`"))] == []


@pytest.mark.parametrize("message", ["the cluster has no captain", "in namespace ... task not found"])
def test_reworded_message_is_not_found(message: str) -> None:
    assert not is_in_code(message)


def test_every_reason_and_public_exception_is_on_the_page() -> None:
    exceptions = {
        name
        for package in (z4sql.app, z4sql.client, z4sql.testing)
        for name in package.__all__
        if isinstance(value := getattr(package, name), type) and issubclass(value, BaseException)
    }
    assert {"NO_LEADER", "WRONG_ETAG"} <= find_reasons().keys()
    assert (exceptions | find_reasons().keys()) - set(PAGE.spans) == set()


def test_every_listed_reason_exists_and_has_the_listed_exception() -> None:
    for _, error, _ in (row for row in ROWS if len(row) == 3):
        exception = getattr(z4sql.client, error.partition(",")[0].strip("`"), None)
        for reason in re.findall(r"`([A-Z_]+)`", error):
            assert reason in find_reasons()
            if exception and (classes := find_reasons()[reason]):
                assert exception in classes, error
