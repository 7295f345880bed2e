"""Tests that the C accelerator produces the same bytes as the Python code, and is ignored if outdated."""

from __future__ import annotations

import os
import random
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.tasks.differential import NOW_US, Comparison
from z4sql.proto import z4_pb2 as pb
from z4sql.tasks import accelerator
from z4sql.tasks.accelerator import Loops, build, load
from z4sql.tasks.formats import model, record

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the C accelerator's shared library, compiled from the current source."""
    if load(build.LIBRARY)[0] is not None:
        return build.LIBRARY
    if shutil.which("cc") is None:
        pytest.skip("needs a C compiler")
    path = tmp_path_factory.mktemp("accelerator") / build.LIBRARY.name
    build.compile_library(path)
    return path


@pytest.fixture(scope="module")
def loops(library: Path) -> Loops:
    found, status = load(library)
    assert found is not None, status
    return found


@given(st.binary(min_size=200, max_size=600))
def test_both_implementations_produce_identical_bytes(loops: Loops, data: bytes) -> None:
    Comparison(loops, data).run()


@pytest.mark.randomized
def test_comparison_reaches_every_function_with_random_input(loops: Loops) -> None:
    """Each C function handles more than a tenth of the random inputs, with the same output as Python.

    A C function may leave any input to Python. Without the minimum, a function that always did so would pass
    the comparison without being tested.
    """
    count, accepted = 1_500 * int(os.environ.get("Z4_EXAMPLES_TIMES", "1")), Counter[str]()
    # With seed 2292, a delay produces the same time as the `deliver_at` that it overrides.
    for seed in (2292, *range(count)):
        comparison = Comparison(loops, random.Random(seed).randbytes(600))
        try:
            comparison.run()
        except AssertionError as error:
            raise AssertionError(f"seed {seed}") from error
        accepted += comparison.accepted
    assert min(accepted[name] for name in ("create", "lease", "deliver", "ack")) > count / 10, accepted


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"request_id": "4f1c", "payload": b"x" * 4096},
        {"tts_seconds": 60, "tts_ms": 5},
        {"deliver_at": {"seconds": 1_800_000_000, "nanos": 1}, "expire_at": {"seconds": 2_000_000_000}},
        {"priority": 9, "group": "customer-é"},
        {"limit_key": "api"},
        {"metadata": {"名前": "Zoë \U0001f980", "json": '{"a": "b\\c"}\n\x01', "": ""}},
    ],
)
def test_accelerator_accepts_what_clients_usually_send(loops: Loops, fields: dict[str, object]) -> None:
    request = pb.CreateTasksRequest(request_id="batch", tasks=[{"namespace": "mail", **fields}])
    ((task_key, data, due_us, *_),) = loops.encode_new_tasks(request.SerializeToString(), NOW_US, 0)
    leased = loops.apply_lease(data, due_us, 1, b"worker", due_us + 9, due_us, due_us)
    assert loops.encode_task("id", task_key + bytes(8), leased, b"", b"etag")
    assert loops.apply_ack(leased, 1, due_us)


def test_accelerator_declines_unknown_fields_flags_and_extras(loops: Loops) -> None:
    task = pb.CreateTaskRequest(namespace="mail").SerializeToString() + b"\xf8\x7f\x01"
    assert loops.encode_new_tasks(b"\x12%c%b" % (len(task), task), NOW_US, 0) is None
    data = record.new_record(created_at_us=1, due_us=1, metadata_text=b"{}", payload=b"", request_id=b"")
    flagged, extended = record.Record(data), record.Record(data)
    flagged.flags |= 0x4000
    extended.extras[200] = b"new"
    for unknown in (flagged.encode(), extended.encode()):
        assert loops.apply_lease(unknown, 1, 7, b"", 9, 1, 1) is None
        leased = record.apply_lease(unknown, 1, 7, owner=b"", until_us=9, stamp_us=1, clock_us=1)
        assert loops.encode_task("id", b"\1n\x80" + bytes(15), leased, b"", b"") is None
        assert loops.apply_ack(leased, 7, 2) is None


@pytest.mark.parametrize("change", ["source", "header", "version", "limit"])
def test_library_is_rejected_when_it_is_stale(
    library: Path, change: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    class Longer(record.Header.__base__):
        _pack_, _fields_ = 1, [*record.Header._fields_, ("color", record.c_uint8)]

    (tmp_path / "loops.c").write_text(build.SOURCE.read_text() + "\n")
    changes = {
        "source": (build, "SOURCE", tmp_path / "loops.c"),
        "header": (record, "Header", Longer),
        "version": (record, "RECORD_VERSION", record.RECORD_VERSION + 1),
        "limit": (model, "MAX_METADATA_PAIRS", 32),
    }
    monkeypatch.setattr(*changes[change])
    found, status = load(library)
    assert found is None and status.startswith("Python")


def test_missing_or_damaged_library_falls_back_to_python(tmp_path: Path) -> None:
    path = tmp_path / build.LIBRARY.name
    assert load(path)[0] is None
    path.write_bytes(b"not a library")
    assert load(path)[0] is None


def test_version_reports_that_the_variable_disables_the_accelerator() -> None:
    environment = os.environ | {accelerator.SWITCH: "off"}
    output = subprocess.check_output(
        [sys.executable, "-m", "z4sql.cli.z4", "--version"], env=environment, text=True
    )
    assert output.splitlines()[1].startswith("task loops: Python") and accelerator.SWITCH in output
