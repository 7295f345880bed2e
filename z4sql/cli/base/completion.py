"""``z4t completion``: generates shell completion scripts from the argument parser."""

from __future__ import annotations

import argparse
from dataclasses import dataclass

from z4sql.cli.base.parser import Commands, add_command

SHELLS = ("bash", "zsh", "fish")


def add(commands: Commands) -> None:
    """Register the ``completion`` command."""
    parser = add_command(
        commands,
        "completion",
        _print,
        "print a shell completion script",
        example="z4t completion bash > ~/.z4t-completion.bash",
    )
    parser.add_argument("shell", choices=SHELLS, help="shell to generate the script for")


@dataclass(slots=True, frozen=True)
class Completion:
    """The subcommands and flags that can follow the command words in `path`."""

    path: tuple[str, ...]
    commands: tuple[tuple[str, str], ...]
    """The name and help text of each subcommand, or of each allowed value of a positional argument."""
    flags: tuple[tuple[str, str, bool], ...]
    """The name and help text of each flag, and whether it takes a value."""


def collect_completions(parser: argparse.ArgumentParser, path: tuple[str, ...] = ()) -> list[Completion]:
    """Return the completions for `parser` and, recursively, for all its subcommands."""
    commands: list[tuple[str, str]] = []
    flags: list[tuple[str, str, bool]] = []
    nested: list[Completion] = []
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            commands += [(choice.dest, choice.help or "") for choice in action._choices_actions]
            for name, child in action.choices.items():
                nested += collect_completions(child, (*path, name))
        elif action.help != argparse.SUPPRESS:
            flags += [(name, action.help or "", action.nargs != 0) for name in action.option_strings]
            if not action.option_strings and action.choices:
                commands += [(str(choice), action.help or "") for choice in action.choices]
    return [Completion(path, tuple(commands), tuple(flags)), *nested]


def generate_script(shell: str, completions: list[Completion]) -> str:
    """Generate the completion script for `shell`, which must be one of `SHELLS`."""
    return {"bash": _generate_bash, "zsh": _generate_zsh, "fish": _generate_fish}[shell](completions)


def _print(options: argparse.Namespace) -> None:
    print(generate_script(options.shell, collect_completions(options.program)), end="")


def _generate_bash(completions: list[Completion]) -> str:
    value_flags = sorted(
        {name for completion in completions for name, _, takes_value in completion.flags if takes_value}
    )
    lines = [
        "# bash completion for z4t",
        "_z4t() {",
        "    local word place= skip= current=${COMP_WORDS[COMP_CWORD]}",
        '    for word in "${COMP_WORDS[@]:1:$((COMP_CWORD - 1))}"; do',
        "        if [[ -n $skip ]]; then skip=; continue; fi",
        '        case "$word" in',
        f"            {'|'.join(value_flags)}) skip=1 ;;",
        "            -*) ;;",
        '            *) case "$place $word" in',
    ]
    for completion in completions[1:]:
        lines.append(
            f'                " {" ".join(completion.path)}") place=" {" ".join(completion.path)}" ;;'
        )
    lines += [
        "            esac ;;",
        "        esac",
        "    done",
        '    if [[ -n $skip ]]; then COMPREPLY=($(compgen -f -- "$current")); return; fi',
        '    case "$place" in',
    ]
    for completion in completions:
        words = " ".join(
            [*(name for name, _ in completion.commands), *(name for name, _, _ in completion.flags)]
        )
        key = f" {' '.join(completion.path)}" if completion.path else ""
        lines.append(f'        "{key}") COMPREPLY=($(compgen -W "{words}" -- "$current")) ;;')
    return "\n".join([*lines, "    esac", "}", "complete -o default -F _z4t z4t", ""])


def _generate_zsh(completions: list[Completion]) -> str:
    """Generate the zsh script, which loads the bash script through bashcompinit.

    The bash script must therefore avoid variable names that zsh reserves, such as ``path``.
    """
    start = (
        "(( $+functions[compdef] )) || { autoload -U +X compinit && compinit; }\n"
        "autoload -U +X bashcompinit && bashcompinit\n"
    )
    return _generate_bash(completions).replace(
        "# bash completion for z4t\n", "# zsh completion for z4t\n" + start
    )


def _generate_fish(completions: list[Completion]) -> str:
    lines = ["# fish completion for z4t", "complete -c z4t -f"]
    for completion in completions:
        condition = _fish_condition(completion)
        for name, explanation in completion.commands:
            lines.append(f"complete -c z4t -n '{condition}' -a {name} -d '{_escape_fish(explanation)}'")
        for name, explanation, takes_value in completion.flags:
            kind = "-l" if name.startswith("--") else "-s" if len(name) == 2 else "-o"
            value = " -r" if takes_value else ""
            lines.append(
                f"complete -c z4t -n '{condition}' {kind} {name.lstrip('-')}{value} "
                f"-d '{_escape_fish(explanation)}'"
            )
    return "\n".join([*lines, ""])


def _fish_condition(completion: Completion) -> str:
    conditions = [f"__fish_seen_subcommand_from {word}" for word in completion.path]
    if completion.commands:
        names = " ".join(name for name, _ in completion.commands)
        conditions.append(f"not __fish_seen_subcommand_from {names}")
    return "; and ".join(conditions) or "true"


def _escape_fish(text: str) -> str:
    return text.replace("\\", "\\\\").replace("'", "\\'")
