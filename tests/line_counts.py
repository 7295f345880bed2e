"""Measures work in executed lines, which do not depend on the machine's speed."""

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Any

import z4sql

_PRODUCT = str(Path(z4sql.__file__).parent)


@contextmanager
def count_lines(*, in_new_threads: bool = False) -> Iterator[list[int]]:
    """Yield a list whose only item is the number of lines of product code that the block has executed.

    Args:
        in_new_threads: Whether to include the threads that start inside the block.
    """
    count = [0]
    previous = sys.gettrace()
    previous_in_threads = threading.gettrace()

    def trace(frame: FrameType, event: str, _: object) -> Any:
        if event == "line":
            count[0] += 1
        return trace if frame.f_code.co_filename.startswith(_PRODUCT) else None

    sys.settrace(trace)
    if in_new_threads:
        threading.settrace(trace)
    try:
        yield count
    finally:
        sys.settrace(previous)
        threading.settrace(previous_in_threads)
