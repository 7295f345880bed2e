"""Checks docs/reference/errors.md against the messages, reasons and exception classes in the code."""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from functools import cache

import pytest

import z4sql.app
import z4sql.client
import z4sql.testing
from tests.documents.identifiers import read_code
from tests.documents.pages import DOCS, ROOT, Page
from z4sql.client.errors import Code, error_from_status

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


@cache
def find_reasons() -> dict[str, set[type[Exception]]]:
    """Return every reason, with the exceptions that the client raises for it where those are evident."""
    reasons = defaultdict(set)
    for path, code in read_code(ROOT / "z4sql").items():
        if path.suffix != ".py" or not re.search(r'reason="?[A-Z]', code):
            continue
        for call in ast.walk(ast.parse(path.read_text())):
            # The reason of a snooze is free text, and not the reason of an error.
            if not isinstance(call, ast.Call) or ast.unparse(call.func) == "Snooze":
                continue
            for keyword in call.keywords:
                # A constant for a reason is named after its value.
                reason = ast.unparse(keyword.value).strip("'") if keyword.arg == "reason" else ""
                if re.fullmatch("[A-Z][A-Z_]+", reason):
                    classes = reasons[reason]
                    match call.args:
                        case [ast.Attribute(ast.Name("StatusCode"), status), *_]:
                            classes.add(type(error_from_status(Code[status], "", reason)))
    return dict(reasons)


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
