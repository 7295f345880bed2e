"""Tests searches for an argument that read all tasks, because the store has no search index."""

import json
from datetime import UTC, datetime
from decimal import Decimal
from itertools import chain, combinations
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from uuid import UUID

import numpy as np
import pyarrow as pa
import pytest

from tests.celery_payloads import celery_payload
from tests.mysql.front_driver import engine
from tests.sql.searches import VALUES, quote
from tests.sql.service import create_service, run_query
from tests.tasks.task_log import TaskLog, opened
from z4sql import arguments
from z4sql.arguments import format_argument_values
from z4sql.sql.planner.json_predicates import TERM
from z4sql.sql.planner.requests import SearchClause, SearchTerm, TermSource
from z4sql.sql.planner.value_matches import normalize_value
from z4sql.sql.scan.columns.substring_search import SubstringSearch
from z4sql.tasks.formats.model import NewTask

WHERE = "WHERE namespace IN ('a', 'b') AND deliver_at >= '1970-01-01'"


@pytest.mark.parametrize("is_exact", [True, False])
def test_substring_search_passes_every_payload_for_each_value_that_sql_reads_from_it(is_exact: bool) -> None:
    """A payload must also pass for each term that the broadest collation treats as equal to its values."""
    typed = (UUID(int=7), Decimal("1.50"), datetime(2030, 1, 2, tzinfo=UTC), b"bytes", b"\xff", "it's", "a/b")
    options: list[dict[str, Any]] = [{}, {"protocol": 1}, {"serializer": "pickle"}, {"compression": "bzip2"}]
    payloads = [celery_payload(value, **one) for value in (*VALUES, *typed) for one in options]
    payloads += [json.dumps([value], ensure_ascii=one).encode() for value in VALUES for one in (True, False)]
    spellings = rb'1e2 1E+22 0.00001 -0 -0.0 1.50 1e999 -1e999 NaN -Infinity "\u0061na" "a\/b" "\ud800" true'
    payloads += [b"[%b]" % text for text in spellings.split()]
    payloads.append(celery_payload(serializer="pickle", argsrepr=["it's", None, "a"]))
    payloads += [b"\xff\xfe", rb'"ab\ud800cd"', json.dumps(["Zo\u00eb Ada", "x\ny", "ana"]).encode()]
    values = [json.loads(format_argument_values(payload)) for payload in payloads]
    texts = sorted({*chain(*values), "ínf", "1é+22", "10\u03010.0"})
    query = engine().run("select rtrim(my_ci(text), ' ') from input", {"input": pa.table({"text": texts})})
    folded = pa.Table.from_batches(query.batches()).column(0)
    query.close()
    keys, excluded = dict(zip(texts, texts if is_exact else folded.to_pylist(), strict=True)), set[object]()
    for text, key in keys.items():
        if search := SubstringSearch.of(
            SearchClause({SearchTerm(TERM.findall(text)[0], TermSource.ARGUMENTS, is_exact)})
        ):
            for row in np.flatnonzero(~search.match({"payload": pa.array(payloads)})):
                assert key not in map(keys.get, values[row]), (text, payloads[row])
                excluded.add((text, payloads[row]))
    assert excluded >= {("ana", b'["anx"]'), ("ana", rb'["\n"]'), ("ana", celery_payload("anx", protocol=1))}
    assert (("ana", '["한"]'.encode()) in excluded) == is_exact


@pytest.mark.slow
def test_substring_search_passes_every_payload_for_each_part_of_its_values() -> None:
    numbers = (
        "12e2 1E+22 0.00001234 -0.0 1.50 1e999 0.29999999999999999 8.000000000000001 19999999999999999.0"
    )
    payloads = [
        form.format(text).encode() for text in numbers.split() for form in ("{}", '{{"k":{}}}', "[{}]")
    ]
    payloads += [json.dumps([value], ensure_ascii=one).encode() for value in VALUES for one in (True, False)]
    payloads += [celery_payload(UUID(int=7)), celery_payload("Ada", compression="zlib"), rb'"\u0061\/b"']
    for payload in payloads:
        for value in map(normalize_value, json.loads(format_argument_values(payload))):
            for part in {value[start:end] for start, end in combinations(range(len(value) + 1), 2)}:
                term = SearchTerm(TERM.findall(part)[0], TermSource.ARGUMENTS, is_part=True)
                search = SubstringSearch.of(SearchClause({term}))
                assert search is None or search.match({"payload": pa.array([payload])}).all(), (part, payload)


@pytest.mark.parametrize(
    ("table", "condition"),
    [
        ("tasks", "'user77' MEMBER OF (argument_values)"),
        ("search", "value LIKE 'ÚSER77%'"),
        ("search", "value LIKE '%77123%'"),
        ("search", "value LIKE 'user%77123' OR value LIKE 'Юля%' OR value = 77123.50"),
    ],
)
async def test_search_without_an_index_parses_only_the_payloads_that_may_match(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, table: str, condition: str
) -> None:
    machine = opened(tmp_path)
    TaskLog().create(
        machine, [NewTask("a", {}, b'{"to": "user%d", "sum": %d123.5}' % (n, n)) for n in range(160)]
    )
    monkeypatch.setattr(arguments, "read_arguments", read := Mock(wraps=arguments.read_arguments))
    service, _ = create_service(machine)
    assert await run_query(service, f"SELECT id FROM {table} {WHERE} AND ({condition})")
    service.close()
    assert len({call.args for call in read.call_args_list}) == 1
    machine.close()


async def test_member_of_finds_exactly_the_task_with_the_value(tmp_path: Path) -> None:
    machine = opened(tmp_path)
    TaskLog().create(machine, [NewTask("a", payload=json.dumps([value]).encode()) for value in VALUES])
    service, _ = create_service(machine)
    values = " UNION ALL ".join(f"SELECT {quote(value)} AS v" for value in VALUES)
    sql = f"SELECT v, argument_values FROM tasks, ({values}) t {WHERE} AND v MEMBER OF (argument_values)"
    rows = [(value, json.loads(str(found))) for value, found in await run_query(service, sql)]
    assert sorted(rows) == sorted((value, [value]) for value in VALUES)
    assert await run_query(
        service, f"SELECT DISTINCT IF(attempts, 'a', NULL) MEMBER OF (argument_values) FROM tasks {WHERE}"
    ) == [(None,)]
    service.close()
    machine.close()
