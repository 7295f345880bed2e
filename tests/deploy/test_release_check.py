"""Tests the runner of `make release-check` with cheap commands in a temporary repository."""

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.git_history import ROOT
from tests.release_check import STEPS, SUBJECTS
from tests.waiting import HANG_TIMEOUT_S, wait_for

pytestmark = [pytest.mark.system, pytest.mark.skipif(not shutil.which("git"), reason="needs Git")]

_PROGRAM = """
import signal, sys
from tests.release_check import SUBJECTS, Need, Step, main

signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job inherits an ignored SIGINT.

def step(name, *needs, subject=None):
    return Step(name, f"echo {name} >> ../runs; [ ! -e ../{name}.sh ] || . ../{name}.sh", needs, subject)

tool = Need("a tool", "[ ! -e ../no-tool ]")
sys.exit(main([step("first"), step("second", subject=SUBJECTS[0]), step("third", tool)], "previous"))
"""
"""Has three steps. Each records its run, and passes unless the test has written a script for it."""


class Checkout:
    """A repository, beside which the steps find their scripts and record their runs."""

    def __init__(self, parent: Path) -> None:
        self.path, self.runs = parent / "repository", parent / "runs"
        self.path.mkdir()
        self.runs.touch()
        (self.path / ".gitignore").write_text("build/\n")
        # Git's hooks set variables that would select the project's own repository.
        self.environment = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(ROOT),
            **{f"GIT_{role}_{key}": "ada" for role in ("AUTHOR", "COMMITTER") for key in ("NAME", "EMAIL")},
        }
        self.commit()

    def commit(self) -> None:
        script = "git init -q && git add . && git commit -q --allow-empty -m change"
        subprocess.run(["sh", "-c", script], cwd=self.path, env=self.environment, check=True)

    def set_script(self, step: str, script: str) -> None:
        (self.path.parent / f"{step}.sh").write_text(script)

    @contextmanager
    def start(self, *arguments: str) -> Iterator[subprocess.Popen[str]]:
        with subprocess.Popen(
            [sys.executable, "-c", _PROGRAM, *arguments],
            cwd=self.path,
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        ) as process:
            try:
                yield process
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)

    def check(self, *arguments: str) -> tuple[int, list[str], str]:
        """Return the runner's exit status, the steps that it ran, and its output."""
        self.runs.write_text("")
        with self.start(*arguments) as process:
            output, _ = process.communicate(timeout=HANG_TIMEOUT_S)
        return process.returncode, self.runs.read_text().split(), output


@pytest.fixture
def checkout(tmp_path: Path) -> Checkout:
    return Checkout(tmp_path)


def test_failed_step_stays_failed_until_the_next_commit(checkout: Checkout) -> None:
    checkout.set_script("second", "echo the cause >&2; false")
    status, runs, output = checkout.check()
    assert (status, runs) == (1, ["first", "second", "third"])
    assert "first      passed" in output
    assert (checkout.path / output.partition(": see ")[2].split()[0]).read_text() == "the cause\n"

    checkout.set_script("second", "true")
    for arguments in ((), ("second",)):
        status, runs, output = checkout.check(*arguments)
        assert (status, runs) == (1, [])
        assert "second     FAILED" in output

    checkout.commit()
    assert checkout.check("second")[:2] == (0, ["second"])
    assert checkout.check()[:2] == (0, ["first", "third"])
    assert checkout.check("misspelled")[:2] == (2, [])


def test_skipped_step_runs_once_its_tool_is_available(checkout: Checkout, tmp_path: Path) -> None:
    (tmp_path / "no-tool").touch()
    status, runs, output = checkout.check()
    assert (status, runs) == (0, ["first", "second"])
    assert "third      skipped: needs a tool" in output
    (tmp_path / "no-tool").unlink()
    assert checkout.check()[:2] == (0, ["third"])


@pytest.mark.parametrize("interruption", [signal.SIGINT, signal.SIGKILL], ids=lambda one: one.name)
def test_run_resumes_with_the_interrupted_step(checkout: Checkout, interruption: signal.Signals) -> None:
    checkout.set_script("second", "touch ../waiting; exec sleep 3600")
    with checkout.start() as process:
        wait_for((checkout.path.parent / "waiting").exists, "the second step")
        assert "still running" in checkout.check()[2]
        os.killpg(process.pid, interruption)
        process.wait(HANG_TIMEOUT_S)
    checkout.set_script("second", "true")
    wait_for(lambda: "still running" not in checkout.check("first")[2], "the step to exit")
    status, runs, output = checkout.check()
    assert (status, runs) == (0, ["second", "third"])
    assert "after 1 interrupted attempt" in output


@pytest.mark.parametrize("change", ["touch new", "git commit -q --allow-empty -m other"])
def test_only_an_unchanged_commit_is_checked(checkout: Checkout, change: str) -> None:
    (checkout.path / "draft").touch()
    status, runs, output = checkout.check()
    assert (status, runs) == (1, [])
    assert "?? draft" in output
    checkout.commit()
    checkout.set_script("first", change)
    status, runs, output = checkout.check()
    assert (status, runs) == (1, ["first"])
    assert "passed" not in output


@pytest.mark.parametrize(
    ("file", "text", "is_repeated"),
    [
        ("README.md", "z4", False),
        ("constraints.txt", "django==6.1", False),
        ("constraints.txt", "ngh2==0.4.0", True),
        ("h2rpc/server.py", "pass", True),
        ("tests/h2rpc/test_server.py", "pass", True),
    ],
)
def test_long_check_is_repeated_only_if_its_subject_has_changed(checkout, file, text, is_repeated):
    subprocess.run(["git", "tag", "previous"], cwd=checkout.path, env=checkout.environment, check=True)
    (checkout.path / file).parent.mkdir(parents=True, exist_ok=True)
    (checkout.path / file).write_text(text)
    checkout.commit()
    checkout.set_script("first", "echo $IGNORE_UNCHANGED > ../ignored")

    status, runs, _ = checkout.check()

    ignored = (checkout.path.parent / "ignored").read_text().split()
    assert status == 0
    assert ("second" in runs) == is_repeated
    assert ("--ignore=tests/h2rpc" not in ignored) == is_repeated
    assert "--ignore=tests/mysql" in ignored


def test_guide_lists_the_subject_of_each_long_check():
    guide = (ROOT / "docs/how-to/release-z4.md").read_text()
    for subject in SUBJECTS:
        (row,) = re.findall(rf"(?m)^\| `{subject.tests}`.*?\|(.*)", guide)
        assert re.findall(r"`(.*?)`", row) == list(subject.paths)
        assert all((ROOT / path).exists() for path in (subject.tests, *subject.paths))


def test_every_step_has_an_existing_command() -> None:
    targets = {line.partition(":")[0] for line in (ROOT / "Makefile").read_text().splitlines()}
    for step in STEPS:
        program, *arguments = shlex.split(step.command)
        assert arguments[0] in targets if program == "make" else os.access(ROOT / program, os.X_OK), step


def test_no_step_takes_its_seed_from_the_clock() -> None:
    seeded = re.findall(r"^([a-z-]+):.*\n\t.*\$\(SEED\)", (ROOT / "Makefile").read_text(), re.MULTILINE)
    commands = [step.command for step in STEPS if set(step.command.split()) & set(seeded)]
    assert len(commands) == len(seeded) > 0
    assert all(re.search(r" SEED=\d+", command) for command in commands)
