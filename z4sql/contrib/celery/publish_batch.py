"""Creates the tasks of many messages together, for ``Producer.batch`` of kombu 5.7 and later."""

from datetime import UTC, datetime
from typing import Any

import kombu.exceptions

from z4sql.client.connections.batcher import split_requests
from z4sql.client.errors import Z4Error
from z4sql.contrib.celery.cluster import TRANSIENT_ERRORS, Cluster
from z4sql.contrib.celery.envelopes import Envelope, read_time
from z4sql.proto import z4_pb2 as pb


def can_wait_in_batch(message: Envelope) -> bool:
    """Return True if the task of `message` may be created later, together with other tasks."""
    headers = message["headers"]
    if headers.get("retries"):
        return False  # A retry may change the running task instead of creating one.

    eta = read_time(headers, "eta")
    if eta is None:
        return True

    # A task whose ETA has passed is due from now on, so it would overtake the earlier tasks of its batch.
    return eta > datetime.now(UTC)


class PublishBatch:
    """The tasks that one ``with producer.batch()`` block has published, but not yet created.

    kombu calls `publish`, `flush`, `discard` and `close`, and reads `channel`.
    """

    def __init__(self, channel: Any, max_size: int) -> None:
        self.channel = channel
        self._cluster: Cluster = channel.cluster
        self._max_size = max_size
        self._tasks: list[pb.CreateTaskRequest] = []
        self._failure: BaseException | None = None
        """The error after which some messages of the batch may be missing."""

    def publish(self, message: Envelope, **options: Any) -> None:
        """Route `message`, and either collect its tasks or send it after the collected ones.

        Raises:
            BatchPublishError: This message or an earlier one may not have been stored.
        """
        self._check_usable()
        try:
            self.channel.basic_publish(message, batch=self, **options)
        except TRANSIENT_ERRORS as error:
            # kombu would reconnect to retry the message, but it cannot continue a batch on another channel.
            self._failure = error
            raise _build_error(error) from error

    def add(self, task: pb.CreateTaskRequest) -> None:
        """Collect `task`, and flush the batch if it is full."""
        self._tasks.append(task)
        if len(self._tasks) >= self._max_size:
            self.flush()

    def flush(self) -> None:
        """Create the collected tasks in order, and stop after the first request that has an error.

        Raises:
            BatchPublishError: A task may not have been stored. kombu does not retry after this error.
        """
        self._check_usable()
        tasks = self._tasks
        self._tasks = []

        try:
            for part in split_requests(tasks):
                self._cluster.create_tasks(part)
        except Z4Error as error:
            self._failure = error
            raise _build_error(error) from error
        except BaseException as error:
            self._failure = error  # For example, a soft time limit has interrupted the call.
            raise

    def discard(self) -> None:
        """Drop the tasks that have not been sent."""
        self._tasks = []

    close = discard

    def _check_usable(self) -> None:
        # An application that catches the error of one message would not know that it applies to others too.
        if self._failure is not None:
            raise _build_error(self._failure) from self._failure


def _build_error(cause: BaseException) -> Exception:
    # kombu 5.6 does not have this class, so it cannot be imported by name.
    error: Exception = kombu.exceptions.BatchPublishError(
        f"cannot confirm all messages of the batch: {str(cause) or type(cause).__name__}. "
        "Some of its tasks may exist, so sending the batch again can create duplicates"
    )
    return error
