"""Tests that schedules and SQL use the newer time zone rules, and that the application keeps its own."""

import asyncio
import shutil
import zoneinfo
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path

import pymysql
import pytest
import tzdata

from tests.sql.feeding_peer import sql_process
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.commands.calendar import Calendar
from z4sql.time_zones import choose_rules
from z4sql.times import to_datetime, to_epoch_us

VERSIONS = [("2001a", 16), ("", 16), ("2999a", 17)]
"""Versions of the host's rules, each with the hour in UTC that is 09:00 in Vancouver in January 2027."""


@pytest.fixture
def install_host_rules(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], None]]:
    """A function that gives the host rules in which Vancouver still changes its clocks."""
    directory = tmp_path / "zoneinfo"
    original_path = zoneinfo.TZPATH

    def install(version: str) -> None:
        (directory / "America").mkdir(parents=True)
        packaged = Path(tzdata.__file__).with_name("zoneinfo")
        shutil.copy(packaged / "America/Los_Angeles", directory / "America/Vancouver")
        if version:
            (directory / "tzdata.zi").write_text(f"# version {version}\n")

        monkeypatch.setenv("PYTHONTZPATH", str(directory))
        zoneinfo.reset_tzpath()
        zoneinfo.ZoneInfo.clear_cache(only_keys=["America/Vancouver"])
        choose_rules.cache_clear()

    yield install
    zoneinfo.reset_tzpath(original_path)
    zoneinfo.ZoneInfo.clear_cache(only_keys=["America/Vancouver"])
    choose_rules.cache_clear()


@pytest.mark.parametrize(("host_version", "hour"), VERSIONS)
def test_schedule_uses_the_newer_rules_and_the_application_keeps_those_of_the_host(
    install_host_rules: Callable[[str], None], host_version: str, hour: int
) -> None:
    install_host_rules(host_version)
    calendar = Calendar(pb.Schedule(cron="0 9 15 1 *", time_zone="America/Vancouver"))
    run_us = calendar.after(to_epoch_us(datetime(2027, 1, 1, tzinfo=UTC)))
    assert run_us is not None
    assert to_datetime(run_us) == datetime(2027, 1, 15, hour, tzinfo=UTC)
    assert choose_rules().version == max(host_version, tzdata.IANA_VERSION)

    in_application = datetime(2027, 1, 15, 9, tzinfo=zoneinfo.ZoneInfo("America/Vancouver"))
    assert in_application.astimezone(UTC).hour == 17


@pytest.mark.system
@pytest.mark.parametrize(("host_version", "hour"), [VERSIONS[0], VERSIONS[-1]])
async def test_sql_uses_the_newer_rules(
    tmp_path: Path, install_host_rules: Callable[[str], None], host_version: str, hour: int
) -> None:
    def convert(port: int) -> object:
        with pymysql.connect(host="127.0.0.1", port=port, user="root") as client, client.cursor() as cursor:
            cursor.execute("SET time_zone = 'America/Vancouver'")
            cursor.execute(
                "SELECT HOUR(CONVERT_TZ('2027-01-15 09:00', 'America/Vancouver', 'UTC')), "
                "HOUR(CONVERT_TZ('2027-01-15 09:00', CONCAT('America/', city), 'UTC')), "
                "UNIX_TIMESTAMP('2027-01-15 09:00') DIV 3600 % 24 FROM (SELECT 'Vancouver' AS city) t"
            )
            return cursor.fetchone()

    install_host_rules(host_version)
    async with sql_process(tmp_path) as (_, supervisor):
        assert await asyncio.to_thread(convert, supervisor.port) == (hour, hour, hour)
