"""Runs ``z4 server`` with clocks whose errors are read from a file.

Only the sources of cluster time are patched: `time.time_ns` and `time.clock_gettime_ns`. `time.time` is not,
because gRPC subtracts it from deadlines that it computes in C, where the clock would have to jump too.
"""

import os
import struct
import sys
import time
from mmap import ACCESS_READ, mmap
from pathlib import Path

ERRORS_FILE = "CLOCK_ERRORS_FILE"
ERRORS = struct.Struct("<qqqq")
"""The format of the file.

It holds the errors of the wall clock and of the uptime in nanoseconds, the error of their rate in parts
per million, and the true wall-clock time in nanoseconds from which that rate applies.
"""


def change_clocks(path: Path) -> None:
    """Add the errors that the file at `path` then contains to every later reading of the clocks."""
    true_ns = time.time_ns
    read_ns = time.clock_gettime_ns
    with path.open("rb") as file:
        errors = mmap(file.fileno(), ERRORS.size, access=ACCESS_READ)

    def error_ns(*, of_uptime: bool) -> int:
        wall_ns, uptime_ns, rate_ppm, since_ns = ERRORS.unpack(errors)
        jump_ns = uptime_ns if of_uptime else wall_ns
        drift_ns = (true_ns() - since_ns) * rate_ppm // 1_000_000
        return int(jump_ns + drift_ns)

    time.time_ns = lambda: true_ns() + error_ns(of_uptime=False)
    time.clock_gettime_ns = lambda clock: read_ns(clock) + error_ns(of_uptime=True)


if __name__ == "__main__":
    change_clocks(Path(os.environ[ERRORS_FILE]))
    from z4sql.cli.z4 import main

    sys.exit(main(["server"]))
