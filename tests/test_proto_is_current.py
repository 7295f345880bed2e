"""Checks that the committed protobuf code matches the proto files."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.waiting import HANG_TIMEOUT_S

pytestmark = pytest.mark.system

ROOT = Path(__file__).resolve().parents[1]
GENERATED_DIRECTORIES = ("z4sql/proto", "z4sql/tasks/_pb")


def test_committed_protobuf_code_is_up_to_date(tmp_path: Path) -> None:
    for directory in GENERATED_DIRECTORIES:
        (tmp_path / directory).mkdir(parents=True)
    subprocess.run(
        [ROOT / "proto" / "generate", tmp_path],
        check=True,
        env=os.environ | {"PYTHON": sys.executable},
        timeout=HANG_TIMEOUT_S,
    )
    created = sorted(path.relative_to(tmp_path) for path in tmp_path.rglob("*_pb2.py*"))
    assert len(created) == 6
    for path in created:
        assert (tmp_path / path).read_text() == (ROOT / path).read_text(), f"{path} is stale: run make proto"
