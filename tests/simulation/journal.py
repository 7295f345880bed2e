"""The merged log of all processes, and the first failure of a run."""

import asyncio
import sys
import traceback
from typing import Any, NamedTuple, NoReturn

import structlog

from tests.simulation.virtual.clock import CLOCK, START_S
from tests.simulation.virtual.loop import get_current

_EXPECTED_ERRORS = ("progress_stalled", "name_claimed")
"""The errors with which a peer reports a hanging disk and a lost disk."""


class Event(NamedTuple):
    process: str
    name: str


class Journal:
    """Records what happens. A logged error or traceback, or an unhandled exception, fails the run."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.failure = ""
        self.subscribers: list[asyncio.Queue[Event]] = []
        """The queues that receive every log event above the debug level."""
        structlog.configure(processors=[self._on_log], cache_logger_on_first_use=True)

    def write(self, text: str) -> None:
        process = get_current()
        self.lines.append(f"{CLOCK.now_s - START_S:8.3f} {process.name if process else '':8} {text}")

    def fail(self, problem: str, error: BaseException | None = None) -> None:
        summary = problem if error is None else f"{problem}: {error!r}"
        self.failure = self.failure or summary
        self.write(f"FAILURE {summary}")
        if error is not None:
            self.lines.append("".join(traceback.format_exception(error)))

    def watch(self, task: asyncio.Task[None]) -> asyncio.Task[None]:
        """Fail the run as soon as ``task`` raises an exception, and return the task."""

        def on_done(_: object) -> None:
            if not task.cancelled() and (error := task.exception()):
                self.fail(task.get_loop().name, error)

        task.add_done_callback(on_done)
        return task

    def on_unhandled_exception(self, _loop: object, context: dict[str, Any]) -> None:
        self.fail(context["message"], context.get("exception"))

    def _on_log(self, _logger: object, level: str, fields: dict[str, Any]) -> NoReturn:
        name, error = fields.pop("event"), fields.pop("exc_info", None)
        fields.pop("remedy", None)
        text = " ".join((level, name, *(f"{key}={value}" for key, value in fields.items())))
        if error:
            self.fail(text, error if isinstance(error, BaseException) else sys.exception())
        elif level in ("error", "critical") and name not in _EXPECTED_ERRORS:
            self.fail(text)
        else:
            self.write(text)
        if level != "debug":
            for queue in self.subscribers:
                queue.put_nowait(Event(get_current().name, name))
        raise structlog.DropEvent
