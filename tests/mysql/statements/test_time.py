"""Tests that a statement's timeout starts on arrival, so it includes tokenizing and parsing."""

import time

import pytest

from tests.mysql.front_driver import FrontDriver
from z4sql.mysql.errors import TimedOut

pytestmark = pytest.mark.slow

LONG = "SELECT 1 IN (" + ", ".join(["1"] * 20_000) + ")"


async def test_long_statement_times_out_during_parsing() -> None:
    driver = FrontDriver()
    await driver.run("SET max_execution_time = 1")
    with pytest.raises(TimedOut):
        await driver.run(LONG)
    with pytest.raises(TimedOut):
        await driver.front.prepare(driver.session, LONG)
    assert not driver.runner.texts
    await driver.run("SET max_execution_time = 0")
    await driver.run(LONG)


async def test_parse_time_is_deducted_from_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = time.monotonic()
    monkeypatch.setattr("z4sql.mysql.statements.session.time.monotonic", lambda: now_s)
    driver = FrontDriver()
    await driver.run("SET max_execution_time = 20000")
    await driver.run("SELECT id FROM namespaces")
    assert driver.runner.contexts[-1].limits.execution_time_ms == 20_000
    driver.session.started_s = now_s - 2
    assert driver.session.context(0).limits.execution_time_ms == 18_000


async def test_prepare_restarts_the_timeout_after_an_idle_period() -> None:
    driver = FrontDriver()
    await driver.run("SET max_execution_time = 20000")
    driver.session.started_s -= 3_600
    assert (await driver.front.prepare(driver.session, LONG)).parameter_count == 0
