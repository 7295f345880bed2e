"""Tests for SET: accepted and rejected settings, and that a failed SET changes nothing."""

from datetime import timedelta

import pytest

from tests.mysql.front_driver import NOW_US, FrontDriver
from z4sql.mysql.context import Consistency, StatementContext


async def context_after(*statements: str, query: str = "SELECT id FROM tasks") -> StatementContext:
    driver = FrontDriver()
    for statement in statements:
        await driver.run(statement)
    await driver.run(query)
    return driver.runner.contexts[-1]


@pytest.mark.usefixtures("exact_timeouts")
async def test_context_follows_the_session() -> None:
    context = await context_after(
        "SET sql_select_limit = 5, max_execution_time = 1500, time_zone = '+05:30'",
        "SET z4_consistency = 'recent', @limit := 3",
        "SET sql_mode = 'ONLY_FULL_GROUP_BY'",
    )
    assert context.limits.select_limit == 5
    assert context.limits.execution_time_ms == 1500
    assert context.time_zone.utcoffset(None) == timedelta(hours=5, minutes=30)
    assert context.consistency is Consistency.RECENT
    assert context.user_variables == {"limit": 3}
    assert context.sql_mode == {"ONLY_FULL_GROUP_BY"}
    assert context.wall_us == NOW_US


@pytest.mark.usefixtures("exact_timeouts")
async def test_statement_context_has_expected_defaults() -> None:
    context = await context_after()
    assert context.limits.select_limit is None
    assert context.limits.execution_time_ms == 30_000
    assert context.consistency is Consistency.LINEARIZABLE
    assert context.variable is not None and context.variable("version") == "9.7.4-z4"
    assert context.database == "z4"


async def test_timestamp_fixes_the_clock_until_default() -> None:
    assert (await context_after("SET timestamp = 1000.5")).wall_us == 1_000_500_000
    assert (await context_after("SET timestamp = 1000", "SET timestamp = DEFAULT")).wall_us == NOW_US


async def test_the_timestamp_is_the_time_of_the_statement() -> None:
    context = await context_after()
    assert context.variable is not None and context.variable("timestamp") == NOW_US / 1_000_000
    driver = FrontDriver()
    assert await driver.rows("SELECT @@timestamp") == [(NOW_US / 1_000_000,)]
    await driver.run("SET timestamp = 1000.5")
    assert await driver.rows("SELECT @@timestamp") == [(1000.5,)]


@pytest.mark.usefixtures("exact_timeouts")
async def test_hint_limits_the_time() -> None:
    context = await context_after(query="SELECT /*+ MAX_EXECUTION_TIME(250) */ id FROM tasks")
    assert context.limits.execution_time_ms == 250


@pytest.mark.usefixtures("exact_timeouts")
async def test_no_statement_may_run_longer_than_the_server_allows() -> None:
    assert (await context_after("SET max_execution_time = 999999999")).limits.execution_time_ms == 30_000


