"""The scripts of ``z4t completion``, in real shells."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.waiting import HANG_TIMEOUT_S
from z4sql.cli import z4t

pytestmark = pytest.mark.system

PROGRAMS = {
    "bash": r"""
        source ./script
        read -ra COMP_WORDS <<< "$LINE."
        COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
        COMP_WORDS[COMP_CWORD]=${COMP_WORDS[COMP_CWORD]%.}
        _shtab_z4t
        printf '%s\n' "${COMPREPLY[@]}"
    """,
    # zsh completes only in a terminal. Ctrl-X * inserts all matches into the line.
    "zsh": r"""
        zmodload zsh/zpty
        zpty shell zsh -f
        zpty -w shell 'source ./script; z4t() { print -l -- $@ > words }'
        zpty -w shell 'zle -C all complete-word _generic; bindkey "^X*" all'
        zpty -w shell 'zstyle ":completion:all:*" completer _all_matches _complete'
        zpty -w shell 'zstyle ":completion:all:*" insert true'
        zpty -w shell "$LINE"$'\C-x*; exit'
        zpty -r shell > /dev/null
        tail -n +$(wc -w <<< ${LINE% *}) words
    """,
    "fish": 'source ./script; complete -C "$LINE" | cut -f 1',
}
"""For each shell, a program that prints the completions of the variable LINE."""


@pytest.mark.parametrize("shell", PROGRAMS)
def test_shell_completes_commands_flags_and_files(
    shell: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    if shutil.which(shell) is None:
        pytest.skip(f"{shell} is not installed")
    assert z4t.main(["completion", shell]) == 0
    (tmp_path / "script").write_text(capsys.readouterr().out)
    (tmp_path / "authority.pem").touch()

    def complete(line: str) -> set[str]:
        done = subprocess.run(
            [shell, "-c", PROGRAMS[shell]],
            capture_output=True,
            text=True,
            timeout=HANG_TIMEOUT_S,
            cwd=tmp_path,
            env={"PATH": os.environ["PATH"], "HOME": str(tmp_path), "LINE": line},
        )
        assert done.returncode == 0 and not done.stderr, done.stderr
        return set(done.stdout.split())

    assert complete("z4t ") >= {"task", "namespace", "dead", "consume", "add-peer"}
    assert complete("z4t -t host task ") >= {"create", "explain", "reschedule"}
    assert complete("z4t task re") == {"redrive", "reschedule", "retry"}
    flags = complete("z4t task list -")
    assert flags >= {"--from", "--to", "--state", "-ns"} and "-n" not in flags
    assert complete("z4t completion ") >= {"bash", "zsh", "fish"}
    assert complete("z4t status --ca auth") == {"authority.pem"}
