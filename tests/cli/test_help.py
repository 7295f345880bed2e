"""Tests that the help of `z4` and `z4t` is complete and that its examples are valid."""

import argparse
import io
import re
import shlex
from collections.abc import Callable, Iterator
from contextlib import redirect_stderr, redirect_stdout

import pytest

from tests.cli.runner import run_cli
from z4sql.app.command import build_parser
from z4sql.cli import z4, z4t
from z4sql.client.runtime.command_line import get_commands


def walk(parser: argparse.ArgumentParser) -> Iterator[argparse.ArgumentParser]:
    """Yield `parser` and the parsers of all its subcommands, recursively."""
    yield parser
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for command in action.choices.values():
                yield from walk(command)


@pytest.fixture(params=[z4, z4t], ids=["z4", "z4t"])
def program(request: pytest.FixtureRequest) -> argparse.ArgumentParser:
    return request.param.make_parser()


def test_every_argument_has_help_and_every_option_states_its_default(
    program: argparse.ArgumentParser,
) -> None:
    incomplete = []
    for command in walk(program):
        for action in command._actions:
            if isinstance(action, argparse._SubParsersAction) or action.help == argparse.SUPPRESS:
                continue
            needs_default = action.option_strings and action.nargs != 0 and not action.required
            if not action.help or (needs_default and not re.search(r"\((default: |required)", action.help)):
                incomplete.append(f"{command.prog} {action.dest}")
    assert incomplete == []


def test_every_command_has_a_valid_example_of_itself(program: argparse.ArgumentParser) -> None:
    for command in walk(program):
        _, heading, example = command.format_help().partition("\nexample:\n")
        assert heading, command.prog
        name, *arguments = shlex.split(re.split(" [<>] ", example)[0])
        assert name == program.prog
        assert f"{program.parse_args(arguments).parser.prog} ".startswith(f"{command.prog} ")


@pytest.mark.parametrize("name", ["z4", "z4t"])
def test_top_level_help_lists_every_command_but_those_of_kv_raft(name: str) -> None:
    commands = set(get_commands(z4t.make_parser()))
    assert commands == set(z4t.COMMANDS)
    if name == "z4":
        own_commands = {*get_commands(z4.make_parser()), "worker"}
        assert commands.isdisjoint(own_commands)
        commands |= own_commands

    text = run_cli(name, "--help").stdout
    others = text.partition("other commands:\n")[2].partition("\n\n")[0]
    listed = re.findall(r"^  ([a-z][a-z_-]+)  ", text, re.MULTILINE) + others.replace(",", "").split()
    assert sorted(listed) == sorted(commands - {"ping", "add_node", "remove_node"})
    assert re.search(r"^\w.*:$", text, re.MULTILINE)[0] == "common commands:"


@pytest.mark.parametrize("line", ["task list --help", "help dead list", "status --odd", "namespace pause"])
def test_z4_runs_the_commands_of_z4t(line: str) -> None:
    forwarded, direct = (run_cli(name, *line.split()) for name in ("z4", "z4t"))
    assert "z4t" in direct.stdout + direct.stderr
    assert (forwarded.returncode, forwarded.stdout) == (direct.returncode, direct.stdout)
    assert forwarded.stderr == direct.stderr


@pytest.mark.parametrize("line", ["worker --help", "help worker"])
def test_z4_runs_the_worker(line: str) -> None:
    assert run_cli("z4", *line.split()).stdout == build_parser().format_help()


def test_z4_suggests_the_commands_of_the_other_programs() -> None:
    assert "did you mean 'worker'" in report_error(z4.make_parser(), ["workers"])
    assert "did you mean" not in report_error(z4.make_parser(), ["consumers"])


def report_error(program: argparse.ArgumentParser, words: list[str]) -> str:
    with redirect_stderr(io.StringIO()) as errors, pytest.raises(SystemExit, match="2"):
        program.parse_args(words)
    return errors.getvalue()


@pytest.mark.parametrize("build", [z4.make_parser, z4t.make_parser, build_parser])
def test_every_command_has_a_one_line_usage_and_reports_an_unknown_flag_first(
    build: Callable[[], argparse.ArgumentParser],
) -> None:
    program = build()
    for command in walk(program):
        with redirect_stdout(io.StringIO()) as output, pytest.raises(SystemExit, match="0"):
            program.parse_args([*command.prog.split()[1:], "--help"])
        usage, blank, *_ = output.getvalue().splitlines()
        assert usage.startswith(f"usage: {command.prog} [OPTIONS]") and len(usage) <= 80 and not blank
        assert report_error(program, [*command.prog.split()[1:], "--hellp"]) == (
            f"{command.prog}: unknown flag '--hellp', did you mean '--help'; see {command.prog} --help\n"
        )


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("schedule create x --evry 1h", "unknown flag '--evry', did you mean '--every'"),
        ("schedule create x --evry=1h", "unknown flag '--evry', did you mean '--every'"),
        ("schedule create x --no-every", "unknown flag '--no-every'; see"),
        ("schedule unpause x", "unknown command 'unpause'; see"),
        ("schedule create x", "--cron --every is required"),
        ("schedule create x --every --payload a", "--every: needs a value"),
        ("--every 1h schedule create x", "'--every' must come after the command"),
        ("-t task", "missing command"),
        ("help tassk", "unknown command 'tassk', did you mean 'task'"),
    ],
)
def test_usage_error_names_the_first_mistake(line: str, message: str) -> None:
    assert message in report_error(z4t.make_parser(), line.split())


@pytest.mark.parametrize(
    "line",
    [
        *("consumers x", "consum x", "namespace purg x", "task delet x", "schedule deleted x"),
        *("version", "workers", "list", "task list x --json", "task create x --delay 1h"),
    ],
)
def test_destructive_or_dissimilar_name_is_not_suggested(line: str) -> None:
    error = report_error(z4t.make_parser(), line.split())
    assert "unknown" in error and "did you mean" not in error


@pytest.mark.parametrize(
    ("line", "command"),
    [
        ("help", ""),
        ("-o json help", ""),
        ("help task", "task"),
        ("task help list", "task list"),
        ("help kv set -- key", "kv set"),
    ],
)
def test_help_command_prints_the_same_as_the_flag(line: str, command: str) -> None:
    result = run_cli("z4t", *line.split())
    assert (result.returncode, result.stdout) == (0, run_cli("z4t", *command.split(), "--help").stdout)
    assert result.stdout.startswith(f"usage: z4t {command}")


@pytest.mark.parametrize("group", ["task", "dead"])
def test_retry_is_another_name_for_redrive(group: str) -> None:
    options = z4t.make_parser().parse_args([group, "retry", "mail", "--all"])
    assert options.parser.prog == f"z4t {group} redrive"


def test_worker_does_not_suggest_reload_for_preload() -> None:
    assert "unknown flag '--preload'; see" in report_error(build_parser(), ["shop:app", "--preload"])


@pytest.mark.parametrize(
    "words", [["-"], ["-5"], ["- a list"], ["--", "--odd"], ["a", "-ojson"], ["a", "--reason=--odd"]]
)
def test_value_that_starts_with_a_hyphen_is_not_taken_for_a_flag(words: list[str]) -> None:
    assert z4t.make_parser().parse_args(["kv", "set", "key", *words]).value in words


def test_worker_accepts_an_abbreviated_flag() -> None:
    assert build_parser().parse_args(["shop", "--concur", "3"]).concurrency == 3