@pytest.mark.parametrize(
    ("sql", "code"),
    [
        ("SET nonsense = 1", 1193),
        ("SET @@session.nonsense = 1", 1193),
        ("SET version = 'x'", 1238),
        ("SET warning_count = 0", 1238),
        ("SET @@max_allowed_packet = 1", 1621),
        ("SET SESSION max_connections = 1", 1229),
        ("SET innodb_strict_mode = 2", 1231),
        ("SET wait_timeout = 10 / 2", 1232),
        ("SET wait_timeout = 99999999999999999999999999", 1232),
        ("SET time_zone = 0", 1232),
        ("SET completion_type = 'sometimes'", 1231),
        ("SET completion_type = 3", 1231),
        ("SET session_track_gtids = 'sometimes'", 1231),
        ("SET default_storage_engine = 'nosuch'", 1286),
        ("SET sql_mode = 16777216000", 1231),
        ("SET lc_time_names = 'nosuch'", 1649),
        ("SET autocommit = 2", 1231),
        ("SET z4_consistency = 'eventual'", 1231),
        ("SET sql_mode = 'STRICT_TRANS_TABLES,NO_BACKSLASH_ESCAPES'", 1231),
        ("SET sql_mode = 'NO_SUCH_MODE'", 1231),
        ("SET sql_select_limit = 'x'", 1232),
        ("SET time_zone = 'Nowhere/Land'", 1298),
        ("SET time_zone = '../../etc/passwd'", 1298),
        ("SET time_zone = '+15:00'", 1298),
        ("SET NAMES klingon", 1115),
        ("SET NAMES utf8mb4 COLLATE nonsense", 1273),
        ("SET collation_connection = nonsense", 1273),
        ("SET autocommit", 1064),
        ("SET autocommit =", 1064),
        ("SET", 1064),
        ("SET autocommit = 1,", 1064),
        ("SET autocommit = (SELECT 1, 2)", 1241),
        ("SET autocommit = 1 FROM tasks", 1064),
        ("SET timestamp = 1e300", 1231),
        ("SET timestamp = -1", 1231),
        ("SET @a = 1e400", 1367),
        ("SET @a = 1e300 * 1e300", 1690),
        ("SET @a = 9223372036854775807 * 9223372036854775807", 1690),
        ("SET @a = 99999999999999999999 * 99999999999999999999", 1690),
        ("SET @a = " + "9" * 5000, 1367),
        ("SET STATEMENT nonsense = 1 FOR SELECT 1", 1193),
        ("SET STATEMENT version = 'x' FOR SELECT 1", 1238),
        ("SET STATEMENT time_zone = '+01:00'", 1064),
        ("SET STATEMENT FOR SELECT 1", 1064),
        ("SET STATEMENT autocommit = 0 FOR SET autocommit = 1", 1064),
        ("SET STATEMENT autocommit = 0 FOR DELETE FROM tasks", 1290),
        ("SET TRANSACTION ISOLATION LEVEL NONE", 1064),
    ],
)
async def test_invalid_settings_are_rejected(sql: str, code: int) -> None:
    assert (await FrontDriver().error(sql)).code == code


async def test_failed_set_changes_no_variable() -> None:
    driver = FrontDriver()
    await driver.error("SET autocommit = 0, @x = 1, nonsense = 1")
    assert driver.session.autocommit
    assert await driver.rows("SELECT @@autocommit") == [(1,)]
    assert driver.session.user_variables == {}


async def test_values_are_expressions_over_variables() -> None:
    driver = FrontDriver()
    await driver.run("SET @a = 2 * 3 + 1, @b = 'it''s', @c = NULL, @d = -1.5")
    assert driver.session.user_variables["a"] == 7
    assert driver.session.user_variables["b"] == "it's"
    assert driver.session.user_variables["c"] is None
    await driver.run("SET sql_mode = concat(@@sql_mode, ',PAD_CHAR_TO_FULL_LENGTH'), wait_timeout = @a")
    assert str(driver.session.variable("sql_mode")).endswith(",PAD_CHAR_TO_FULL_LENGTH")
    assert driver.session.wait_timeout_s == 7


@pytest.mark.parametrize(
    "setting",
    [
        "sql_mode = 'HIGH_NOT_PRECEDENCE'",
        "sql_mode = 'NO_UNSIGNED_SUBTRACTION'",
        "sql_mode = 'ALLOW_INVALID_DATES'",
        "sql_mode = 'TIME_TRUNCATE_FRACTIONAL'",
        "div_precision_increment = 10",
        "default_week_format = 3",
        "lc_time_names = 'de_DE'",
    ],
)
async def test_unsupported_setting_that_would_affect_results_is_rejected(setting: str) -> None:
    assert (await FrontDriver().error(f"SET {setting}")).code in (1231, 1649)
    await FrontDriver().run(
        "SET div_precision_increment = 4, default_week_format = 0, lc_time_names = 'en_GB'"
    )


@pytest.mark.parametrize(
    ("setting", "displayed"),
    [
        ("completion_type = 1", "CHAIN"),
        ("transaction_isolation = 3", "SERIALIZABLE"),
        ("default_storage_engine = innodb", "InnoDB"),
        ("sql_mode = 'no_zero_date,STRICT_TRANS_TABLES'", "STRICT_TRANS_TABLES,NO_ZERO_DATE"),
        ("sql_mode = 2097184", "ONLY_FULL_GROUP_BY,STRICT_TRANS_TABLES"),
        (
            "sql_mode = 'ansi'",
            "REAL_AS_FLOAT,PIPES_AS_CONCAT,ANSI_QUOTES,IGNORE_SPACE,ONLY_FULL_GROUP_BY,ANSI",
        ),
        (
            "sql_mode = 'traditional'",
            "STRICT_TRANS_TABLES,STRICT_ALL_TABLES,NO_ZERO_IN_DATE,NO_ZERO_DATE,ERROR_FOR_DIVISION_BY_ZERO,"
            "TRADITIONAL,NO_ENGINE_SUBSTITUTION",
        ),
    ],
)
async def test_enumerated_values_are_normalized_as_in_mysql(setting: str, displayed: str) -> None:
    """Variables with a fixed set of values read back in the same spelling as in MySQL 9.7."""
    driver = FrontDriver()
    await driver.run(f"SET {setting}")
    assert await driver.rows(f"SELECT @@{setting.partition(' ')[0]}") == [(displayed,)]


