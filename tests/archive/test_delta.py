"""Tests for the commits, compaction and erasure of a Delta Lake archive, without a cluster."""

import itertools
import json
from contextlib import closing
from dataclasses import replace
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet
import pytest
from deltalake import DeltaTable
from deltalake.exceptions import CommitFailedError

from z4sql.archive import delta
from z4sql.archive.delta import DeltaDestination
from z4sql.archive.destination import ArchiveError
from z4sql.archive.parquet import ParquetWriter
from z4sql.archive.paths import format_folder_name
from z4sql.client import Task
from z4sql.proto import z4_pb2 as pb
from z4sql.sql.archive_conditions import RowCondition

PAST = datetime(2020, 1, 1, 12, 0, 0, 999_999, UTC)
LATEST = datetime(9999, 12, 31, 23, 59, 59, 999_999, UTC)
SECRET = "zz-secret"
IS_SECRET = f"metadata->>'user' = '{SECRET}'"
ODD_NAME = "o'th\\''er/ü"
NUMBERS = itertools.count(1)


def build_payload(user: str) -> bytes:
    return b"\xff" if user == "zoe" else json.dumps({"to": user, "n": 1 if user == "bob" else 10}).encode()


def stage(root: Path, *users: str, namespace: str = "n", at: datetime = PAST) -> pb.Archive:
    """Write a temporary Parquet file that contains one task for each of `users`, without committing it.

    Return the `Archive` message that names the file, which a test can use to commit it to the table.
    """
    number, destination = next(NUMBERS), DeltaDestination(str(root))
    destination.check()
    tasks = [
        Task(f"{number}-{index}", namespace, LATEST, at, {"user": user}, build_payload(user), "done", 1, user)
        for index, user in enumerate(users)
    ]
    part = f"{format_folder_name(namespace)}/day={at.date()}/_{number}.part"
    with closing(destination.write(part)) as file:
        writer = ParquetWriter(file, destination.schema)
        writer.write([replace(task, finished_at=at) for task in tasks])
        writer.close()
    after = b"\x80" + number.to_bytes(7, "big") + b"\xff" * 16
    return pb.Archive(namespace=namespace, cluster_id="c", file=part, after=after)


def append(root: Path, *users: str, **options: Any) -> pb.Archive:
    archive = stage(root, *users, **options)
    DeltaDestination(str(root)).publish(archive)
    return archive


def read_users(root: Path) -> list[str]:
    return sorted(pa.table(DeltaTable(root).scan())["last_error"].to_pylist())


def find_secret(root: Path) -> list[Path]:
    """Return every file below `root` that contains the string `SECRET`.

    The search includes files that are not part of the current version of the Delta Lake table.
    """

    def read(path: Path) -> str:
        data = path.read_bytes()
        rows = pyarrow.parquet.ParquetFile(path).read().to_pylist() if data.startswith(b"PAR1") else []
        return f"{data!r}{rows}"

    return [path for path in root.rglob("*") if path.is_file() and SECRET in read(path)]


def test_file_is_committed_once_when_two_archivers_publish_it(tmp_path: Path) -> None:
    archive = stage(tmp_path, "ann")
    first, second = DeltaDestination(str(tmp_path)), DeltaDestination(str(tmp_path))
    stale = DeltaTable(tmp_path)
    first._append(archive, DeltaTable(tmp_path))
    with pytest.raises(CommitFailedError):
        second._append(archive, stale)
    for destination in (first, second):
        destination.publish(archive)
    assert read_users(tmp_path) == ["ann"]


