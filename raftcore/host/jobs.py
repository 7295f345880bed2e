"""The policy for errors in background jobs.

An expected error is logged at debug level. Any other is counted, and logged as ``background_job_failed`` with
its traceback. The job continues in both cases.

The jobs that a host cannot safely continue after an error, such as writing the log or installing a snapshot,
stop the host instead. See `Host.fatal`.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from typing import Any, ClassVar, Final

import structlog

from raftcore.core.errors import Corrupt, DataLost, RaftError, Stalled, StorageError, StoreClosed

LOG_INTERVAL_S: Final = 60.0
"""The minimum time between two log lines for the same job and type of error, in seconds."""
_RESTART_PAUSE_S: Final = 1.0

log = structlog.get_logger()


class JobGuard:
    """A reusable context manager that suppresses the errors of a job, and reports the unexpected ones.

    Every job expects timeouts, and the errors that elections, membership changes, snapshots and shutdown
    cause. It also expects a full disk and a damaged state, which the host reports and repairs.

    Args:
        name: The name of the job in the log.
        *expected: Further types of errors that the job expects.
    """

    on_failure: ClassVar[Callable[[], None]] = lambda: None
    """The callback that counts the unexpected errors of all jobs in this process."""

    def __init__(self, name: str, *expected: type[Exception]) -> None:
        self._name = name
        self._expected: tuple[type[Exception], ...] = (RaftError, TimeoutError, *expected)
        self._failure_count = 0
        self._logged_at_s: dict[type[BaseException], float] = {}

    def __enter__(self) -> None:
        """Start one round of the job."""

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        """Suppress and log an error, but let a cancellation propagate."""
        if not isinstance(error, Exception):
            return False
        if self._is_expected(error):
            log.debug("background_job_interrupted", job=self._name, reason=_describe(error))
        else:
            self.report(error)
        return True

    def report(self, error: BaseException) -> None:
        """Count an error as unexpected, and log it unless one of its type was logged recently."""
        self._failure_count += 1
        now_s = time.monotonic()
        if now_s - self._logged_at_s.get(type(error), -math.inf) >= LOG_INTERVAL_S:
            self._logged_at_s[type(error)] = now_s
            log.error(
                "background_job_failed",
                job=self._name,
                reason=_describe(error),
                failures=self._failure_count,
                exc_info=error,
            )
        JobGuard.on_failure()

    def on_loop_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Report the errors of callbacks and of unawaited tasks, as an event loop's exception handler."""
        error = context.get("exception")
        if isinstance(error, Exception) and not self._is_expected(error):
            error.add_note(context["message"])
            self.report(error)
        else:
            loop.default_exception_handler(context)

    def _is_expected(self, error: Exception) -> bool:
        if isinstance(error, StorageError):
            # Nothing else would report the remaining errors, such as an I/O error during a read.
            return isinstance(error, Stalled | StoreClosed | Corrupt | DataLost)
        return isinstance(error, self._expected)


def start_job(name: str, run: Callable[[], Awaitable[object]]) -> asyncio.Task[None]:
    """Start a job that must run until it is canceled. If it ends earlier, report that and restart it.

    Args:
        name: The name of the job in the log.
        run: The function that runs the job. If it raises an error that `JobGuard` expects, it is restarted
            without a report.

    Returns:
        The task to cancel in order to stop the job.
    """
    return asyncio.create_task(_keep_running(JobGuard(name), run), name=name)


async def _keep_running(guard: JobGuard, run: Callable[[], Awaitable[object]]) -> None:
    task = asyncio.current_task()
    assert task is not None
    while not task.cancelling():
        try:
            with guard:
                await run()
                raise RuntimeError("the job returned, although it must run until it is canceled")
        except asyncio.CancelledError as error:
            if task.cancelling():
                raise
            # Only something that the job awaited was canceled, such as a call on a closed gRPC channel.
            guard.report(error)
        await asyncio.sleep(_RESTART_PAUSE_S)


async def await_shared[T](work: asyncio.Future[T]) -> T:
    """Return the result of `work`, which continues if the caller is canceled.

    The owner of `work` must retrieve its error, because no caller may be left to receive it. This replaces
    `asyncio.shield`, which logs such an error even if the owner expects it.
    """
    if not work.done():
        await asyncio.wait([work])
    return work.result()


async def await_thread[T](name: str, work: asyncio.Future[T]) -> T:
    """Return the result of a thread's `work`. A cancellation cannot stop the thread, and so waits for it.

    An error after the cancellation counts as an error of the job `name`.
    """
    try:
        return await await_shared(work)
    except asyncio.CancelledError:
        with JobGuard(name):
            await await_shared(work)
        raise


def _describe(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}"
