"""A repeated flag accumulates its values or is an error, in every command of every program."""

import argparse
from collections.abc import Iterator

import pytest

from tests.cli.runner import run_cli
from z4sql.app.command import build_parser
from z4sql.cli import z4, z4t


def walk(parser: argparse.ArgumentParser, *path: str) -> Iterator[tuple[tuple[str, ...], argparse.Action]]:
    """Yield the command and the action of each flag that stores a value."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, command in action.choices.items():
                yield from walk(command, *path, name)
        elif action.option_strings and action.nargs != 0 and not isinstance(action, argparse._AppendAction):
            yield path, action


@pytest.mark.parametrize("program", ["z4", "z4t", "z4-worker"])
def test_every_flag_with_one_value_rejects_a_second(program: str, capsys: pytest.CaptureFixture[str]) -> None:
    parser = {"z4": z4.make_parser, "z4t": z4t.make_parser, "z4-worker": build_parser}[program]()
    for path, action in walk(parser):
        first, last = action.option_strings[0], action.option_strings[-1]
        command = ["status"] if program == "z4t" and not path else []
        with pytest.raises(SystemExit):
            parser.parse_args([*path, first, "1", f"{last}=2", *command])
        assert f"{last} can be given only once" in capsys.readouterr().err, path


@pytest.mark.parametrize(
    "words", ["-ns a task list --namespace b", "-ojson status -o table", "task -t a:1 list -t b:1"]
)
def test_flag_before_the_command_is_not_replaced_by_one_after_it(words: str) -> None:
    result = run_cli("z4t", *words.split())
    assert result.returncode == 2
    assert "can be given only once" in result.stderr


@pytest.mark.parametrize("words", ["task cancel a -m k=v --yes", "namespace resume a", "schedule list a"])
def test_namespace_flag_is_not_ignored_beside_another_namespace(words: str) -> None:
    result = run_cli("z4t", *words.split(), "-ns", "b")
    assert result.returncode == 2
    assert "conflicting namespaces 'a' and 'b'" in result.stderr


def test_flags_that_take_a_list_accumulate() -> None:
    parse = z4t.make_parser().parse_args
    assert parse(["task", "list", "n", "-sdead", "-sdone,leased"]).states == ["dead", "done", "leased"]
    assert parse(["shard", "create", "s", "--on", "ssd", "--on", "eu"]).on == ["ssd", "eu"]
    assert build_parser().parse_args(["shop", "--only", "a", "b", "--only", "c"]).only == ["a", "b", "c"]


def test_django_command_rejects_a_repeated_flag(capsys: pytest.CaptureFixture[str]) -> None:
    command = pytest.importorskip("z4sql.contrib.django.management.commands.z4_worker").Command()
    with pytest.raises(SystemExit):
        command.run_from_argv(["manage.py", "z4_worker", "--backend", "a", "--back=b"])
    assert "--backend can be given only once" in capsys.readouterr().err
