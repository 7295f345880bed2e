"""Runs the far-ahead benchmark at a small size, and shows that each of its checks can fail."""

import asyncio
from dataclasses import replace

import pytest

from benchmarks.far_ahead import phases
from benchmarks.far_ahead.ledger import CheckFailed, State, read_clock_ms
from benchmarks.far_ahead.on_z4 import start_z4
from benchmarks.far_ahead.phases import Plan, Run
from benchmarks.support.report import Report
from tests.waiting import HANG_TIMEOUT_S

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.real_follower_delay]

PLAN = Plan(tasks=1_000, burst_tasks=100, steady_s=1, per_second=10, step_s=0.5)


async def test_run_passes_its_checks_until_tasks_are_changed_behind_the_ledger(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(phases, "_MINUTE_S", PLAN.steady_s / 7)
    monkeypatch.setattr(phases, "_MAX_CAPACITY_STEPS", 1)
    async with start_z4() as system:
        run = Run("z4", system, PLAN)
        report = Report()
        await run.run_all(report)
        assert report.get_samples(phases.CAPACITY_STEPS, "Operations per second", "z4") == [60]
        ledger = run.ledger

        task = ledger.start_change(PLAN.tasks)
        ledger.finish_change(task, State.WAITING)
        await system.move(task._replace(due_ms=task.due_ms + 1_000))
        with pytest.raises(CheckFailed, match="instead of"):
            await run.check()

        await system.move(task._replace(due_ms=read_clock_ms()))
        with pytest.raises(ExceptionGroup) as failure:
            async with run.run_workers():
                await asyncio.sleep(HANG_TIMEOUT_S)
        assert failure.group_contains(CheckFailed, match="early")

        impatient = Run("z4", system, replace(PLAN, lost_after_s=0))
        impatient.ledger.add(read_clock_ms())
        with pytest.raises(CheckFailed, match="lost"):
            await impatient.wait_until_delivered()
    output = capsys.readouterr().out
    assert "minute 7: Create" in output and "% of minute 1" in output
    assert "capacity Operations per second" in output and "Leader's CPU per operation" in output
    assert "stream_rejected" not in output
