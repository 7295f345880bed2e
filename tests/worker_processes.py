"""Runs a worker in another process."""

import os
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any


@contextmanager
def run_worker(
    command: Sequence[str],
    *,
    directory: Path | None = None,
    variables: Mapping[str, str] | None = None,
    output: IO[Any] | None = None,
) -> Iterator[subprocess.Popen[bytes]]:
    """Start a worker, and kill it and its child processes when the block exits.

    Args:
        command: The program and its arguments.
        directory: The working directory, if it differs from that of the test.
        variables: Environment variables that are added to those of the test.
        output: The file that receives stdout and stderr. By default, pytest captures them.
    """
    environment = {**os.environ, **(variables or {})}

    # In a new session, the worker leads a process group that also contains its children.
    with subprocess.Popen(
        command, cwd=directory, env=environment, stdout=output, stderr=output, start_new_session=True
    ) as worker:
        try:
            yield worker
        finally:
            with suppress(ProcessLookupError):
                os.killpg(worker.pid, signal.SIGKILL)