def test_table_and_staged_file_of_a_release_with_fewer_columns_stay_usable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as old:
        added = ("traceback", "batch_result", "error_fingerprint", "failures", "last_step", "steps")
        fields = [field for field in delta.TABLE_SCHEMA if field.name not in added]
        old.setattr(delta, "TABLE_SCHEMA", pa.schema(fields))
        old.setattr(DeltaDestination, "schema", pa.schema(fields[:-1]))
        append(tmp_path, "ann", "bob", SECRET)
        destination = DeltaDestination(str(tmp_path))
    assert destination.erase(RowCondition(f"traceback IS NULL AND {IS_SECRET}").filter, []) == 1
    append(tmp_path, "cy")
    assert {"traceback", "batch_result"} <= {field.name for field in DeltaTable(tmp_path).schema().fields}
    with monkeypatch.context() as old:
        old.setattr(DeltaDestination, "schema", pa.schema(fields[:-1]))
        staged = stage(tmp_path, "di")
    destination.publish(staged)
    assert destination.erase(RowCondition("last_error = 'bob' AND traceback IS NULL").filter, []) == 1
    assert destination.compact() == [PAST.date()]
    assert read_users(tmp_path) == ["ann", "cy", "di"]


def test_lost_file_is_reported_instead_of_skipped(tmp_path: Path) -> None:
    archive = stage(tmp_path, "ann")
    (tmp_path / "_staging" / archive.file).unlink()
    with pytest.raises(ArchiveError):
        DeltaDestination(str(tmp_path)).publish(archive)


def test_compaction_merges_past_days_once_and_preserves_rows_and_positions(tmp_path: Path) -> None:
    future = datetime.now(UTC) + timedelta(days=9)
    for at, namespace in itertools.product((PAST, future), "ab"):
        last = append(tmp_path, namespace, namespace=namespace, at=at)
    destination = DeltaDestination(str(tmp_path))
    assert (destination.compact(), destination.compact()) == ([PAST.date()], [])
    assert (len(DeltaTable(tmp_path).file_uris()), read_users(tmp_path)) == (3, ["a", "a", "b", "b"])
    assert len(list(tmp_path.glob("day=2020*/*"))) == 3, "running queries still need the replaced files"
    DeltaTable(tmp_path).create_checkpoint()
    assert DeltaDestination(str(tmp_path)).archived("b", "c", date.min) == last.after
    assert len(destination.finishes("a", PAST.date())) == 1


