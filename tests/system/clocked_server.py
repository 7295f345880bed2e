"""Runs ``z4 server`` with its wall clock shifted by an offset that is read from a file.

Monotonic clocks are unaffected. Only `time.time_ns`, the source of timestamps, is patched. `time.time` is
not, because gRPC subtracts it from deadlines that it computes in C, where the clock would have to jump too.
"""

from __future__ import annotations

import os
import struct
import sys
import time
from mmap import ACCESS_READ, mmap
from pathlib import Path

OFFSET_FILE = "CLOCK_OFFSET_FILE"
OFFSET = struct.Struct("<q")
"""The format of the offset file: a signed number of nanoseconds."""


def change_clock(path: Path) -> None:
    """Shift every later reading of the wall clock by the offset that the file at `path` then contains."""
    true_ns = time.time_ns
    with path.open("rb") as file:
        offset = mmap(file.fileno(), OFFSET.size, access=ACCESS_READ)

    def changed_ns() -> int:
        return true_ns() + int(OFFSET.unpack(offset)[0])

    time.time_ns = changed_ns


if __name__ == "__main__":
    change_clock(Path(os.environ[OFFSET_FILE]))
    from z4sql.cli.z4 import main

    sys.exit(main(["server"]))
