"""Runs ``z4 server`` with state machines that a test can stall.

While the file ``tasks`` or ``keys`` exists in ``STALLS_DIRECTORY``, the state machines of that kind reject
all entries, as they do during a write stall of RocksDB. A real write stall would take gigabytes of writes.
"""

import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from raftcore import Entry, Stalled
from raftcore.kv.machine import KvMachine
from z4sql.cli import z4
from z4sql.tasks.machine import TaskMachine


def make_stallable(machine: type[Any], control_file: Path) -> None:
    apply = machine.apply

    def apply_unless_stalled(self: object, entries: Sequence[Entry]) -> object:
        if control_file.exists():
            raise Stalled("Write stall")
        return apply(self, entries)

    machine.apply = apply_unless_stalled


if __name__ == "__main__":
    directory = Path(os.environ["STALLS_DIRECTORY"])
    make_stallable(TaskMachine, directory / "tasks")
    make_stallable(KvMachine, directory / "keys")
    sys.exit(z4.main(["server"]))
