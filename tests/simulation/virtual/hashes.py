"""Hashes that do not depend on memory addresses, so that sets have the same order in every replay."""

import sys

from tests.simulation.virtual.clock import next_number

_slotted: dict[int, tuple[int, object]] = {}
"""The hashes of objects without a ``__dict__``. The objects are retained, so that no ID is used twice."""


def stable_hash(value: object) -> int:
    """Number the objects in the order in which they are first hashed."""
    if (fields := getattr(value, "__dict__", None)) is not None:
        return fields.get("_hash") or fields.setdefault("_hash", next_number())
    if id(value) not in _slotted:
        _slotted[id(value)] = next_number(), value
    return _slotted[id(value)][0]


def stabilize_hashes(*packages: str) -> None:
    """Apply `stable_hash` to each imported class of ``packages`` that is hashed by identity."""
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] not in packages:
            continue
        # The module may already have used its own objects as keys, so their hashes must not change.
        in_use = {type(value) for value in vars(module).values()}
        for kind in vars(module).values():
            is_own = isinstance(kind, type) and kind.__module__ == name and kind not in in_use
            if is_own and kind.__hash__ is object.__hash__ and not getattr(kind, "_is_protocol", False):
                kind.__hash__ = stable_hash
