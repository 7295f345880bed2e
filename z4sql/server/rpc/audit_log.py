"""Writes an ``audit`` event to the log for each change that a client makes.

The peer that received the call writes the event, and the leader writes none for a forwarded call. Frequent
actions are aggregated over one second. Every idle worker writes keys, so a caller's repeated writes of keys
are aggregated over an hour. `z4sql.proto.rpcs` declares which RPCs are audited.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping
from itertools import islice
from typing import Final, NamedTuple

import structlog
from grpc import StatusCode

from z4sql.proto.rpcs import DECLARATIONS
from z4sql.server.rpc.audit_events import AuditEvent, build_event
from z4sql.server.rpc.authors import read_author
from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.forwarding import is_forwarded
from z4sql.server.rpc.methods import CallHeaders, Context

_GATHER_S: Final = 1.0
_KEY_WRITES_S: Final = 3_600.0
_MAX_KEY_WRITERS: Final = 10_000
"""The maximum number of callers whose writes of keys are aggregated over `_KEY_WRITES_S`."""
_EVENTS_PER_ITERATION: Final = 50
_UNKNOWN: Final = frozenset({StatusCode.DEADLINE_EXCEEDED, StatusCode.CANCELLED, StatusCode.INTERNAL})
"""The status codes with which a call can fail even though its change was applied."""

_log = structlog.get_logger()


class _Caller(NamedTuple):
    user: str | None
    """The user name, or None if authentication is disabled."""
    address: str
    reason: str


class AuditLog:
    """Writes an audit event to the log for each change that a client requests through this peer."""

    def __init__(self) -> None:
        self._gathered: Counter[tuple[_Caller, str, str | None, tuple[tuple[str, object], ...]]] = Counter()
        """Counts of frequent actions that have not been logged yet, keyed by caller, action, namespace and
        details.
        """
        self._key_writes: dict[_Caller, int] = {}
        """The number of keys that each caller, without its port, has written after its first call."""

    def record_call(self, path: str, request: bytes, end: bytes | CallError, context: Context) -> None:
        """Record a finished call if its declaration has an audit rule.

        Args:
            path: The path of the RPC.
            request: The encoded request. It is empty for a stream.
            end: The encoded response or the error. An error is recorded only if the outcome is unknown.
            context: The context of the call.
        """
        declaration = DECLARATIONS.get(path)
        if declaration is None or declaration.audit is None or is_forwarded(context):
            return

        if not isinstance(end, bytes):
            if end.code not in _UNKNOWN:
                return
            # The call failed, but its change may have been applied.
            event = build_event(declaration, request, None)
            if event is not None:
                event.count = None
                event.details = {**event.details, "reason": end.message}
                _write_event(_caller(context), event, outcome="unknown")
            return

        event = build_event(declaration, request, end)
        if event is None:
            return

        caller = _caller(context)
        if event.action == "write_keys":
            self._count_key_writes(caller, event.count or 1)
        elif declaration.audit_aggregated:
            self._gather(caller, event.action, event.namespace, event.count or 1, **event.details)
        else:
            _write_event(caller, event)

    def record_batch(self, counts: Mapping[str, int], context: CallHeaders) -> None:
        """Record the creation of a batch of tasks in the audit log. Batches of one task are not audited.

        `counts` holds the number of created tasks by namespace.
        """
        if sum(counts.values()) > 1 and not is_forwarded(context):
            caller = _caller(context)
            for namespace, count in counts.items():
                self._gather(caller, "create", namespace, count)

    def stream(self, context: Context) -> Callable[[str], None]:
        """Return a callback that records in the audit log that a streaming call created one task.

        The callback takes the task's namespace. It can still be called after the stream has closed.
        """
        if is_forwarded(context):
            return lambda _namespace: None
        caller = _caller(context)
        return lambda namespace: self._gather(caller, "create", namespace, 1)

    def flush(self, max_events: int | None = None) -> None:
        """Write the aggregated audit events to the log.

        If `max_events` is given, at most that many are written now, and the rest in later event loop
        iterations. Otherwise, the events include the writes of keys in the current hour.
        """
        if max_events is None:
            self._gather_key_writes()

        for key in list(islice(self._gathered, max_events)):
            caller, action, namespace, details = key
            count = self._gathered.pop(key)
            _write_event(caller, AuditEvent(action, namespace, count, dict(details)))

        if self._gathered:
            asyncio.get_running_loop().call_soon(self.flush, max_events)

    def _count_key_writes(self, caller: _Caller, count: int) -> None:
        """Log a caller's first write of keys promptly, and only count its later ones until the hour ends."""
        host, _, _port = caller.address.rpartition(":")
        writer = caller._replace(address=host)
        if writer in self._key_writes:
            self._key_writes[writer] += count
            return

        # The first writer starts the hour.
        if not self._key_writes:
            asyncio.get_running_loop().call_later(_KEY_WRITES_S, self._gather_key_writes)
        if len(self._key_writes) < _MAX_KEY_WRITERS:
            self._key_writes[writer] = 0
        self._gather(caller, "write_keys", None, count)

    def _gather_key_writes(self) -> None:
        for caller, count in self._key_writes.items():
            if count:
                self._gather(caller, "write_keys", None, count)
        self._key_writes.clear()

    def _gather(
        self, caller: _Caller, action: str, namespace: str | None, count: int, **details: object
    ) -> None:
        """Add `count` to an aggregated event. The first pending event schedules the next `flush`."""
        if not self._gathered:
            asyncio.get_running_loop().call_later(_GATHER_S, self.flush, _EVENTS_PER_ITERATION)
        self._gathered[caller, action, namespace, tuple(details.items())] += count


def _write_event(caller: _Caller, event: AuditEvent, outcome: str = "done") -> None:
    reason_field = {"client_reason": caller.reason} if caller.reason else {}
    _log.info(
        "audit",
        action=event.action,
        user=caller.user,
        address=caller.address,
        namespace=event.namespace,
        count=event.count,
        outcome=outcome,
        **reason_field,
        **event.details,
    )


def _caller(context: CallHeaders) -> _Caller:
    author = read_author(context, is_checked=False)
    return _Caller(author.user or None, author.address, author.reason)
