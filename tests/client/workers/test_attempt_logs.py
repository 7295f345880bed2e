"""The log of an attempt is bounded, reveals no more than the application's log, and does not change it."""

from __future__ import annotations

import asyncio
import io
import logging
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import copy_context
from itertools import count
from logging.handlers import MemoryHandler, QueueHandler, QueueListener, RotatingFileHandler
from pathlib import Path
from queue import Queue
from typing import Any

import pytest
import structlog
from hypothesis import given
from hypothesis import strategies as st

from tests.client.workers.executors import Sink
from z4sql.client import Task
from z4sql.client.workers.attempts import current_attempt, get_state
from z4sql.client.workers.executor import Executor, WrappedHandler
from z4sql.proto import z4_pb2 as pb

TOKEN = "sk_live_4242"
PROGRAM = """
import io, logging, weakref
from z4sql.client.workers.attempt_logs import AttemptLog, capture_logs
from z4sql.client.workers.failures import report_failure

class Argument:
    def __str__(self):
        return "x" * 100_000

captured, log = AttemptLog(), logging.getLogger("shop")
capture_logs(lambda: captured)
log.warning("fallback")
logging.basicConfig(format="configured %(message).6s")
logging.raiseExceptions = False
(handler,) = logging.root.handlers
handler.addFilter(lambda record: setattr(record, "msg", record.msg.replace("pin", "***")) or 1)
log.info("disabled")
log.warning("%d", "invalid")
log.warning("my pin")
assert [line.partition(": ")[2] for line in captured.format().splitlines()] == ["fallback", "my ***"]
handler.setStream(io.StringIO())
handler.setFormatter(None)
reference = weakref.ref(argument := Argument())
for number in range(1_000):
    log.warning("%d %s", number, argument)
del argument
assert reference() is None and len(captured.format()) < 40_000
assert ": 999 x" in report_failure(ValueError(), captured).log
"""


@pytest.mark.system
def test_capture_is_bounded_and_preserves_fallback_output_and_basic_config() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "fallback\nconfigured my ***\n")


def mask(text: object) -> str:
    return str(text).replace(TOKEN, "***")


class MaskingFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        return mask(super().format(record))


class TerseFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        return str(record.msg)


class MaskingInFormat(logging.StreamHandler):
    def format(self, record: logging.LogRecord) -> str:
        return mask(super().format(record))


class MaskingInEmit(logging.StreamHandler):
    def emit(self, record: logging.LogRecord) -> None:
        self.stream.write(mask(self.format(record)))


class MaskingStream(io.StringIO):
    def write(self, text: str) -> int:
        return super().write(mask(text))


def mask_record(record: logging.LogRecord) -> bool:
    record.msg, record.args, record.exc_info, record.exc_text = mask(record.getMessage()), (), None, None
    return True


def build_handler(formatter: logging.Formatter | None = None, accept: Any = None) -> logging.Handler:
    handler = logging.StreamHandler(io.StringIO())
    handler.setFormatter(formatter)
    handler.addFilter(accept or logging.Filter())
    return handler


def build_structlog_formatter() -> logging.Formatter:
    drop_meta = structlog.stdlib.ProcessorFormatter.remove_processors_meta
    processors = [drop_meta, structlog.processors.format_exc_info, lambda _, __, event: mask(event)]
    return structlog.stdlib.ProcessorFormatter(processors=processors)


HIDING_HANDLERS: dict[str, Callable[[], logging.Handler]] = {
    "formatter": lambda: build_handler(MaskingFormatter()),
    "formatter without arguments": lambda: build_handler(TerseFormatter()),
    "format without the message": lambda: build_handler(MaskingFormatter("%(levelname)s")),
    "structlog": lambda: build_handler(build_structlog_formatter()),
    "masking filter": lambda: build_handler(accept=mask_record),
    "dropping filter": lambda: build_handler(accept=lambda record: not (record.args or record.exc_info)),
    "format method": lambda: MaskingInFormat(io.StringIO()),
    "emit method": lambda: MaskingInEmit(io.StringIO()),
    "stream": lambda: logging.StreamHandler(MaskingStream()),
    "buffer": lambda: MemoryHandler(1, target=build_handler(MaskingFormatter())),
}


@contextmanager
def configure(*handlers: logging.Handler) -> Iterator[logging.Logger]:
    """Yield a logger outside the process's hierarchy. The first handler belongs to its parent."""
    logger = logging.Logger("shop", logging.INFO)  # noqa: LOG001
    logger.parent = logging.Logger("parent")  # noqa: LOG001
    logger.parent.handlers, logger.handlers = [*handlers[:1]], [*handlers[1:]]
    yield logger
    for handler in handlers:
        handler.close()


def capture_text(write: Callable[[], object]) -> str:
    """Return the log that an attempt which calls `write` would store."""

    def handle(_: Task) -> str:
        write()
        return get_state(current_attempt()).log.format()

    handler = WrappedHandler(handle, capture_log=True)
    executor = Executor(handler, Task._from_message(pb.Task()), copy_context(), Sink(), Sink())
    return executor.context.run(executor.call)


def capture(write: Callable[[], object]) -> list[str]:
    """Return the messages of `capture_text`."""
    text = capture_text(write)
    return [line.partition(": ")[2] or line for line in text.splitlines()]


def log_token(logger: logging.Logger) -> None:
    logger.warning("using %s", TOKEN)
    logger.warning("failed", exc_info=ValueError(TOKEN))
    logger.warning("done")


