"""Tests for SLEEP and DO: real delays, timeouts and cancellation."""

import asyncio
import time

import pytest

from tests.mysql.front_driver import FrontDriver
from tests.waiting import HANG_TIMEOUT_S, UNREACHED_TIMEOUT_S


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT SLEEP(0.05)",
        "SELECT sleep('0.05') AS nap",
        "DO SLEEP(0.05)",
        "SELECT SLEEP(0.02), SLEEP(0.03), 1",
    ],
)
async def test_sleep_waits_for_the_requested_duration(sql: str) -> None:
    started = time.perf_counter()
    await FrontDriver().run(sql)
    assert time.perf_counter() - started >= 0.05


async def test_sleep_returns_zero_next_to_other_columns() -> None:
    driver = FrontDriver()
    await driver.run("SET @nap = 0")
    assert await driver.rows("SELECT SLEEP(0), 'a', @@version, SLEEP(@nap)") == [(0, "a", "9.7.4-z4", 0)]


@pytest.mark.parametrize("sql", ["SELECT SLEEP(-1)", "SELECT SLEEP(NULL)", "DO SLEEP(-0.5)"])
async def test_negative_or_null_sleep_is_rejected(sql: str) -> None:
    assert (await FrontDriver().error(sql)).code == 1210


@pytest.mark.parametrize(
    "before",
    ["SET max_execution_time = 20", "SET max_statement_time = 0.02", "SET @unused = 1"],
)
async def test_sleep_is_interrupted_by_the_statement_timeout(before: str) -> None:
    driver = FrontDriver()
    await driver.run(before)
    hint = "/*+ MAX_EXECUTION_TIME(20) */" if "unused" in before else ""
    async with asyncio.timeout(HANG_TIMEOUT_S):
        assert (await driver.error(f"SELECT {hint} SLEEP({UNREACHED_TIMEOUT_S})")).code == 3024


async def test_sleep_can_be_canceled() -> None:
    driver = FrontDriver()
    sleeping = asyncio.create_task(driver.run("SELECT SLEEP(20)"))
    await asyncio.sleep(0)
    sleeping.cancel()
    with pytest.raises(asyncio.CancelledError):
        await sleeping
    assert await driver.rows("SELECT 1") == [(1,)]


async def test_do_evaluates_its_expressions() -> None:
    driver = FrontDriver()
    await driver.run("DO 1 + 1, @done := 7")
    assert driver.session.user_variables["done"] == 7
    assert (await driver.error("DO @@nonsense")).code == 1193
    assert (await driver.error("DO")).code == 1064


async def test_per_row_sleep_is_passed_to_the_query_runner() -> None:
    assert await FrontDriver().outcome("SELECT SLEEP(1) FROM tasks") == "runner"
