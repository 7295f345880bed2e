"""Tests the error for a comparison of a JSON value from the metadata with a number."""

from contextlib import closing

import pytest

from tests.mysql.front_driver import FixedConnections, rows_of
from tests.sql.planner_tables import NOW_US
from tests.sql.service import create_service
from tests.tasks.stores import add_tasks, open_machine
from z4sql.mysql.errors import MistypedComparison
from z4sql.mysql.statements.frontend import Front
from z4sql.sql.catalog.catalog import Z4Catalog
from z4sql.tasks.formats.model import NewTask

COUNT = "SELECT COUNT(*) FROM all_tasks t WHERE "


@pytest.fixture(scope="module")
def count(tmp_path_factory):
    """A function that runs a count on tasks with the amounts 100 and 900, through the statement cache."""
    machine = open_machine(tmp_path_factory.mktemp("state"))
    add_tasks(machine, [NewTask("a", {"amount": amount}, b'{"amount": 1}') for amount in ("100", "900")])
    service, _ = create_service(machine)
    front = Front(service, Z4Catalog(), FixedConnections(), lambda: NOW_US)
    session = front.open_session(1, "root", "localhost", "z4", {})

    async def run(sql, *values):
        if values:
            result = await front.execute_prepared(session, await front.prepare(session, sql), values)
        else:
            result = await front.execute(session, sql)
        ((counted,),) = await rows_of(result)
        return counted

    with closing(machine), closing(service):
        yield run


@pytest.mark.parametrize(
    "condition",
    [
        "JSON_EXTRACT(metadata, '$.amount') > 400",
        "t.metadata -> '$.amount' = 900",
        "-5.5 < (metadata->'$.amount') AND json_extract(`metadata`, '$.amount') <> 1e2",
        "metadata->'$.amount' BETWEEN 1 AND 5 * 100",
        "metadata->'$.amount' NOT IN (1, 100) AND metadata->>'$.other' IS NULL",
        "CASE metadata->'$.amount' WHEN 900 THEN TRUE END",
        "metadata->'$.amount' > 400 AND metadata->>'$.amount' < 1000",
        "(metadata->'$.amount', 1) IN ((900, 1), (5, 2))",
        "JSON_EXTRACT(metadata, CONCAT('$.', 'amount')) > 400 + attempts",
    ],
)
async def test_comparison_is_rejected_and_its_correction_finds_the_intended_task(count, condition):
    with pytest.raises(MistypedComparison) as raised:
        await count(COUNT + condition)

    assert raised.value.message.endswith(raised.value.corrected)
    assert await count(raised.value.corrected) == 1


@pytest.mark.parametrize(
    ("condition", "expected"),
    [
        ("metadata->'$.amount' > CAST(400 AS JSON)", 2),
        ("metadata->'$.amount' IN ('900', 900)", 1),
        ("metadata->'$.amount' = 900 OR JSON_EXTRACT(t.metadata, '$.amount') = '900'", 1),
        ("metadata->'$.amount' = 900 OR metadata->>'$.amount' = '900'", 1),
        ("JSON_TYPE(metadata->'$.amount') = 'INTEGER' AND metadata->'$.amount' > 400", 0),
        ("CAST(metadata->'$.amount' AS SIGNED) > 400", 1),
        ("payload_json->'$.amount' = 1", 2),
    ],
)
async def test_condition_that_allows_for_json_has_the_result_of_mysql(count, condition, expected):
    assert await count(COUNT + condition) == expected


@pytest.mark.parametrize(
    "template",
    [
        "SELECT COUNT(*) FROM (SELECT {} AS amount FROM all_tasks HAVING amount > 400) d",
        "SELECT COUNT(*) FROM (SELECT 1 FROM all_tasks GROUP BY id HAVING MAX({}) > 400) d",
        "SELECT COUNT(*) FROM (SELECT MIN({}) AS least FROM all_tasks GROUP BY id HAVING least = 900) d",
        COUNT + "COALESCE({}, 0) > 400",
        COUNT + "IFNULL({}, 0) > 400",
    ],
)
async def test_value_is_followed_through_aliases_and_functions_that_return_it(count, template):
    with pytest.raises(MistypedComparison) as raised:
        await count(template.format("metadata->'$.amount'"))

    remedy = raised.value.message.partition("as in ")[2]
    assert await count(template.format(remedy.replace("KEY", "amount"))) == 1


async def test_number_is_rejected_in_a_cached_or_prepared_statement_and_on_a_derived_table(count):
    sql = COUNT + "metadata->'$.amount' = "
    assert await count(sql + "'900'") == await count(sql + "'100'") == await count(sql + "?", "900") == 1

    derived = "SELECT COUNT(*) FROM (SELECT metadata->'$.amount' AS amount FROM all_tasks) d WHERE amount > 4"
    for arguments in ([sql + "900"], [sql + "12345678"], [sql + "?", 900], [derived]):
        with pytest.raises(MistypedComparison, match="->>"):
            await count(*arguments)