def test_compaction_deletes_replaced_files_after_their_retention(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(delta, "_REPLACED_FILE_RETENTION_HOURS", 0)
    for at in (PAST, PAST + timedelta(days=1)):
        for user in ("ann", "bob"):
            append(tmp_path, user, at=at)
        pending = stage(tmp_path, "zoe")
        DeltaDestination(str(tmp_path)).compact()
    assert len(list(tmp_path.glob(f"day={PAST.date()}/*"))) == 1
    assert (tmp_path / "_staging" / pending.file).exists()


def test_erasure_leaves_no_trace_in_any_file(tmp_path: Path) -> None:
    """After rows are erased, their data must not remain in any file of the archive.

    This includes the table's current files, the old files that compaction replaced, and the files that failed
    writes left behind.
    """
    append(tmp_path, "ann", SECRET)
    append(tmp_path, SECRET, "bob", namespace="other")
    append(tmp_path, SECRET, at=PAST + timedelta(days=1))
    destination = DeltaDestination(str(tmp_path))
    assert destination.compact()
    DeltaTable(tmp_path).create_checkpoint()
    source = next(path for path in find_secret(tmp_path) if path.parent.name.startswith("day="))
    for name in ("failed.parquet", "failed.parquet#1"):
        source.with_name(name).write_bytes(source.read_bytes())
    assert destination.erase(RowCondition(IS_SECRET).filter, [], dry_run=True) == 3
    assert destination.erase(RowCondition(IS_SECRET).filter, []) == 3
    assert (read_users(tmp_path), find_secret(tmp_path)) == (["ann", "bob"], [])
    assert destination.erase(RowCondition(IS_SECRET).filter, []) == 0


@pytest.mark.expensive_after(1)
@pytest.mark.parametrize(
    ("condition", "namespaces", "left"),
    [
        ("true", [ODD_NAME, "missing"], ["ann", "bob"]),
        ("true", [], []),
        ("batch = 'null is no match'", [], ["ann", "ann", "bob"]),
        ("namespace = 'n' AND metadata->>'$.user' = 'ann' AND attempts = 1", [], ["ann", "bob"]),
        ("day = '2020-01-01' AND finished_at = '2020-01-01 12:00:00.999999'", ["n"], ["ann"]),
        ("contains(CAST(payload AS VARCHAR), 'bo') OR metadata->>'user' IN ('x')", [], ["ann", "ann"]),
        ("'ann' MEMBER OF (argument_values) AND task_name = 'n'", [], ["ann", "bob"]),
        ("1 member of(argument_values) OR 'an' MEMBER OF (argument_values)", [], ["ann", "ann"]),
        ("'bob' MEMBER OF (metadata->'$.*') OR arguments = 'x''ann'' MEMBER OF ('", [], ["ann", "ann"]),
        ("""argument_values LIKE '%"ÁNN"%' COLLATE utf8mb4_0900_ai_ci""", [], ["bob"]),
        ("LOWER('Ann') MEMBER OF (keywords) AND lower( 'N' ) = task_name", [], ["ann", "bob"]),
        ("contains(lower(concat_ws(' ', *COLUMNS(*))), 'bob')", [], ["ann", "ann"]),
        ("attempts = 1 AND payload_json->>'$.to' = 'ann'", [], ["bob"]),
    ],
)
def test_erasure_removes_only_the_matching_rows(
    tmp_path: Path, condition: str, namespaces: list[str], left: list[str]
) -> None:
    append(tmp_path, "ann", "bob")
    append(tmp_path, "ann", namespace=ODD_NAME)
    DeltaDestination(str(tmp_path)).compact()
    assert DeltaDestination(str(tmp_path)).erase(RowCondition(condition).filter, namespaces) == 3 - len(left)
    assert read_users(tmp_path) == left
    append(tmp_path, "zoe")
    assert read_users(tmp_path) == [*left, "zoe"]


def test_condition_accepts_a_payload_that_is_not_json(tmp_path: Path) -> None:
    append(tmp_path, "ann", "zoe")
    condition = "payload_json IS NULL AND arguments IS NULL AND NOT 'ann' MEMBER OF (argument_values)"
    assert (
        DeltaDestination(str(tmp_path)).erase(RowCondition(condition).filter, []),
        read_users(tmp_path),
    ) == (1, ["ann"])


def test_search_by_keywords_also_erases_tasks_that_have_the_value_only_in_their_metadata(
    tmp_path: Path,
) -> None:
    append(tmp_path, "ann", "zoe")
    erased = DeltaDestination(str(tmp_path)).erase(
        RowCondition("LOWER('ZOE') MEMBER OF (keywords)").filter, []
    )
    assert (erased, read_users(tmp_path)) == (1, ["ann"])


def test_invalid_conditions_erase_nothing(tmp_path: Path) -> None:
    append(tmp_path, "ann")
    for condition in ("", " ", "42", "attempts", "nope = 1", "true, true", "true; SELECT 1", "count(*) > 0"):
        with pytest.raises(ArchiveError):
            DeltaDestination(str(tmp_path)).erase(RowCondition(condition).filter, [])
    assert read_users(tmp_path) == ["ann"]


def test_erasure_fails_until_temporary_files_are_published(tmp_path: Path) -> None:
    archive, destination = stage(tmp_path, SECRET), DeltaDestination(str(tmp_path))
    with pytest.raises(ArchiveError):
        destination.erase(RowCondition(IS_SECRET).filter, [])
    destination.publish(archive)
    assert (destination.erase(RowCondition(IS_SECRET).filter, []), find_secret(tmp_path)) == (1, [])


def test_erasure_aborts_writes_in_progress_because_it_may_delete_their_files(tmp_path: Path) -> None:
    for user in ("ann", "bob"):
        append(tmp_path, user)
    destination = DeltaDestination(str(tmp_path))
    appending, compacting = DeltaTable(tmp_path), DeltaTable(tmp_path)
    destination.erase(RowCondition("false").filter, [])
    archive = stage(tmp_path, "zoe")
    with pytest.raises(CommitFailedError):
        destination._append(archive, appending)
    with pytest.raises(CommitFailedError):
        delta._merge_files(PAST.date(), compacting)
    destination.publish(archive)
    assert read_users(tmp_path) == ["ann", "bob", "zoe"]
