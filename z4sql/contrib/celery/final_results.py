"""Stores the result of a task that z4 has ended, and fails everything in Celery that waits for the task."""

import logging
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

from celery import exceptions, states
from celery.app.task import Context
from celery.signals import task_revoked
from kombu.compression import decompress
from kombu.serialization import loads, prepare_accept_content
from kombu.utils.functional import maybe_list

from z4sql.client.errors import QuotaExceeded, Z4Error
from z4sql.contrib.celery import envelopes
from z4sql.contrib.celery.backend_adapter import BackendAdapter
from z4sql.contrib.celery.cluster import Cluster
from z4sql.contrib.celery.later_runs import find_later_run
from z4sql.contrib.celery.message import DISCARDED, read_ending, read_worker_revocation
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.failures import ErrorKind, ReasonKind, classify

_MEMBERSHIP: Final = ("chord", "group_id", "group_index")

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class _Outcome:
    """The actions that one kind of ending needs, in addition to storing a result and reporting to a chord.

    Attributes:
        error_type: The class of the exception that becomes the result.
        fails_links: False if the task's chain has continued.
        is_logged: False if Celery has logged the ending.
        sends_revoked: Whether to send the signal ``task_revoked``.
        calls_errbacks: False if Celery has called them, or would call none with any broker.
    """

    error_type: type[Exception]
    fails_links: bool = True
    is_logged: bool = True
    sends_revoked: bool = False
    calls_errbacks: bool = True


_SUCCESS_DROPPED: Final = _Outcome(
    exceptions.BackendError, fails_links=False, is_logged=False, calls_errbacks=False
)
_REVOKED_BY_WORKER: Final = _Outcome(exceptions.TaskRevokedError, calls_errbacks=False)
_EXPIRED_AT_WORKER: Final = _Outcome(exceptions.TaskRevokedError)
_REVOKED_WHILE_QUEUED: Final = _Outcome(exceptions.TaskRevokedError, sends_revoked=True, calls_errbacks=False)
_WITHDRAWN_IN_Z4: Final = _Outcome(exceptions.TaskRevokedError, sends_revoked=True)
_UNREGISTERED: Final = _Outcome(exceptions.NotRegistered)
_FAILED: Final = _Outcome(exceptions.TaskError)
_FAILURES: Final = {
    ErrorKind.TIMED_OUT: _Outcome(exceptions.TimeLimitExceeded),
    ErrorKind.WORKER_LOST: _Outcome(exceptions.WorkerLostError),
    ErrorKind.CELERY_DROPPED: _Outcome(exceptions.TaskError, is_logged=False, calls_errbacks=False),
    ErrorKind.CELERY_LOST_DROPPED: _Outcome(
        exceptions.WorkerLostError, is_logged=False, calls_errbacks=False
    ),
}


