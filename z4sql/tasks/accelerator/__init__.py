"""Loads the optional C versions (``loops.c``) of the functions that run for every task.

The Python functions are the reference. A C function returns the same bytes or *declines* by returning None,
and the caller then uses the Python function. It declines invalid input, and any request field, record flag or
`Extra` that it does not know. Adding one of those therefore needs no change in C. Changing what a reference
does with existing fields does, and ``tests/tasks/test_accelerator.py`` fails until both agree.

A library is not used if it was compiled from another source, or if its record layout or limits differ from
the Python definitions.

Attributes:
    loops: The C functions, or None if they are not in use. Read it as ``accelerator.loops``, so that tests
        can switch between the implementations.
    status: The implementation in use, with the reason if it is Python.
"""

from __future__ import annotations

import os
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from typing import Final, Protocol, cast

from z4sql.tasks import events, keys, model, record
from z4sql.tasks.accelerator.build import LIBRARY, digest_source

SWITCH: Final = "Z4_ACCELERATOR"
"""The environment variable that disables the accelerator if it is ``off`` or another spelling of false."""
_OFF: Final = frozenset({"0", "f", "false", "no", "off"})

EncodedTask = tuple[bytes, bytes, int, bool, bytes, bytes, bytes, bytes]
"""A new task as these values:

1. The task key without its sequence number.
2. The record.
3. The delivery time in microseconds.
4. True if the request specified that time, and False if it follows from a delay.
5. The key or the delay, as it appears in the fingerprint of a batch.
6. The `z4sql.tasks.record.Order`.
7. The task's request ID.
8. The input of the task's fingerprint, if it has a request ID.
"""


class Loops(Protocol):
    """The functions of ``loops.c``."""

    def encode_new_tasks(self, batch: bytes, stamp_us: int, offset_us: int, /) -> list[EncodedTask] | None:
        """Encode the tasks of a CreateTasksRequest that protobuf has accepted, or decline all of them."""

    def apply_lease(  # noqa: PLR0917 - keyword arguments would double the cost of the call
        self,
        data: bytes,
        due_us: int,
        token: int,
        owner: bytes,
        until_us: int,
        stamp_us: int,
        clock_us: int,
        /,
    ) -> bytes | None:
        """See `z4sql.tasks.record.apply_lease`."""

    def apply_ack(self, data: bytes, token: int, stamp_us: int, /) -> tuple[bytes, int] | None:
        """See `z4sql.tasks.record.apply_ack`."""

    def encode_task(
        self, task_id: str, task_key: bytes, data: bytes, payload: bytes, etag: bytes, /
    ) -> bytes | None:
        """See `z4sql.rpc.messages.encode_task`. The times in the record must be wall-clock times."""

    def format_id(self, deliver_at_us: int, sequence: int, /) -> str:
        """See `z4sql.tasks.keys.format_id`."""

    def varint(self, number: int, /) -> bytes:
        """Encode an unsigned 64-bit number as a protobuf varint."""

    def describe_format(self) -> tuple[str, list[tuple[str, int, int]], dict[str, int]]:
        """Return the digest of the source, each header field's name, offset and size, and the constants."""


def load(path: Path) -> tuple[Loops | None, str]:
    """Load the library at ``path`` if it matches this program, and return `loops` and `status`."""
    if not path.exists():
        return None, "Python (the C accelerator is not built)"
    spec = spec_from_file_location("_loops", path)
    assert spec is not None
    try:
        library = cast(Loops, module_from_spec(spec))
        digest, fields, constants = library.describe_format()
        is_current = digest == digest_source()
    except (ImportError, OSError, AttributeError, ValueError) as error:
        return None, f"Python (cannot load the C accelerator: {error})"
    if not is_current:
        return None, "Python (the C accelerator is out of date; rebuild it with `make accelerator`)"
    if fields != _describe_header() or not constants.items() <= _list_constants().items():
        return None, "Python (the C accelerator has a different record format; update loops.c)"
    return library, "C accelerator"


def _describe_header() -> list[tuple[str, int, int]]:
    fields = {name: getattr(record.Header, name) for name, *_ in record.Header._fields_}
    return [(name, field.offset, field.size) for name, field in fields.items()]


def _list_constants() -> dict[str, object]:
    """Return the Python values of the constants, under the names that ``loops.c`` uses."""
    enumerations = {"STATE": record.State, "EXTRA": record.Extra, "EVENT": events.EventKind}
    members = {f"{prefix}_{member.name}": member for prefix, kind in enumerations.items() for member in kind}
    return (
        vars(keys) | vars(events) | vars(model) | vars(record) | members | {"EVENT_BYTES": events.EVENT.size}
    )


_is_disabled = os.environ.get(SWITCH, "").lower() in _OFF
loops, status = (
    (None, f"Python (the C accelerator is disabled by {SWITCH})") if _is_disabled else load(LIBRARY)
)