_COLUMN = "FROM (SELECT 'x' AS c, 3 AS n) t"


@pytest.mark.parametrize(
    ("mode", "sql", "plain", "changed"),
    [
        (
            "PIPES_AS_CONCAT",
            "SELECT 'a' || 'b', 1 + 1 || 2, -1 || 2, 2 * 3 || 4",
            (0, 1, 1, 1),
            ("ab", 13.0, "-12", 68.0),
        ),
        ("PIPES_AS_CONCAT", "SELECT NULL || 'a', 'a' || 'b' = 'ab'", (None, 0), (None, 1)),
        ("ANSI_QUOTES", f'SELECT "c", "t"."c" {_COLUMN}', ("c", 1064), ("x", "x")),
        ("ANSI_QUOTES", f'SELECT "c" || 1 {_COLUMN}', (1,), (1,)),
        ("ANSI", f'SELECT "c" || "n" {_COLUMN}', (0,), ("x3",)),
        ("REAL_AS_FLOAT", "SELECT CONCAT(CAST(0.123456789 AS REAL))", ("0.123456789",), ("0.123457",)),
    ],
)
async def test_sql_mode_changes_how_a_statement_is_parsed(
    mode: str, sql: str, plain: tuple[object, ...], changed: tuple[object, ...]
) -> None:
    """The SQL mode changes how a statement is parsed, as it does in MySQL 9.7.

    A statement that was cached in one mode must not be reused in another.
    """
    driver = FrontDriver()

    async def read_values() -> tuple[object, ...]:
        if 1064 in plain and not driver.session.reading_modes:
            return (plain[0], (await driver.error(sql)).code)
        ((row),) = await driver.rows(sql)
        return row

    for _ in range(2):
        await driver.run("SET sql_mode = ''")
        assert await read_values() == plain
        await driver.run(f"SET sql_mode = '{mode}'")
        assert await read_values() == changed


async def test_clamped_value_produces_a_warning() -> None:
    driver = FrontDriver()
    await driver.run("SET wait_timeout = 0, group_concat_max_len = 1, sql_select_limit = 5")
    assert await driver.rows("SHOW WARNINGS") == [
        ("Warning", 1292, "Truncated incorrect wait_timeout value: '0'"),
        ("Warning", 1292, "Truncated incorrect group_concat_max_len value: '1'"),
    ]


async def test_boolean_variables_accept_every_spelling() -> None:
    driver = FrontDriver()
    for off in ("0", "OFF", "false", "'off'"):
        await driver.run(f"SET autocommit = {off}")
        assert not driver.session.autocommit
        await driver.run("SET autocommit = ON")
        assert driver.session.autocommit


async def test_set_names_sets_character_sets_and_collation() -> None:
    driver = FrontDriver()
    await driver.run("SET NAMES latin1")
    sql = "SELECT @@character_set_client, @@character_set_results, @@collation_connection, 'é'"
    assert await driver.rows(sql) == [(b"latin1", b"latin1", b"latin1_swedish_ci", b"\xe9")]
    await driver.run("SET @a = CONCAT('é', 1)")
    assert driver.session.user_variables["a"] == "é1"


async def test_constants_compare_with_the_connection_collation() -> None:
    driver = FrontDriver()
    sql = "SELECT 'a' = 'A', 'a' LIKE 'A', COLLATION('a')"
    for collation, found in (("utf8mb4_bin", 0), ("utf8mb4_0900_bin", 0), ("utf8mb4_0900_ai_ci", 1)):
        await driver.run(f"SET NAMES utf8mb4 COLLATE {collation}")
        assert await driver.rows(sql) == [(found, found, collation)]
    await driver.run("SET NAMES utf8mb4 COLLATE utf8mb4_bin")
    driver.front.reset_session(driver.session)
    assert await driver.rows(sql) == [(1, 1, "utf8mb4_0900_ai_ci")]


