"""Tests that the help of `z4` and `z4t` is complete and that its examples are valid."""

from __future__ import annotations

import argparse
import re
import shlex
from collections.abc import Iterator

import pytest

from z4sql.cli import z4, z4t

pytestmark = pytest.mark.fast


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


def test_top_level_help_lists_every_command_once(program: argparse.ArgumentParser) -> None:
    listed = re.findall(r"^  ([a-z][a-z_-]+)  ", program.format_help(), re.MULTILINE)
    commands = [command.prog.split()[1] for command in walk(program) if command.prog.count(" ") == 1]
    assert sorted(listed) == sorted(commands)
