"""Runs ``z4`` and ``z4t`` in the test process, which avoids the cost of starting an interpreter."""

import io
import sys
from pathlib import Path
from subprocess import CompletedProcess
from unittest.mock import patch

from z4sql.cli import z4, z4t

PROGRAMS = {"z4": z4.main, "z4t": z4t.main}


def run_cli(program: str, *arguments: str | Path, stdin_bytes: bytes = b"") -> CompletedProcess[str]:
    """Run `program` in this process with `stdin_bytes` as stdin, and return its exit code and output."""
    output = io.BytesIO()
    errors = io.BytesIO()
    stdin = io.TextIOWrapper(io.BytesIO(stdin_bytes), encoding="utf-8", write_through=True)
    stdout = io.TextIOWrapper(output, encoding="utf-8", write_through=True)
    stderr = io.TextIOWrapper(errors, encoding="utf-8", write_through=True)

    words = [*map(str, arguments)]
    with patch.multiple(sys, stdin=stdin, stdout=stdout, stderr=stderr):
        try:
            code = PROGRAMS[program](words)
        except SystemExit as ended:
            code = int(ended.code or 0)

    return CompletedProcess([program, *words], code, output.getvalue().decode(), errors.getvalue().decode())
