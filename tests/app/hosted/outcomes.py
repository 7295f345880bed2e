"""Typed and Django tasks with every outcome, in a worker that appends what it observes to ``events``."""

import asyncio
import gc
import json
import logging
import os
import signal
import sys
import weakref
from contextvars import ContextVar
from pathlib import Path

import sentry_sdk
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor, SpanExporter
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport

from z4sql.app import App
from z4sql.client import Dead, Retry, Snooze, current_attempt

SLEEPS_S = {"sleep": 3600, "resumption": 0}
KEYS = {"key": b"k" * 32}
_request = ContextVar("request")


def record(kind, **fields):
    with Path("events").open("a") as file:
        file.write(json.dumps({"kind": kind, **fields}) + "\n")


class Log(logging.Handler):
    def emit(self, entry):
        error = entry.exc_info[0].__name__ if entry.exc_info else None
        record("log", level=entry.levelname, text=entry.getMessage(), error=error)


class Sentry(Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            error = event.get("exception", {}).get("values", [{}])[-1].get("type")
            record("sentry", text=event["logentry"]["formatted"], error=error, whole=str(event))


class Spans(SpanExporter):
    def export(self, spans):
        for span in spans:
            error = span.attributes.get("error.type")
            assert span.status.is_ok == (error is None)
            record("span", text=span.attributes["messaging.message.id"], error=error, whole=span.to_json())


def observe():
    gc.disable()
    logger = logging.getLogger("z4.worker")
    logger.addHandler(Log())
    logger.setLevel(logging.DEBUG)
    trace.set_tracer_provider(provider := TracerProvider())
    provider.add_span_processor(SimpleSpanProcessor(Spans()))
    sentry_sdk.init(
        dsn="http://key@localhost/1",
        transport=Sentry,
        integrations=[LoggingIntegration(event_level=logging.ERROR)],
        auto_enabling_integrations=False,
    )


class Held:
    """An object of an attempt, which records when it is freed."""

    def __init__(self, role, size_bytes=0):
        self.data = b"x" * size_bytes
        weakref.finalize(self, record, "freed", text=current_attempt().task.id, role=role)


def fail(held, message):
    error = ValueError(message)
    error.held = held
    raise error  # The frame and the exception refer to each other.


def start(size_bytes):
    _request.set(Held("context"))
    record("started", text=current_attempt().task.id, pid=os.getpid())
    return Held("local", size_bytes)


def finish(outcome, held, message):
    attempt = current_attempt()
    match outcome:
        case "exception":
            fail(held, message)
        case "exception group":
            try:
                fail(held, message)
            except ValueError as error:
                raise ExceptionGroup("several", [error, KeyError(message)]) from None
        case "dead":
            raise Dead(message)
        case "retry":
            raise Retry(message)
        case "snooze":
            raise Snooze(delay=3600, reason=message)
        case "snooze in a group":
            raise ExceptionGroup("several", [Snooze(delay=3600, reason=message)])
        case "sleep" | "resumption":
            attempt.step("measure", len, held.data)
            attempt.sleep("pause", SLEEPS_S[outcome])
        case "refused step":
            try:
                attempt.step("fail", fail, held, message)
            finally:
                attempt.step("clean up", int)
        case "unstorable value":
            return held
        case "oversized value":
            return "x" * 70_000
        case "killed process":
            os.kill(os.getpid(), signal.SIGKILL)
    return "value"


def function(outcome: str, message: str, size_bytes: int = 0):
    held = start(size_bytes)
    if outcome in ("timeout", "cancellation"):
        current_attempt().wait_canceled()
    return finish(outcome, held, message)


async def coroutine(outcome: str, message: str, size_bytes: int = 0):
    held = start(size_bytes)
    if outcome in ("timeout", "cancellation"):
        await asyncio.Event().wait()
    if outcome in SLEEPS_S:
        current_attempt().step("measure", len, held.data)
        await current_attempt().sleep_async("pause", SLEEPS_S[outcome])
        return "value"
    return finish(outcome, held, message)


def build_app(name, host, address=None):
    """Return an application, and its functions by name."""
    built = App(name, address, encryption_keys=KEYS)
    options = {"process": "process" in host, "encrypt": ["message"] * ("encrypted" in host)}
    body = coroutine if "coroutine" in host else function
    return built, {one: built.task(name=one, **options)(body) for one in ("default", "timed")}


def run_django(host):
    import django
    from django.conf import settings
    from django.core.management import execute_from_command_line

    options = {"NAMESPACE_PREFIX": f"{os.environ['APP_NAME']}.", "MAX_ATTEMPTS": 1 + ("retrying" in host)}
    backend = {"BACKEND": "z4sql.contrib.django.backend.Z4Backend", "OPTIONS": options, "QUEUES": []}
    settings.configure(INSTALLED_APPS=["z4sql.contrib.django"], TASKS={"default": backend})
    django.setup()
    from z4sql.contrib.django.framework import signals

    task = (sys.modules.get("django.tasks") or sys.modules["django_tasks"]).task
    sys.modules[__name__].job = task(coroutine if "coroutine" in host else function)
    signals.task_finished.connect(
        lambda task_result, **_: record("signal", text=task_result.id, status=task_result.status), weak=False
    )
    execute_from_command_line(sys.argv)


if __name__ == "__main__":
    # Django finds a task by the name of its module, which a child process must have too.
    import outcomes

    outcomes.run_django(os.environ["OUTCOMES_HOST"])
elif "OUTCOMES_HOST" in os.environ:
    observe()
    app, _ = build_app(os.environ["APP_NAME"], os.environ["OUTCOMES_HOST"])
