"""Tests have no timeouts of their own, because a busy machine exceeds any short one sooner or later."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

pytestmark = pytest.mark.system

TESTS = Path(__file__).parent
PARAMETERS = {"timeout", "timeout_s", "rpc_timeout", "connect_timeout", "read_timeout"}
POSITIONS = {
    "asyncio.timeout": 0,
    "asyncio.wait_for": 1,
    "socket.create_connection": 1,
    "join": 0,
    "result": 0,
    "settimeout": 0,
    "wait": 0,
}
"""The position of the timeout among the arguments of a function or a method."""
CANDIDATE = re.compile(
    r"(timeout\w*(: \w+)? ?[=(] ?|(join|result|wait)\(|(time|monotonic)\(\) \+ )\d"
    r"|wait_for\(|until\(|create_connection\("
)
"""Matches every module that may have a literal timeout. Parsing all modules would take seconds."""
VIRTUAL_CLOCK = re.compile(r"tests\.server\.delivery\.world|joining_world|VirtualLoop")


def find_timeouts(node: ast.AST, source: str) -> Iterator[ast.expr | None]:
    """Yield the expressions that a node uses as timeouts."""
    match node:
        case ast.keyword(arg=name) if name in PARAMETERS:
            yield node.value
        case ast.arguments():
            positional = zip(reversed(node.args), reversed(node.defaults), strict=False)
            defaults = [*positional, *zip(node.kwonlyargs, node.kw_defaults, strict=True)]
            yield from (default for parameter, default in defaults if parameter.arg in PARAMETERS)
        case ast.BinOp(ast.Call(ast.Attribute(attr="monotonic")), ast.Add()):
            yield node.right
        case ast.Call(ast.Name("wait_for" | "until")):
            yield from node.args[1:2]
        case ast.Call(ast.Attribute(attr="wait")) if "tests.server.delivery.streams" in source:
            pass  # These streams wait for a number of tasks.
        case ast.Call(ast.Attribute(owner, method)):
            position = POSITIONS.get(f"{getattr(owner, 'id', '')}.{method}", POSITIONS.get(method))
            if position is not None and len(node.args) == position + 1:
                yield node.args[position]


def find_literal_timeouts(source: str) -> list[int]:
    """Return the lines that have a literal timeout.

    A timeout of less than a second is meant to expire, and one on a virtual clock does not depend on the
    machine.
    """
    if not CANDIDATE.search(source) or VIRTUAL_CLOCK.search(source):
        return []
    return sorted(
        timeout.lineno
        for node in ast.walk(ast.parse(source))
        for timeout in find_timeouts(node, source)
        if isinstance(timeout, ast.Constant) and isinstance(timeout.value, int | float) and timeout.value >= 1
    )


def test_tests_have_no_literal_timeouts() -> None:
    found = [
        f"{path.relative_to(TESTS.parent)}:{line}"
        for path in sorted(TESTS.rglob("*.py"))
        if not path.is_relative_to(TESTS / "server" / "web" / "console")
        for line in find_literal_timeouts(path.read_text())
    ]
    assert not found, (
        "These lines have a literal timeout. If it only guards against a hang, omit it or use "
        "`HANG_TIMEOUT_S` of tests/waiting.py. If it is meant to expire, use `EXPIRING_TIMEOUT_S`. If the "
        "test depends on its value, give the value a name.\n" + "\n".join(found)
    )


@pytest.mark.parametrize(
    "template",
    [
        "Client(address, rpc_timeout={})",
        "subprocess.run(command, timeout={})",
        "asyncio.timeout({})",
        "asyncio.wait_for(reader.read(), {})",
        "socket.create_connection(address, {})",
        "self.thread.join({})",
        "process.wait({})",
        "future.result({})",
        "wait_for(probe, {}, 'the leader')",
        "deadline_s = time.monotonic() + {}",
        "def read(count=3, timeout_s: float = {}): ...",
        "def read(*, count, timeout={}): ...",
    ],
)
def test_check_rejects_only_literals_of_at_least_a_second(template: str) -> None:
    found = [find_literal_timeouts(template.format(value)) for value in ("5", "1.5", "0.2", "LEASE_S")]
    assert found == [[1], [1], [], []]
