"""Runs ``z4`` and ``z4t`` in the test process, which avoids the cost of starting an interpreter."""

from __future__ import annotations

import io
import sys
from pathlib import Path
from subprocess import CompletedProcess
from unittest.mock import patch

from z4sql.cli import z4, z4t

PROGRAMS = {"z4": z4.main, "z4t": z4t.main}


def run_cli(program: str, *arguments: str | Path, stdin_bytes: bytes = b"") -> CompletedProcess[str]:
    """Run `program` in this process with `stdin_bytes` as stdin, and return its exit code and output."""
    stdin, stdout, stderr = (
        io.TextIOWrapper(io.BytesIO(content), encoding="utf-8", write_through=True)
        for content in (stdin_bytes, b"", b"")
    )
    words = [*map(str, arguments)]
    with patch.multiple(sys, stdin=stdin, stdout=stdout, stderr=stderr):
        try:
            code = PROGRAMS[program](words)
        except SystemExit as ended:
            code = int(ended.code or 0)
    out, err = (stream.buffer.getvalue().decode() for stream in (stdout, stderr))
    return CompletedProcess([program, *words], code, out, err)
