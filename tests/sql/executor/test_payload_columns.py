"""Tests that the columns of a payload share one parse, and that this changes none of their values."""

import json
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.celery_payloads import celery_payload
from tests.sql.planner_tables import NOW_US
from tests.sql.service import create_service, run_query
from tests.tasks.stores import add_tasks, open_machine
from z4sql.arguments import format_argument_values, format_arguments, format_keywords
from z4sql.mysql.errors import SqlError, TimedOut
from z4sql.sql.executor.executor import QueryService
from z4sql.sql.executor.payload_columns import PAYLOAD_COLUMNS, compute_payload_columns, payload_json
from z4sql.sql.scan.limits import QueryLimits
from z4sql.tasks.formats.model import NewTask

USUAL = [
    b'{"name": "Ada", "n": 42, "\xc3\x89": null, "ok": true, "id": 18446744073709551615}',
    b'{"args": [1.50, {"b": [], "a": {}}], "kwargs": {"secret": "z4enc:abc"}}',
    b' ["\\u00e9\\n", "%s"]' % (b"X" * 2_000),
    celery_payload("Ada", 7),
    celery_payload("Ada", compression="zlib"),
]
UNUSUAL = [
    *(b"", b"\xff", b"{", b"[NaN]", b"[1e999]", b'{"a": NaN, "a": 1}', b'["\\ud800"]', b"\xef\xbb\xbf{}"),
    *(b"[18446744073709551616]", b"[-9223372036854775809]", b"[%s]" % (b"9" * 5_000)),
    *(b"[" * depth + b"]" * depth for depth in (99, 100, 101, 5_000)),
]
METADATA = {"tenant": "ACMÉ", "name": "Ada"}


@pytest.fixture(scope="module")
def tasks(tmp_path_factory: pytest.TempPathFactory) -> Iterator[QueryService]:
    machine = open_machine(tmp_path_factory.mktemp("payloads") / "state")
    for namespace, payloads in (("usual", USUAL), ("unusual", UNUSUAL)):
        add_tasks(machine, [NewTask(namespace, METADATA, payload, NOW_US) for payload in payloads])
    service, _ = create_service(machine)
    yield service
    service.close()
    machine.close()


TEXTS = st.text('ab"\\\n\0é😀\uffff', max_size=4) | st.sampled_from(["z4enc:x", "args", "kwargs"])


def build_documents(scalars: st.SearchStrategy[object]) -> st.SearchStrategy[object]:
    return st.recursive(
        st.none() | st.booleans() | TEXTS | scalars,
        lambda inner: st.lists(inner, max_size=4) | st.dictionaries(TEXTS, inner, max_size=5),
    )


@given(
    build_documents(st.floats() | st.integers(-(2**65), 2**65) | st.just("\ud800"))
    .map(json.dumps)
    .map(str.encode)
    | st.sampled_from(USUAL + UNUSUAL),
    st.lists(st.sampled_from(PAYLOAD_COLUMNS), min_size=1, unique=True),
)
def test_shared_parse_gives_the_values_of_separate_parses(payload: bytes, names: list[str]) -> None:
    metadata = json.dumps(METADATA)
    separate = {
        "arguments": format_arguments(payload),
        "argument_values": format_argument_values(payload),
        "keywords": format_keywords(payload, metadata),
        "payload_json": payload_json(payload),
    }
    assert compute_payload_columns(" ".join(names), payload, metadata) == [separate[name] for name in names]


def order_members(value: Any) -> object:
    if isinstance(value, list):
        return list(map(order_members, value))
    if isinstance(value, dict):
        names = sorted(value, key=lambda name: (len(name.encode()), name.encode()))
        return {name: order_members(value[name]) for name in names}
    return value


@given(build_documents(st.integers(-(2**63), 2**64 - 1) | st.just(0.5)))
def test_document_has_its_members_in_the_order_of_mysql(document: object) -> None:
    expected = json.dumps(order_members(document), ensure_ascii=False)
    assert payload_json(json.dumps(document).encode()) == expected