@given(st.lists(st.sampled_from([*HIDING_HANDLERS, "plain"]), min_size=1, max_size=3), st.booleans())
def test_token_is_captured_only_if_no_handler_hides_it(names: list[str], propagate: bool) -> None:
    with configure(*(HIDING_HANDLERS.get(name, build_handler)() for name in names)) as logger:
        logger.propagate = propagate or len(names) == 1
        lines = capture(lambda: log_token(logger))
    if set(names if logger.propagate else names[1:]) == {"plain"}:
        assert lines == [f"using {TOKEN}", f"failed (ValueError: {TOKEN})", "done"]
    else:
        assert TOKEN not in str(lines)


@pytest.mark.parametrize("name", ["formatter", "masking filter", "format method"])
def test_masked_text_is_captured(name: str) -> None:
    with configure(HIDING_HANDLERS[name](), HIDING_HANDLERS[name](), logging.NullHandler()) as logger:
        assert capture(lambda: log_token(logger)) == ["using ***", "failed", "done"]


@pytest.mark.parametrize(
    ("formatter", "expected"),
    [
        (logging.Formatter("%(name)s %(message)s"), f"WARNING {TOKEN}: done"),
        (MaskingFormatter("%(name)s %(message)s"), "WARNING: done"),
        (None, "WARNING: done"),
    ],
)
def test_name_of_the_logger_is_captured_only_if_it_is_written(
    formatter: logging.Formatter | None, expected: str
) -> None:
    with configure(build_handler(formatter)) as logger:
        logger.name = TOKEN
        assert capture_text(lambda: logger.warning("done")).partition(" ")[2] == expected


async def test_lost_exception_of_another_task_is_not_captured(caplog: pytest.LogCaptureFixture) -> None:
    """The other task may have encrypted values."""
    (lost := [asyncio.get_running_loop().create_future()])[0].set_exception(ValueError(TOKEN))
    assert capture(lost.clear) == [] and TOKEN in caplog.text
    caplog.clear()


CONFIGURED_APP = """
import logging
from z4sql.app import App

class Masking(logging.Formatter):
    def format(self, record):
        return super().format(record).replace("pin", "***")

app, handler = App("shop"), logging.StreamHandler()
handler.setFormatter(Masking())
handler.setLevel(logging.WARNING)
logging.getLogger("shop").addHandler(handler)
logging.root.setLevel({level})
"""
CONFIGURED_WORKER = """
import logging
from z4sql.app import command
from z4sql.client.workers.attempt_logs import AttemptLog, capture_logs

command._load_app(command.build_parser().parse_args(["shop"]), ".")
captured = AttemptLog()
capture_logs(lambda: captured)
logging.getLogger("shop").info("omitted pin")
logging.getLogger("shop").error("my pin")
logging.getLogger("other").info("unconfigured")
print(captured.format())
"""


@pytest.mark.system
@pytest.mark.parametrize(
    ("level", "expected"), [(logging.WARNING, ["my ***", "unconfigured"]), (logging.ERROR, ["my ***"])]
)
def test_worker_command_does_not_bypass_the_levels_and_handlers_of_the_application(
    tmp_path: Path, level: int, expected: list[str]
) -> None:
    (tmp_path / "shop.py").write_text(CONFIGURED_APP.format(level=level))
    command = [sys.executable, "-c", CONFIGURED_WORKER]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert [line.partition(": ")[2] for line in done.stdout.splitlines()] == expected
    assert [line.rpartition("other ")[2] for line in done.stderr.splitlines()] == expected


def test_structlog_event_is_captured_as_it_is_rendered(tmp_path: Path) -> None:
    handler = RotatingFileHandler(tmp_path / "log", maxBytes=1 << 20)
    handler.setFormatter(build_structlog_formatter())
    with configure(handler) as logger:
        events = structlog.wrap_logger(logger, [structlog.stdlib.ProcessorFormatter.wrap_for_formatter])
        lines = capture(lambda: events.warning("charging", token=TOKEN))
    assert lines == (tmp_path / "log").read_text().splitlines() == ["{'token': '***', 'event': 'charging'}"]


def test_text_behind_a_queue_is_omitted_with_a_reason() -> None:
    listener = QueueListener(queue := Queue(), handler := build_handler(MaskingFormatter()))
    listener.start()
    with configure(QueueHandler(queue)) as logger:
        lines = capture(lambda: logger.warning(TOKEN))
    listener.stop()
    assert lines == ["(omitted because z4 cannot see what QueueHandler writes)"]
    assert handler.stream.getvalue() == "***\n"


def test_record_that_is_written_nowhere_is_not_captured(capsys: pytest.CaptureFixture[str]) -> None:
    def write() -> None:
        for level in (logging.DEBUG, logging.INFO, logging.WARNING):
            logger.log(level, logging.getLevelName(level))

    with configure() as logger:
        assert capture(write) == capsys.readouterr().err.split() == ["WARNING"]
    with configure(logging.NullHandler()) as logger:
        assert capture(write) == []
    with configure(first := build_handler(), second := build_handler()) as logger:
        first.setLevel(logging.ERROR)
        assert capture(write) == ["INFO", "WARNING"]
        second.setLevel(logging.WARNING)
        assert capture(write) == ["WARNING"]
        logger.addFilter(lambda _: False)
        assert capture(write) == []
    with configure(build_handler()) as logger:
        logging.disable(logging.INFO)
        try:
            assert capture(write) == ["WARNING"]
        finally:
            logging.disable(logging.NOTSET)


def test_sampling_filter_runs_once_for_each_record() -> None:
    calls = count()
    with configure(handler := build_handler(accept=lambda _: next(calls) % 2)) as logger:
        lines = capture(lambda: [logger.info("%d", number) for number in range(4)])
    assert lines == handler.stream.getvalue().split() == ["1", "3"]
