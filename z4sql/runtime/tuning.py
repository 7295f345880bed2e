"""Tuning of imports, the garbage collector and the C allocator for server processes.

Entry points import this module before any library, so it must stay cheap to import.
"""

import gc
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final, Self

# Parameter numbers from mallopt(3).
_M_TRIM_THRESHOLD: Final = -1
_M_TOP_PAD: Final = -2
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8
_PR_SET_PDEATHSIG: Final = 1


class ImportBlocker:
    """An import hook that makes optional packages appear not to be installed.

    Use it as a context manager, or add it to ``sys.meta_path`` to block the packages permanently. structlog
    imports rich and pyarrow imports pandas if they can, which costs 50 MB and a fifth of the startup time.
    """

    def __init__(self, *packages: str) -> None:
        self._packages = packages

    def find_spec(self, name: str, *_: object) -> None:
        if name in self._packages:
            raise ModuleNotFoundError(name=name)

    def __enter__(self) -> Self:
        sys.meta_path.insert(0, self)
        return self

    def __exit__(self, *_: object) -> None:
        sys.meta_path.remove(self)


@contextmanager
def pause_garbage_collection() -> Iterator[None]:
    """Disable the garbage collector for the duration of a ``with`` block that imports large libraries.

    Imports create no garbage, and run 10% faster without the collector.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


def tune_memory(*, middle_generation_threshold: int) -> None:
    """Configure the allocator and the garbage collector. Call this once, after the imports.

    Args:
        middle_generation_threshold: Number of young collections between two collections of the middle
            generation. A lower value shortens the pause of each one.
    """
    _retain_freed_memory()
    # Imported objects are never freed, and requests create few cycles. The default thresholds would cost 8%
    # of each call.
    gc.freeze()
    gc.set_threshold(50_000, middle_generation_threshold, 100)


def _retain_freed_memory() -> None:
    """Make glibc use one heap, and retain freed memory in it. Other C libraries are left unchanged.

    The server constantly allocates and frees buffers of a few hundred kilobytes. By default glibc returns
    them to the kernel, which then has to clear the same pages for the next allocation. Instead,
    `z4sql.runtime.memory.release_unused_memory` returns them periodically. It could not shrink the separate
    heaps that glibc gives to threads by default, so each thread would retain its peak usage.
    """
    import ctypes

    try:
        mallopt = ctypes.CDLL(None).mallopt
    except OSError, AttributeError:
        return
    for name, value in (
        (_M_ARENA_MAX, 1),
        (_M_MMAP_THRESHOLD, 32 << 20),
        (_M_TRIM_THRESHOLD, 256 << 20),
        (_M_TOP_PAD, 16 << 20),
    ):
        if mallopt(ctypes.c_int(name), ctypes.c_int(value)) != 1:
            return


def disable_library_threads() -> None:
    """Prevent NumPy and Arrow from starting threads when they are imported, so that the process can fork."""
    os.environ["OPENBLAS_NUM_THREADS"] = "1"
    os.environ["JE_ARROW_MALLOC_CONF"] = "background_thread:false"


def exit_with_parent(number: signal.Signals = signal.SIGTERM) -> None:
    """Request a signal from the kernel when the parent process exits. This has an effect only on Linux."""
    if sys.platform.startswith("linux"):
        import ctypes

        with suppress(OSError, AttributeError):
            ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, number)
