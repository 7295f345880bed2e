"""Tests of the warnings about conditions that cannot match as intended."""

import re
from collections.abc import Iterator

import pytest

from tests.sql.planner_tables import NOW_US
from tests.sql.service import create_service
from tests.tasks.stores import add_tasks, open_machine
from z4sql.mysql.context import StatementContext
from z4sql.mysql.parser.grammar import parse
from z4sql.sql.executor.executor import QueryService
from z4sql.tasks.formats.model import NewTask

QUOTES = "use metadata->>'$.user'"
NESTED = """JSON_EXTRACT(metadata->>'$."doc"', 'PATH')"""


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[QueryService]:
    machine = open_machine(tmp_path_factory.mktemp("state"))
    metadata = {"user": "ada@example.com", "doc": '{"id": "x"}', "a.b": "y"}
    add_tasks(machine, [NewTask("a", metadata, b'{"item": {"sku": "SKU-1234"}}')])
    created, _ = create_service(machine)
    yield created
    created.close()
    machine.close()


async def run_condition(service: QueryService, condition: str) -> tuple[int, list[str]]:
    """Return the number of tasks that satisfy ``condition``, and the warnings."""
    source = "search" if condition.startswith("value ") else "tasks"
    if re.search(r"\bderived\b", condition):
        source = "(SELECT namespace, deliver_at, metadata->'$.user' AS derived FROM tasks) t"
    sql = f"SELECT 1 FROM {source} WHERE namespace = 'a' AND deliver_at > '1970-01-01' AND {condition}"
    result = await service.run(parse(sql), sql, StatementContext(NOW_US))
    rows = sum([batch.num_rows async for batch in result.batches])
    return rows, [warning.message for warning in result.warnings.conditions]


@pytest.mark.parametrize(
    ("condition", "advice"),
    [
        ("JSON_EXTRACT(metadata, '$.user') LIKE 'ada%'", QUOTES),
        ("(metadata->'$.user') LIKE CONCAT('%', '@example.com')", QUOTES),
        ("metadata->'$.user' REGEXP '^[a-d]da'", QUOTES),
        ("LOWER(JSON_EXTRACT(metadata, '$.user')) = 'ada@example.com'", QUOTES),
        ("LOWER('ADA@example.com') = TRIM(LOWER(metadata->'$.user'))", QUOTES),
        ("CAST(metadata->'$.user' AS CHAR) IN ('ada@example.com', 'bob')", QUOTES),
        ("metadata->'$.user' COLLATE utf8mb4_0900_ai_ci = 'ada@example.com'", QUOTES),
        ("SUBSTRING_INDEX(metadata->'$.user', '@', -1) = 'example.com'", QUOTES),
        ("LEFT(metadata->'$.user', 3) BETWEEN 'ada' AND 'adb'", QUOTES),
        ("IFNULL(metadata->'$.user', '') = 'ada@example.com'", QUOTES),
        ("derived LIKE 'ada%'", QUOTES),
        ("LOWER(derived) = 'ada@example.com'", QUOTES),
        ("payload_json->'$.item.sku' LIKE 'SKU%'", "use payload_json->>'$.item.sku'"),
        ("keywords LIKE '%SKU-1234%'", "Use LOWER('%SKU-1234%')"),
        ("INSTR(keywords, 'SKU')", "Use LOWER('SKU')"),
        ("""JSON_CONTAINS(keywords, '"SKU-1234"')""", "only lowercase"),
        ("keywords LIKE 'ada%'", "'TEXT' MEMBER OF (keywords)"),
        ("argument_values = 'SKU-1234'", "'TEXT' MEMBER OF (argument_values)"),
        ("keywords->>'$.item.sku' = 'SKU-1234'", "use payload_json->>'$.item.sku'"),
        ("argument_values->'$.item' IS NOT NULL", "'argument_values' is an array of search terms"),
        ("JSON_VALUE(keywords, '$.order') = 7", "payload_json->>'$.body[1].order' with Celery"),
        ("JSON_CONTAINS_PATH(keywords, 'one', '$.order')", "'TEXT' MEMBER OF (keywords)"),
        ("metadata LIKE 'ada%'", "use metadata->>'$.KEY'"),
        ("metadata->>'$.doc.id' = 'x'", NESTED),
        ("metadata->>'$.a.b' = 'y'", """'$."a.b"'"""),
        ("JSON_VALUE(metadata, '$.doc[1]') = 'x'", NESTED),
        ("JSON_EXTRACT(metadata->'$.doc', '$.id') = 'x'", NESTED),
        ("JSON_CONTAINS_PATH(metadata, 'one', '$.doc.id')", NESTED),
    ],
)
async def test_json_as_text_matches_nothing_and_warns(
    service: QueryService, condition: str, advice: str
) -> None:
    rows, (warning,) = await run_condition(service, condition)
    assert rows == 0
    assert advice in warning


@pytest.mark.parametrize(
    "condition",
    [
        "JSON_EXTRACT(metadata, '$.user') = 'ada@example.com'",
        "value IN ('ada@example.com', +0123, -1.5)",
        "derived IN ('ada@example.com')",
        "metadata->>'$.user' LIKE 'ada%'",
        "LOWER(JSON_VALUE(metadata, '$.user')) = 'ada@example.com'",
        "metadata->'$.user' LIKE '%example%'",
        """metadata->'$.user' LIKE '"ada%'""",
        "metadata->'$.user' REGEXP 'ada'",
        """TRIM(BOTH '"' FROM metadata->'$.user') = 'ada@example.com'""",
        "COALESCE(metadata->'$.absent', metadata->'$.user') = 'ada@example.com'",
        "IFNULL(metadata->'$.user', '') <> ''",
        "IF(metadata->'$.user' = 'bob', 'a', 'b') = 'b'",
        "CAST(metadata AS CHAR) <> '{}'",
        "keywords LIKE '%SKU-1234%' COLLATE utf8mb4_0900_ai_ci",
        "keywords LIKE LOWER('%SKU-1234%')",
        """keywords LIKE '%"ada%'""",
        "argument_values LIKE '%SKU%'",
        "argument_values->>'$[0]' = 'SKU-1234'",
        "JSON_LENGTH(keywords->'$[*]') > 1",
        """metadata->>'$."a.b"' = 'y'""",
        "metadata->>'$.user[0]' = 'ada@example.com'",
        """JSON_EXTRACT(metadata->>'$."doc"', '$.id') = 'x'""",
        "payload_json->>'$.item.sku' = 'SKU-1234'",
    ],
)
async def test_working_condition_has_no_warning(service: QueryService, condition: str) -> None:
    assert await run_condition(service, condition) == (1, [])


@pytest.mark.parametrize("typed", ["+1-415-555-0123", "2030/0042", "0x4a42"])
async def test_search_for_an_unquoted_expression_warns(service: QueryService, typed: str) -> None:
    _, (warning, empty_note) = await run_condition(service, f"value = {typed}")
    assert warning.endswith(f"write '{typed}'")
    assert "archived_tasks" in empty_note
