"""A Celery result backend that stores each result as a key, which expires after ``result_expires``."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Any, Final

from celery import exceptions
from celery.backends.base import KeyValueStoreBackend
from kombu.utils.encoding import bytes_to_str, str_to_bytes

from z4sql.client.errors import InvalidArgument, QuotaExceeded
from z4sql.contrib.celery.cluster import TRANSIENT_ERRORS, Cluster

_QUICK_POLL_S: Final = 0.02
"""The polling interval at the start of a wait, so that a short task does not take Celery's 0.5 s."""

_log = logging.getLogger(__name__)


class Backend(KeyValueStoreBackend):
    """The Celery result backend for ``z4://`` URLs. It stores task results in z4's key-value store.

    A chord is a group of tasks followed by a callback. With this backend, Celery polls the group's results to
    decide when to run the callback. The alternative, `implements_incr`, counts finished tasks instead. It is
    disabled because it blocks a worker when groups are nested.
    """

    supports_autoexpire = True
    supports_native_join = True

    def __init__(self, url: str | None = None, **kwargs: Any) -> None:
        super().__init__(url=url, **kwargs)
        self._cluster = Cluster(url or "z4://")

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url})

    def get(self, key: bytes) -> bytes | None:
        return self._cluster.get_key(bytes_to_str(key))

    def mget(self, keys: list[bytes]) -> list[bytes | None]:
        return [self.get(key) for key in keys]

    def set(self, key: bytes, value: str | bytes) -> None:
        try:
            self._cluster.set_key(bytes_to_str(key), str_to_bytes(value), int(1000 * (self.expires or 0)))
        except InvalidArgument as error:
            raise exceptions.BackendStoreError(f"cannot store the result in z4: {error}") from error

    def _set_with_state(self, key: bytes, value: str | bytes, state: str) -> None:
        try:
            self.set(key, value)
        except QuotaExceeded as error:
            # Celery would report a task that has succeeded as failed. With `track_started`, it would not run.
            _log.error("dropped the result %s in the state %s: %s", bytes_to_str(key), state, error)

    def delete(self, key: bytes) -> None:
        self._cluster.delete_key(bytes_to_str(key))

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        return isinstance(exc, TRANSIENT_ERRORS)

    def wait_for(
        self, task_id: str, timeout: float | None = None, interval: float = 0.5, **kwargs: Any
    ) -> Any:
        if timeout is None or timeout > interval > _QUICK_POLL_S:
            with suppress(exceptions.TimeoutError):
                return super().wait_for(task_id, interval or _QUICK_POLL_S, _QUICK_POLL_S, **kwargs)
            timeout = timeout and timeout - interval
        return super().wait_for(task_id, timeout, interval, **kwargs)
