"""Tests that comparing a column with a function of constants narrows a scan just as a literal would.

The scan is not narrowed if the planner cannot be sure of the function's value.
"""

from datetime import UTC, datetime, tzinfo
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.sql.planner_tables import ranges, us
from z4sql.mysql.errors import InvalidTemporal, Unbounded
from z4sql.mysql.values.temporal import try_temporal

DAY = "deliver_at >= '2022-01-01' AND deliver_at < '2022-01-02'"

NAMES = [
    "= CONCAT('a', 'b')",
    "= 'a' 'b'",
    "= COALESCE(NULL, 'ab', 'c')",
    "= IFNULL(NULL, 'ab')",
    "= IF(1 = 1, 'ab', 'c')",
    "= IF('a' = 'b', 'c', 'ab')",
    "= NULLIF('ab', 'c')",
    "= LOWER('AB')",
    "= UPPER(CONCAT('', _utf8mb4'ab'))",
    "= 'ab' COLLATE utf8mb4_0900_bin",
    "= 0x6162",
    "= x'6162'",
    "= _binary'ab'",
    "= (SELECT 'ab')",
    "IN (SELECT 'ab')",
    "IN ('ab', x'6162')",
]
MOMENTS = [
    "MAKEDATE(2022, 32)",
    "MAKEDATE(22, 32)",
    "TIMESTAMP('2022-01-31', '24:00:00')",
    "TIMESTAMP('2022-01-31 23:00:00', '1:0')",
    "COALESCE(NULL, DATE('2022-02-01'))",
    "GREATEST(DATE('2022-02-01'), DATE('2022-01-01'))",
    "LEAST(DATE('2022-02-01'), TIMESTAMP('2022-03-01 00:00:00'))",
    "IF(NULL, NOW(), DATE('2022-02-01'))",
    "NULLIF(DATE('2022-02-01'), DATE('2022-03-01'))",
    "CONCAT('2022-02', '-01')",
    "(SELECT TIMESTAMP('2022-02-01'))",
    "FROM_UNIXTIME(1644926400, '%Y-%m-01')",
    "'22-2-1 0:0:0'",
    "'2022.02.01 00.00.00'",
    "'2022^02%01 00*00*00'",
]


@pytest.mark.parametrize("condition", NAMES)
def test_constant_expression_bounds_the_namespace(condition: str) -> None:
    found = ranges(f"SELECT id FROM tasks WHERE namespace {condition} AND {DAY}")
    name = "AB" if "UPPER" in condition else "ab"
    assert found == [(name, us("2022-01-01 00:00:00"), us("2022-01-02 00:00:00"))]


@pytest.mark.parametrize("moment", MOMENTS)
@pytest.mark.parametrize("zone", [UTC, ZoneInfo("Etc/GMT-1")])
def test_constant_expression_bounds_deliver_at(moment: str, zone: tzinfo) -> None:
    where = f"namespace = 'a' AND deliver_at >= '2022-01-01' AND deliver_at < {moment}"
    ((_, _, to_us),) = ranges(f"SELECT id FROM tasks WHERE {where}", zone=zone)
    assert to_us == us("2022-02-01 00:00:00") - (0 if zone is UTC else 3_600_000_000)


@pytest.mark.parametrize(
    ("condition", "names"),
    [
        ("= IF('a' = 'ä', 'a', 'b')", ["a"]),
        ("= COALESCE('a', 1)", ["a"]),
        ("= LOWER('Ä')", ["ä"]),
        ("= GREATEST('a', 'B')", ["B"]),
        ("= (SELECT 'a' WHERE 1 = 0)", []),
        ("= (SELECT 'a' LIMIT 0)", []),
        ("= IF(x'6162' = 'a', 'a', 'b')", ["b"]),
        ("IN (SELECT 'a' UNION SELECT 'b')", ["a", "b"]),
        ("IN (SELECT 'a' WHERE 1 = 0)", []),
        ("= ELT(WEEKDAY('2022-01-04') + 1, 'mon', 'tue')", ["tue"]),
    ],
)
def test_constant_evaluated_by_the_engine_bounds_the_namespace(condition: str, names: list[str]) -> None:
    found = ranges(f"SELECT id FROM tasks WHERE namespace {condition} AND {DAY}")
    assert [name for name, _, _ in found] == names


