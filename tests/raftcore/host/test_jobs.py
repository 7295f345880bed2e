"""Tests the policy for errors in background jobs."""

import asyncio
import gc
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from raftcore import Corrupt, InvariantViolation, JobGuard, NotLeader, StorageError, StoreClosed, start_job
from raftcore.core.errors import DiskFull
from raftcore.host import jobs
from tests.virtual_loop import VirtualLoop


@pytest.fixture
def counted(monkeypatch: pytest.MonkeyPatch) -> list[None]:
    calls: list[None] = []
    monkeypatch.setattr(JobGuard, "on_failure", lambda: calls.append(None))
    return calls


def test_only_unexpected_errors_are_reported(counted: list[None]) -> None:
    expected = [NotLeader(), TimeoutError(), StoreClosed(), DiskFull(), Corrupt(), EOFError()]
    unexpected = [AttributeError(), InvariantViolation(), StorageError(), OSError()]
    guard = JobGuard("test", EOFError)
    with capture_logs() as events:
        for error in (*expected, *unexpected):
            with guard:
                raise error
    assert [event["exc_info"] for event in events if event["log_level"] != "debug"] == unexpected
    assert len(counted) == len(unexpected)


def test_repeated_error_is_always_counted_but_logged_once_a_minute(
    counted: list[None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(jobs, "time", SimpleNamespace(monotonic=lambda: len(counted)))
    guard = JobGuard("test")
    with capture_logs() as events:
        for _ in range(150):
            guard.report(KeyError())
    assert [event["failures"] for event in events] == [1, 61, 121]
    assert len(counted) == 150


@pytest.mark.parametrize("ending", [None, KeyError, asyncio.CancelledError])
def test_job_that_ends_is_reported_and_restarted_unless_it_was_canceled(
    counted: list[None], ending: type[BaseException] | None
) -> None:
    restarted = asyncio.Event()

    async def run() -> None:
        if counted:
            restarted.set()
            await asyncio.Event().wait()
        elif ending is not None:
            raise ending

    async def start_and_cancel() -> None:
        task = start_job("test", run)
        await restarted.wait()
        task.cancel()
        await asyncio.wait([task])

    with capture_logs() as events, asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(start_and_cancel())
    assert [(event["event"], event["job"]) for event in events] == [("background_job_failed", "test")]
    assert len(counted) == 1


@pytest.mark.parametrize(("error", "report_count"), [(DiskFull, 0), (KeyError, 1)])
async def test_cancellation_waits_for_a_thread_and_reports_only_its_unexpected_error(
    counted: list[None], caplog: pytest.LogCaptureFixture, error: type[Exception], report_count: int
) -> None:
    work = asyncio.get_running_loop().create_future()
    caller = asyncio.create_task(jobs.await_thread("test", work))
    await asyncio.sleep(0)
    caller.cancel()
    await asyncio.wait([caller], timeout=0.01)
    assert not caller.done()

    with capture_logs():
        work.set_exception(error())
        await asyncio.wait([caller])
    assert caller.cancelled()
    assert len(counted) == report_count

    # asyncio logs an error that nobody has retrieved when it frees the future.
    del work, caller
    gc.collect()
    assert not caplog.records
