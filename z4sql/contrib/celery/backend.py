"""A Celery result backend that stores each result as a key, which expires after ``result_expires``."""

import logging
import math
import queue
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from operator import contains
from typing import Any, Final
from weakref import WeakKeyDictionary

from celery import Celery, exceptions, states
from celery._state import get_current_worker_task  # noqa: PLC2701 - It has no public equivalent.
from celery.app.task import Context
from celery.backends.base import KeyValueStoreBackend
from kombu.utils.encoding import bytes_to_str, str_to_bytes

from z4sql.client.errors import InvalidArgument, PreconditionFailed, QuotaExceeded, Z4Error
from z4sql.contrib.celery import large_values
from z4sql.contrib.celery.chords import Chord, Outcome
from z4sql.contrib.celery.cluster import MAX_TTL_MS, TRANSIENT_ERRORS, Cluster
from z4sql.contrib.celery.delivery import Delivery
from z4sql.contrib.celery.late_attempts import is_late
from z4sql.contrib.celery.options import warn_about_ignored
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.failures import ErrorKind
from z4sql.proto.rpcs import Rpc

IS_DROPPED: Final = "z4_is_dropped"
"""The attribute of a request or of an ``ExceptionInfo`` that is True if a part of its outcome did not fit."""
DROPPED: Final = " (the key-value store had no space for the result)"
"""The end of the error or the result of such a z4 task. Celery has already called its errbacks."""
_SUCCESS_DROPPED: Final = "the task succeeded" + DROPPED
_QUICK_POLL_S: Final = 0.02
"""The polling interval at the start of a wait, so that a short task does not take Celery's 0.5 s."""
_SPACE_POLL_S: Final = 1.0
_MAX_WAITING_BYTES: Final = 16 << 10
"""The size of the largest outcome for which a worker waits for space. A larger one may never fit."""
_OPTIONS: Final = ("global_keyprefix", "result_chord_ordered")
_RETRIES: Final = "z4_retries"
"""The key in a stored result for the number of retries before the attempt that stored it, unless it is 0."""

_log = logging.getLogger(__name__)
_clusters: WeakKeyDictionary[Celery, dict[str, Cluster]] = WeakKeyDictionary()
"""The connections of each application's backends, by URL."""


def _get_shared_cluster(app: Celery, url: str) -> Cluster:
    """Return the one connection of `app` to `url`. Celery creates a backend for each thread and greenlet."""
    clusters = _clusters.setdefault(app, {})
    return clusters.get(url) or clusters.setdefault(url, Cluster(url))