@pytest.mark.parametrize(
    "condition",
    ["= 'a' COLLATE utf8mb4_0900_ai_ci", "= 'a' COLLATE utf8mb4_bin", "= ELT(1 + RAND(), 'a', 'b')"],
)
def test_random_value_or_looser_collation_is_not_a_bound(condition: str) -> None:
    with pytest.raises(Unbounded):
        ranges(f"SELECT id FROM tasks WHERE namespace {condition} AND {DAY}")


def test_negated_list_of_namespaces_is_not_a_bound() -> None:
    with pytest.raises(Unbounded):
        ranges(f"SELECT id FROM tasks WHERE NOT FIND_IN_SET(namespace, 'a,b') AND {DAY}")


def test_null_namespace_yields_no_ranges() -> None:
    for none in ("NULLIF('a', 'A')", "CONCAT('a', NULL)", "COALESCE(NULL, NULL)", "LOWER(NULL)"):
        assert ranges(f"SELECT id FROM tasks WHERE namespace = {none} AND {DAY}") == []


@pytest.mark.parametrize(
    "bad", ["0x32303237", "x'3230'", "b'1'", "0xff", "_binary'2027'", "2027", "-1", "1806192000"]
)
def test_invalid_binary_or_numeric_timestamp_is_rejected(bad: str) -> None:
    for condition in (f"deliver_at > {bad}", f"{bad} <= deliver_at AND {DAY}"):
        with pytest.raises(InvalidTemporal):
            ranges(f"SELECT id FROM tasks WHERE namespace = 'a' AND {condition}")


@pytest.mark.parametrize(
    "same", ["x'323032342D30322D3031'", "20240201", "20240201.0", "TRUE + 20240200", "240201"]
)
def test_binary_and_numeric_timestamps_bound_like_strings(same: str) -> None:
    query = "SELECT id FROM tasks WHERE namespace = 'a' AND deliver_at > "
    assert (found := ranges(query + same)) and found == ranges(query + "'2024-02-01'")


MARKS = st.sampled_from(list("-/.:^@%*_~"))
CLOCK_MARKS = st.sampled_from(list("/.:^@%*_~"))


@given(
    st.sampled_from(["2022", "22", "1999", "5", "70"]),
    st.tuples(MARKS, MARKS, CLOCK_MARKS, CLOCK_MARKS),
    st.tuples(*(st.integers(0, most) for most in (13, 32, 24, 60, 60))),
    st.integers(3, 6),
    st.sampled_from([" ", "T", "  "]),
    st.sampled_from(["", ".5", ".1234567"]),
)
def test_date_parts_accept_any_punctuation_as_separator(
    year: str, marks: tuple[str, ...], numbers: tuple[int, ...], parts: int, between: str, fraction: str
) -> None:
    month, day, hour, minute, second = map(str, numbers)
    text = f"{year}{marks[0]}{month}{marks[1]}{day}"
    clock = [hour, marks[2] + minute, marks[3] + second + fraction]
    text += "" if parts == 3 else between + "".join(clock[: parts - 3])
    century = 0 if len(year) == 4 else 2000 if int(year) < 70 else 1900
    micros = {".5": 500_000, ".1234567": 123_457}.get(fraction, 0) if parts == 6 else 0
    found = try_temporal(text)
    try:
        read = [*numbers[: parts - 1], 0, 0, 0]
        moment = datetime(century + int(year), read[0], read[1], read[2], read[3], read[4], micros)
    except ValueError:
        assert found is None
    else:
        assert found is not None
        assert found.moment == moment