class FinalResult:
    """The result that Celery owes the z4 task `task`, whose message has the Celery request `request`."""

    def __init__(self, app: Any, task: pb.Task, request: Any) -> None:
        self._app = app
        self._task = task
        self._request = request

        self._type = app.tasks.get(request.task)
        """The Celery task object, or None if this worker has not registered it."""
        self._backend = app.backend if self._type is None else self._type.backend
        self._adapter = BackendAdapter(self._backend)

        # A task that is done needs a result only if Celery had to drop its outcome.
        self._state = states.FAILURE if task.state in ("dead", "done") else states.REVOKED
        self._kind, self._reason = read_ending(task)
        self._revocation = read_worker_revocation(task)

        self._is_revoked_while_queued = False
        if task.events:
            last_event = task.events[-1]
            cause = classify(ReasonKind, last_event.reason, last_event.cause)
            self._is_revoked_while_queued = cause is ReasonKind.CELERY_REVOKE

    @classmethod
    def read(cls, app: Any, cluster: Cluster, task: pb.Task) -> FinalResult | None:
        """Return the result for `task`, or None if its payload does not identify a Celery task."""
        try:
            envelope = envelopes.decode(task.payload)
        except ValueError:
            envelope = {"headers": {"task": task.metadata["task"], "id": task.metadata.get("task_id")}}

        request = Context(envelope["headers"], args=(), kwargs={}, delivery_info={})
        properties = envelope.get("properties", {})
        for name in properties.keys() & {"reply_to", "correlation_id", "delivery_info"}:
            setattr(request, name, properties[name])

        try:
            request.update(_decode_body(app, envelopes.from_task(cluster, task)))
        except Z4Error:
            raise
        except Exception as error:  # A serializer can raise anything.
            _log.warning("cannot read the chain and the errbacks of the task %s: %r", task.id, error)
            request.is_undecodable = True

        return cls(app, task, request) if request.id else None

    def store(self, cluster: Cluster, *, calls_errbacks: bool) -> None:
        """Store the result unless the task has succeeded. This may be repeated after an error.

        If the task has a later run, that run decides the result, and the parts of the canvas that both share.
        """
        outcome = self._select_outcome()
        error = self._build_error(outcome)
        stored = self._adapter.read_result(self._request.id)
        stored_state = stored.get("status")

        if stored_state == states.SUCCESS:
            # Clients may have seen the success, and its chain has continued.
            if outcome is _SUCCESS_DROPPED and self._request.chord:
                self._count_success(stored["result"], error)
            return

        later = self._find_later_run(cluster, stored_state)
        if later is None:
            self._store_error(error, stored_state)
        if later is None or later.group != self._request.group:
            self._count_failure(error)

        if outcome.fails_links:
            self._fail_links(error, later)
        self._announce(outcome, error, is_recent=calls_errbacks)

    def is_outage(self, error: Exception) -> bool:
        """Return True if `error` means that the result backend is unavailable or full."""
        return self._adapter.is_outage(error)

    def _select_outcome(self) -> _Outcome:
        if self._kind is ErrorKind.CELERY_SUCCESS_DROPPED:
            return _SUCCESS_DROPPED
        if self._revocation:
            return _EXPIRED_AT_WORKER if self._kind is ErrorKind.CELERY_EXPIRED else _REVOKED_BY_WORKER
        if self._state == states.REVOKED:
            return _REVOKED_WHILE_QUEUED if self._is_revoked_while_queued else _WITHDRAWN_IN_Z4
        if self._kind is ErrorKind.CELERY_UNREGISTERED and self._type is None:
            return _UNREGISTERED
        return _FAILURES.get(self._kind, _FAILED)

    def _build_error(self, outcome: _Outcome) -> Exception:
        if outcome is _UNREGISTERED:
            text = self._request.task
        elif outcome.error_type is exceptions.TaskRevokedError:
            text = self._revocation or f"{self._task.state} in z4"
        else:
            text = self._reason.removesuffix(DISCARDED)
        return outcome.error_type(text)

    def _find_later_run(self, cluster: Cluster, stored_state: str | None) -> Any:
        """Return the Celery request of a later run with the same ID, or None."""
        if self._revocation or self._is_revoked_while_queued:
            return None  # Celery has stored the state itself, or the revocation applies to every run.

        # A run that is done has stored a success, or a failure that its task lists in `throws`.
        task = find_later_run(cluster, self._task, includes_done=stored_state == states.FAILURE)
        if task is None:
            return None

        later = self.read(self._app, cluster, task)
        return None if later is None else later._request

    def _store_error(self, error: Exception, stored_state: str | None) -> None:
        if self._revocation and stored_state == states.REVOKED:
            return

        is_ignored = self._request.ignore_result or getattr(self._type, "ignore_result", False)
        if not is_ignored or getattr(self._type, "store_errors_even_if_ignored", True):
            self._backend.store_result(self._request.id, error, self._state, request=self._request)

    def _count_success(self, result: Any, error: Exception) -> None:
        try:
            self._adapter.count_in_chord(self._request, states.SUCCESS, result)
        except QuotaExceeded:
            # The chord's copy of a large result may never fit, which would block all later reports.
            self._adapter.count_in_chord(self._request, self._state, error)

    def _count_failure(self, error: Exception) -> None:
        # Only z4's backend can have dropped a worker's revocation, and only it never counts a member twice.
        if not self._revocation or self._adapter.is_z4:
            self._adapter.count_in_chord(self._request, self._state, error)

    def _fail_links(self, error: Exception, later: Any) -> None:
        """Fail the tasks that would have followed, except those that follow the `later` request too."""
        shared_ids: set[str | None] = set()
        if later is not None:
            shared_ids = {options.get("task_id") for options in _list_links(later)}

        for options in _list_links(self._request):
            task_id = options.get("task_id")
            if not task_id or task_id in shared_ids:
                continue

            request = Context(options, id=task_id, group=options.get("group_id"))
            if not options.get("ignore_result"):
                self._backend.store_result(task_id, error, self._state, request=request)
            self._adapter.count_in_chord(request, self._state, error)

    def _announce(self, outcome: _Outcome, error: Exception, *, is_recent: bool) -> None:
        request = self._request
        if outcome.is_logged:
            # Error trackers learn of a lost worker's task only from this record. Old tasks would flood them.
            level = logging.ERROR if self._state == states.FAILURE and is_recent else logging.INFO
            _log.log(level, "Task %s[%s] has ended in z4: %r", request.task, request.id, error)

        if outcome.sends_revoked:
            is_expired = self._task.state == "expired"
            task_revoked.send(self._type, request=request, terminated=False, signum=None, expired=is_expired)

        if outcome.calls_errbacks and is_recent:
            self._call_errbacks(error)

    def _call_errbacks(self, error: Exception) -> None:
        for errback in self._request.errbacks or ():
            request = Context(vars(self._request), errbacks=[errback], chord=None, chain=None)
            try:
                self._backend.mark_as_failure(request.id, error, request=request, store_result=False)
            except exceptions.OperationalError:
                raise
            except Exception:  # Celery runs some errbacks in this process.
                _log.exception("an errback of the task %s failed", request.id)


