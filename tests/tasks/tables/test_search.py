"""Tests of the search index in the state machine."""

import json
import random
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from zlib import crc32

import numpy as np
import pytest

from raftcore import Store
from tests.tasks.random_log import RandomLog
from tests.tasks.search_index import audit_search_index, catch_up, list_next_commands
from tests.tasks.task_log import TaskLog, opened
from z4sql.arguments import format_keywords
from z4sql.proto.fields import Extra
from z4sql.tasks.commands import indexing
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats import keys, runs
from z4sql.tasks.formats.model import NewTask, id_key, task_key_range
from z4sql.tasks.formats.record import Record, State
from z4sql.tasks.formats.terms import FAILED, UNREAD_ARGUMENTS, compute_digests
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.reading.reader import TaskFilter, TaskReader
from z4sql.tasks.reading.search import count_pending, open_lookup
from z4sql.tasks.transitions.changes import ChangeKind, RangeChange, RangeKind, TaskChange
from z4sql.versions import NEWEST

_NAMES = (Extra.UNIQUE_KEY, Extra.GROUP, Extra.LIMIT_KEY, Extra.BATCH, Extra.AFTER_BATCH)


@pytest.fixture
def log() -> TaskLog:
    return TaskLog(offset_us=0)


@pytest.fixture
def machine(tmp_path: Path, log: TaskLog) -> Iterator[TaskMachine]:
    machine = opened(tmp_path / "state", offset_us=0)
    catch_up(machine, log)
    yield machine
    machine.close()


def _read_rows(store: Store, kind: bytes) -> dict[bytes, bytes]:
    return dict(store.scan(kind, kind + b"\xff\xff"))


def _find(store: Store, namespace: str, value: str | None, max_slots: int = 1 << 30) -> list[bytes] | None:
    """Search for a value, or for failed tasks if it is None."""
    clause = {FAILED} if value is None else compute_digests([value]) | {UNREAD_ARGUMENTS}
    lookup = open_lookup(store, [namespace], [clause])
    return None if lookup is None else lookup.find_keys(max_slots, lambda: None)


