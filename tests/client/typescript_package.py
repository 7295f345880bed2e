"""Installs the TypeScript worker as a user would."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

TYPESCRIPT = Path(__file__).resolve().parents[2] / "clients" / "typescript"


def install_package(directory: Path) -> None:
    """Pack the TypeScript package, and install it in `directory`."""
    compiler = TYPESCRIPT / "node_modules" / ".bin" / "tsc"
    # An interrupted download can leave an incomplete compiler.
    if not compiler.exists() or subprocess.run([compiler, "--version"], capture_output=True).returncode:
        pytest.skip("Node.js 26, or the compiler in clients/typescript/node_modules, is not installed")
    # Packing compiles into the source directory, and test modules run concurrently.
    source = shutil.copytree(
        TYPESCRIPT, directory / "source", ignore=shutil.ignore_patterns("node_modules", "dist")
    )
    (source / "node_modules").symlink_to(TYPESCRIPT / "node_modules")
    pack = ["npm", "pack", "--silent", "--pack-destination", str(directory)]
    name = subprocess.run(pack, cwd=source, check=True, capture_output=True, text=True).stdout.split()[-1]
    installed = directory / "node_modules" / "z4-worker"
    installed.mkdir(parents=True)
    subprocess.run(
        ["tar", "-xzf", str(directory / name), "--strip-components=1", "-C", str(installed)], check=True
    )
