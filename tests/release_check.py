"""Runs the checks of a release on the current commit. This is `make release-check`.

Each step has a log and a journal in ``build/release-check/COMMIT/``. A step that has passed or failed never
runs again on that commit, so repeating the command resumes an interrupted run. A long check is repeated only
if its subject has changed since the previous release.
"""

import argparse
import fcntl
import os
import shlex
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from tests.git_history import COMMITS

_PROBE_TIMEOUT_S = 60
_STARTED = "started"
_PASSED = "passed"
_FAILED = "FAILED"


@dataclass(frozen=True)
class Need:
    """A tool or a service that a step needs, and a shell command that succeeds if it is available."""

    name: str
    probe: str

    def is_available(self) -> bool:
        try:
            done = subprocess.run(["sh", "-c", self.probe], capture_output=True, timeout=_PROBE_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            return False
        return done.returncode == 0


@dataclass(frozen=True)
class Subject:
    """A folder of tests, and the code and the pinned libraries on which its long checks depend."""

    tests: str
    paths: tuple[str, ...]
    libraries: tuple[str, ...]

    def has_changed(self, commit: str) -> bool:
        """Return False only if Git confirms that the subject is the same as in `commit`."""
        pins = f"^({'|'.join(self.libraries)})=="
        comparisons = (
            ["--", self.tests, ".python-version", *self.paths],
            ["-G", pins, "--", "constraints.txt"],
        )
        for arguments in comparisons:
            done = subprocess.run(["git", "diff", "--name-only", commit, *arguments], capture_output=True)
            if done.returncode != 0 or done.stdout:
                return True
        return False


@dataclass(frozen=True)
class Step:
    """A shell command that must succeed.

    It is skipped if one of its `needs` is unavailable, and omitted if it has a `subject` that is unchanged.
    """

    name: str
    command: str
    needs: tuple[Need, ...] = ()
    subject: Subject | None = None


_PYTHON = shlex.quote(sys.executable)
_QUERY_OSV = """
import urllib.request
query = b'{"package": {"name": "grpcio", "ecosystem": "PyPI"}}'
urllib.request.urlopen("https://api.osv.dev/v1/query", query, timeout=20)
"""
_INDEX = Need("the Python package index", f"{_PYTHON} -m pip index versions --retries 1 pip")
_OSV = Need("the vulnerability database OSV", f"{_PYTHON} -c {shlex.quote(_QUERY_OSV)}")
_HELM = Need("Helm", 'make .tools && PATH=".tools:$PATH" helm version')
_ENGINE = Need("a container engine", '"${CONTAINER_ENGINE:-docker}" info')

_RAFT = Subject("tests/raftcore", ("raftcore", "h2rpc"), ("rocksdict", "ngh2", "grpcio"))
_PEERS = Subject(
    "tests/simulation",
    (*_RAFT.paths, "z4sql/server/cluster", "z4sql/server/peer.py", "z4sql/cli/cluster"),
    _RAFT.libraries,
)
SUBJECTS = (
    Subject("tests/h2rpc", ("h2rpc",), ("ngh2", "httptools", "grpcio")),
    _RAFT,
    _PEERS,
    Subject("tests/tasks", ("z4sql/tasks", "z4sql/proto", "raftcore/storage"), ("rocksdict", "cronsim")),
    Subject("tests/mysql", ("z4sql/mysql",), ("duckdb", "sqlglot", "mysql-mimic")),
    Subject("tests/sql", ("z4sql/sql", "z4sql/mysql", "z4sql/tasks"), ("duckdb", "sqlglot", "pyarrow")),
)
"""The folders whose scenarios and further seeds run only after a change. Those of the others always run."""
_PREVIOUS_RELEASE = list(COMMITS.values())[-1]

_SEED = 60_000
"""The first seed of the search before the freeze. The checks repeat the start of that search."""
_RESUME = "-p tests.journal --journal=$TEST_JOURNAL"
"""The options with which an interrupted step omits the tests that it has finished."""

STEPS = (
    Step("version", "make check-version"),
    Step("chart", "make chart", (_HELM,)),
    Step("audit", "make audit", (_INDEX, _OSV)),
    Step("docs", "make docs", (_INDEX,)),
    Step("sim", f"make sim SEED={_SEED} DURATION=3m", subject=_RAFT),
    Step("sim-peers", f"make sim-peers SEED={_SEED} DURATION=3m", subject=_PEERS),
    Step("dist", "make dist", (_INDEX,)),
    Step("image", "make image", (_ENGINE, _INDEX)),
    Step("seeds", f"make test-long SEED={_SEED} DURATION=15m"),
    Step("ci", ".ci/run"),
    Step("expensive", f'make test-expensive REQUIRE_BROWSER=1 ARGS="{_RESUME}"'),
    Step("scenarios", f'make test-scenarios ARGS="{_RESUME} $IGNORE_UNCHANGED"'),
    Step("long", f'make test-long-cases SEED={_SEED} ARGS="{_RESUME} $IGNORE_UNCHANGED"'),
)
"""The checks, with the cheapest first."""


def read_commit() -> str:
    """Return the current commit, or exit if there is none or the working tree differs from it."""
    try:
        changes = subprocess.check_output(["git", "status", "--short", "--untracked-files=normal"], text=True)
        commit = subprocess.check_output(["git", "rev-parse", "HEAD"], text=True).strip()
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"cannot identify the commit, which needs Git and a clone: {error}")
    if changes:
        sys.exit(f"cannot check a working tree with changes. Commit or remove them:\n{changes}")
    return commit