def _decode_body(app: Any, envelope: envelopes.Envelope) -> dict[str, Any]:
    """Return the attributes of a request that are in the body of its message."""
    body = envelope["body"]
    headers = envelope["headers"]
    if "compression" in headers:
        body = decompress(body, headers["compression"])

    accept = prepare_accept_content(app.conf.accept_content)
    decoded = loads(body, envelope["content-type"], envelope["content-encoding"], accept=accept)
    if isinstance(decoded, dict):  # Protocol 1
        return {"group": decoded.get("taskset")} | decoded

    args, kwargs, canvas = decoded
    return {"args": args, "kwargs": kwargs, **(canvas or {})}


def _list_links(request: Any) -> Iterator[dict[str, Any]]:
    """Yield the options of each task that would have run after the task of `request`."""
    for link in [*(request.chain or ()), *(request.callbacks or ())]:
        yield from _list_tasks(link, {})


def _list_tasks(link: Any, inherited: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the options of each task in the signature `link`. Celery itself skips nested signatures.

    Args:
        inherited: The options that make `link` a member of a chord.
    """
    options = {**inherited, **link["options"]}
    parts = link["kwargs"]
    membership = {name: options[name] for name in _MEMBERSHIP if name in options}

    # If `link` is a member of a chord, its last parts report to that chord, and its earlier parts do not.
    earlier: Any = []
    last: Any = []
    match link.get("subtask_type"):
        case "group":
            last = parts["tasks"]
        case "chain":
            earlier = parts["tasks"][:-1]
            last = parts["tasks"][-1:]
        case "chord":
            header = parts["header"]
            earlier = [header] if isinstance(header, dict) else header
            last = [parts["body"]]
        case _:
            yield options

    for part in earlier:
        for task_options in _list_tasks(part, {}):
            # Their own chord has not started, so it has nothing to count.
            yield task_options | {"chord": None}
    for part in last:
        yield from _list_tasks(part, membership)
    for callback in maybe_list(options.get("link")) or ():
        yield from _list_tasks(callback, {})
