"""Records where a task came from and where it runs, without any help from the application.

The *origin* of a task is metadata that the client adds when it creates the task. It identifies the task whose
handler was running and the trace that was active. The name of a worker identifies its host and release.
"""

import json
import logging
import os
import socket
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import lru_cache
from pathlib import PurePath
from typing import Final, NamedTuple
from urllib.parse import quote

from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import MAX_METADATA_BYTES, MAX_METADATA_PAIRS

RELEASE_VARIABLE: Final = "Z4_APP_RELEASE"
ORIGIN_KEYS: Final = ("parent_namespace", "parent_id", "root_id", "traceparent", "tracestate")
"""The metadata keys that are recorded by default."""
_MAX_TRACESTATE_LENGTH: Final = 512
"""The length up to which W3C Trace Context expects a ``tracestate`` to be propagated."""
_release = ""


class Parent(NamedTuple):
    """A running task, which becomes the parent of the tasks that its handler creates.

    Attributes:
        namespace: The namespace of the task.
        id: The ID of the task.
        metadata: The metadata of the task.
        inherited_keys: The keys of `metadata` that are copied to the children.
    """

    namespace: str
    id: str
    metadata: Mapping[str, str]
    inherited_keys: Sequence[str] = ()


class MetadataWithOrigin(dict[str, str]):
    """The metadata of a new task, with further entries that are sent as a part of its origin."""

    def __init__(
        self, metadata: Mapping[str, str] | Iterable[tuple[str, str]], origin: Mapping[str, str] | None = None
    ) -> None:
        super().__init__(metadata)
        self.origin = origin or {}


running_parent: ContextVar[Parent | None] = ContextVar("running_parent", default=None)
"""The task whose handler is running in a `Worker`."""
parent_finders: list[Callable[[], Parent | None]] = [running_parent.get]
"""The functions that return the running task. A framework that has its own worker adds one."""
is_origin_enabled: ContextVar[bool] = ContextVar("is_origin_enabled", default=True)


@contextmanager
def without_origin() -> Iterator[None]:
    """Create tasks without a parent, inherited metadata, trace context or ``on_enqueue`` in this context."""
    previous = is_origin_enabled.set(False)
    try:
        yield
    finally:
        is_origin_enabled.reset(previous)


def find_origin(metadata: Mapping[str, str]) -> dict[str, str]:
    """Return the origin of a task that the calling code is creating.

    Args:
        metadata: The metadata that the application has given the task, which takes precedence.

    Returns:
        The pairs to add to `metadata`. The result is empty if they would exceed a limit on metadata.
    """
    origin: dict[str, str] = {}
    if not is_origin_enabled.get():
        return origin

    for find_parent in parent_finders:
        parent = find_parent()
        if parent is None:
            continue

        origin = {key: parent.metadata[key] for key in parent.inherited_keys if key in parent.metadata}
        origin["root_id"] = parent.metadata.get("root_id", parent.id)
        # An application's own `parent_id` does not refer to a task in this namespace.
        if "parent_id" not in metadata:
            origin["parent_namespace"] = parent.namespace
            origin["parent_id"] = parent.id
        break

    # No span can be active unless the application has imported OpenTelemetry, which is slow to import.
    trace_module = sys.modules.get("opentelemetry.trace")
    get_span = getattr(trace_module, "get_current_span", None)
    if get_span and "traceparent" not in metadata:
        span = get_span().get_span_context()
        if span.is_valid:
            # This is version 00 of the header of W3C Trace Context.
            origin["traceparent"] = f"00-{span.trace_id:032x}-{span.span_id:016x}-{span.trace_flags:02x}"
            tracestate = span.trace_state.to_header()
            if 0 < len(tracestate) <= _MAX_TRACESTATE_LENGTH:
                origin["tracestate"] = tracestate

    if not origin:
        return origin

    # The origin must neither overwrite the application's metadata nor make the task invalid.
    origin = {key: value for key, value in origin.items() if key not in metadata}
    merged = {**metadata, **origin}
    size_bytes = len(json.dumps(merged, ensure_ascii=False).encode())
    if len(merged) > MAX_METADATA_PAIRS or size_bytes > MAX_METADATA_BYTES:
        return {}
    return origin


def add_origin(request: pb.CreateTaskRequest) -> pb.CreateTaskRequest:
    """Return `request` after adding its origin. Call this in the context of the application's code.

    A request ID that the application has chosen may be repeated from another task or trace. The origin is
    then sent in a separate field, which the leader ignores when it compares the two requests.
    """
    metadata: Mapping[str, str] = request.metadata
    if request.origin:
        metadata = {**request.origin, **metadata}

    origin = find_origin(metadata)
    if not origin:
        return request

    if request.request_id:
        request.origin.update(origin)
    else:
        request.metadata.update(origin)
    return request


def warn_if_own_key(namespace: str, task_id: object) -> None:
    """Log a warning if a create with a unique key has returned `task_id`, and that task is the caller."""
    parent = running_parent.get()
    if parent is None:
        return

    if parent.namespace == namespace and parent.id == task_id:
        logging.getLogger("z4.worker").warning(
            "enqueue_skipped namespace=%s task=%s: the running task itself holds the unique key, so no task "
            "was created; to enqueue a successor, use a key for each period",
            namespace,
            task_id,
        )


def declare_release(release: str) -> None:
    """Use `release` instead of ``Z4_APP_RELEASE`` for the tasks that this process creates, if it is set."""
    global _release  # noqa: PLW0603 - a process runs one release
    _release = release or _release


def describe_producer() -> str:
    """Return the value of `PRODUCER_HEADER` for this process."""
    return _format_producer(os.getpid(), _release or os.environ.get(RELEASE_VARIABLE, ""))


@lru_cache(1)
def _format_producer(pid: int, release: str) -> str:
    """Return ``HOST/PROGRAM[PID]/RELEASE``, with each part truncated and percent-encoded."""
    script = sys.argv[0] if sys.argv else ""
    path = PurePath(script)
    # `python -m PACKAGE` runs the file `__main__.py` in the directory of the package.
    program = path.parent.name if path.stem == "__main__" else path.name

    # The program is truncated first, so that truncating the whole part does not remove the process ID.
    process = f"{program[:50]}[{pid}]"
    parts = (socket.gethostname(), process, release)
    return "/".join(quote(part[:64], safe="[]", errors="replace") for part in parts)


def build_worker_name(name: str = "", release: str = "") -> str:
    """Return the name under which this process holds leases.

    Args:
        name: The name that the application has chosen (default: ``HOST:PID``).
        release: The version of the application (default: ``Z4_APP_RELEASE``, or else none).

    Returns:
        The name, followed by ``/RELEASE`` if there is a release.
    """
    name = name or f"{socket.gethostname()}:{os.getpid()}"
    release = release or os.environ.get(RELEASE_VARIABLE, "")
    return f"{name}/{release}" if release else name
