"""``z4t completion``: generates shell completion scripts from the argument parser."""

import argparse
import re
import shlex

from z4sql.cli.base.parser import Commands, add_command


def add(commands: Commands) -> None:
    """Register the ``completion`` command."""
    parser = add_command(
        commands,
        "completion",
        _print,
        "print a shell completion script",
        example="z4t completion bash > ~/.z4t-completion.bash",
    )
    parser.add_argument("shell", choices=("bash", "zsh", "fish"), help="shell to generate the script for")


def _print(options: argparse.Namespace) -> None:
    import shtab

    # Prepare the arguments of every command, including the nested ones, for shtab.
    parsers = [options.program]
    while parsers:
        for action in parsers.pop()._actions:
            if isinstance(action, argparse._SubParsersAction):
                parsers += action.choices.values()
            elif action.metavar == "FILE":
                action.complete = shtab.FILE
            elif isinstance(action.metavar, str):
                # zsh would read the colon of HOST:PORT as the start of a second value.
                action.metavar = action.metavar.replace(":", r"\:")

    script = shtab.complete(options.program, options.shell)
    if options.shell == "fish":
        # shtab declares a flag such as -ns with -s, which fish reads as the two flags -n and -s.
        script = re.sub(r" -s (\w\w+)", r" -o \1", script)
    elif options.shell == "zsh":
        # shtab's script supports eval, but not source, and it does not start zsh's completion system.
        script = (
            f"(( $+functions[compdef] )) || {{ autoload -U compinit; compinit }}\neval {shlex.quote(script)}"
        )
    print(script)
