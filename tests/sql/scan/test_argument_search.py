"""Tests that the search index never changes the result of a search for an argument.

The expected rows for a condition come from ``(condition) IS TRUE``, a form that does not use the index.
"""

from __future__ import annotations

import json
import random
from collections.abc import Iterator
from datetime import UTC, datetime
from decimal import Decimal
from itertools import chain
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from uuid import UUID

import numpy as np
import pyarrow as pa
import pytest

from tests.celery_payloads import celery_payload
from tests.sql.planner_tables import NOW_US
from tests.sql.scan.test_saved_columns import start_process
from tests.sql.scan.test_search_index import (
    COLLATIONS,
    FIRST_US,
    NO_COLUMNS,
    VALUES,
    WHERE,
    build_index,
    quote,
    run_counting,
)
from tests.sql.service import create_service, run_query
from tests.tasks.task_log import TaskLog
from z4sql import arguments
from z4sql.arguments import format_argument_values
from z4sql.sql.context import StatementContext
from z4sql.sql.engine.engine import Engine
from z4sql.sql.planner.requests import SearchClause, SearchTerm, TermSource
from z4sql.sql.planner.search_terms import TERM
from z4sql.sql.scan import search_index
from z4sql.sql.scan.substring_search import SubstringSearch
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats.model import NewTask, id_key
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.transitions.changes import ChangeKind, TaskChange

pytestmark = pytest.mark.system

CONTEXT = StatementContext(NOW_US)
SCALARS = (*VALUES, "long " * 1_000, "z4enc:1:a", "\ud800", 7, -7, 7.0, 1e20, 1e-5, 2**64, 2**63, True, None)


@pytest.fixture(scope="module")
def engine() -> Iterator[Engine]:
    created = Engine()
    yield created
    created.close()


def random_payload(choose: random.Random, value: object) -> bytes:
    """Return a payload that contains `value`, although not always as a visible argument."""
    nested = choose.choice((value, value, value, [value], {"k": [[{"k": value}]]}, [*range(9), value]))
    document = json.dumps({"k": nested}, ensure_ascii=value == "\ud800" or choose.random() < 0.5).encode()
    if choose.random() < 0.6:
        return document
    return choose.choice(
        (
            document[:-1],
            json.dumps({"args": [nested], "kwargs": {}}).encode(),
            celery_payload(nested),
            celery_payload(nested, argsrepr="***"),
            celery_payload(nested, compression="zlib"),
        )
    )


def random_condition(choose: random.Random, value: object) -> str:
    """Return a condition that is likely to match the tasks that have `value`."""
    text = value.replace("\ud800", "?") if isinstance(value, str) else json.dumps(value)
    text = choose.choice((text, text, text.replace("e+", "e").replace("e-0", "e-"), text.upper()))
    literal, collation = quote(text), choose.choice(COLLATIONS)
    pattern = json.dumps(choose.choice((text, text.rpartition('"')[2])), ensure_ascii=False)
    pattern = pattern.replace("\\", "\\\\").replace("%", "\\%").replace("_", "\\_")
    path = choose.choice(("$.k", "$.k", "$.k[0]", "$.body[0][0]", "$.args[0]"))
    return choose.choice(
        (
            f"{literal} MEMBER OF (argument_values)",
            f"{text if isinstance(value, int | float) else literal} MEMBER OF (argument_values)",
            f"argument_values LIKE {quote(f'%{pattern}%')}{collation}",
            f"JSON_CONTAINS(argument_values, JSON_QUOTE({literal}))",
            f"payload_json->>'{path}' = {literal}{collation}",
            f"payload_json->>'$.k' IN ({literal}, {quote(json.dumps([value]))})",
            f"payload_json->'{path}' = {literal} OR task_name = 'b'",
            f"{literal} MEMBER OF (payload_json->'$**.k') OR metadata->>'$.n' = '3'",
        )
    )