@pytest.mark.parametrize(
    "form",
    [
        "SELECT {} FROM all_tasks t",
        "SELECT {} FROM all_tasks t ORDER BY t.arguments DESC, id LIMIT 2, 15",
        "SELECT {} FROM all_tasks t WHERE t.payload_json IS NULL ORDER BY id DESC",
        "SELECT {} FROM all_tasks t GROUP BY namespace, id ORDER BY id",
        "SELECT {} FROM all_tasks o LEFT JOIN all_tasks t ON t.id = o.id AND t.namespace = 'usual'"
        " ORDER BY o.id",
        "SELECT {} FROM task_events t WHERE namespace LIKE '%' AND deliver_at > '1970-01-01'",
    ],
)
async def test_columns_have_the_same_values_together_and_alone(tasks: QueryService, form: str) -> None:
    alone = {name: await run_query(tasks, form.format(f"t.{name}")) for name in PAYLOAD_COLUMNS}
    assert any(value for (value,) in alone["arguments"])

    for names in (PAYLOAD_COLUMNS, ("payload_json", "arguments", "payload_json"), ("keywords", "arguments")):
        together = await run_query(tasks, form.format(", ".join(f"t.{name}" for name in names)))
        expected = [sum(cells, ()) for cells in zip(*(alone[name] for name in names), strict=True)]
        assert together == expected, names


@pytest.mark.parametrize("columns", ["*", "keywords AS k, id, arguments"])
@pytest.mark.parametrize("rest", ["", "ORDER BY attempts, id DESC", "ORDER BY attempts, id LIMIT 200"])
async def test_scan_parses_each_payload_once(
    tasks: QueryService, monkeypatch: pytest.MonkeyPatch, columns: str, rest: str
) -> None:
    parsed, decode = Counter[bytes](), json.JSONDecoder.decode

    def count_parse(decoder: json.JSONDecoder, text: str) -> object:
        parsed[text.encode()] += 1
        return decode(decoder, text)

    monkeypatch.setattr(json.JSONDecoder, "decode", count_parse)
    await run_query(tasks, f"SELECT {columns} FROM all_tasks WHERE namespace = 'usual' {rest}")
    assert [parsed[payload] for payload in USUAL] == [1] * len(USUAL)


def expire(limits: QueryLimits, _rows: int) -> None:
    limits.stop(TimedOut())
    raise TimedOut


@pytest.mark.parametrize(
    ("sql", "is_search"),
    [
        ("SELECT * FROM search WHERE value = 'ada'", True),
        ("SELECT COUNT(*) FROM all_tasks a JOIN all_tasks b ON a.id < b.id", False),
    ],
)
async def test_timeout_mentions_indexing_only_for_a_search(
    tasks: QueryService, monkeypatch: pytest.MonkeyPatch, sql: str, is_search: bool
) -> None:
    monkeypatch.setattr(QueryLimits, "check", expire)
    with pytest.raises(TimedOut) as raised:
        await run_query(tasks, sql)

    assert ("still indexing" in raised.value.message) == is_search
    assert len(raised.value.message.encode()) <= 511


@pytest.mark.parametrize(
    ("sql", "named"),
    [
        ("SELECT * FROM all_tasks", "arguments, result_json, argument_values, keywords, payload_json"),
        ("SELECT id, keywords AS k, keywords FROM all_tasks", "keywords"),
        ("SELECT * FROM (SELECT id, arguments FROM all_tasks) d", "arguments"),
        ("SELECT id, payload AS arguments FROM all_tasks", None),
    ],
)
async def test_timeout_names_the_expensive_columns_of_the_result(
    tasks: QueryService, monkeypatch: pytest.MonkeyPatch, sql: str, named: str | None
) -> None:
    monkeypatch.setattr(QueryLimits, "check", expire)
    with pytest.raises(SqlError) as raised:
        await run_query(tasks, sql)

    message = raised.value.message
    assert raised.value.code == 3024
    assert "Z4_SQL_STATEMENT_TIMEOUT" in message
    assert len(message.encode()) <= 511
    assert f"Select fewer columns (slow: {named})" in message if named else "fewer columns" not in message
