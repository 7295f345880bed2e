"""Tests the pool with real engine processes, and with DuckDB's own SQL, which no client could send."""

import os
import signal
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from typing import Any

import pyarrow as pa
import pytest

from tests.sql.process_tree import has_exited, list_descendants, measure_cpu_s
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.mysql.errors import Interrupted, SqlError
from z4sql.mysql.lowering.deferred import FETCH_FUNCTION
from z4sql.mysql.lowering.functions.deferred_values import deferred_source
from z4sql.mysql.values.warnings import Warnings, collect_warnings
from z4sql.sql.engines import pool as pool_module
from z4sql.sql.engines.handles import Template
from z4sql.sql.engines.lifecycle import StartMethod
from z4sql.sql.engines.pool import EnginePool
from z4sql.sql.supervisor import ALLOCATOR_ENVIRONMENT

pytestmark = [
    pytest.mark.system,
    pytest.mark.expensive,
    pytest.mark.skipif(sys.platform != "linux", reason="processes are observed through /proc"),
]

LIMIT_MB = 200
ENDLESS = "select count(*) from range(1000000000000) where hash(range) = 7"
SECRET = "a secret of the first user"


@dataclass
class Engines:
    template: Template
    pool: EnginePool

    def run(self, sql: str, **sources: Any) -> list[tuple[Any, ...]]:
        with closing(self.pool.run(sql, sources)) as query:
            return [tuple(row.values()) for batch in query.batches() for row in batch.to_pylist()]

    def list_pids(self) -> set[int]:
        return {pid for pid in list_descendants(self.template.pid) if not has_exited(pid)}

    def find_next_pid(self) -> int:
        """Return the process that has just run a query, and that runs the next one."""
        assert self.run("select 1") == [(1,)]
        return self.pool._idle[-1].process.pid


@contextmanager
def start_engines(method: StartMethod) -> Iterator[Engines]:
    """Yield a pool whose template is spawned on first use, because pytest has threads."""
    template = Template(LIMIT_MB, method)
    with pytest.MonkeyPatch.context() as patch, closing(EnginePool(template, LIMIT_MB)) as pool:
        for name, value in ALLOCATOR_ENVIRONMENT.items():
            patch.setenv(name, value)
        yield Engines(template, pool)


@pytest.fixture(scope="module")
def engines() -> Iterator[Engines]:
    with start_engines(StartMethod.FORK) as started:
        yield started


@dataclass
class Numbers:
    """A streamed table that counts its open scans."""

    batch_count: int
    error: Exception | None = None
    schema: pa.Schema = field(default_factory=lambda: pa.schema({"n": pa.int64()}))
    open_scans: int = 0

    def read_batches(self) -> Iterator[pa.RecordBatch]:
        self.open_scans += 1
        try:
            for number in range(self.batch_count):
                yield pa.record_batch([[number] * 3_000], schema=self.schema)
            if self.error is not None:
                raise self.error
        finally:
            self.open_scans -= 1


def hold_memory(size_mb: int) -> str:
    """Return a query that sorts ``size_mb`` of strings, and holds them until its result has been read."""
    return f"select repeat(md5(range::varchar), 4) as text from range({size_mb * 6_000}) order by hash(range)"


def test_scans_tables_and_warnings_cross_the_channel(engines: Engines) -> None:
    numbers = Numbers(1_000)
    warnings = Warnings(max_stored=2)
    warnings.add_once(1, "from planning")
    sql = "select my_sha2(name::blob, 1), n from names, (select n from numbers limit 3)"
    with collect_warnings(warnings):
        assert engines.run(sql, names=pa.table({"name": ["a"]}), numbers=numbers) == [(None, 0)] * 3

    assert (warnings.count, len(warnings.conditions)) == (4, 2)
    assert numbers.open_scans == 0
    assert engines.run("select sum(n)::int from numbers", numbers=Numbers(4)) == [(18_000,)]


def test_error_of_a_scan_is_not_mistaken_for_a_crash(engines: Engines) -> None:
    with pytest.raises(ConnectionResetError, match="the archive"):
        engines.run("select sum(n) from numbers", numbers=Numbers(2, ConnectionResetError("the archive")))
    assert engines.run("select 1") == [(1,)]


@pytest.mark.parametrize("ending", ["", ", 9223372036854775807 + length(text)"], ids=["success", "error"])
def test_later_query_in_the_same_process_sees_nothing_of_an_earlier_one(
    engines: Engines, ending: str
) -> None:
    catalog = (
        "select view_name from duckdb_views() where not internal or temporary"
        " union all select table_name from duckdb_tables()"
        " union all select name || '=' || value from duckdb_settings() where value is not null order by 1"
    )
    pid = engines.find_next_pid()
    before = engines.run(catalog)

    # A function with warnings in a window makes the engine change its search path.
    sql = f"select {FETCH_FUNCTION}(text), rank() over (order by my_sha2(text::blob, 1)) {ending} from hidden"
    token = deferred_source.set(lambda keys: [SECRET] * len(keys))
    try:
        outcome: object = engines.run(sql, hidden=pa.table({"text": [SECRET]}), streamed=Numbers(1))
    except SqlError as error:
        outcome = error.code
    deferred_source.reset(token)
    assert outcome == (1690 if ending else [(SECRET, 1)])

    warnings = Warnings()
    with collect_warnings(warnings):
        assert engines.run(catalog) == before
    assert warnings.count == 0
    assert engines.find_next_pid() == pid
    with pytest.raises(SqlError):
        engines.run("select * from hidden")


