"""Tests the release workflow and the make targets that it runs. `test_distributions.py` is `make dist`."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import yaml
from uv import find_uv_bin

from tests.waiting import HANG_TIMEOUT_S

pytestmark = pytest.mark.system

ROOT = Path(__file__).resolve().parents[2]
VERSIONS = [
    ("z4sql/versions.py", 'RELEASE: Final = "'),
    ("deploy/helm/z4/Chart.yaml", "version: "),
    ("deploy/helm/z4/Chart.yaml", 'appVersion: "'),
    ("clients/typescript/package.json", '  "version": "'),
]
"""The file and the start of each line that declares the version."""


def make(
    directory: Path, *arguments: str, environment: dict[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    command = ["make", "--file", ROOT / "Makefile", *arguments]
    return subprocess.run(
        command, cwd=directory, env=environment, capture_output=True, text=True, timeout=HANG_TIMEOUT_S
    )


@pytest.mark.parametrize("outdated", [None, *VERSIONS])
def test_version_check_passes_only_if_every_version_matches(
    tmp_path: Path, outdated: tuple[str, str] | None
) -> None:
    for name, start in VERSIONS:
        if not (file := tmp_path / name).exists():
            file.parent.mkdir(parents=True)
            shutil.copy(ROOT / name, file)
        version = "1.2.30" if (name, start) == outdated else "1.2.3"
        file.write_text(re.sub(rf"(?m)^{start}[\w.]+", start + version, file.read_text()))
    done = make(tmp_path, "check-version")
    assert (done.returncode == 0) == (outdated is None), done.stderr
    assert outdated is None or outdated[0] in done.stderr


@pytest.mark.parametrize("has_uv", [True, False])
def test_make_without_the_python_of_the_server_uses_uv_or_names_the_cause(
    tmp_path: Path, has_uv: bool
) -> None:
    programs = tmp_path / "programs"
    programs.mkdir()
    for name in ("make", "sed"):
        (programs / name).symlink_to(shutil.which(name))
    if has_uv:
        (programs / "uv").symlink_to(find_uv_bin())

    # Only uv searches the second variable, so it finds the interpreter without a download.
    environment = os.environ | {"PATH": str(programs), "UV_PYTHON_SEARCH_PATH": f"{sys.base_prefix}/bin"}
    done = make(tmp_path, ".venv/bin/python", environment=environment)

    if has_uv:
        assert done.returncode == 0, done.stderr
        version = subprocess.check_output([tmp_path / ".venv/bin/pip", "--version"], text=True)
        assert f"(python {(ROOT / '.python-version').read_text().strip()})" in version
    else:
        assert done.returncode != 0
        assert "rocksdict has no build for 3.15. Clients and workers also run on 3.15" in done.stderr


def test_workflow_runs_existing_targets_and_cannot_publish() -> None:
    text = (ROOT / ".github/workflows/release.yaml").read_text()
    workflow = yaml.safe_load(text)
    assert workflow["permissions"] == {"contents": "read"}
    assert text.count("permissions:") == 1 and "secrets." not in text
    targets = {build["target"] for build in workflow["jobs"]["build"]["strategy"]["matrix"]["include"]}
    assert targets <= {line.split()[0] for line in make(ROOT, "help").stdout.splitlines() if line}


def test_audit_covers_every_extra_that_users_install() -> None:
    extras = set()
    for project in (ROOT, ROOT / "clients/python"):
        extras |= set(
            tomllib.loads((project / "pyproject.toml").read_text())["project"]["optional-dependencies"]
        )
    for_development = {"demo", "dev", "docs", "engines", "plots", "rivals", "system-tests", "test"}
    assert (
        set(re.findall(r"--extra (\S+)", make(ROOT, "--dry-run", "audit").stdout)) == extras - for_development
    )
