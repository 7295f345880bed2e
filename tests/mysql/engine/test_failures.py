"""Tests for how engine failures map to SQL errors, before and after the first batch."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pyarrow as pa
import pytest

from raftcore.storage.kv import Store
from z4sql.mysql.engine.engine import Engine
from z4sql.mysql.errors import LimitExceeded, SqlError
from z4sql.sql.executor.scanned_relations import ScannedRelation
from z4sql.sql.planner.requests import ScanRequest
from z4sql.sql.scan.sources.store_scan import TaskSource

OVERFLOW = "select 9223372036854770000 + range as n from range({rows})"


def run(engine: Engine, sql: str, **sources: object) -> int:
    batches = []
    with closing(engine.run(sql, sources)) as query:
        query.execute(batches.append)
    return sum(batch.num_rows for batch in batches)


@pytest.mark.parametrize(
    ("sql", "code"),
    [
        ("select 9223372036854775807 + a from (select 1::bigint as a)", 1690),
        ("select 9223372036854740000 + range from range(100000)", 1690),
        ("select cast(case when range = 90000 then 'x' else '1' end as int) from range(100000)", 1690),
        (
            "select json_extract(case when range = 90000 then '{' else '{}' end, '$.a') from range(100000)",
            3141,
        ),
    ],
)
def test_invalid_value_is_reported_at_any_position_in_the_result(sql: str, code: int) -> None:
    engine = Engine()
    with pytest.raises(SqlError) as rejected:
        run(engine, sql)
    assert rejected.value.code == code
    assert run(engine, "select 1") == 1


def test_too_deep_expression_returns_error_1436() -> None:
    with pytest.raises(SqlError) as rejected:
        run(Engine(), "select " + " || ".join(["'a'"] * 2_000))
    assert rejected.value.code == 1436


def test_memory_limit_is_reported_before_and_after_the_first_batch() -> None:
    engine = Engine(memory_limit_mb=60)
    for sql in (
        "select list(range) over (order by range) from range(100000)",
        "select string_agg(range::varchar, ',') from range(100000000)",
    ):
        with pytest.raises(LimitExceeded):
            run(engine, sql)
    assert run(engine, "select 1") == 1


def test_sorting_by_a_column_that_is_always_null_changes_nothing() -> None:
    """A query may sort by a column that is always NULL.

    MySQL's JDBC driver does this: it sorts the columns of a table by their schema name, which is NULL.
    """
    assert (
        run(Engine(), "select range, null as nothing from range(3) order by null::varchar, null, range") == 3
    )


class _OtherNumbers(TaskSource):
    """A source whose batches do not match the types in its schema."""

    def scan(self, request: ScanRequest) -> Iterator[pa.RecordBatch]:
        return iter([pa.record_batch({"lateness_ms": pa.array([0.5], pa.float64())})])


def test_batch_with_mismatched_type_is_rejected(tmp_path: Path) -> None:
    """The engine rejects a batch of rows whose column types differ from the declared schema.

    Without this check, the engine would return wrong rows, or crash the process on a text column.
    """
    engine, store = Engine(), Store.open(tmp_path / "store", wal=False)
    relation = ScannedRelation(_OtherNumbers(store), ScanRequest((), ("lateness_ms",)))
    with pytest.raises(SqlError):
        run(engine, "select lateness_ms from tasks", tasks=relation)
    assert run(engine, "select 1") == 1
    store.close()