@pytest.mark.parametrize(
    "sql",
    ["select * from read_text('/etc/passwd')", "set enable_external_access = true", "load httpfs"],
)
def test_engine_process_cannot_reach_files_or_extensions(engines: Engines, sql: str) -> None:
    with pytest.raises(SqlError):
        engines.run(sql)
    settings = "select current_setting('enable_external_access'), current_setting('lock_configuration')"
    assert engines.run(settings) == [(False, True)]


def test_forked_processes_have_different_random_numbers(engines: Engines) -> None:
    values = []
    for _ in range(4):
        pid = engines.find_next_pid()
        values += engines.run("select random(), uuid()::varchar")[0]

        # The pool replaces an idle process that has exited.
        os.kill(pid, signal.SIGKILL)
        wait_for(lambda pid=pid: has_exited(pid), "the exit of the process")
    assert len(set(values)) == 8


def test_process_that_has_grown_is_not_reused(engines: Engines) -> None:
    pid = engines.find_next_pid()
    # The allocator retains the memory of these strings after the query.
    sql = "select count(my_backwards(repeat(range::varchar, 30000))) from range(1000, 1300)"
    assert engines.run(sql) == [(300,)]
    wait_for(lambda: has_exited(pid), "the exit of the process")


def test_only_the_largest_query_fails_when_all_together_exceed_the_limit(engines: Engines) -> None:
    """Each query fits by itself, and the small ones make the allocations that exceed the limit."""
    with closing(engines.pool.run(hold_memory(110), {})) as large:
        large_batches = large.batches()
        next(large_batches)

        small = [engines.pool.run(hold_memory(30), {}) for _ in range(3)]
        small_batches = [query.batches() for query in small]
        row_counts = [next(batches).num_rows for batches in small_batches]
        wait_for(lambda: large.stop_reason, "the stop of the large query")

        for query, batches, first_rows in zip(small, small_batches, row_counts, strict=True):
            with closing(query):
                assert first_rows + sum(batch.num_rows for batch in batches) == 180_000
        with pytest.raises(SqlError) as failure:
            list(large_batches)
        assert failure.value.code == 1104


def test_cancellation_at_any_stage_leaks_no_process_and_no_descriptor(
    engines: Engines, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool_module, "_IDLE_TIMEOUT_S", 0)
    monkeypatch.setattr(pool_module, "_MAINTENANCE_INTERVAL_S", 0.1)

    def count_descriptors() -> list[int]:
        engines.find_next_pid()
        wait_for(lambda: len(list_descendants(engines.template.pid)) == 1, "one idle process")
        return [len(os.listdir(f"/proc/{pid}/fd")) for pid in ("self", engines.template.pid)]

    before = count_descriptors()
    with ThreadPoolExecutor(1) as thread:
        for delay_ms in range(0, 40, 2):
            with closing(engines.pool.run(ENDLESS, {})) as query:
                result = thread.submit(list, query.batches())
                with pytest.raises(TimeoutError):
                    result.result(delay_ms / 1_000)
                query.cancel()
                assert isinstance(result.exception(HANG_TIMEOUT_S), Interrupted)
    wait_for(
        lambda: all(map(int.__le__, count_descriptors(), before, strict=True)),
        "the closing of all descriptors",
    )


def test_query_that_waits_for_a_frozen_template_can_be_canceled(engines: Engines) -> None:
    engines.find_next_pid()
    with engines.pool._lock:
        engines.pool._close_idle(len(engines.pool._idle))

    os.kill(engines.template.pid, signal.SIGSTOP)
    try:
        with ThreadPoolExecutor(1) as thread, closing(engines.pool.run("select 1", {})) as query:
            result = thread.submit(list, query.batches())
            wait_for(engines.template._lock.locked, "the request")
            query.cancel()
            assert isinstance(result.exception(HANG_TIMEOUT_S), Interrupted)
    finally:
        os.kill(engines.template.pid, signal.SIGCONT)
    assert engines.run("select 1") == [(1,)]


def test_spawned_processes_are_limited_and_stopped_as_on_macos(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without /proc, the pool cannot measure its processes, so each one must limit itself."""
    monkeypatch.setattr(pool_module, "measure_private_bytes", lambda _: 0)
    with start_engines(StartMethod.SPAWN) as spawned, ThreadPoolExecutor(1) as thread:
        assert spawned.run("select sum(n)::int from numbers", numbers=Numbers(4)) == [(18_000,)]

        # The string fits the kernel's limit, and DuckDB does not count it. The process itself must stop.
        long_text = f"select repeat(range::varchar, {(LIMIT_MB + 10) << 20}) as text from range(1)"
        with pytest.raises(SqlError) as failure:
            spawned.run(f"select my_sleep(strlen(text)) from ({long_text})")
        assert failure.value.code == 1104

        pid = spawned.find_next_pid()
        start_s = measure_cpu_s(pid)
        result = thread.submit(spawned.run, ENDLESS)
        wait_for(lambda: measure_cpu_s(pid) > start_s + 0.1, "the query")
        os.kill(spawned.template.pid, signal.SIGKILL)
        assert isinstance(result.exception(HANG_TIMEOUT_S), SqlError)
        wait_for(lambda: has_exited(pid), "the exit of the process")
