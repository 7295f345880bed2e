"""The versions of z4 that a benchmark can run: the working tree, and revisions from the Git history."""

import argparse
import subprocess
import tempfile
import tomllib
from dataclasses import dataclass
from pathlib import Path

from tests.git_history import COMMITS, ROOT, extract_commit, run_git

RIVALS = ROOT / ".rivals"
"""The directory of the systems to compare with. `make rivals` installs their servers into it."""


@dataclass(frozen=True)
class Release:
    """The source of a server and its client. Both run with the installed dependencies.

    Attributes:
        name: The name under which the results are reported.
        source: The directory that contains the packages.
    """

    name: str
    source: Path

    @property
    def environment(self) -> dict[str, str]:
        """The variables that make Python import z4 from this release, and the benchmarks from the tree."""
        return {"PYTHONPATH": f"{self.source}:{ROOT}", "PYTHONSAFEPATH": "1"}


CURRENT = Release("z4", ROOT)


def prepare_release(revision: str) -> Release:
    """Extract a release or a Git revision, unless an earlier run has done so."""
    try:
        name = COMMITS.get(revision, revision)
        commit = run_git("rev-parse", "--verify", f"{name}^{{commit}}").decode().strip()
    except subprocess.CalledProcessError:
        raise argparse.ArgumentTypeError(f"unknown Git revision {revision!r}") from None
    source = RIVALS / "releases" / commit
    if not source.exists():
        source.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=source.parent) as name:
            staged = Path(name, commit)
            extract_commit(commit, staged, "benchmarks", "tests")
            _write_metadata(staged)
            staged.rename(source)
    return Release(f"z4 at {revision}", source)


def add_release_argument(parser: argparse.ArgumentParser) -> None:
    """Add the option ``--release``, whose values are stored as `releases`."""
    parser.add_argument(
        "--release",
        dest="releases",
        metavar="REVISION",
        type=prepare_release,
        action="append",
        default=[],
        help="release or Git revision of z4 to compare with, from 0.8.0 on; can be repeated",
    )


def _write_metadata(source: Path) -> None:
    """Hide the entry points of the installed z4, which name modules that this release may not have."""
    project = tomllib.loads((source / "pyproject.toml").read_text())["project"]
    metadata = source / f"{project['name']}-0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {project['name']}\nVersion: 0\n")
    lines = []
    for group, entries in project.get("entry-points", {}).items():
        lines += [f"[{group}]", *(f"{name} = {target}" for name, target in entries.items())]
    (metadata / "entry_points.txt").write_text("\n".join(lines))
