"""Stores the result of a task that z4 has ended, and fails everything in Celery that waits for the task."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from celery import exceptions, states
from celery.app.task import Context
from celery.signals import task_revoked
from kombu.compression import decompress
from kombu.serialization import loads, prepare_accept_content
from kombu.utils.functional import maybe_list

from z4sql.client.errors import QuotaExceeded, Z4Error
from z4sql.contrib.celery import envelopes
from z4sql.contrib.celery.backend import Backend
from z4sql.contrib.celery.cluster import Cluster
from z4sql.contrib.celery.fencing import is_readable
from z4sql.contrib.celery.later_runs import LaterRuns
from z4sql.contrib.celery.message import DISCARDED, DROPPED_KINDS, read_ending, read_worker_revocation
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.failures import ErrorKind, ReasonKind, classify

_MEMBERSHIP: Final = ("chord", "group_id", "group_index")

_log = logging.getLogger(__name__)


class FinalResult:
    """The result that Celery owes the z4 task `task`, whose message has the Celery request `request`."""

    def __init__(self, app: Any, task: pb.Task, request: Any) -> None:
        self._app, self._task, self._request = app, task, request
        self._type = app.tasks.get(request.task)
        self._backend = app.backend if self._type is None else self._type.backend
        self._state = states.FAILURE if task.state in ("dead", "done") else states.REVOKED
        self._kind, self._reason = read_ending(task)
        self._revocation = read_worker_revocation(task)

    @classmethod
    def read(cls, app: Any, cluster: Cluster, task: pb.Task) -> FinalResult | None:
        """Return the result for `task`, or None if its payload does not identify a Celery task."""
        try:
            envelope = envelopes.decode(task.payload)
        except ValueError:
            envelope = {"headers": {"task": task.metadata["task"], "id": task.metadata.get("task_id")}}
        request = Context(envelope["headers"], args=(), kwargs={}, delivery_info={})
        for name in envelope.get("properties", {}).keys() & {"reply_to", "correlation_id", "delivery_info"}:
            setattr(request, name, envelope["properties"][name])
        try:
            request.update(_decode_body(app, envelopes.from_task(cluster, task)))
        except Z4Error:
            raise
        except Exception as error:  # A serializer can raise anything.
            _log.warning("cannot read the chain and the errbacks of the task %s: %r", task.id, error)
            request.is_undecodable = True
        return cls(app, task, request) if request.id else None

    def store(self, later_runs: LaterRuns, *, calls_errbacks: bool) -> None:
        """Store the result unless the task has succeeded. This may be repeated after an error.

        If the task has a later run, that run decides the result, and the parts of the canvas that both share.
        """
        request, backend, error = self._request, self._backend, self._build_error()
        stored: Any = backend.get_task_meta(request.id, cache=False) if is_readable(backend) else {}
        is_success = self._kind is ErrorKind.CELERY_SUCCESS_DROPPED
        if is_success and request.chord and stored.get("status") == states.SUCCESS:
            try:
                backend.on_chord_part_return(request, states.SUCCESS, stored["result"])
            except QuotaExceeded:
                # The chord's copy of a large result may never fit, which would block all later reports.
                self._count_in_chord(request, error)
        # Clients may have seen a success, and its chain has continued.
        if stored.get("status") == states.SUCCESS:
            return
        later = self._find_later_run(later_runs, stored.get("status"))
        if later is None and not (self._revocation and stored.get("status") == states.REVOKED):
            is_ignored = request.ignore_result or getattr(self._type, "ignore_result", False)
            if not is_ignored or getattr(self._type, "store_errors_even_if_ignored", True):
                backend.store_result(request.id, error, self._state, request=request)
        # Only z4's backend can have dropped a worker's revocation, and only it never counts a member twice.
        is_same_member = later is not None and later.group == request.group
        if not is_same_member and (not self._revocation or isinstance(backend, Backend)):
            self._count_in_chord(request, error)
        if is_success:
            return  # The chain has continued.
        shared = set() if later is None else {options.get("task_id") for options in _list_links(later)}
        for options in _list_links(request):
            if options.get("task_id") not in shared:
                self._fail_link(options, error)
        if self._state == states.FAILURE and self._kind in DROPPED_KINDS:
            return  # Celery has logged the failure, and called the errbacks.
        # Error trackers learn of a lost worker's task only from this record. Old tasks must not flood them.
        level = logging.ERROR if self._state == states.FAILURE and calls_errbacks else logging.INFO
        _log.log(level, "Task %s[%s] has ended in z4: %r", request.task, request.id, error)
        if self._state == states.REVOKED and not self._revocation:
            is_expired = self._task.state == "expired"
            task_revoked.send(self._type, request=request, terminated=False, signum=None, expired=is_expired)
        if calls_errbacks and not self._is_revoked_by_application():
            self._call_errbacks(error)

    def is_outage(self, error: Exception) -> bool:
        """Return True if `error` means that the result backend is unavailable or full."""
        known = (OSError, QuotaExceeded, *getattr(self._backend, "connection_errors", ()))
        return isinstance(error, known) or bool(self._backend.exception_safe_to_retry(error))

    def _find_later_run(self, later_runs: LaterRuns, stored_state: str | None) -> Any:
        """Return the Celery request of a later run with the same ID, or None."""
        if self._revocation or self._is_revoked_by_application():
            return None  # Celery has stored the state itself, or the revocation applies to every run.
        # A run that is done has stored a success, or a failure that its task lists in `throws`.
        task = later_runs.find(self._task, includes_done=stored_state == states.FAILURE)
        later = None if task is None else self.read(self._app, later_runs.cluster, task)
        return None if later is None else later._request

    def _build_error(self) -> Any:
        reason = self._reason.removesuffix(DISCARDED)
        if self._kind is ErrorKind.CELERY_SUCCESS_DROPPED:
            return exceptions.BackendError(reason)
        if self._state == states.REVOKED:
            return exceptions.TaskRevokedError(self._revocation or f"{self._task.state} in z4")
        if self._kind is ErrorKind.CELERY_UNREGISTERED and self._type is None:
            return exceptions.NotRegistered(self._request.task)
        if self._kind is ErrorKind.TIMED_OUT:
            return exceptions.TimeLimitExceeded(reason)
        if self._kind in (ErrorKind.WORKER_LOST, ErrorKind.CELERY_LOST_DROPPED):
            return exceptions.WorkerLostError(reason)
        return exceptions.TaskError(reason)

    def _count_in_chord(self, request: Any, error: Exception) -> None:
        if request.chord:
            self._backend.on_chord_part_return(request, self._state, error)
        elif request.group and request.get("is_undecodable") and not isinstance(self._backend, Backend):
            # The callback is unknown, so this fails for the last member. z4's backend has its own copy.
            with suppress(AttributeError):
                self._backend.on_chord_part_return(request, self._state, error)

    def _fail_link(self, options: Mapping[str, Any], error: Exception) -> None:
        if task_id := options.get("task_id"):
            request = Context(options, id=task_id, group=options.get("group_id"))
            if not options.get("ignore_result"):
                self._backend.store_result(task_id, error, self._state, request=request)
            self._count_in_chord(request, error)

    def _is_revoked_by_application(self) -> bool:
        """Return True after Celery's ``revoke``, which calls no errbacks with any broker."""
        if self._revocation:
            return self._kind is not ErrorKind.CELERY_EXPIRED
        return any(
            classify(ReasonKind, event.reason, event.cause) is ReasonKind.CELERY_REVOKE
            for event in self._task.events[-1:]
        )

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
    body, headers = envelope["body"], envelope["headers"]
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
    options, parts = {**inherited, **link["options"]}, link["kwargs"]
    membership = {name: options[name] for name in _MEMBERSHIP if name in options}
    match link.get("subtask_type"):
        case "group":
            earlier, last = [], parts["tasks"]
        case "chain":
            earlier, last = parts["tasks"][:-1], parts["tasks"][-1:]
        case "chord":
            header = parts["header"]
            earlier, last = [header] if isinstance(header, dict) else header, [parts["body"]]
        case _:
            yield options
            earlier, last = [], []
    for part in earlier:
        # Their own chord has not started, so it has nothing to count.
        yield from (item | {"chord": None} for item in _list_tasks(part, {}))
    for part in last:
        yield from _list_tasks(part, membership)
    for part in maybe_list(options.get("link")) or ():
        yield from _list_tasks(part, {})
