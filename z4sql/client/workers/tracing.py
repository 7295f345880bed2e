"""Propagates the W3C trace context from a task's ``traceparent`` metadata to its handler.

If OpenTelemetry is installed, each run of a handler is recorded as a span of that trace, following "Messaging
spans" in OpenTelemetry's semantic conventions.
"""

import re
from contextlib import AbstractContextManager
from contextvars import Context
from datetime import timedelta
from typing import Final

from z4sql.client.errors import HandlerVerdict, format_error
from z4sql.client.runtime.worker_log import log
from z4sql.client.workers.attempts import running_attempt
from z4sql.model import Task
from z4sql.proto.failures import NO_REPORT, FailureReport

try:
    from opentelemetry import context as telemetry
    from opentelemetry import propagate, trace
except ImportError:
    _IS_INSTALLED = False
else:
    _IS_INSTALLED = True

_TRACEPARENT: Final = re.compile(
    "(?!ff)[0-9a-f]{2}"  # version
    "-(?!0{32})[0-9a-f]{32}"  # trace ID
    "-(?!0{16})[0-9a-f]{16}"  # parent ID
    "-[0-9a-f]{2}"  # flags
    "(-.*)?"  # fields of later versions
)
_MAX_DELAY_IN_TRACE: Final = timedelta(minutes=1)
"""The longest delay after which a task continues its creator's trace. A later task only links to it."""


def current_traceparent() -> str:
    """Return the W3C ``traceparent`` of the running handler's task, or an empty string if there is none."""
    attempt = running_attempt.get()
    return "" if attempt is None else get_traceparent(attempt.task)


def get_traceparent(task: Task) -> str:
    """Return the ``traceparent`` in the task's metadata, or an empty string if it is missing or invalid."""
    traceparent = task.metadata.get("traceparent", "")
    return traceparent if _TRACEPARENT.fullmatch(traceparent) else ""


def get_tracestate(task: Task) -> str:
    """Return the ``tracestate`` that belongs to the task's ``traceparent``, or an empty string."""
    tracestate = task.metadata.get("tracestate", "")
    is_valid_header = tracestate.isascii() and tracestate.isprintable()
    return tracestate if is_valid_header and get_traceparent(task) else ""


class HandlerSpan:
    """The tracing span of one handler run, from construction until `end` is called.

    Create and end the span in the handler's thread, because exporters may block. An error in the tracing code
    loses the span but does not affect the task.
    """

    def __init__(self, task: Task, context: Context) -> None:
        """Start a span for `task`, and make it current in `context`, in which the handler will run."""
        self._span: trace.Span | None = None
        if _IS_INSTALLED:
            with _IGNORING_ERRORS:
                self._start(task, context)

    def _start(self, task: Task, context: Context) -> None:
        # Without a provider, a span would only pass on the context that is in the metadata.
        if not task.metadata and isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider):
            context.run(telemetry.attach, telemetry.Context())
            return

        parent_context = telemetry.Context()
        if task.metadata:
            parent_context = propagate.extract(task.metadata, parent_context)
        creation_span = trace.get_current_span(parent_context).get_span_context()

        # A task that enqueues its own successor would otherwise extend one trace forever.
        if task.created_at is not None and task.deliver_at - task.created_at > _MAX_DELAY_IN_TRACE:
            parent_context = trace.set_span_in_context(trace.INVALID_SPAN, parent_context)

        # The span covers one message, so the creation span may be its parent. The link is always added.
        links = [trace.Link(creation_span)] if creation_span.is_valid else []
        self._span = trace.get_tracer("z4").start_span(
            f"process {task.namespace}",
            parent_context,
            trace.SpanKind.CONSUMER,
            {
                "messaging.system": "z4",
                "messaging.operation.name": "process",
                "messaging.operation.type": "process",
                "messaging.destination.name": task.namespace,
                "messaging.message.id": task.id,
                "z4.task.attempts": task.attempts,
            },
            links,
        )

        handler_context = trace.set_span_in_context(self._span, parent_context)
        context.run(telemetry.attach, handler_context)

    def end(self, error: BaseException | None, report: FailureReport = NO_REPORT) -> None:
        """End the span. `error` is the exception with which the attempt has failed, if any."""
        if self._span is None:
            return

        if error is not None:
            # The report also describes an exception that z4 has wrapped, or that another process has raised.
            if isinstance(error, HandlerVerdict | BaseExceptionGroup) and report.error_type:
                error_type = report.error_type
            else:
                error_type = type(error).__qualname__
            details = {"exception.stacktrace": report.traceback} if report.traceback else {}

            with _IGNORING_ERRORS:
                self._span.set_attribute("error.type", error_type)
                self._span.set_status(trace.StatusCode.ERROR, format_error(error))
                self._span.record_exception(error, details)

        with _IGNORING_ERRORS:
            self._span.end()


class _ErrorSuppressor(AbstractContextManager[object]):
    """Logs and suppresses any exception from tracing, which runs user code such as samplers and exporters."""

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        if error is not None:
            log.warning("tracing_failed", exc_info=error)
        return True


_IGNORING_ERRORS: Final = _ErrorSuppressor()


def export_trace_context() -> dict[str, str]:
    """Serialize the current trace context for `continue_trace` in another process."""
    carrier: dict[str, str] = {}
    if _IS_INSTALLED:
        with _IGNORING_ERRORS:
            propagate.inject(carrier)
    return carrier


def continue_trace(carrier: dict[str, str]) -> None:
    """Set the current trace context for a handler, using the result of `export_trace_context`."""
    if _IS_INSTALLED:
        with _IGNORING_ERRORS:
            telemetry.attach(propagate.extract(carrier))
