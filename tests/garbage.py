"""Finds the objects that reference cycles keep alive."""

import gc
from collections.abc import Callable


def find_garbage(action: Callable[[], object]) -> list[object]:
    """Run `action`, and return the objects that it leaves for the garbage collector to free."""
    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        action()
        gc.collect()
        return list(gc.garbage)
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
