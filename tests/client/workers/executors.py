"""Builds attempts that need neither a cluster nor a worker."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context
from typing import Any

from z4sql.client import Task
from z4sql.client.errors import HandlerVerdict
from z4sql.client.workers.executor import Executor, WrappedHandler
from z4sql.client.workers.steps import NewStep, resolve_with
from z4sql.proto import z4_pb2 as pb


class Sink:
    """Records the steps of an attempt, responds to each with `verdict`, and ignores progress."""

    def __init__(self, verdict: HandlerVerdict | None = None) -> None:
        self.steps: list[NewStep] = []
        self._verdict = verdict

    def submit(self, step: NewStep | None) -> Future[HandlerVerdict | None]:
        self.steps += filter(None, [step])
        return resolve_with(step and self._verdict)

    def report(self, progress: str) -> None:
        pass


def build_executor(
    function: Callable[[Task], object] = print, sink: Sink | None = None, **task_fields: Any
) -> Executor:
    task, sink = Task._from_message(pb.Task(**task_fields)), sink or Sink()
    return Executor(WrappedHandler(function), task, copy_context(), sink, sink)