class Backend(KeyValueStoreBackend):
    """The Celery result backend for ``z4://`` URLs. It stores task results in z4's key-value store."""

    supports_autoexpire = True
    supports_failure_expires = True
    supports_native_join = True
    supports_result_compression = True

    def __init__(self, url: str | None = None, **kwargs: Any) -> None:
        super().__init__(url=url, **kwargs)
        self.cluster = _get_shared_cluster(self.app, url or "z4://")
        options = self.app.conf.get("result_backend_transport_options") or {}
        warn_about_ignored("result_backend_transport_options", options, _OPTIONS)
        self.is_chord_ordered = options.get("result_chord_ordered", True)

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url, "expires": self.expires})

    def get(self, key: bytes) -> bytes | None:
        return self._unpack(self.cluster.read_key(bytes_to_str(key)))

    def _unpack(self, found: pb.Key | None) -> bytes | None:
        if found is None:
            return None

        try:
            return large_values.unpack(self.cluster, found.value)
        except ValueError:
            return None  # The chunks expire shortly before the key that refers to them.

    def mget(self, keys: list[bytes]) -> list[bytes | None]:
        return [self.get(key) for key in keys]

    def set(self, key: bytes, value: str | bytes, expires: Any = None, version: int | None = None) -> None:
        name = bytes_to_str(key)
        if expires is None:
            expires = self.expires

        ttl_ms = math.ceil(1000 * (expires or 0))
        if ttl_ms > MAX_TTL_MS:
            ttl_ms = 0  # z4 does not accept such a long lifetime, so the key never expires.

        try:
            with large_values.pack(self.cluster, name, str_to_bytes(value), ttl_ms) as packed:
                self.cluster.set_key(name, packed, ttl_ms, expected_version=version)
        except InvalidArgument as error:
            raise exceptions.BackendStoreError(f"cannot store the result in z4: {error}") from error

    def _get_result_meta(self, result: Any, state: str, traceback: Any, request: Any, **kwargs: Any) -> Any:
        meta = super()._get_result_meta(result, state, traceback, request, **kwargs)
        if state != states.SUCCESS:
            retries = getattr(request, "retries", 0)
            if retries:
                meta[_RETRIES] = retries
        return meta

    def _set_with_state(self, key: bytes, value: str | bytes, state: str) -> None:
        expires = None
        if state == states.FAILURE:
            expires = self.app.conf.get("result_failure_expires")
        if expires is not None:
            expires = self.prepare_expires(expires)

        try:
            self._set_unless_outdated(key, value, expires, state)
        except QuotaExceeded as error:
            if state in states.READY_STATES:
                raise
            # With `track_started`, the task would not run.
            _log.error("dropped the state %s of %s: %s", state, bytes_to_str(key), error)

    def mark_as_failure(  # noqa: PLR0917
        self,
        task_id: str,
        exc: BaseException,
        traceback: Any = None,
        request: Any = None,
        store_result: bool = True,
        call_errbacks: bool = True,
        state: str = states.FAILURE,
    ) -> None:
        # `_finish` may call `mark` repeatedly or drop its result, so the errbacks are called separately.
        mark = partial(super().mark_as_failure, task_id, exc, traceback, request, store_result, False, state)
        self._finish(mark, task_id, request, (state, exc, traceback))
        if call_errbacks and request and request.errbacks:
            self._call_task_errbacks(request, exc, traceback)

    def mark_as_revoked(
        self, task_id: str, reason: str = "", request: Any = None, *args: Any, **kwargs: Any
    ) -> None:
        mark = partial(super().mark_as_revoked, task_id, reason, request, *args, **kwargs)
        self._finish(mark, task_id, request, (states.REVOKED, reason, None))

    def mark_as_done(self, task_id: str, result: Any, request: Any = None, *args: Any, **kwargs: Any) -> None:
        """Store a result. If it is dropped, ack the task with a note, so that it gets an error later."""
        mark = partial(super().mark_as_done, task_id, result, request, *args, **kwargs)
        self._finish(mark, task_id, request, (states.SUCCESS, result, None))
        if not getattr(request, IS_DROPPED, False):
            return
        delivery = Delivery.find(request)
        if delivery is None:
            return

        # Celery passes no details of a success to the process that holds the message.
        ack = pb.Ack(lease_token=delivery.lease_token, result=_SUCCESS_DROPPED.encode())
        ack.error_kind = ErrorKind.CELERY_SUCCESS_DROPPED
        settle = pb.SettleRequest(namespaces=[delivery.namespace], acks=[ack])

        broker = self.app.connection_for_read().transport.connect_to_cluster()
        with closing(broker):
            broker.call(Rpc.SETTLE, settle, pb.SettleResponse)

    def _finish(
        self, mark: Callable[[], None], task_id: str, request: Any, outcome: tuple[str, Any, Any]
    ) -> None:
        """Call `mark`, which stores `outcome`: a final state, a result and a traceback.

        If there is no space, `EndingMonitor` later reports the task from z4's record of it. Other brokers
        retain no record, so the worker has to wait.

        Raises:
            QuotaExceeded: There is no space, and `request` is not from a worker.
        """
        try:
            return mark()
        except QuotaExceeded as error:
            if request is None or getattr(request, "is_eager", False):
                raise
            if self.app.connection_for_read().transport.driver_type == "z4":
                _log.error("dropped the result %s: %s", task_id, error)
                setattr(request, IS_DROPPED, True)
                return None
            _log.error("waiting for space for the result %s: %s", task_id, error)

        # A large outcome may never fit, so a short error without the task's arguments replaces it.
        state, result, traceback = outcome
        meta = self._get_result_meta(self.encode_result(result, state), state, traceback, request)
        if len(self.encode(meta)) > _MAX_WAITING_BYTES:
            short_request = Context(vars(request), args=(), kwargs={}, _children=None)
            if state == states.SUCCESS:
                short_request.chain = None  # The chain has continued.
                reason = _SUCCESS_DROPPED
            else:
                reason = f"the task ended with {state}{DROPPED}"
            failure = exceptions.BackendError(reason)
            mark = partial(
                super().mark_as_failure, task_id, failure, request=short_request, call_errbacks=False
            )

        while True:
            with suppress(QuotaExceeded, *TRANSIENT_ERRORS):
                return mark()
            time.sleep(_SPACE_POLL_S)

    def _set_unless_outdated(self, key: bytes, value: str | bytes, expires: Any, state: str) -> None:
        """Store a state unless the stored one takes precedence.

        Celery's own check is not atomic, and a retry can finish before the failed attempt has stored RETRY.
        """
        task = get_current_worker_task()
        name = bytes_to_str(key)
        is_success = state == states.SUCCESS
        is_running_task = (
            task is not None and task.request.id and key == self.get_key_for_task(task.request.id)
        )
        if is_success and not is_running_task:
            self.set(key, value, expires)
            return

        if is_success and not task.track_started:
            found = None  # A success is usually the first state, so it needs no read.
        else:
            found = self.cluster.read_key(name)

        # Compare and swap: decide against the stored state, and write only if it is still the same.
        while True:
            encoded = self._unpack(found)
            stored = self.decode(encoded) if encoded else {"status": states.PENDING}
            if encoded and not is_success and _is_outdated(self.decode(value), stored):
                return

            has_failed = partial(contains, states.PROPAGATE_STATES, stored["status"])
            if is_running_task and is_late(task, has_failed, is_final=state in states.READY_STATES):
                return

            expected_version = 0 if found is None else found.version
            with suppress(PreconditionFailed):
                self.set(key, value, expires, expected_version)
                return
            found = self.cluster.read_key(name)

    def delete(self, key: bytes) -> None:
        self.cluster.delete_key(bytes_to_str(key))
        large_values.delete_chunks(self.cluster, bytes_to_str(key))

    def apply_chord(self, header_result_args: tuple[str, Any], body: Any, **_: Any) -> None:
        group_id, results = header_result_args
        Chord(self, group_id).open(results, body)

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        Chord(self, group_id).set_size(chord_size)

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        Chord(self, chord_id).add(str(result.id))

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> None:
        if request.group and request.id:
            outcome = Outcome(str(request.id), request.group_index, state, self.encode_result(result, state))
            Chord(self, request.group).finish_member(outcome, request.chord)

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        return isinstance(exc, TRANSIENT_ERRORS)

    def wait_for(
        self, task_id: str, timeout: float | None = None, interval: float = 0.5, **kwargs: Any
    ) -> Any:
        # Poll quickly during the first interval, and at Celery's rate afterwards.
        if timeout is None or timeout > interval > _QUICK_POLL_S:
            quick_timeout_s = interval or _QUICK_POLL_S
            with suppress(exceptions.TimeoutError):
                return super().wait_for(task_id, quick_timeout_s, _QUICK_POLL_S, **kwargs)
            if timeout:
                timeout -= interval

        return super().wait_for(task_id, timeout, interval, **kwargs)

    def wait_for_pending(
        self, result: Any, timeout: float | None = None, on_message: Any = None, **kwargs: Any
    ) -> Any:
        if on_message is not None:
            self._follow(result.id, timeout, on_message, kwargs.get("on_interval"))
        return super().wait_for_pending(result, timeout, **kwargs)

    def _follow(
        self, task_id: str, timeout_s: float | None, on_message: Callable[[Any], None], on_interval: Any
    ) -> None:
        """Pass each state of a task to `on_message` until the task is ready. Polling would skip states."""
        deadline_s = math.inf if timeout_s is None else time.monotonic() + timeout_s
        # Closing this separate connection stops the watch.
        cluster = Cluster(self.url or "z4://")
        values = queue.SimpleQueue[bytes | Z4Error]()
        key = cluster.prefix + bytes_to_str(self.get_key_for_task(task_id))

        def watch() -> None:
            try:
                for change in cluster.connection.watch(key, cluster.timeout_s):
                    if change.kind == "set" and change.key == key:
                        values.put(change.value)
            except Z4Error as error:
                values.put(error)

        threading.Thread(target=watch, name="z4 result", daemon=True).start()
        try:
            while (left_s := deadline_s - time.monotonic()) > 0:
                with suppress(queue.Empty):
                    value = values.get(timeout=min(left_s, 0.5))
                    if isinstance(value, Z4Error):
                        raise value

                    meta = self.decode_result(large_values.unpack(cluster, value))
                    on_message(meta)
                    if meta["status"] in states.READY_STATES:
                        return
                if on_interval:
                    on_interval()
            raise exceptions.TimeoutError("The operation timed out.")
        finally:
            cluster.close()


def _is_outdated(meta: dict[str, Any], stored: dict[str, Any]) -> bool:
    """Return True if the task has succeeded, or if `meta` announces a retry that is started or revoked."""
    if stored["status"] == states.SUCCESS:
        return True
    if meta["status"] != states.RETRY:
        return False
    if stored["status"] == states.REVOKED:
        return True

    # A later attempt has already stored a state.
    return bool(meta.get(_RETRIES, 0) < stored.get(_RETRIES, 0))
