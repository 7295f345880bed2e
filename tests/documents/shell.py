"""Runs shell commands as a reader does, in terminals that share a directory and variables."""

import os
import shlex
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from tests.waiting import HANG_TIMEOUT_S
from z4sql.server.config import without_settings

INSTALLED = Path(sys.executable).parent
# The first line kills the process group if the test dies, which closes the standard input. The trap makes
# the shell wait for a command that is stopping.
_PROLOGUE = """\
( { read -r _; kill -KILL 0; } <&0 & )
exec </dev/null
trap : TERM
source "$0"
set -ae
"""
_SAVE_STATE = (
    """trap '{ export -p; declare -f; printf "cd %q\\n" "$PWD"; } >"$0.new"; mv "$0.new" "$0"' EXIT\n"""
)


class Command:
    """A shell script that runs in its own process group."""

    def __init__(self, script: str, state: Path, log: Path, environment: dict[str, str]) -> None:
        self._log = log
        with log.open("w") as output:
            self._process = subprocess.Popen(
                ["bash", "-c", _PROLOGUE + script, state],
                env=environment,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    @property
    def output(self) -> str:
        """The standard output and the standard error so far."""
        return self._log.read_text(errors="replace")

    @property
    def status(self) -> int | None:
        """The exit status, or None while the script runs."""
        return self._process.poll()

    def wait(self) -> int:
        """Wait for the script, and return its exit status."""
        with suppress(subprocess.TimeoutExpired):
            return self._process.wait(HANG_TIMEOUT_S)
        raise AssertionError(f"the command did not exit; its output is:\n{self.output}")

    def stop(self) -> None:
        """Stop the script gracefully."""
        self._send(signal.SIGTERM)
        self.wait()

    def kill(self) -> None:
        """Kill the script and every process that it started."""
        self._send(signal.SIGKILL)
        self._process.wait()
        self._process.stdin.close()

    def _send(self, number: signal.Signals) -> None:
        # macOS reports a group of exited processes as a permission error.
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self._process.pid, number)


class Shell:
    """A reader's shell, which starts in the empty directory `directory` with the given variables."""

    def __init__(self, scratch: Path, variables: dict[str, str]) -> None:
        self.directory = scratch / "shop"
        self.directory.mkdir()
        self._scratch = scratch
        self._commands: list[Command] = []
        self._environment = {
            name: value
            for name, value in without_settings(os.environ).items()
            if not name.startswith(("COLUMNS", "FORCE_COLOR", "GRPC_", "PYTEST", "PYTHON"))
        }
        self._environment["PATH"] = f"{INSTALLED}{os.pathsep}{os.environ['PATH']}"
        self._environment["PYTHONUNBUFFERED"] = "1"

        self._state = scratch / "state.sh"
        exports = [f"export {name}={shlex.quote(value)}\n" for name, value in variables.items()]
        self._state.write_text("".join(exports) + f"cd {shlex.quote(str(self.directory))}\n")

    def run(self, script: str) -> Command:
        """Run a script to its end, and retain its variables and its directory for later scripts."""
        command = self.start(_SAVE_STATE + script)
        command.wait()
        return command

    def start(self, script: str) -> Command:
        """Start a script in another terminal."""
        log = self._scratch / f"command-{len(self._commands)}.log"
        command = Command(script, self._state, log, self._environment)
        self._commands.append(command)
        return command

    def close(self) -> None:
        for command in self._commands:
            command.kill()