def run_step(step: Step, directory: Path, lock: IO[str], unchanged: Sequence[Subject]) -> str:
    """Run a step unless it has a result in the commit's `directory`, and return a line for the report."""
    journal = directory / f"{step.name}.journal"
    log = directory / f"{step.name}.log"
    events = journal.read_text().splitlines() if journal.exists() else []
    if events and events[-1] != _STARTED:
        return events[-1]
    if step.subject in unchanged:
        return "not needed, because its subject has not changed"

    # An interrupted attempt may already have shown a failure, so the report mentions it.
    note = f", after {len(events)} interrupted attempt(s)" if events else ""
    if missing := [need.name for need in step.needs if not need.is_available()]:
        return f"skipped{note}: needs {' and '.join(missing)}"

    variables = {
        "TEST_JOURNAL": str(directory / f"{step.name}.tests"),
        "IGNORE_UNCHANGED": " ".join(f"--ignore={subject.tests}" for subject in unchanged),
    }
    print(f"Running `{step.command}`, with its output in {log}", file=sys.stderr, flush=True)
    with journal.open("a", buffering=1) as records, log.open("a") as output:
        print(_STARTED, file=records)
        start_s = time.monotonic()
        # The step inherits the lock, so that no other run starts beside it if only this process is killed.
        status = subprocess.call(
            ["sh", "-c", step.command],
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            pass_fds=[lock.fileno()],
        )
        if status == 0 and read_commit() != directory.name:
            sys.exit(f"the commit changed during the step {step.name}, so its result was discarded")

        duration = f"{(time.monotonic() - start_s) / 60:.1f} min"
        result = f"{_FAILED} in {duration}{note}: see {log}" if status else f"{_PASSED} in {duration}{note}"
        print(result, file=records)
    return result


def main(steps: Sequence[Step], previous_release: str) -> int:
    """Run the steps that the command line selects, one at a time. Return 1 if any has failed, or else 0."""
    names = [step.name for step in steps]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("steps", nargs="*", help=f"steps to run, of {', '.join(names)} (default: all)")
    selected = parser.parse_args().steps or names
    if unknown := [name for name in selected if name not in names]:
        parser.error(f"unknown step {unknown[0]!r}; choose from {', '.join(names)}")

    directory = Path("build/release-check", read_commit())
    directory.mkdir(parents=True, exist_ok=True)
    with (directory.parent / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit("cannot start, because another release check or one of its steps is still running")

        results = []
        print(f"Checks of commit {directory.name}", flush=True)
        unchanged = [subject for subject in SUBJECTS if not subject.has_changed(previous_release)]
        for subject in unchanged:
            print(f"The long checks in {subject.tests} are omitted, because their subject has not changed")

        for step in steps:
            if step.name in selected:
                result = run_step(step, directory, lock, unchanged)
            else:
                result = "not selected"
            results.append(result)
            print(f"{step.name:10} {result}", flush=True)
    return int(any(result.startswith(_FAILED) for result in results))


if __name__ == "__main__":
    try:
        sys.exit(main(STEPS, _PREVIOUS_RELEASE))
    except KeyboardInterrupt:
        sys.exit("interrupted. Repeat the command to resume")
