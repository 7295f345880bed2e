"""Finds Node.js for the tests that run JavaScript."""

import shutil
import subprocess

OLDEST_VERSION = 26


def _find_node() -> str | None:
    program = shutil.which("node")
    if program is None:
        return None
    version = subprocess.run([program, "--version"], capture_output=True, text=True, check=True).stdout
    return program if int(version.removeprefix("v").partition(".")[0]) >= OLDEST_VERSION else None


NODE = _find_node()
"""The path of Node.js, or None if it is missing or too old."""
