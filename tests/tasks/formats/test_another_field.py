"""Tests that a field can be added to the task record by adding one line to the record's layout.

The new field's value must be preserved, and the other fields must keep working.
"""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
TESTS = (
    "tests/tasks/transitions/test_lifecycle.py",
    "tests/tasks/test_audit.py",
    "tests/server/rpc/test_messages_deliveries.py",
    "tests/sql/scan/test_tasks.py::test_scan_returns_every_column_of_a_new_task",
    "tests/sql/scan/test_tasks.py::test_variable_length_record_fields_are_decoded_separately",
    "tests/sql/scan/test_tasks.py::test_a_moved_task_keeps_its_id_and_is_found_by_it",
)
PROGRAM = """
import importlib.util, sys

spec = importlib.util.find_spec("z4sql.tasks.formats.record")
source = open(spec.origin).read()
for line, changed in (
    ("    expire_at_us: Timestamp\\n", "    expire_at_us: Timestamp\\n    colour: U8\\n"),
    ("RECORD_VERSION: Final = 2\\n", "RECORD_VERSION: Final = 3\\n"),
):
    assert source.count(line) == 1, line
    source = source.replace(line, changed)
record = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
exec(compile(source, spec.origin, "exec"), record.__dict__)

one = record.Record(record.new_record(
    created_at_us=1, due_us=2, metadata_text=b"{}", payload=b"load", request_id=b"r"
))
one.colour = 7
leased = record.apply_lease(one.encode(), 2, 9, owner=b"w", until_us=5, stamp_us=3, wall_us=3)
done, _ = record.apply_ack(leased, 9, 4)
header = record.read_header(done)
assert header.colour == 7 and record.inline_payload(done, header) == b"load"

import pytest

sys.exit(pytest.main(["-q", "-x", "-p", "no:cacheprovider", *sys.argv[1:]]))
"""


@pytest.mark.scenario
def test_new_record_field_needs_only_one_line_and_a_version_change() -> None:
    ran = subprocess.run([sys.executable, "-c", PROGRAM, *TESTS], cwd=ROOT, capture_output=True, text=True)
    assert ran.returncode == 0, ran.stdout[-3000:] + ran.stderr[-3000:]
