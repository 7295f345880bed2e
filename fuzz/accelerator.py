"""Fuzzes the C accelerator: it must return the same bytes as the Python reference, or decline.

``make fuzz-accelerator`` runs this target under AddressSanitizer and UBSan. ``FUZZ_LIBRARY`` is the path
of the library to test. Usage: ``python -m fuzz.accelerator [libFuzzer options]``
"""

from __future__ import annotations

import os
import sys
from functools import partial
from pathlib import Path

import atheris

# The C code is not instrumented. The branches of the reference and of the generator guide the fuzzer.
with atheris.instrument_imports(include=["z4sql.tasks", "z4sql.rpc.messages", "tests.tasks.differential"]):
    from tests.tasks.differential import Comparison
    from z4sql.tasks.accelerator import Loops, load
    from z4sql.tasks.accelerator.build import LIBRARY


def run_input(loops: Loops, data: bytes) -> None:
    Comparison(loops, data).run()


def main() -> None:
    loops, status = load(Path(os.environ.get("FUZZ_LIBRARY", LIBRARY)).absolute())
    if loops is None:
        sys.exit(f"cannot fuzz the accelerator, because the implementation is {status}")
    atheris.Setup(sys.argv, partial(run_input, loops))
    atheris.Fuzz()


if __name__ == "__main__":
    main()
