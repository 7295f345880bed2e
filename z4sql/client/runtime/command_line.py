"""The argument parser of ``z4``, ``z4t`` and ``z4-worker``."""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from difflib import get_close_matches
from itertools import takewhile
from typing import Any, Final, NoReturn

_FLAG: Final = re.compile(r"(-[^\d= ][^= ]*)(=.*)?", re.DOTALL)
"""A flag and its attached value. Other words, such as ``-``, ``-2h`` and ``- a list``, are values."""
_REPETITIONS: Final[dict[object, str]] = {"?": "[{}]", "*": "[{}...]", "+": "{}...", "A...": "{} ..."}
"""The notation for each `nargs` of an argument. argparse gives subcommands the value ``A...``."""


class Parser(argparse.ArgumentParser):
    """An argument parser with a one-line usage and one-line errors.

    It reports an unknown flag or command before any other mistake, and suggests a similar name.
    It uses private attributes, because argparse has no public way to list the declared arguments.
    """

    def __init__(self, **options: Any) -> None:
        options.setdefault("formatter_class", argparse.RawDescriptionHelpFormatter)
        super().__init__(**options, exit_on_error=False)
        self._negative_number_matcher = re.compile(r"-\d")

    @property
    def synopsis(self) -> str:
        """The command with its required flags and its positional arguments."""
        flags = [one for one in self._get_optional_actions() if one.required]
        required = (f"{one.option_strings[-1]} {format_value(one)}" for one in flags)
        return " ".join(
            [self.prog, "[OPTIONS]", *required, *map(format_value, self._get_positional_actions())]
        )

    def format_help(self) -> str:
        """Return the help, which starts with the `synopsis`."""
        # The usage cannot be set earlier, because argparse derives the names of subcommands from it.
        self.usage = self.synopsis
        return super().format_help()

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> tuple[Any, list[str]]:
        """Parse all arguments, or exit with an error. argparse also calls this method for a subcommand."""
        words = list(sys.argv[1:] if args is None else args)
        self._check_names(words)
        reject_repeated_flags(self, words)
        try:
            options, rest = super().parse_known_args(words, namespace)
        except argparse.ArgumentError as problem:
            self.error(": ".join(filter(None, (problem.argument_name, problem.message))))
        if rest:
            self.error(f"unexpected argument {rest[0]!r}")
        return options, rest

    def error(self, message: str) -> NoReturn:
        """Print a one-line error and exit with code 2."""
        self.exit(2, f"{self.prog}: {' '.join(message.split())}; see {self.prog} --help\n")

    def group_commands(self, topics: Mapping[str, Sequence[str]]) -> None:
        """List the subcommands by topic at the top of the help.

        Args:
            topics: The names of the commands under each heading. A command that is omitted is not listed.
        """
        commands: Any = self._positionals._group_actions.pop()
        entries = {entry.dest: entry for entry in commands._choices_actions}
        for position, (title, names) in enumerate(topics.items()):
            self.add_argument_group(title)._group_actions.extend(entries[name] for name in names)
            self._action_groups.insert(position, self._action_groups.pop())

    def _collect_flags(self) -> set[str]:
        """Return the flags of this command and of all its subcommands."""
        nested = (command._collect_flags() for command in get_commands(self).values())
        return set(self._option_string_actions).union(*nested)

    def _check_names(self, words: list[str]) -> None:
        """Exit if a flag or the subcommand is unknown or incomplete. A subcommand checks its own words."""
        commands, remaining = get_commands(self), iter(words)
        for word in remaining:
            if word == "--":
                return
            if action := self._option_string_actions.get(word):
                if action.dest in ("help", "version"):
                    return  # These flags exit, so the rest of the command line does not matter.
                if action.nargs is None and _FLAG.fullmatch(next(remaining, "--")):
                    self.error(f"{word}: needs a value")
            elif flag := _FLAG.fullmatch(word):
                self._check_flag(flag[1])
            elif word in commands:
                return
            elif commands:
                self.error(_describe_unknown("command", word, commands))
        if commands:
            self.print_help(sys.stderr)
            self.error("missing command")

    def _check_flag(self, flag: str) -> None:
        own = self._option_string_actions
        # The value of a one-letter flag may follow it directly, as in `-ojson`.
        if flag in own or flag[:2] in own or (self.allow_abbrev and any(one.startswith(flag) for one in own)):
            return
        if flag in (known := self._collect_flags()):
            self.error(f"{flag!r} must come after the command")
        self.error(_describe_unknown("flag", flag, known))


def get_commands(parser: argparse.ArgumentParser) -> dict[str, Parser]:
    """Return the parser of each subcommand, by name."""
    return next((one.choices for one in parser._actions if isinstance(one, argparse._SubParsersAction)), {})


def reject_repeated_flags(parser: argparse.ArgumentParser, words: Iterable[str]) -> None:
    """Exit if a flag with a single value is given twice, because argparse would ignore the first value."""
    seen = set[str]()
    for word in takewhile(lambda word: word != "--", words):
        if not (flag := _FLAG.fullmatch(word)):
            parser = get_commands(parser).get(word, parser)
            continue
        own = parser._option_string_actions
        abbreviated = (own[name] for name in own if parser.allow_abbrev and name.startswith(flag[1]))
        action = own.get(flag[1]) or own.get(word[:2]) or next(abbreviated, None)
        if isinstance(action, argparse._StoreAction):
            if (name := action.option_strings[-1]) in seen:
                parser.exit(2, f"{parser.prog}: {name} can be given only once; see {parser.prog} --help\n")
            seen.add(name)


def format_value(action: argparse.Action) -> str:
    """Return the placeholder for the value of an argument, such as ``[NAME]`` or ``{table,json}``."""
    choices = f"{{{','.join(map(str, action.choices))}}}" if action.choices else ""
    name = str(action.metavar or choices or action.dest.upper())
    # A placeholder of several words already shows which of them are optional.
    return name if " " in name else _REPETITIONS.get(action.nargs, "{}").format(name)


def _describe_unknown(kind: str, value: str, known: Iterable[str]) -> str:
    match = next(iter(get_close_matches(value, known, n=1)), "")
    # A prefix makes a different word, as in "preload" and "unpause", and the shorter one could do harm.
    is_typo = not re.fullmatch(rf"-*\w[\w-]*{re.escape(match.lstrip('-'))}", value)
    return f"unknown {kind} {value!r}" + (f", did you mean {match!r}" if match and is_typo else "")
