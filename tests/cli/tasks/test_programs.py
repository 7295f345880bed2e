"""Tests for the programs that `z4t consume` runs for each task."""

import os
import threading
from typing import Any

import pytest

from z4sql.cli.tasks.programs import Programs
from z4sql.client import Worker


async def test_a_program_that_cannot_be_started_leaves_no_pipe_open(monkeypatch: pytest.MonkeyPatch) -> None:
    opened: list[int] = []
    closed: list[int] = []
    real_pipe, real_close = os.pipe, os.close

    def pipe() -> tuple[int, int]:
        ends = real_pipe()
        opened.extend(ends)
        return ends

    def close(end: int) -> None:
        closed.append(end)
        real_close(end)

    def start(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    task: Any = None
    programs = Programs(Worker(), "true", None, None)
    with monkeypatch.context() as threadless:
        threadless.setattr(os, "pipe", pipe)
        threadless.setattr(os, "close", close)
        threadless.setattr(threading.Thread, "start", start)
        with pytest.raises(RuntimeError, match="new thread"):
            await programs._run(task)
    assert opened and set(opened) <= set(closed)
