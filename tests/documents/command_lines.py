"""Checks the command lines in the documentation with the parsers of z4's programs."""

import argparse
import io
import re
import shlex
from collections.abc import Iterator
from contextlib import redirect_stderr, redirect_stdout
from functools import cache

from z4sql.app.command import build_parser
from z4sql.cli import z4, z4t

FLAG = re.compile(r"(?<![\w-])--[a-z][\w-]*")
_SUBSTITUTION = re.compile(r"\$\(([^()]*)\)")
_HERE_DOCUMENT = re.compile(r"<<-? ?['\"]?(\w+)['\"]?([^\n]*)\n.*?^\1$", re.MULTILINE | re.DOTALL)
_PREFIX = re.compile(r"\w+=.*|\$|!|do|then|else|if|until|while|sudo|exec|env|time|watch|xargs|nohup")
"""A word that may precede the name of a program."""


@cache
def build_parsers() -> dict[str, argparse.ArgumentParser]:
    """Return the parser of each program, by its name."""
    return {parser.prog: parser for parser in (z4.make_parser(), z4t.make_parser(), build_parser())}


def find_commands(script: str) -> Iterator[list[str]]:
    """Yield the words of each command in a shell script that runs one of z4's programs."""
    script = _HERE_DOCUMENT.sub(r"\2", script).replace("\\\n", " ")
    for substituted in _SUBSTITUTION.findall(script):
        yield from find_commands(substituted)
    script = re.sub(r"(?m)(^| )#.*$|(?<= )\d(?=>)", "", _SUBSTITUTION.sub("$VALUE", script))
    lexer = shlex.shlex(script + "\n", posix=True, punctuation_chars="();<>|&\n")
    lexer.whitespace, lexer.whitespace_split, lexer.commenters = " \t", True, ""
    words: list[str] = []
    for word in lexer:
        if word and not word.strip(lexer.punctuation_chars):
            if words and (program := words[0].rpartition("/")[2]) in build_parsers():
                yield [program, *words[1:]]
            words = []
        elif words or not _PREFIX.fullmatch(word):
            words.append(word)


def _forward(command: list[str]) -> list[str]:
    """Return the command line of the program that actually runs `command`."""
    if command[0] != "z4":
        return command
    program, arguments = z4.find_program(command[1:])
    return [program, *arguments]


def find_usage_error(command: list[str]) -> str:
    """Return the error that the program reports for a complete command line, or an empty string."""
    command = _forward(command)
    with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()) as errors:
        try:
            build_parsers()[command[0]].parse_args(command[1:])
        except SystemExit as exit:
            return errors.getvalue().splitlines()[-1] if exit.code else ""
    return ""


def find_unknown_words(command: list[str]) -> list[str]:
    """Return the unknown subcommands and flags of a command line that may lack arguments."""
    command = _forward(command)
    parser, *_ = path = [build_parsers()[command[0]]]
    words = iter(command[1:])
    for word in words:
        if action := parser._option_string_actions.get(word):
            if action.nargs != 0:
                next(words, None)
        elif word in _get_subcommands(parser):
            parser = _get_subcommands(parser)[word]
            path.append(parser)
        elif _get_subcommands(parser) and word != "help" and re.fullmatch(r"[a-z][\w-]*", word):
            return [word]
    known = _collect_flags(parser).union(*(parent._option_string_actions for parent in path))
    return [flag for flag in FLAG.findall(" ".join(command).partition(" -- ")[0]) if flag not in known]


@cache
def collect_all_flags() -> set[str]:
    """Return the flags of all commands of all programs."""
    return set().union(*map(_collect_flags, build_parsers().values()))


def _collect_flags(parser: argparse.ArgumentParser) -> set[str]:
    return set(parser._option_string_actions).union(*map(_collect_flags, _get_subcommands(parser).values()))


def _get_subcommands(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    groups = (action for action in parser._actions if isinstance(action, argparse._SubParsersAction))
    return next((group.choices for group in groups), {})