async def test_row_count_reflects_the_last_statement() -> None:
    driver = FrontDriver()
    for statement, count in (
        ("SET @a = 1", 0),
        ("SELECT 1", -1),
        ("USE z4", 0),
        ("SHOW TABLES", -1),
        ("DO 1", 0),
    ):
        await driver.run(statement)
        assert await driver.rows("SELECT ROW_COUNT()") == [(count,)], statement
    await driver.error("SELECT nothing")
    assert await driver.rows("SELECT ROW_COUNT()") == [(-1,)]


async def test_isolation_level_is_visible_under_both_variable_names() -> None:
    driver = FrontDriver()
    await driver.run("SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE, READ ONLY")
    assert await driver.rows("SELECT @@transaction_isolation, @@tx_isolation") == [("SERIALIZABLE",) * 2]


async def test_reset_restores_default_settings() -> None:
    driver = FrontDriver()
    await driver.run("SET autocommit = 0, time_zone = '+01:00', @a = 1")
    driver.front.reset_session(driver.session)
    assert driver.session.autocommit
    assert driver.session.variable("time_zone") == "+00:00"
    assert driver.session.user_variables == {}


async def test_named_time_zones_are_accepted() -> None:
    context = await context_after("SET time_zone = 'Europe/Berlin'")
    assert str(context.time_zone) == "Europe/Berlin"
    await context_after("SET time_zone = SYSTEM")


@pytest.mark.parametrize(
    ("setting", "cached"),
    [
        ("wait_timeout = 0", 1),
        ("wait_timeout = 99999999999", 31_536_000),
        ("max_execution_time = -1", 0),
        ("max_sort_length = 1", 4),
        ("max_statement_time = 1e308", 31_536_000.0),
        ("max_statement_time = -5", 0.0),
        ("sql_select_limit = 18446744073709551615", 2**64 - 1),
        ("group_concat_max_len = 1", 4),
        ("wait_timeout = 10 - 5", 5),
    ],
)
async def test_numeric_values_are_clamped_to_their_range(setting: str, cached: float) -> None:
    driver = FrontDriver()
    await driver.run(f"SET {setting}")
    assert await driver.rows(f"SELECT @@{setting.partition(' ')[0]}") == [(cached,)]
    assert await driver.outcome("SELECT id FROM tasks") == "runner"


async def test_exact_numbers_stay_exact() -> None:
    driver = FrontDriver()
    await driver.run("SET @a = 1 / 3, @b = 1.50 * 1.5, @c = 12345678901234567890.5 + 0.25, @d = 7 / 0")
    assert {name: str(value) for name, value in driver.session.user_variables.items()} == {
        "a": "0.3333",
        "b": "2.250",
        "c": "12345678901234567890.75",
        "d": "None",
    }


@pytest.mark.usefixtures("exact_timeouts")
async def test_set_statement_applies_to_one_statement() -> None:
    driver = FrontDriver()
    await driver.run("SET time_zone = '+01:00', wait_timeout = 9")
    await driver.run("SET STATEMENT time_zone = '+03:00', max_statement_time = 2 FOR SELECT id FROM tasks")
    context = driver.runner.contexts[-1]
    assert context.time_zone.utcoffset(None) == timedelta(hours=3)
    assert 0 < context.limits.execution_time_ms <= 2000  # The time spent parsing is deducted.
    await driver.run("SELECT id FROM tasks")
    context = driver.runner.contexts[-1]
    assert context.time_zone.utcoffset(None) == timedelta(hours=1)
    assert context.limits.execution_time_ms == 30_000
    assert driver.session.wait_timeout_s == 9


async def test_set_statement_is_undone_after_an_error() -> None:
    driver = FrontDriver()
    await driver.error("SET STATEMENT time_zone = '+03:00', autocommit = 0 FOR SHOW TABLES FROM nowhere")
    assert driver.session.variable("time_zone") == "+00:00"
    assert driver.session.autocommit


async def test_time_zone_names_are_case_insensitive() -> None:
    context = await context_after("SET time_zone = 'europe/BERLIN'")
    assert str(context.time_zone) == "Europe/Berlin"


async def test_select_limit_zero_applies_only_to_queries_without_limit() -> None:
    driver = FrontDriver()
    await driver.run("SET sql_select_limit = 0")
    assert await driver.rows("SELECT 1") == []
    assert await driver.rows("SELECT 1 LIMIT 3") == [(1,)]
    await driver.run("SET @a = 1 + 1")
    assert driver.session.user_variables["a"] == 2
