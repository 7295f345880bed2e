"""Follows a page from top to bottom as a reader does. CONTRIBUTING.md describes the conventions."""

import os
import re
import shlex
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from functools import cached_property, partial
from pathlib import Path
from typing import NamedTuple

import pymysql
import pytest
from pymysql.converters import encoders

from tests.documents.outputs import EXAMPLE_DIRECTORY, match_lines, match_output, pair_ids
from tests.documents.pages import Block, Page
from tests.documents.shell import Command, Shell
from tests.documents.sql_examples import try_execute
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.server.config import without_settings
from z4sql.testing import TestCluster
from z4sql.testing.ports import free_ports

OUTPUT_TIMEOUT_S = float(os.getenv("OUTPUT_TIMEOUT_S", HANG_TIMEOUT_S))
"""How long to wait for the output that a page shows. An author can lower it to see a mismatch sooner."""
_REPEAT_INTERVAL_S = 0.2
_PORT_SETTINGS = {
    "6355": "Z4_SERVICE_PORT",
    "6356": "Z4_PEER_PORT",
    "3306": "Z4_SQL_PORT",
    "2112": "Z4_METRICS_PORT",
}
_SHELLS = ("bash", "sh")
_CONTINUED = " (continued)"
_KEYSTROKE = re.compile(r"<!-- (restart|stop): (.+?) -->")
_PROGRAMMING_ERROR = re.compile(r"\b(?:Attribute|Import|ModuleNotFound|Name|Type)Error\b")


class Keystroke(NamedTuple):
    """An instruction to stop or restart the command in a terminal."""

    action: str
    terminal: str
    line: int


class Example(NamedTuple):
    """A block, and the output that the page shows for it."""

    block: Block
    output: Block | None = None

    @property
    def line(self) -> int:
        return self.block.line


class Outcome(NamedTuple):
    """The result of running a block once."""

    output: str
    has_failed: bool


class Terminal(NamedTuple):
    """A long-running command, and the block that started it."""

    block: Block
    command: Command


class ExampleFailed(Exception):
    """An example failed, so the rest of the page cannot be followed."""

    def __init__(self, block: Block, description: str, output: str) -> None:
        super().__init__(f"line {block.line}: {description}:\n{output}")


def find_steps(page: Page) -> list[Example | Keystroke]:
    """Return the steps of a page in order, without the skipped blocks and their output."""
    examples: list[Example] = []
    for block in page.blocks:
        is_output = block.language == "text" and not block.title and not block.skip_reason
        if is_output and examples and examples[-1].output is None:
            examples[-1] = Example(examples[-1].block, block)
        else:
            examples.append(Example(block))

    keystrokes = [
        Keystroke(found[1], found[2], page.text.count("\n", 0, found.start()) + 1)
        for found in _KEYSTROKE.finditer(page.text)
    ]
    # The test supplies the peer that `z4 dev` would start.
    steps = [step for step in examples if not step.block.skip_reason and step.block.code != "z4 dev\n"]
    return sorted([*steps, *keystrokes], key=lambda step: step.line)


def find_runnable_blocks(page: Page) -> list[Block]:
    """Return the programs, commands and statements that a reader of the page runs."""
    blocks = [step.block for step in find_steps(page) if isinstance(step, Example)]
    return [
        block
        for block in blocks
        if block.language in ("python", "sql", *_SHELLS) and (not block.title or _is_terminal(block))
    ]


def follow_page(page: Page, scratch: Path) -> list[str]:
    """Follow a page with a new peer and an empty directory in `scratch`, and return its problems."""
    blocks = find_runnable_blocks(page)
    with ExitStack() as stack:
        if any(_starts_server(block) for block in blocks):
            ports = dict(zip(_PORT_SETTINGS, map(str, free_ports(len(_PORT_SETTINGS))), strict=True))
            variables = {_PORT_SETTINGS[default]: port for default, port in ports.items()}
        else:
            ports = _start_peer(blocks, scratch, stack)
            variables = {}
        variables["Z4_ENDPOINT"] = f"127.0.0.1:{ports['6355']}"

        shell = stack.enter_context(closing(Shell(scratch, variables)))
        reader = stack.enter_context(closing(Reader(shell, ports)))
        return reader.follow(page)


def _start_peer(blocks: list[Block], scratch: Path, stack: ExitStack) -> dict[str, str]:
    """Start a peer, and return the port that replaces each default port."""
    # The SQL process costs more than the peer, so start it only if an example may need it.
    has_sql = any(block.language == "sql" or re.search("z4t|3306|/v1/|curl", block.code) for block in blocks)
    settings = {"Z4_ARCHIVE_LOCATION": str(scratch / "archive")}
    (scratch / "archive").mkdir()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("z4sql.testing.cluster.without_settings", lambda env: without_settings(env) | settings)
        cluster = stack.enter_context(TestCluster(rpc_timeout=HANG_TIMEOUT_S, sql=has_sql))

    ports = {"6355": cluster.address.rpartition(":")[2]}
    if has_sql:
        ports["3306"] = str(cluster.sql_port)
    return ports


