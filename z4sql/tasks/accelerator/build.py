"""Compiles the accelerator. Run this file to build it in place. ``CC`` and ``CFLAGS`` are honored.

The build hook runs it before z4's dependencies are installed, so it may import only the standard library.
"""

from __future__ import annotations

import hashlib
import os
import shlex
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path
from typing import Final

SOURCE: Final = Path(__file__).with_name("loops.c")
LIBRARY: Final = Path(__file__).with_name("_loops.abi3.so")


class BuildError(Exception):
    """The accelerator cannot be compiled. The message has the compiler's output."""


def digest_source() -> str:
    """Return the SHA-256 hash of ``loops.c``, which is used to detect an outdated compiled library."""
    return hashlib.sha256(SOURCE.read_bytes()).hexdigest()


def compile_library(target: Path = LIBRARY) -> None:
    """Compile the accelerator and rename it to ``target``. Running processes keep the old file.

    Raises:
        BuildError: If there is no compiler, Python's headers are missing, or the compiler fails.
    """
    try:
        with tempfile.TemporaryDirectory(dir=target.parent) as directory:
            output = Path(directory) / target.name
            command = [
                *shlex.split(os.environ.get("CC") or "cc"),
                *("-shared", "-fPIC", "-O2", "-Wall", "-Wextra", "-fstack-protector-strong"),
                *(("-undefined", "dynamic_lookup") if sys.platform == "darwin" else ()),
                *shlex.split(os.environ.get("CFLAGS", "")),
                f"-I{sysconfig.get_path('include')}",
                f'-DSOURCE_DIGEST="{digest_source()}"',
                *(str(SOURCE), "-o", str(output)),
            ]
            done = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 - the user's compiler
            if done.returncode:
                raise BuildError(f"cannot compile the C accelerator: {done.stderr}")
            output.replace(target)
    except OSError as error:
        raise BuildError(f"cannot compile the C accelerator: {error}") from None


if __name__ == "__main__":
    try:
        compile_library(Path(sys.argv[1]) if sys.argv[1:] else LIBRARY)
    except BuildError as problem:
        sys.exit(str(problem))
