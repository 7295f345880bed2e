"""The argument parser of ``z4``, ``z4t`` and ``z4-worker``."""

import argparse
import re
import sys
import textwrap
from collections.abc import Iterable, Iterator, Mapping, Sequence
from difflib import get_close_matches
from typing import Any, Final, NoReturn

_FLAG: Final = re.compile(r"(?P<name>-[^\d= ][^= ]*)(=.*)?", re.DOTALL)
"""A flag and its attached value. Other words, such as ``-``, ``-2h`` and ``- a list``, are values."""
_REPETITIONS: Final[dict[object, str]] = {"?": "[{}]", "*": "[{}...]", "+": "{}...", "A...": "{} ..."}
"""The notation for each `nargs` of an argument. argparse gives subcommands the value ``A...``."""
_MIN_SIMILARITY: Final = 0.8
"""The similarity at which a name is suggested. With less, ``help`` would count as a typo of ``health``."""
_DESTRUCTIVE_COMMANDS: Final = frozenset({"consume", "purge", "delete"})
"""The commands that are never suggested, because a user who follows a wrong guess would lose tasks."""


class Parser(argparse.ArgumentParser):
    """An argument parser with a one-line usage and one-line errors.

    It reports an unknown flag or command before any other mistake, and suggests a similar name.
    It uses private attributes, because argparse has no public way to list the declared arguments.
    """

    def __init__(self, **options: Any) -> None:
        options.setdefault("formatter_class", argparse.RawDescriptionHelpFormatter)
        super().__init__(**options, exit_on_error=False)

        # argparse takes a word that matches this pattern, such as `-2h`, for a value instead of a flag.
        self._negative_number_matcher = re.compile(r"-\d")

        self.forwarded_commands: Mapping[str, str] = {}
        """The commands that the program passes to another one before it parses anything, with summaries."""

    @property
    def synopsis(self) -> str:
        """The command with its required flags and its positional arguments."""
        words = [self.prog, "[OPTIONS]"]

        for action in self._get_optional_actions():
            if action.required:
                flag = action.option_strings[-1]
                words.append(f"{flag} {format_value(action)}")

        for action in self._get_positional_actions():
            words.append(format_value(action))

        return " ".join(words)

    def format_help(self) -> str:
        """Return the help, which starts with the `synopsis`."""
        # The usage cannot be set earlier, because argparse derives the names of subcommands from it.
        self.usage = self.synopsis
        return super().format_help()

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> tuple[Any, list[str]]:
        """Parse all arguments, or exit with an error. argparse also calls this method for a subcommand."""
        if args is None:
            args = sys.argv[1:]
        words = list(args)

        self._check_names(words)
        reject_repeated_flags(self, words)

        try:
            options, rest = super().parse_known_args(words, namespace)
        except argparse.ArgumentError as problem:
            parts = [part for part in (problem.argument_name, problem.message) if part]
            self.error(": ".join(parts))

        if rest:
            self.error(f"unexpected argument {rest[0]!r}")
        return options, rest

    def error(self, message: str) -> NoReturn:
        """Print a one-line error and exit with code 2."""
        line = " ".join(message.split())
        self.exit(2, f"{self.prog}: {line}; see {self.prog} --help\n")

    def group_commands(self, topics: Mapping[str, Sequence[str]], *, others: Sequence[str] = ()) -> None:
        """List the subcommands by topic at the top of the help. A command that is omitted is not listed.

        Args:
            topics: The names of the commands under each heading.
            others: The commands that the last section names without their summaries.
        """
        # The subcommands are the last positional argument. Remove it from its section of the help.
        commands: Any = self._positionals._group_actions.pop()
        entries = {entry.dest: entry for entry in commands._choices_actions}
        for name, summary in self.forwarded_commands.items():
            entries[name] = argparse.Action([], name, help=summary)

        default_sections = self._action_groups[:]
        for title, names in topics.items():
            section = self.add_argument_group(title)
            section._group_actions.extend(entries[name] for name in names)
        if others:
            self.add_argument_group(
                "other commands", textwrap.fill(", ".join(others), break_on_hyphens=False)
            )

        # argparse has appended the new sections. Move them before the default ones.
        self._action_groups = [*self._action_groups[len(default_sections) :], *default_sections]

    def _collect_flags(self) -> set[str]:
        """Return the flags of this command and of all its subcommands."""
        flags = set(self._option_string_actions)
        for command in get_commands(self).values():
            flags |= command._collect_flags()
        return flags

    def _check_names(self, words: list[str]) -> None:
        """Exit if a flag or the subcommand is unknown or incomplete. A subcommand checks its own words."""
        commands = get_commands(self)
        remaining = iter(words)
        for word in remaining:
            if word == "--":
                return

            if action := self._option_string_actions.get(word):
                if action.dest in ("help", "version"):
                    return  # These flags exit, so the rest of the command line does not matter.
                self._skip_value(word, action, remaining)
            elif flag := _FLAG.fullmatch(word):
                self._check_flag(flag["name"])
            elif word in commands:
                return
            elif commands and word == "help":
                self._show_help(remaining)
            elif commands:
                self._reject_command(word)

        if commands:
            self.print_help(sys.stderr)
            self.error("missing command")

    def _show_help(self, words: Iterator[str]) -> NoReturn:
        """Print the help of the subcommand that `words` start with, or else of this command, and exit."""
        commands = get_commands(self)
        word = next(words, "")
        if word in commands:
            commands[word]._show_help(words)
        if commands and word and not _FLAG.fullmatch(word):
            self._reject_command(word)

        self.print_help()
        self.exit()

    def _reject_command(self, word: str) -> NoReturn:
        self.error(_describe_unknown("command", word, [*get_commands(self), *self.forwarded_commands]))

    def _skip_value(self, flag: str, action: argparse.Action, remaining: Iterator[str]) -> None:
        """Consume the next word if `flag` takes exactly one value, and exit if that value is missing."""
        if action.nargs is not None:
            return

        value = next(remaining, None)
        if value is None or _FLAG.fullmatch(value):
            self.error(f"{flag}: needs a value")

    def _check_flag(self, flag: str) -> None:
        """Exit unless `flag` is a flag of this command, or a permitted abbreviation of one."""
        if _find_action(self, flag) is not None:
            return

        known = self._collect_flags()
        if flag in known:
            self.error(f"{flag!r} must come after the command")
        self.error(_describe_unknown("flag", flag, known))