@pytest.mark.parametrize("seed", range(30))
@pytest.mark.long_after(1)
async def test_results_are_exact_for_any_payload(
    tmp_path: Path, engine: Engine, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Each task has its own index block, so that it cannot be found through a match on another task."""
    sizes = {"_BLOCK_ROWS": 1, "_MAX_SEGMENT_ROWS": 60, "_TOLERATED_WRITES": 12, "_MIN_REBUILD_WRITES": 1}
    sizes |= {"_MAX_ARGUMENT_VALUES": 8, "_MAX_PENDING_CHARACTERS": 4_000, "_MIN_SEARCHED_BLOCKS": 0}
    for name, size in sizes.items():
        monkeypatch.setattr(search_index, name, size)
    choose, log, (machine, _) = random.Random(seed), TaskLog(), start_process(tmp_path, NO_COLUMNS)
    tasks = [
        NewTask(choose.choice("aaab"), {"n": str(n)}, random_payload(choose, value), FIRST_US + n)
        for n, value in enumerate(SCALARS)
    ]
    ids, (service, _), found_by_index = log.create(machine, tasks).ids, create_service(machine), 0
    for _ in range(50):
        value, at = choose.choice(SCALARS), choose.randrange(len(tasks))
        key, payload = id_key(tasks[at].namespace, ids[at]), random_payload(choose, value)
        change = TaskChange(key, ChangeKind.UPDATE, payload=payload)
        log.execute_command(machine, LifecycleCommands(log.builder).change_task(change))
        build_index(machine, engine)
        condition, select = random_condition(choose, value), f"SELECT id FROM tasks {WHERE} AND"
        rows, scanned = await run_counting(service, f"{select} ({condition}) ORDER BY id", CONTEXT)
        assert rows == await run_query(service, f"{select} ({condition}) IS TRUE ORDER BY id"), condition
        found_by_index += bool(rows) and scanned < len(tasks)
    assert found_by_index >= 10
    service.close()
    machine.close()


@pytest.mark.parametrize("is_exact", [True, False])
def test_substring_search_passes_every_payload_for_each_value_that_sql_reads_from_it(
    engine: Engine, is_exact: bool
) -> None:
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
    folded = engine.evaluate("select rtrim(my_ci(text), ' ') from input", pa.table({"text": texts}))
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


async def test_search_without_an_index_parses_only_the_payloads_that_may_match(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine, _ = start_process(tmp_path, NO_COLUMNS)
    create_orders(TaskLog(), machine, range(160))
    monkeypatch.setattr(arguments, "read_arguments", read := Mock(wraps=arguments.read_arguments))
    assert await count_scanned(machine, "'user77' MEMBER OF (argument_values)") == 160
    assert len({call.args for call in read.call_args_list}) == 1
    machine.close()


async def test_member_of_finds_exactly_the_task_with_the_value(tmp_path: Path) -> None:
    machine, _ = start_process(tmp_path, NO_COLUMNS)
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


async def count_scanned(machine: TaskMachine, condition: str) -> int:
    service, _ = create_service(machine)
    rows, scanned = await run_counting(
        service, f"SELECT arguments FROM tasks {WHERE} AND {condition}", CONTEXT
    )
    service.close()
    assert len(rows) == 1
    return scanned


def create_orders(log: TaskLog, machine: TaskMachine, numbers: range) -> None:
    payloads = {n: b'{"order": %d, "to": "user%d"}' % (n, n) for n in numbers}
    log.create(machine, [NewTask("a", {"task": f"t{n}"}, data, FIRST_US + n) for n, data in payloads.items()])


@pytest.mark.saves_index
async def test_search_reads_one_block_after_a_restart(tmp_path: Path, engine: Engine) -> None:
    machine, _ = start_process(tmp_path, NO_COLUMNS)
    create_orders(TaskLog(), machine, range(160))
    build_index(machine, engine)
    machine.close()
    machine, _ = start_process(tmp_path, NO_COLUMNS)
    for condition in (
        "7 MEMBER OF (argument_values)",
        "('user7' MEMBER OF (argument_values) OR metadata->>'$.user' = 'user7')",
        """argument_values LIKE '%"USER7"%' COLLATE utf8mb4_0900_ai_ci""",
        "payload_json->>'$.order' = '7'",
        "task_name = 't7'",
    ):
        assert await count_scanned(machine, condition) == 16, condition
    machine.close()


@pytest.mark.parametrize("trigger", ["search", "writes stop"])
async def test_rebuild_omits_arguments_until_they_are_needed(
    tmp_path: Path, engine: Engine, monkeypatch: pytest.MonkeyPatch, trigger: str
) -> None:
    monkeypatch.setattr(search_index, "_TOLERATED_WRITES", 10)
    monkeypatch.setattr(search_index, "_SETTLED_S", 1e6)
    log, (machine, cache) = TaskLog(), start_process(tmp_path, NO_COLUMNS)
    for numbers in (range(80), range(80, 160)):
        create_orders(log, machine, numbers)
        build_index(machine, engine)
    assert not cache.search_index.segments[0].has_arguments
    if trigger == "search":
        assert await count_scanned(machine, "7 MEMBER OF (argument_values)") == 160
    else:
        monkeypatch.setattr(search_index, "_SETTLED_S", 0)
    build_index(machine, engine)
    assert await count_scanned(machine, "7 MEMBER OF (argument_values)") == 16
    machine.close()