def _is_terminal(block: Block) -> bool:
    return block.title.lower().endswith("terminal")


def _starts_server(block: Block) -> bool:
    return _is_terminal(block) and "z4 server" in block.code


class Reader:
    """Performs the steps of a page in `shell`. `ports` has the port that replaces each default port."""

    def __init__(self, shell: Shell, ports: dict[str, str]) -> None:
        self._shell = shell
        self._ports = ports
        self._ids: dict[str, str] = {}
        """The actual ID for each ID that the page has shown."""
        self._terminals: dict[str, Terminal] = {}
        self._stopped: list[Terminal] = []
        self._problems: list[str] = []
        self._resources = ExitStack()

    def follow(self, page: Page) -> list[str]:
        """Return the problems of a page. Wrong output does not stop the run, so that one run finds it all."""
        try:
            for step in find_steps(page):
                if isinstance(step, Keystroke):
                    self._press(step)
                else:
                    self._perform(step)
            self._check_terminals(page)
        except ExampleFailed as error:
            self._problems.append(str(error))
        return self._problems

    def close(self) -> None:
        self._resources.close()

    def _perform(self, example: Example) -> None:
        block = example.block
        if _is_terminal(block) and block.language == "text":
            self._wait_for_lines(self._terminals[block.title], block)
        elif _is_terminal(block):
            self._start(block)
            if example.output:
                self._wait_for_lines(self._terminals[block.title], example.output)
        elif block.language in ("python", "sql", *_SHELLS) and not block.title:
            self._run_and_compare(example)
        elif example.output or (block.language == "text" and not block.title):
            stray = example.output or block
            raise ExampleFailed(stray, "no example prints this; add a `not run` comment", stray.code)
        elif block.title:
            self._save(block)

    def _save(self, block: Block) -> None:
        path = self._shell.directory / block.title.removesuffix(_CONTINUED)
        path.parent.mkdir(parents=True, exist_ok=True)
        earlier = path.read_text() + "\n\n" if block.title.endswith(_CONTINUED) else ""
        path.write_text(earlier + self._adapt(block.code))

    def _adapt(self, code: str) -> str:
        """Return `code` with the actual ports and IDs."""
        code = re.sub(r"(?m)^pip install .*", ":", code)
        replacements = self._ports | self._ids
        return re.sub(rf"\b(?:{'|'.join(replacements)})\b", lambda found: replacements[found[0]], code)

    def _run_and_compare(self, example: Example) -> None:
        block, shown = example
        may_repeat = block.mode == "repeat" or (block.language == "sql" and shown and not block.mode)
        deadline_s = time.monotonic() + (OUTPUT_TIMEOUT_S if may_repeat else 0)

        while True:
            outcome = self._run(example)
            output = self._disguise(outcome.output)
            ids = match_output(shown.code, output) if shown else {}
            has_expected_status = outcome.has_failed == (block.mode == "fails")
            is_invalid_statement = block.language == "sql" and outcome.has_failed and block.mode != "repeat"
            is_correct = has_expected_status and ids is not None
            if is_correct or is_invalid_statement or time.monotonic() >= deadline_s:
                break
            time.sleep(_REPEAT_INTERVAL_S)

        if not has_expected_status:
            description = "the example failed" if outcome.has_failed else "the example did not fail"
            raise ExampleFailed(block, description, output)
        if shown:
            self._record(shown, output, ids)

    def _record(self, shown: Block, output: str, ids: dict[str, str] | None) -> None:
        """Remember the IDs of an output, and report the output if it did not match."""
        if ids is None:
            self._problems.append(f"line {shown.line}: the actual output is:\n{output}")
            ids = pair_ids(shown.code, output)
        self._ids |= ids

    def _disguise(self, output: str) -> str:
        """Return `output` with the directory and the ports that a page shows."""
        output = output.replace(str(self._shell.directory), EXAMPLE_DIRECTORY)
        for default, port in self._ports.items():
            output = re.sub(rf"(?:(?<=:)|(?<=-P )){port}\b", default, output)
        return output

    def _run(self, example: Example) -> Outcome:
        code = self._adapt(example.block.code)
        if example.block.language == "sql":
            is_vertical = example.output is not None and "1. row *" in example.output.code
            return self._query(code, is_vertical)

        if example.block.language == "python":
            code = f"printf %s {shlex.quote(code)} >example.py\npython example.py"
        command = self._shell.run(code)
        return Outcome(command.output, has_failed=command.status != 0)

    @cached_property
    def _cursor(self) -> pymysql.cursors.Cursor:
        def connect() -> pymysql.Connection | None:
            with suppress(pymysql.OperationalError):
                # Without decoders, values remain the strings that the `mysql` client prints.
                port = int(self._ports["3306"])
                return pymysql.connect(host="127.0.0.1", port=port, user="root", database="z4", conv=encoders)
            return None

        return self._resources.enter_context(wait_for(connect, "the SQL port")).cursor()

    def _query(self, script: str, is_vertical: bool) -> Outcome:
        lines: list[str] = []
        statements = re.split(r"(?:;|\\G) *(?:-- .*)?$", script, flags=re.MULTILINE)
        for statement in filter(str.strip, statements):
            try:
                wait_for(partial(try_execute, self._cursor, statement), "the SQL replica")
            except pymysql.Error as error:
                lines.append("ERROR {}: {}".format(*error.args))
                return Outcome("\n".join(lines), has_failed=True)
            if self._cursor.description:
                lines += _format_result(self._cursor, is_vertical or "\\G" in script)
        return Outcome("\n".join(lines), has_failed=False)

    def _start(self, block: Block) -> None:
        if block.title in self._terminals:
            self._stop(block.title)
        command = self._shell.start(self._adapt(block.code))
        self._terminals[block.title] = Terminal(block, command)

        def is_ready() -> bool:
            if _starts_server(block):
                return _is_listening(int(self._ports["6355"]))
            return "z4-worker" not in block.code or "worker_started" in command.output

        # A reader does not go on before the program has started.
        wait_for(lambda: is_ready() or command.status is not None, f"the command in line {block.line}")
        if command.status:
            raise ExampleFailed(block, "the command failed", command.output)

    def _stop(self, title: str) -> None:
        terminal = self._terminals.pop(title)
        if terminal.command.status:
            raise ExampleFailed(terminal.block, "the command failed", terminal.command.output)
        terminal.command.stop()
        self._stopped.append(terminal)

    def _press(self, keystroke: Keystroke) -> None:
        started = [*self._stopped, *self._terminals.values()]
        blocks = [terminal.block for terminal in started if terminal.block.title == keystroke.terminal]
        assert blocks, f"line {keystroke.line}: no command was started in {keystroke.terminal}"
        if keystroke.action == "restart":
            self._start(blocks[-1])
        else:
            self._stop(keystroke.terminal)

    def _wait_for_lines(self, terminal: Terminal, shown: Block) -> None:
        deadline_s = time.monotonic() + OUTPUT_TIMEOUT_S
        while True:
            has_exited = terminal.command.status is not None
            output = self._disguise(terminal.command.output)
            ids = match_lines(shown.code, output)
            if ids is not None or has_exited or time.monotonic() >= deadline_s:
                break
            time.sleep(_REPEAT_INTERVAL_S)
        self._record(shown, output, ids)

    def _check_terminals(self, page: Page) -> None:
        """Report a command that failed, and a mistake in a task's code that the page does not mention."""
        for block, command in self._terminals.values():
            if command.status:
                raise ExampleFailed(block, "the command failed", command.output)
        for block, command in [*self._stopped, *self._terminals.values()]:
            for name in _PROGRAMMING_ERROR.findall(command.output):
                if name not in page.text:
                    raise ExampleFailed(block, f"the command logged {name}", command.output)


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def _format_result(cursor: pymysql.cursors.Cursor, is_vertical: bool) -> Iterator[str]:
    """Yield the lines that the ``mysql`` client prints for a result."""
    names = [column[0] for column in cursor.description]
    rows = [[_format_value(value) for value in row] for row in cursor.fetchall()]
    if not rows:
        yield "Empty set"
    elif is_vertical:
        width = max(map(len, names))
        for number, row in enumerate(rows, 1):
            yield f"{'*' * 27} {number}. row {'*' * 27}"
            yield from (f"{name:>{width}}: {value}" for name, value in zip(names, row, strict=True))
    else:
        widths = [max(map(len, column)) for column in zip(names, *rows, strict=True)]
        border = "+" + "+".join("-" * (width + 2) for width in widths) + "+"
        header, *body = (
            f"| {' | '.join(map(str.ljust, row, widths, strict=True))} |" for row in [names, *rows]
        )
        yield from (border, header, border, *body, border)


def _format_value(value: str | bytes | None) -> str:
    if isinstance(value, bytes):
        return value.decode(errors="replace")
    return "NULL" if value is None else value