def get_commands(parser: argparse.ArgumentParser) -> dict[str, Parser]:
    """Return the parser of each subcommand, by name."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            return action.choices
    return {}


def _find_action(parser: argparse.ArgumentParser, flag: str) -> argparse.Action | None:
    """Return the argument of `parser` that `flag` refers to, or None. Subcommands are not searched."""
    actions = parser._option_string_actions
    if flag in actions:
        return actions[flag]

    # The value of a one-letter flag may follow it directly, as in `-ojson`.
    short_flag = flag[:2]
    if short_flag in actions:
        return actions[short_flag]

    if parser.allow_abbrev:
        for name, action in actions.items():
            if name.startswith(flag):
                return action
    return None


def reject_repeated_flags(parser: argparse.ArgumentParser, words: Iterable[str]) -> None:
    """Exit if a flag with a single value is given twice, because argparse would ignore the first value."""
    seen = set[str]()
    for word in words:
        if word == "--":
            return

        flag = _FLAG.fullmatch(word)
        if flag is None:
            # If the word is a subcommand, the following flags are those of that subcommand.
            parser = get_commands(parser).get(word, parser)
            continue

        action = _find_action(parser, flag["name"])
        if not isinstance(action, argparse._StoreAction):
            continue

        # All spellings of a flag count as the same one.
        name = action.option_strings[-1]
        if name in seen:
            parser.exit(2, f"{parser.prog}: {name} can be given only once; see {parser.prog} --help\n")
        seen.add(name)


def format_value(action: argparse.Action) -> str:
    """Return the placeholder for the value of an argument, such as ``[NAME]`` or ``{table,json}``."""
    if action.metavar:
        name = str(action.metavar)
    elif action.choices:
        name = "{" + ",".join(map(str, action.choices)) + "}"
    else:
        name = action.dest.upper()

    # A placeholder of several words already shows which of them are optional.
    if " " in name:
        return name

    notation = _REPETITIONS.get(action.nargs, "{}")
    return notation.format(name)


def find_similar(name: str, known: Iterable[str]) -> str:
    """Return the entry of `known` of which `name` is most likely a typo, or an empty string."""
    matches = get_close_matches(name, known, n=1, cutoff=_MIN_SIMILARITY)
    return matches[0] if matches else ""


def _describe_unknown(kind: str, value: str, known: Iterable[str]) -> str:
    """Return the error for an unknown flag or command, with a suggestion if it looks like a typo."""
    message = f"unknown {kind} {value!r}"

    suggestion = find_similar(value, known)
    if not suggestion or suggestion in _DESTRUCTIVE_COMMANDS:
        return message

    # A prefix makes a different word, as in "preload" and "unpause", and the shorter one could do harm.
    stem = re.escape(suggestion.lstrip("-"))
    if re.fullmatch(rf"-*\w[\w-]*{stem}", value):
        return message

    return f"{message}, did you mean {suggestion!r}"