def _scan(store: Store) -> dict[tuple[str, str | None], set[bytes]]:
    """Return the tasks that each call of `_find` must return."""
    found: dict[tuple[str, str | None], set[bytes]] = {}
    for key, data in _read_rows(store, keys.TASK).items():
        record, payload = Record(data), TaskReader(store).read_payload(key[1:], data)
        names = [name.decode() for name in (record.request_id, *map(record.extras.get, _NAMES)) if name]
        values = json.loads(format_keywords(payload, record.metadata.decode()))
        for value in (*values, *names, *[None] * bool(record.last_error)):
            found.setdefault((key[2 : -keys.SUFFIX_BYTES].decode(), value), set()).add(key[1:])
    return found


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 40))])
def test_index_finds_the_tasks_of_a_scan_through_a_backfill_restarts_and_snapshots(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """The witness applies one entry at a time, and the other machine applies groups of entries."""
    monkeypatch.setattr(runs, "RUN_SLOTS", 16)
    monkeypatch.setattr(indexing, "BULK_STEP_ITEMS", 5)
    witness = opened(tmp_path / "witness", offset_us=0)
    machine = opened(tmp_path / "state", offset_us=0)
    log = RandomLog(seed, witness, NEWEST)
    chooser = random.Random(seed)
    seen: Counter[str] = Counter()

    for step in range(60):
        log.maintains_index = step >= 8
        entry_count = chooser.choice((1, 4, 15, 30))
        machine.apply([log.grow()[0] for _ in range(entry_count)])
        assert TaskReader(machine.store).state_hash() == TaskReader(witness.store).state_hash()

        if step % 10 == 0:
            witness.checkpoint(tmp_path / "snapshot")
            machine.install(tmp_path / "snapshot")
        elif step % 10 == 5:
            machine.close()
            machine.open()
        assert not [*audit_search_index(machine.store)]

        searches = [
            ((namespace, value), expected)
            for (namespace, value), expected in _scan(machine.store).items()
            if not re.fullmatch(r"[1-9]\d*", value or "")
        ]
        for (namespace, value), expected in chooser.sample(searches, min(len(searches), 12)):
            found = _find(machine.store, namespace, value)
            if found is None:
                seen["scan"] += 1
                continue

            assert expected <= set(found)
            assert len(set(found)) == len(found)
            assert all(TaskReader(machine.store).records_at(found))
            kind = "exact" if expected == set(found) else "superset"
            seen[kind] += 1

    assert seen.keys() == {"scan", "exact", "superset"}
    assert _read_rows(machine.store, keys.SEARCH_BUCKET)
    witness.close()
    machine.close()


def test_packed_runs_keep_their_stored_format(machine: TaskMachine, log: TaskLog) -> None:
    """Replicas with other versions of Python and NumPy must write the same bytes."""
    for start in range(0, 5_000, 1_000):
        numbers = range(start, start + 1_000)
        log.create(machine, [NewTask(f"n{n % 3}", {"a": "common", "b": f"Søren{n}"}) for n in numbers])
    assert crc32(repr(_read_rows(machine.store, keys.SEARCH_BUCKET)).encode()) == 903837162
    assert [len(_find(machine.store, f"n{n % 3}", f"soren{n}", 1) or ()) for n in (0, 4_095, 4_999)] == [
        1,
        1,
        1,
    ]
    assert _find(machine.store, "n0", "common", 1_000) is None
    assert len(_find(machine.store, "n0", "common") or ()) == 1_667


def test_digests_of_an_earlier_update_do_not_replace_a_later_one(machine: TaskMachine, log: TaskLog) -> None:
    key, life = id_key("n", log.create(machine, [NewTask("n")]).ids[0]), LifecycleCommands(log.builder)
    log.execute_command(
        machine, life.change_task(TaskChange(key, ChangeKind.UPDATE, metadata={"a": "first"}))
    )
    (outdated,) = list_next_commands(machine.store)
    log.execute_command(
        machine, life.change_task(TaskChange(key, ChangeKind.UPDATE, metadata={"a": "second"}))
    )
    log.execute_command(machine, log.builder.encode(outdated))
    catch_up(machine, log)
    assert (_find(machine.store, "n", "first"), _find(machine.store, "n", "second")) == ([], [key])


def test_follower_indexes_a_pending_task_in_the_batch_that_creates_it(
    machine: TaskMachine, log: TaskLog, tmp_path: Path
) -> None:
    log.create(machine, [NewTask("n", payload=json.dumps([0] * 2_000).encode())])
    assert count_pending(machine.store)
    catch_up(machine, log)
    with closing(opened(tmp_path / "follower", offset_us=0)) as follower:
        follower.apply(log.entries)
        assert TaskReader(follower.store).state_hash() == TaskReader(machine.store).state_hash()


def test_tasks_of_one_tenant_add_no_candidates_for_another(
    machine: TaskMachine, log: TaskLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The attacker uses the victim's value, and the marks that the victim's search includes."""
    monkeypatch.setattr(runs, "RUN_SLOTS", 64)
    payloads = [b'{"to": "ana"}', json.dumps([*range(300)]).encode(), json.dumps([0] * 2_000).encode()]
    log.create(machine, [NewTask("victim", payload=payload) for payload in payloads])
    for number in range(30):
        log.create(machine, [NewTask(f"attacker.{number}", payload=payload) for payload in payloads * 20])
    assert sum(count_pending(machine.store).values()) == 601
    assert len(_find(machine.store, "victim", "ana", max_slots=3) or ()) == 3


def test_selection_by_metadata_omits_the_neighboring_namespaces(machine: TaskMachine, log: TaskLog) -> None:
    reader, wanted = TaskReader(machine.store), TaskFilter(metadata={"k": "ana"})
    _, own, _ = log.create(machine, [NewTask(name, wanted.metadata) for name in "abc"]).ids
    assert reader.search_values("b", wanted.metadata.values()).find_keys(3) == [reader.get("b", own).task_key]
    assert reader.search_ids("b", "", frozenset(State), wanted) == ([own], "")


def test_values_that_collide_under_one_secret_do_not_collide_under_another() -> None:
    digests = np.arange(1 << 22, dtype=np.uint64)
    known, secret = runs.IndexState(b"known", 0), runs.IndexState(b"secret", 0)
    assert len(set(secret.choose_buckets(digests[known.choose_buckets(digests) == 0]).tolist())) == 256
    assert len({*known.derive_salts([b"a", b"b"]).tolist(), *secret.derive_salts([b"a", b"b"]).tolist()}) == 4


def test_costly_payloads_do_not_delay_the_end_of_a_backfill(tmp_path: Path) -> None:
    machine, log = opened(tmp_path / "state", offset_us=0), TaskLog(offset_us=0)
    costly = NewTask("attacker", payload=json.dumps([0] * 10_000).encode())
    log.create(machine, [*[costly] * 20, NewTask("the.victim", {"to": "ana"})])
    for _ in range(2):
        assert _find(machine.store, "the.victim", "ana") is None
        log.execute_command(machine, log.builder.encode(next(list_next_commands(machine.store))))
    assert len(_find(machine.store, "the.victim", "ana") or ()) == 1
    assert count_pending(machine.store) == {"attacker": 20}
    machine.close()


def test_tasks_with_many_terms_fill_a_run_sooner(machine: TaskMachine, log: TaskLog) -> None:
    for _ in range(6):
        log.create(machine, [NewTask("n", payload=json.dumps([*range(255)]).encode())] * 100)
    assert len([*machine.store.keys(*runs.bound_run(0))]) == 512
    assert len(_find(machine.store, "n", "254") or ()) == 600


def test_state_does_not_depend_on_a_deleted_value_once_it_is_erased(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runs, "RUN_SLOTS", 16)
    before, after = set(), set()
    for value in ("ana", "bob"):
        machine, log = opened(tmp_path / value, offset_us=0), TaskLog(offset_us=0)
        life = LifecycleCommands(log.builder)
        catch_up(machine, log)
        ids = log.create(machine, [NewTask("n", {"to": str(each)}) for each in (value, *range(40))]).ids
        log.execute_command(machine, life.change_task(TaskChange(id_key("n", ids[0]), ChangeKind.REMOVE)))
        assert not machine.has_erased(machine.applied_index)
        before.add(TaskReader(machine.store).state_hash())
        catch_up(machine, log)
        assert machine.has_erased(machine.applied_index)
        after.add(TaskReader(machine.store).state_hash())
        log.execute_command(
            machine, life.change_tasks(RangeChange(*task_key_range("n", 0, 1 << 62), RangeKind.PURGE))
        )
        catch_up(machine, log)
        kinds = (keys.SLOT, keys.SLOT_OF, keys.SEARCH_BUCKET, keys.FREED, keys.MARKED)
        assert not any(_read_rows(machine.store, kind) for kind in kinds)
        machine.close()
    assert (len(before), len(after)) == (2, 1)
